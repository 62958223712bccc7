//! Merges the nodes' reports of the credentials that expire while they are in use.

use super::{Finding, Inputs, Kind};
use crate::region::ExpiringCredential;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The principals that a node or a region reports. It bounds the size of a ping, and the series of the gauge.
pub const EXPIRING_CREDENTIALS_MAX: usize = 16;

pub(super) fn check(inputs: &Inputs<'_>) -> Vec<Finding> {
    let finding = |credential: &ExpiringCredential| {
        let message = credential.message.clone();
        Finding::new(Kind::CredentialExpiring, &credential.principal, message).action(&credential.action)
    };
    expiring(inputs).into_iter().map(finding).collect()
}

/// Returns each principal's credential that expires first, as the node that saw it last reports it. Ordered by expiry.
pub(super) fn expiring<'a>(inputs: &Inputs<'a>) -> Vec<&'a ExpiringCredential> {
    let pongs = inputs.observed.nodes.values().filter_map(|seen| seen.pong.as_ref());
    let mut all: Vec<_> = pongs.flat_map(|pong| &pong.health.expiring_credentials).collect();
    all.sort_by_key(|credential| (credential.expires_ms, Reverse(credential.used_ms)));
    let mut principals = BTreeSet::new();
    all.retain(|credential| principals.insert(credential.principal.clone()));
    all.truncate(EXPIRING_CREDENTIALS_MAX);
    all
}
