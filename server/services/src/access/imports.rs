//! The audit records of the grants, tokens and revocations that this region imports from a peer.

use serde_json::json;
use tidemark_access::{AccessControl, Action};
use tidemark_base::{Error, ErrorKind};
use tidemark_catalog::access::{AccessPolicy, Grant, SharedEntry, SharedPolicy};
use tidemark_tls::Fingerprint;

/// The audit log cuts longer lists.
const CHANGES_PER_RECORD: usize = 64;

/// One line for each entry, without the hashes of tokens.
pub(crate) fn describe(policy: &AccessPolicy, entries: &SharedPolicy) -> Vec<String> {
    let grant = |grant: &Grant| format!("{} for {}", grant.privilege, policy.label(&grant.principal));
    let line = |entry: &SharedEntry| match entry {
        SharedEntry::Grant(added) => format!("grant {}", grant(added)),
        SharedEntry::RevokedGrant(revoked) => format!("revoke {}", grant(revoked)),
        SharedEntry::Token(token) => {
            let expiry = token.expires_ms.map(|ms| format!(", expires_ms {ms}"));
            format!("token {} ({}){}", token.name, token.id(), expiry.unwrap_or_default())
        }
        SharedEntry::RevokedToken(token) => format!("revoke token {} ({})", token.name, token.id()),
        SharedEntry::RevokedCertificate(revoked) => format!("revoke certificate {}", Fingerprint(revoked.fingerprint)),
    };
    entries.own.iter().chain(&entries.relayed).map(line).collect()
}

/// Writes the records of one import when it is dropped.
pub(crate) struct Record<'a> {
    access: &'a AccessControl,
    peer: &'a str,
    changes: Vec<String>,
    outcome: &'static str,
}

impl<'a> Record<'a> {
    pub(crate) fn new(access: &'a AccessControl, peer: &'a str, changes: Vec<String>) -> Record<'a> {
        Record {
            access,
            peer,
            changes,
            outcome: "UNKNOWN",
        }
    }

    /// An import that had no effect is repeated every second, and gets no record.
    pub(crate) fn set_outcome(&mut self, error: Option<&Error>) {
        match error.map(Error::kind) {
            None => self.outcome = "OK",
            Some(ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded) => {}
            Some(_) => self.changes.clear(),
        }
    }
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        for changes in self.changes.chunks(CHANGES_PER_RECORD) {
            let action = Action {
                method: "Import",
                table: None,
                arguments: json!({"changes": changes}),
                outcome: self.outcome.to_owned(),
            };
            self.access.record_import(self.peer, action);
        }
    }
}
