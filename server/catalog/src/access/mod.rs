//! The access policy: grants, API tokens and revoked certificates (ADR 39).
//!
//! The policy is an observed-remove set. Revoking an entry sets a flag that no merge clears, so regions converge
//! without clocks. An imported grant applies only as far as a region that it came from holds that access here (INV-63).
//! A peer's revocation likewise applies only to the tables that it holds here.
//! Entries are deleted only with [`ImportedGrants::Drop`], and revocations never.
//!
//! | module | responsibility |
//! |---|---|
//! | `grant` | principals, permissions and grants |
//! | `rights` | the index that answers [`AccessPolicy::allows`] |
//! | `change` | the changes that an administrator makes |
//! | `absent` | the grants of a table that was dropped or renamed |
//! | `exchange` | what a peer region may see, and what is accepted from it |

mod absent;
mod change;
mod exchange;
pub(crate) mod grant;
#[cfg(test)]
mod property_tests;
mod rights;
#[cfg(test)]
mod tests;

pub use change::{AccessChange, ImportedGrants};
pub use exchange::{SharedEntry, SharedPolicy};
pub use grant::{Grant, Permission, Principal, Privilege, TokenId};

use crate::serde_adapter;
use rights::{Delegations, Rights, Withdrawal};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{Error, ErrorKind, Reason, Result};

/// An API token. The secret itself is stored nowhere.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// A label for operators. Two regions can give one name to different tokens.
    pub name: String,
    /// The SHA-256 of the secret.
    #[serde(with = "serde_adapter")]
    pub hash: [u8; 32],
    /// When it was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// When it expires, in milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

impl TokenRecord {
    /// The token's ID.
    pub fn id(&self) -> TokenId {
        TokenId::of_hash(&self.hash)
    }

    /// True if it has expired at that time.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }
}

impl std::fmt::Debug for TokenRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "token {} ({}, expires {:?})", self.name, self.id(), self.expires_ms)
    }
}

/// The life of a token or a certificate, in milliseconds since the Unix epoch. The newer credential is the greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Validity {
    /// When it was issued.
    pub issued_ms: u64,
    /// When it expires; `u64::MAX` if it never does.
    pub expires_ms: u64,
}

/// The revocation of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedCertificate {
    /// The SHA-256 of the certificate's public key.
    #[serde(with = "serde_adapter")]
    pub fingerprint: [u8; 32],
    /// The revocation came through a region without cluster admin, so it does not affect a node or admin certificate.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clients_only: bool,
}

/// The quota that an entry counts against. Separate quotas keep one region from crowding out another's entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Quota {
    /// Made in this region.
    #[default]
    Local,
    /// Imported, and then revoked in this region. There is no limit, so that a revocation always succeeds.
    Revoked,
    /// First received from this peer, as its own.
    Peer(String),
    /// First received from this peer, which had imported it.
    Relayed(String),
    /// A revocation from a peer that has since been dropped. It leaves that peer's quotas to its successor.
    Dropped,
}

/// Where an entry came from, and whether it is revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    quota: Quota,
    /// The peers that it was imported from; empty if it was made here.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub via: BTreeSet<String>,
    /// Revoked privileges of those peers that still count for this grant; see [`ImportedGrants::Keep`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    kept: BTreeSet<Privilege>,
    /// The grant or token is revoked entirely and permanently.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    revoked: bool,
    /// The peers that have revoked it without holding all that it may allow. It no longer applies to their tables. A
    /// certificate without any is revoked entirely.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked_by: BTreeSet<String>,
    /// Privileges that those peers have lost since. Their revocations keep applying to them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    revoked_on: BTreeSet<Privilege>,
    /// The history ID of the grant's table, while this region has no such table under that name (INV-104).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    absent_table: Option<String>,
    /// The peers' revocations leave nothing of the grant or token. This flag is derived anew after each change: storing
    /// it would let a peer revoke a token entirely before the token's grants on other tables have arrived.
    #[serde(skip)]
    is_void: bool,
}

impl Provenance {
    /// True if revocations leave nothing of the grant or token.
    pub fn is_revoked(&self) -> bool {
        self.revoked || self.is_void
    }

    fn is_local(&self) -> bool {
        self.via.is_empty()
    }
}

/// The stored part of the policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Records {
    grants: BTreeMap<Grant, Provenance>,
    tokens: BTreeMap<TokenId, (TokenRecord, Provenance)>,
    certificates: BTreeMap<[u8; 32], (RevokedCertificate, Provenance)>,
}

impl Records {
    fn token(&self, id: &TokenId) -> Option<&TokenRecord> {
        let (token, provenance) = self.tokens.get(id)?;
        (!provenance.is_revoked()).then_some(token)
    }

    fn live_grants(&self) -> impl Iterator<Item = (&Grant, &Provenance)> {
        self.grants.iter().filter(|(grant, provenance)| match &grant.principal {
            Principal::Token(id) => !provenance.is_revoked() && self.token(id).is_some(),
            _ => !provenance.is_revoked(),
        })
    }

    /// The provenances whose revocations apply to a grant: its own, and its token's.
    fn revocable<'a>(
        &'a self,
        grant: &Grant,
        provenance: &'a Provenance,
    ) -> impl Iterator<Item = &'a Provenance> + use<'a> {
        let token = match &grant.principal {
            Principal::Token(id) => self.tokens.get(id).map(|entry| &entry.1),
            _ => None,
        };
        token.into_iter().chain([provenance])
    }

    fn provenances_mut(&mut self) -> impl Iterator<Item = &mut Provenance> {
        let tokens = self.tokens.values_mut().map(|entry| &mut entry.1);
        let certificates = self.certificates.values_mut().map(|entry| &mut entry.1);
        self.grants.values_mut().chain(tokens).chain(certificates)
    }
}

/// How much of a grant applies in this region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// All of it.
    Full,
    /// Only these privileges of the grant apply.
    Partial(Vec<Privilege>),
    /// Nothing.
    None,
}

/// A region's access policy. Everything that it does not allow is denied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "PolicyJson", from = "PolicyJson")]
pub struct AccessPolicy {
    records: Records,
    delegations: Delegations,
    rights: BTreeMap<Principal, Rights>,
}

impl AccessPolicy {
    fn new(mut records: Records) -> AccessPolicy {
        let (delegations, rights) = rights::index(&mut records);
        AccessPolicy {
            records,
            delegations,
            rights,
        }
    }

    /// True if the principal has the permission on the table, or with `None` on the cluster. It does not allocate, and
    /// does not check whether a token has expired.
    pub fn allows(&self, principal: &Principal, permission: Permission, table: Option<&str>) -> bool {
        let rights = self.rights.get(principal);
        rights.is_some_and(|rights| rights.allows(permission, table))
    }

    /// True if some grant of the principal has an effect here.
    pub fn has_any_grant(&self, principal: &Principal) -> bool {
        self.rights.contains_key(principal)
    }

    /// What the principal may do here, without the privileges that others in the list imply.
    pub fn privileges(&self, principal: &Principal) -> Vec<Privilege> {
        self.rights.get(principal).map(Rights::privileges).unwrap_or_default()
    }

    /// The token, unless it is unknown or revoked. It may have expired.
    pub fn token(&self, id: &TokenId) -> Option<&TokenRecord> {
        self.records.token(id)
    }

    /// True if the certificate is revoked entirely. `is_client` is false for node and admin certificates.
    pub fn is_certificate_revoked(&self, fingerprint: &[u8; 32], is_client: bool) -> bool {
        let revoked = self.records.certificates.get(fingerprint);
        revoked.is_some_and(|(revoked, state)| state.revoked_by.is_empty() && (is_client || !revoked.clients_only))
    }

    /// True if a peer's revocation of a client certificate takes this permission away.
    pub fn is_withdrawn(&self, fingerprint: &[u8; 32], permission: Permission, table: Option<&str>) -> bool {
        let withdrawal = self.certificate_withdrawal(fingerprint);
        withdrawal.is_some_and(|withdrawal| withdrawal.takes(permission, table))
    }

    /// True if peers have revoked a client certificate, and that leaves nothing of what its holder may do.
    pub fn is_all_withdrawn(&self, fingerprint: &[u8; 32], holder: &Principal) -> bool {
        let withdrawal = self.certificate_withdrawal(fingerprint);
        withdrawal.is_some_and(|withdrawal| self.rights.get(holder).is_none_or(|held| held.is_within(&withdrawal)))
    }

    fn certificate_withdrawal(&self, fingerprint: &[u8; 32]) -> Option<Withdrawal> {
        let (_, provenance) = self.records.certificates.get(fingerprint)?;
        Withdrawal::of([provenance], &self.delegations)
    }

    /// The grants, without revoked ones and those of revoked tokens, ordered by principal.
    pub fn grants(&self) -> impl Iterator<Item = (&Grant, &Provenance)> {
        self.records.live_grants()
    }

    /// How much of one of [`AccessPolicy::grants`] applies.
    pub fn effect(&self, grant: &Grant, provenance: &Provenance) -> Effect {
        match Rights::remaining(grant, provenance, &self.records, &self.delegations) {
            rights if rights.covers(&grant.privilege) && !rights.has_exceptions(&grant.privilege) => Effect::Full,
            rights if rights.is_empty() => Effect::None,
            rights => Effect::Partial(rights.privileges()),
        }
    }

    /// All tokens, including revoked ones.
    pub fn tokens(&self) -> impl Iterator<Item = &(TokenRecord, Provenance)> {
        self.records.tokens.values()
    }

    /// The revoked certificates.
    pub fn revoked_certificates(&self) -> impl Iterator<Item = &(RevokedCertificate, Provenance)> {
        self.records.certificates.values()
    }

    /// Parses a principal in which a token may be given by name.
    pub fn resolve(&self, principal: &str, now_ms: u64) -> Result<Principal> {
        match principal.strip_prefix("token:") {
            Some(token) => Ok(Principal::Token(self.find_token(token, now_ms)?.0.id())),
            None => principal.parse(),
        }
    }

    /// The token with this ID or name. A name means the active token, or else the latest one that had it.
    pub fn find_token(&self, token: &str, now_ms: u64) -> Result<&(TokenRecord, Provenance)> {
        if let Some(found) = TokenId::parse(token).and_then(|id| self.records.tokens.get(&id)) {
            return Ok(found);
        }
        let named = || self.tokens().filter(|(record, _)| record.name == token);
        let is_active =
            |(record, state): &&(TokenRecord, Provenance)| !state.is_revoked() && !record.is_expired(now_ms);
        let message = match named().filter(is_active).count() {
            0 | 1 => match named().max_by_key(|entry| (is_active(entry), !entry.1.is_revoked(), entry.0.created_ms)) {
                Some(found) => return Ok(found),
                // The text is not repeated: it may be the secret.
                None => "no token has this name or ID".to_owned(),
            },
            count => format!("{count} tokens from different regions are named {token}"),
        };
        Err(Error::new(ErrorKind::NotFound, Reason::ObjectNotFound, message)
            .action("use a name or an ID from: tidemark token list"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records == Records::default()
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PolicyJson {
    grants: Vec<(Grant, Provenance)>,
    tokens: Vec<(TokenRecord, Provenance)>,
    certificates: Vec<(RevokedCertificate, Provenance)>,
}

impl From<AccessPolicy> for PolicyJson {
    fn from(AccessPolicy { records, .. }: AccessPolicy) -> PolicyJson {
        PolicyJson {
            grants: records.grants.into_iter().collect(),
            tokens: records.tokens.into_values().collect(),
            certificates: records.certificates.into_values().collect(),
        }
    }
}

impl From<PolicyJson> for AccessPolicy {
    fn from(json: PolicyJson) -> AccessPolicy {
        let certificates = json.certificates.into_iter();
        AccessPolicy::new(Records {
            grants: json.grants.into_iter().collect(),
            tokens: json.tokens.into_iter().map(|entry| (entry.0.id(), entry)).collect(),
            certificates: certificates.map(|entry| (entry.0.fingerprint, entry)).collect(),
        })
    }
}
