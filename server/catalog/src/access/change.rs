//! Changes of the access policy. Every change is idempotent, and a rejected one changes nothing.

use super::grant::invalid;
use super::rights::Rights;
use super::{
    AccessPolicy, Grant, Principal, Privilege, Provenance, Quota, Records, RevokedCertificate, SharedPolicy,
    TokenRecord,
};
use crate::limits::ACCESS_ENTRIES_MAX;
use crate::request_id::RequestId;
use crate::serde_adapter;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// What happens to the grants imported from a region when its own grant is revoked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImportedGrants {
    /// The revocation is rejected (`IN_USE`) if a principal would lose access.
    #[default]
    Refuse,
    /// The grants imported so far keep their effect.
    Keep,
    /// The imported grants are deleted, so that a later grant to a region of that name does not revive them.
    Drop,
}

/// A change of the access policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessChange {
    /// Adds the grants that this region has not made yet.
    Grant {
        /// Who receives them.
        principal: Principal,
        /// The privileges to grant. There must be at least one.
        privileges: Vec<Privilege>,
    },
    /// Revokes every known grant of exactly these privileges.
    Revoke {
        /// Who loses them.
        principal: Principal,
        /// The privileges to revoke. At least one of them must have been granted.
        privileges: Vec<Privilege>,
        /// Used if the principal is a region.
        #[serde(default)]
        imported: ImportedGrants,
    },
    /// Adds a token and its grants.
    CreateToken {
        /// The new token. Its name must differ from the names of the tokens that are active when it is created.
        token: TokenRecord,
        /// May be empty.
        privileges: Vec<Privilege>,
    },
    /// Revokes the token with this hash.
    RevokeToken(#[serde(with = "serde_adapter")] [u8; 32]),
    /// Revokes the certificate with this fingerprint, whatever its role.
    RevokeCertificate(#[serde(with = "serde_adapter")] [u8; 32]),
    /// Merges what a peer has shared. Ignores the entries that the peer has no authority over.
    Import {
        /// The peer's name.
        peer: String,
        /// The entries.
        policy: SharedPolicy,
    },
}

impl AccessPolicy {
    /// The policy after a change. `request` becomes the ID of new grants, and must be unique.
    pub fn changed(&self, change: &AccessChange, request: RequestId) -> Result<AccessPolicy> {
        let mut records = self.records.clone();
        match change {
            AccessChange::Grant { privileges, .. } | AccessChange::Revoke { privileges, .. }
                if privileges.is_empty() =>
            {
                return Err(invalid("no permission is given"));
            }
            AccessChange::Grant { principal, privileges } => records.grant(principal, privileges, request)?,
            AccessChange::Revoke {
                principal,
                privileges,
                imported,
            } => return self.revoked(records, principal, privileges, *imported),
            AccessChange::CreateToken { token, privileges } => {
                records.create_token(token)?;
                records.grant(&Principal::Token(token.id()), privileges, request)?;
            }
            AccessChange::RevokeToken(hash) => {
                let token = records.tokens.get_mut(&super::TokenId::of_hash(hash));
                token.ok_or_else(no_token)?.1.revoke();
            }
            AccessChange::RevokeCertificate(fingerprint) => records.revoke_certificate(*fingerprint)?,
            AccessChange::Import { peer, policy } => drop(self.merge(&mut records, peer, policy)),
        }
        Ok(AccessPolicy::new(records))
    }

    /// The number of this region's own grants that name the table and are in effect.
    pub fn grants_on(&self, table: &str) -> usize {
        let own = self
            .records
            .live_grants()
            .filter(|(_, provenance)| provenance.is_own_and_present());
        own.filter(|(grant, _)| grant.privilege.table.as_deref() == Some(table))
            .count()
    }

    /// The policy with those grants revoked.
    pub(crate) fn without_table(&self, table: &str) -> AccessPolicy {
        let mut records = self.records.clone();
        for (grant, provenance) in &mut records.grants {
            if provenance.is_own_and_present() && grant.privilege.table.as_deref() == Some(table) {
                provenance.revoke();
            }
        }
        AccessPolicy::new(records)
    }

    fn revoked(
        &self,
        mut records: Records,
        principal: &Principal,
        privileges: &[Privilege],
        imported: ImportedGrants,
    ) -> Result<AccessPolicy> {
        let (mut is_known, mut ended) = (false, BTreeSet::new());
        // INV-104: what is kept of an absent table would apply to the next table of its name.
        let mut ended_here = BTreeSet::new();
        for (grant, provenance) in &mut records.grants {
            if grant.principal == *principal && privileges.contains(&grant.privilege) {
                is_known = true;
                if !provenance.revoked && !provenance.is_for_absent_table() {
                    ended_here.insert(grant.privilege.clone());
                }
                ended.extend((!provenance.revoked).then(|| grant.privilege.clone()));
                provenance.revoke();
            }
        }
        if !is_known {
            return Err(self.no_grant(principal));
        }
        let Principal::Region(peer) = principal else {
            return Ok(AccessPolicy::new(records));
        };
        // What the peer has revoked must not return when the peer loses the table.
        for provenance in records
            .provenances_mut()
            .filter(|state| state.revoked_by.contains(peer))
        {
            provenance.revoked_on.extend(ended.iter().cloned());
        }
        for provenance in records.grants.values_mut().filter(|state| state.via.contains(peer)) {
            match imported {
                ImportedGrants::Keep => provenance.kept.extend(ended_here.iter().cloned()),
                ImportedGrants::Drop => provenance.kept.retain(|kept| !privileges.contains(kept)),
                ImportedGrants::Refuse => {}
            }
        }
        let after = AccessPolicy::new(records);
        if imported == ImportedGrants::Refuse {
            self.check_nobody_loses(&after, principal)?;
        }
        Ok(match imported {
            ImportedGrants::Drop => after.without_imports(peer),
            ImportedGrants::Keep | ImportedGrants::Refuse => after,
        })
    }

    /// Forgets what came from `peer` and no longer concerns it. Revoking it instead would spread to regions that still
    /// trust the peer, and use up their quotas.
    fn without_imports(self, peer: &str) -> AccessPolicy {
        let (mut records, scopes) = (self.records, self.delegations.get(peer));
        let is_revocation = |state: &Provenance| state.revoked || state.revoked_by.contains(peer);
        records.grants.retain(|grant, state| {
            let stays =
                is_revocation(state) || !state.kept.is_empty() || scopes.is_some_and(|held| held.concerns(grant));
            stays || !state.via.remove(peer) || !state.via.is_empty()
        });
        let holders: BTreeSet<Principal> = records
            .live_grants()
            .map(|(grant, _)| grant.principal.clone())
            .collect();
        records.tokens.retain(|id, (_, state)| {
            is_revocation(state) || !state.via.iter().eq([peer]) || holders.contains(&Principal::Token(*id))
        });
        if scopes.is_none() {
            let tokens = records.tokens.values_mut().map(|entry| &mut entry.1);
            let revoked = records
                .grants
                .values_mut()
                .chain(tokens)
                .filter(|state| is_revocation(state));
            for state in revoked.chain(records.certificates.values_mut().map(|entry| &mut entry.1)) {
                if matches!(&state.quota, Quota::Peer(name) | Quota::Relayed(name) if name == peer) {
                    state.quota = Quota::Dropped;
                }
            }
        }
        AccessPolicy::new(records)
    }

    /// Cleaning up after a lost region must not lock out the services that have failed over from it.
    fn check_nobody_loses(&self, after: &AccessPolicy, region: &Principal) -> Result<()> {
        let loses = |(principal, rights): &(&Principal, &Rights)| {
            let left = after.rights.get(*principal);
            let is_left = |privilege: &Privilege| left.is_some_and(|left| left.covers(privilege));
            *principal != region && !rights.privileges().iter().all(is_left)
        };
        let mut losers = self.rights.iter().filter(loses);
        let Some((first, _)) = losers.next() else {
            return Ok(());
        };
        let others = match losers.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let message = format!(
            "{}{others} would lose access that was imported from {region}",
            self.label(first)
        );
        Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message).action(
                "add --keep-imported if the region is lost or retired, or --drop-imported if it is no longer trusted",
            ),
        )
    }

    fn no_grant(&self, principal: &Principal) -> Error {
        let held = self.grants().filter(|(grant, _)| grant.principal == *principal);
        let held: BTreeSet<String> = held.take(8).map(|(grant, _)| grant.privilege.to_string()).collect();
        let held = if held.is_empty() {
            "none".to_owned()
        } else {
            Vec::from_iter(held).join(", ")
        };
        let message = format!("{} has no such grant; it has {held}", self.label(principal));
        Error::new(ErrorKind::NotFound, Reason::ObjectNotFound, message)
            .action("give the permission and the scope as they appear in: tidemark access list")
    }

    /// The principal for messages, in which a token has its name.
    pub fn label(&self, principal: &Principal) -> String {
        match principal {
            Principal::Token(id) if self.records.tokens.contains_key(id) => {
                format!("token:{}", self.records.tokens[id].0.name)
            }
            _ => principal.to_string(),
        }
    }
}

impl Provenance {
    fn is_own_and_present(&self) -> bool {
        self.is_local() && !self.is_for_absent_table()
    }

    /// An imported entry is shared as this region's own from now on, so that relayed entries cannot crowd it out.
    fn revoke(&mut self) {
        if !self.revoked && !self.is_local() {
            self.quota = Quota::Revoked;
        }
        self.revoked = true;
    }
}

impl Records {
    fn grant(&mut self, principal: &Principal, privileges: &[Privilege], id: RequestId) -> Result<()> {
        if matches!(principal, Principal::Token(token) if self.token(token).is_none()) {
            return Err(no_token());
        }
        let used = count_local(self.grants.values());
        let own = self
            .live_grants()
            .filter(|(_, provenance)| provenance.is_own_and_present());
        let own = own.filter(|(grant, _)| grant.principal == *principal);
        let mut held: BTreeSet<Privilege> = own.map(|(grant, _)| grant.privilege.clone()).collect();
        let new = privileges.iter().filter(|privilege| held.insert((*privilege).clone()));
        for (added, privilege) in new.enumerate() {
            let (principal, privilege) = (principal.clone(), privilege.clone());
            let grant = Grant {
                principal,
                privilege,
                id,
            };
            grant.check()?;
            check_room(used + added, "grants")?;
            self.grants.entry(grant).or_default();
        }
        Ok(())
    }

    fn create_token(&mut self, token: &TokenRecord) -> Result<()> {
        check_name("token", &token.name)?;
        if self.tokens.contains_key(&token.id()) {
            return Ok(());
        }
        let name = &token.name;
        let is_taken = |(other, provenance): &(TokenRecord, Provenance)| {
            other.name == *name && !provenance.is_revoked() && !other.is_expired(token.created_ms)
        };
        if self.tokens.values().any(is_taken) {
            let message = format!("an active token is named {name}; its secret cannot be shown again");
            return Err(Error::new(ErrorKind::AlreadyExists, Reason::InUse, message)
                .object(format!("token {name}"))
                .action(format!(
                    "choose another name; if the secret is lost, first run: tidemark token revoke {name}"
                )));
        }
        check_room(count_local(self.tokens.values().map(|entry| &entry.1)), "tokens")?;
        self.tokens.insert(token.id(), (token.clone(), Provenance::default()));
        Ok(())
    }

    fn revoke_certificate(&mut self, fingerprint: [u8; 32]) -> Result<()> {
        if !self.certificates.contains_key(&fingerprint) {
            let used = count_local(self.certificates.values().map(|entry| &entry.1));
            check_room(used, "revoked certificates")?;
        }
        let revoked = RevokedCertificate {
            fingerprint,
            clients_only: false,
        };
        self.certificates.insert(fingerprint, (revoked, Provenance::default()));
        Ok(())
    }
}

fn count_local<'a>(entries: impl Iterator<Item = &'a Provenance>) -> usize {
    entries.filter(|provenance| provenance.quota == Quota::Local).count()
}

fn check_room(used: usize, what: &str) -> Result<()> {
    if used < ACCESS_ENTRIES_MAX {
        return Ok(());
    }
    let message = format!("this region has recorded {ACCESS_ENTRIES_MAX} {what}, which is the limit");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message)
        .action("make the change in a peer region; give large or changing sets of clients JWTs with a group"))
}

fn no_token() -> Error {
    let message = "the token is unknown or revoked";
    Error::new(ErrorKind::NotFound, Reason::ObjectNotFound, message).action("list the tokens: tidemark token list")
}
