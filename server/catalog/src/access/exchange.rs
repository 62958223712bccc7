//! The exchange of the policy between regions: what a peer may see, and what is accepted from it (INV-63).
//!
//! A grant concerns a peer if its scope includes a table that the peer holds here. The peer sees those grants, their
//! tokens and the revoked certificates, and may add and revoke the same, each as far as it holds the access. Grants to
//! regions are never exchanged.
//!
//! A revocation that applies only in part is shared with no region but the one that it came from. Another one would
//! apply it to all that this region holds there, which may be more.

use super::rights::{Rights, Scopes, Withdrawal};
use super::{AccessPolicy, Grant, Principal, Provenance, Quota, Records, RevokedCertificate, TokenRecord};
use crate::limits::{ACCESS_ENTRIES_MAX, ACCESS_IMPORT_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidemark_base::names::check_name;

/// An entry of the policy, as a peer sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SharedEntry {
    /// A grant.
    Grant(Grant),
    /// A revoked grant.
    RevokedGrant(Grant),
    /// A token.
    Token(TokenRecord),
    /// A revoked token.
    RevokedToken(TokenRecord),
    /// A revoked certificate.
    RevokedCertificate(RevokedCertificate),
}

impl SharedEntry {
    fn is_revocation(&self) -> bool {
        !matches!(self, SharedEntry::Grant(_) | SharedEntry::Token(_))
    }
}

/// The part of a region's policy that concerns one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedPolicy {
    /// The entries that the region has made or revoked itself.
    pub own: Vec<SharedEntry>,
    /// The entries that it has imported. A rebuilt or new region needs them.
    pub relayed: Vec<SharedEntry>,
}

impl SharedPolicy {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.own.len() + self.relayed.len()
    }

    /// True if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// What merging one entry did.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Merged {
    Changed,
    Unchanged,
    NoRoom,
}

/// How much of an entry a peer has revoked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Revoked {
    No,
    /// The peer has revoked the entry on the tables that the peer holds.
    InPart,
    Entirely,
}

impl Revoked {
    fn new(is_revoked: bool, holds_all: bool) -> Revoked {
        match (is_revoked, holds_all) {
            (false, _) => Revoked::No,
            (true, false) => Revoked::InPart,
            (true, true) => Revoked::Entirely,
        }
    }
}

impl AccessPolicy {
    /// True if the region holds a grant here, so that the policy is exchanged with it.
    pub fn is_shared_with(&self, peer: &str) -> bool {
        self.delegations.contains_key(peer)
    }

    /// The entries that the peer may see.
    pub fn share(&self, peer: &str) -> SharedPolicy {
        let mut shared = SharedPolicy::default();
        let Some(scopes) = self.delegations.get(peer) else {
            return shared;
        };
        let mut add = |entry, provenance: &Provenance| match provenance.quota {
            Quota::Local | Quota::Revoked => shared.own.push(entry),
            Quota::Peer(_) | Quota::Relayed(_) | Quota::Dropped => shared.relayed.push(entry),
        };
        let mut tokens = BTreeSet::new();
        for (grant, provenance) in &self.records.grants {
            if !scopes.concerns(grant) && !scopes.concerns_absent(grant, provenance) {
                continue;
            }
            if let Principal::Token(id) = &grant.principal {
                tokens.insert(id);
            }
            let withdrawal = Withdrawal::of(self.records.revocable(grant, provenance), &self.delegations);
            if provenance.revoked
                || provenance.revoked_by.contains(peer)
                || withdrawal.is_some_and(|withdrawal| withdrawal.covers(&grant.privilege))
            {
                add(SharedEntry::RevokedGrant(grant.clone()), provenance);
            } else if (provenance.via.contains(peer) && !provenance.is_for_absent_table())
                // The peer may trust this region with more than this region entrusted to the grant's source.
                || Rights::of(grant, provenance, &self.delegations).covers(&grant.privilege)
            {
                add(SharedEntry::Grant(grant.clone()), provenance);
            }
        }
        for (token, provenance) in tokens.into_iter().filter_map(|id| self.records.tokens.get(id)) {
            if provenance.revoked || provenance.revoked_by.contains(peer) {
                add(SharedEntry::RevokedToken(token.clone()), provenance)
            } else {
                add(SharedEntry::Token(token.clone()), provenance)
            }
        }
        for (revoked, provenance) in self.revoked_certificates() {
            if provenance.revoked_by.is_empty() || provenance.revoked_by.contains(peer) {
                add(SharedEntry::RevokedCertificate(revoked.clone()), provenance);
            }
        }
        // Revocations come first, so that they survive a truncation and are imported first.
        shared.own.sort_by_key(|entry| !entry.is_revocation());
        shared.relayed.sort_by_key(|entry| !entry.is_revocation());
        shared.relayed.truncate(ACCESS_ENTRIES_MAX);
        shared
    }

    /// The first entries, at most [`ACCESS_IMPORT_MAX`], that an import would change something for, and the number of
    /// entries that the peer's quota has no room for.
    pub fn missing(&self, peer: &str, shared: &SharedPolicy) -> (SharedPolicy, usize) {
        let (mut missing, refused) = self.merge(&mut self.records.clone(), peer, shared);
        missing.own.truncate(ACCESS_IMPORT_MAX);
        missing.relayed.truncate(ACCESS_IMPORT_MAX - missing.own.len());
        (missing, refused)
    }

    /// Returns the entries that changed `records`, and the number of those without room.
    pub(super) fn merge(&self, records: &mut Records, peer: &str, shared: &SharedPolicy) -> (SharedPolicy, usize) {
        let (mut changed, mut refused) = (SharedPolicy::default(), 0);
        let Some(scopes) = self.delegations.get(peer) else {
            return (changed, refused);
        };
        for (entries, changed, quota) in [
            (&shared.own, &mut changed.own, Quota::Peer(peer.to_owned())),
            (&shared.relayed, &mut changed.relayed, Quota::Relayed(peer.to_owned())),
        ] {
            let mut import = Import::new(records, peer, scopes, quota);
            for entry in entries {
                match import.merge(entry) {
                    Merged::Changed => changed.push(entry.clone()),
                    Merged::Unchanged => {}
                    Merged::NoRoom => refused += 1,
                }
            }
        }
        (changed, refused)
    }
}

/// Merges the entries of one quota.
struct Import<'a> {
    records: &'a mut Records,
    peer: &'a str,
    scopes: &'a Scopes,
    /// The provenance of a new entry.
    fresh: Provenance,
    /// The grants, tokens and certificates that count against the quota.
    used: [usize; 3],
}

impl<'a> Import<'a> {
    fn new(records: &'a mut Records, peer: &'a str, scopes: &'a Scopes, quota: Quota) -> Import<'a> {
        let used = [
            records.grants.values().filter(|state| state.quota == quota).count(),
            records.tokens.values().filter(|entry| entry.1.quota == quota).count(),
            (records.certificates.values().filter(|entry| entry.1.quota == quota)).count(),
        ];
        let fresh = Provenance {
            quota,
            via: BTreeSet::from([peer.to_owned()]),
            ..Provenance::default()
        };
        Import {
            records,
            peer,
            scopes,
            fresh,
            used,
        }
    }

    fn merge(&mut self, entry: &SharedEntry) -> Merged {
        match entry {
            SharedEntry::Grant(grant) | SharedEntry::RevokedGrant(grant) => self.grant(grant, entry.is_revocation()),
            SharedEntry::Token(token) | SharedEntry::RevokedToken(token) => self.token(token, entry.is_revocation()),
            SharedEntry::RevokedCertificate(revoked) => self.certificate(revoked),
        }
    }

    fn grant(&mut self, grant: &Grant, revoked: bool) -> Merged {
        if let Some(provenance) = self.records.grants.get_mut(grant)
            && self.scopes.concerns_absent(grant, provenance)
        {
            return observe(provenance, self.peer, Revoked::new(revoked, true), false);
        }
        if !self.scopes.concerns(grant) || grant.check().is_err() {
            return Merged::Unchanged;
        }
        let revoked = Revoked::new(revoked, self.scopes.may_revoke(&grant.privilege));
        if let Some(provenance) = self.records.grants.get_mut(grant) {
            return observe(provenance, self.peer, revoked, false);
        }
        self.insert(0, revoked, |records, fresh| {
            records.grants.insert(grant.clone(), fresh);
        })
    }

    fn token(&mut self, token: &TokenRecord, revoked: bool) -> Merged {
        if check_name("token", &token.name).is_err() {
            return Merged::Unchanged;
        }
        let holds_all = self.scopes.is_cluster_admin();
        match self.records.tokens.get_mut(&token.id()) {
            Some((known, _)) if known.hash != token.hash => Merged::Unchanged,
            Some((known, provenance)) => {
                // No peer can extend a token's life. Shortening it is a revocation, and has the same limit.
                let earliest = known.expires_ms.into_iter().chain(token.expires_ms).min();
                let is_earlier = known.expires_ms != earliest;
                if holds_all {
                    known.expires_ms = earliest;
                }
                let revoked = Revoked::new(revoked || (is_earlier && !holds_all), holds_all);
                observe(provenance, self.peer, revoked, is_earlier && holds_all)
            }
            None => self.insert(1, Revoked::new(revoked, holds_all), |records, fresh| {
                records.tokens.insert(token.id(), (token.clone(), fresh));
            }),
        }
    }

    fn certificate(&mut self, revoked: &RevokedCertificate) -> Merged {
        let holds_all = self.scopes.is_cluster_admin();
        let (fingerprint, clients_only) = (revoked.fingerprint, revoked.clients_only || !holds_all);
        let in_part = if holds_all { Revoked::No } else { Revoked::InPart };
        if let Some((known, provenance)) = self.records.certificates.get_mut(&fingerprint) {
            let is_partial = !provenance.revoked_by.is_empty();
            let is_widened = (known.clients_only && !clients_only) || (is_partial && holds_all);
            known.clients_only &= clients_only;
            if holds_all {
                provenance.revoked_by.clear();
            }
            return observe(
                provenance,
                self.peer,
                if is_partial { in_part } else { Revoked::No },
                is_widened,
            );
        }
        self.insert(2, in_part, |records, fresh| {
            let revoked = RevokedCertificate {
                fingerprint,
                clients_only,
            };
            records.certificates.insert(fingerprint, (revoked, fresh));
        })
    }

    fn insert(&mut self, kind: usize, revoked: Revoked, insert: impl FnOnce(&mut Records, Provenance)) -> Merged {
        if self.used[kind] >= ACCESS_ENTRIES_MAX {
            return Merged::NoRoom;
        }
        self.used[kind] += 1;
        let mut fresh = self.fresh.clone();
        observe(&mut fresh, self.peer, revoked, false);
        insert(self.records, fresh);
        Merged::Changed
    }
}

/// Records that the peer has a known entry too. It needs no room, so a full quota never blocks its revocation.
fn observe(provenance: &mut Provenance, peer: &str, revoked: Revoked, is_changed: bool) -> Merged {
    let is_new_source = !provenance.is_local() && provenance.via.insert(peer.to_owned());
    let is_newly_revoked = match revoked {
        Revoked::No => false,
        Revoked::InPart => !provenance.revoked && provenance.revoked_by.insert(peer.to_owned()),
        Revoked::Entirely => !std::mem::replace(&mut provenance.revoked, true),
    };
    if is_changed || is_new_source || is_newly_revoked {
        Merged::Changed
    } else {
        Merged::Unchanged
    }
}
