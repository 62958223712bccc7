//! Lists this crate's decoders of untrusted bytes (log, disk, other nodes) for the fuzz tests in tests/decoders.
//!
//! A new decoder needs an entry here, which tests/tidy checks, and an example in `decoders_tests.rs`, which
//! tests/decoders checks.

use crate::access::{AccessChange, AccessPolicy, Permission, Principal, Privilege, SharedPolicy};
use crate::codec::{self, Stored};
use crate::families::TableFamilies;
use crate::request_id::RequestId;
use crate::store;
use std::path::Path;

/// A target of tests/decoders, the name of the format, and a function that returns whether the bytes decode.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// The decoders that need only the bytes. Decoders of one target receive the same inputs.
pub const DECODERS: &[Decoder] = &[
    ("catalog-command", "command", command),
    ("catalog-command", "response", |b| codec::decode_response(b).is_ok()),
    ("catalog-command", "families", families),
    ("catalog-command", "access", access),
    ("catalog-state", "state", |b| Stored::decode(b).is_ok()),
];

/// Returns true if the bytes decode as a command, and checks that the decoded command survives a round trip.
fn command(bytes: &[u8]) -> bool {
    let Ok(envelope) = codec::decode_envelope(bytes) else {
        return false;
    };
    let again = codec::decode_envelope(&codec::encode_envelope(&envelope));
    assert_eq!(again.ok(), Some(envelope));
    true
}

/// Returns true if the bytes decode as valid families, and checks that such families can be merged.
fn families(bytes: &[u8]) -> bool {
    let is_json = codec::decode_families(bytes).is_ok();
    let merged = TableFamilies::decode(bytes).map(|theirs| TableFamilies::default().merge(&theirs));
    is_json && merged.is_ok()
}

/// Decodes an access policy, and checks that whatever a peer sends can be merged.
fn access(bytes: &[u8]) -> bool {
    let (Ok(_), Ok(policy)) = (codec::decode_access(bytes), SharedPolicy::decode(bytes)) else {
        return false;
    };
    let (peer, request) = ("west".to_owned(), RequestId([0; 16]));
    let trust = AccessChange::Grant {
        principal: Principal::Region(peer.clone()),
        privileges: vec![Privilege::new(Permission::Replicate, None)],
    };
    let trusting = AccessPolicy::default().changed(&trust, request);
    trusting.is_ok_and(|own| own.changed(&AccessChange::Import { peer, policy }, request).is_ok())
}

/// Whether the bytes are a valid state file, including its header. Writes them to the catalog's file in `dir`.
pub fn is_catalog_file(dir: &Path, bytes: &[u8]) -> bool {
    let written = std::fs::write(store::path(dir), bytes);
    written.is_ok() && store::load(dir).is_ok_and(|stored| stored.is_some())
}

#[cfg(test)]
#[path = "decoders_tests.rs"]
mod tests;
