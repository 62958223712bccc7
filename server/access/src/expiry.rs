//! [`UsedCredentials`]: the API tokens and client certificates that this node has seen, and which of them expire while
//! something still depends on them (ADR 106).
//!
//! A credential is reported from 14 days before its expiry, or in the last quarter of a shorter life, for as long as it
//! is in use. How long it stays in use after its last request depends on what else is known:
//!
//! ```text
//! revoked                              not at all
//! replaced, or valid for under 56 days twice its longest pause between two requests, and at least a minute
//! otherwise                            35 days, so that a monthly job counts
//! ```
//!
//! A credential is *replaced* once any node has seen a newer one of the same holder that expires later. That is only a
//! hint, because another process may still have the old credential. Its pauses are therefore measured anew from then
//! on: a credential that does not return goes quiet, and that of a daily job is reported again from its next run on.

use crate::caller::{Authenticated, Credential, Role, is_certificate_revoked};
use crate::token;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidemark_catalog::access::{AccessPolicy, Principal, Validity};
use tidemark_tls::Fingerprint;

const DAY_MS: u64 = 86_400_000;
/// How long before its expiry a credential is reported.
pub const EXPIRY_WARNING_MS: u64 = 14 * DAY_MS;
/// The longest pause of a credential that is still in use.
const IDLE_MS_MAX: u64 = 35 * DAY_MS;
/// A shorter pause never ends the use of a credential.
const IDLE_MS_MIN: u64 = 60_000;
/// A credential's record changes at most this often, so that most requests only look it up.
const RESOLUTION_MS: u64 = 1_000;
/// The credentials that a node remembers, at about 300 bytes each. It keeps those that expire first.
const CREDENTIALS_MAX: usize = 4_096;
/// The holders whose newest credentials a node tells the other nodes about, in every response to a ping.
const ANNOUNCED_MAX: usize = 64;

/// The credentials that requests to this node have presented.
#[derive(Default)]
pub struct UsedCredentials(Mutex<BTreeMap<Key, UsedCredential>>);

/// Ordered by expiry. A renewed certificate may have the hash of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    expires_ms: u64,
    hash: [u8; 32],
}

/// What a node knows about one credential. It contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedCredential {
    /// The name of the credential's holder as the audit log spells it, such as `token:ingest`.
    pub name: String,
    /// When it was issued, and when it expires.
    pub validity: Validity,
    /// The time of its last request, in milliseconds since the Unix epoch.
    pub used_ms: u64,
    /// The source of that request.
    pub address: Option<IpAddr>,
    /// The SHA-256 of a token's secret, or of a certificate's public key.
    hash: [u8; 32],
    /// `None` for an admin certificate.
    principal: Option<Principal>,
    /// A hash of a certificate's name, or of a token's privileges, because a renewed token has another name.
    holder: u64,
    /// When the newest credential that replaces it was issued.
    successor_issued_ms: Option<u64>,
    /// The longest time between two requests, among the pauses that ended after it was last replaced.
    pause_ms: u64,
}

/// The result of [`UsedCredentials::review`].
#[derive(Debug, Default)]
pub struct ExpiryReview {
    /// The credentials in use that expire soon or have expired, the earliest first.
    pub expiring: Vec<UsedCredential>,
    /// The newest credential of each holder, for the reviews of the other nodes.
    pub newest: BTreeMap<u64, Validity>,
}

impl UsedCredentials {
    /// Records a request, whether or not its credential is still valid. JWTs are not recorded, because their issuer
    /// renews them, and neither are the certificates of nodes, which report their own.
    pub(crate) fn record(&self, caller: &Authenticated, policy: &AccessPolicy, now_ms: u64) {
        let Some((hash, validity)) = identify(caller, policy) else {
            return;
        };
        let key = Key {
            expires_ms: validity.expires_ms,
            hash,
        };
        let mut all = self.0.lock();
        let is_full = all.len() >= CREDENTIALS_MAX;
        let is_skipped = match all.get(&key) {
            Some(known) => known.used_ms.abs_diff(now_ms) < RESOLUTION_MS,
            None => is_full && all.last_key_value().is_some_and(|(last, _)| *last < key),
        };
        if is_skipped {
            return;
        }
        let used = all.entry(key).or_insert_with(|| UsedCredential {
            name: caller.name.clone(),
            validity,
            used_ms: now_ms,
            address: None,
            hash,
            principal: match &caller.role {
                Role::Client(principals) => principals.first().cloned(),
                _ => None,
            },
            holder: 0,
            successor_issued_ms: None,
            pause_ms: 0,
        });
        used.pause_ms = used.pause_ms.max(now_ms.saturating_sub(used.used_ms));
        used.used_ms = now_ms;
        used.address = caller.remote.map(|remote| remote.ip().to_canonical());
        // A token's grants can change.
        used.holder = used.holder_in(policy);
        if all.len() > CREDENTIALS_MAX {
            all.pop_last();
        }
    }

    /// Forgets the credentials that are no longer used, notes which are replaced, and returns those to report.
    /// `elsewhere` has the [`ExpiryReview::newest`] of the other nodes.
    pub fn review(&self, policy: &AccessPolicy, elsewhere: &[&BTreeMap<u64, Validity>], now_ms: u64) -> ExpiryReview {
        let mut all = self.0.lock();
        all.retain(|_, used| used.idle_ms(now_ms) <= used.lifetime_ms().clamp(IDLE_MS_MIN, IDLE_MS_MAX));
        let mut unrevoked: Vec<&mut UsedCredential> = all.values_mut().filter(|one| !one.is_revoked(policy)).collect();
        let mut newest = BTreeMap::new();
        for used in &unrevoked {
            let validity = newest.entry(used.holder).or_insert(used.validity);
            *validity = used.validity.max(*validity);
        }
        let mut expiring = Vec::new();
        for used in &mut unrevoked {
            for known in elsewhere.iter().copied().chain([&newest]) {
                if let Some(other) = known.get(&used.holder) {
                    used.note_successor(*other);
                }
            }
            if used.is_due(now_ms) && used.is_in_use(now_ms) {
                expiring.push(used.clone());
            }
        }
        drop(all);
        let mut newest = Vec::from_iter(newest);
        newest.sort_by_key(|entry| Reverse(entry.1));
        newest.truncate(ANNOUNCED_MAX);
        ExpiryReview {
            expiring,
            newest: newest.into_iter().collect(),
        }
    }

    /// All records, for [`UsedCredentials::restore`] after a restart.
    pub fn saved(&self) -> Vec<UsedCredential> {
        self.0.lock().values().cloned().collect()
    }

    /// Adds the records of an earlier process.
    pub fn restore(&self, saved: Vec<UsedCredential>) {
        let mut all = self.0.lock();
        let room = CREDENTIALS_MAX.saturating_sub(all.len());
        for used in saved.into_iter().take(room) {
            let key = Key {
                expires_ms: used.validity.expires_ms,
                hash: used.hash,
            };
            all.insert(key, used);
        }
    }
}

/// Returns the hash and the validity of a credential that is recorded.
fn identify(caller: &Authenticated, policy: &AccessPolicy) -> Option<([u8; 32], Validity)> {
    match (&caller.credential, &caller.role) {
        (Credential::Token(id), _) => {
            let token = policy.token(id)?;
            let validity = Validity {
                issued_ms: token.created_ms,
                expires_ms: token.expires_ms.unwrap_or(u64::MAX),
            };
            Some((token.hash, validity))
        }
        (Credential::Certificate(certificate), Role::Client(_) | Role::Admin) => {
            let to_ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
            let validity = Validity {
                issued_ms: to_ms(certificate.not_before),
                expires_ms: to_ms(certificate.not_after),
            };
            Some((certificate.fingerprint.0, validity))
        }
        (Credential::Certificate(_) | Credential::Jwt(_), _) => None,
    }
}

impl UsedCredential {
    /// The command that revokes it. `None` for a replaced certificate: its successor may have the same key, and the
    /// command would revoke both.
    pub fn revoke_command(&self) -> Option<String> {
        match &self.principal {
            Some(Principal::Token(id)) => Some(format!("tidemark token revoke {id}")),
            _ if self.successor_issued_ms.is_some() => None,
            _ => Some(format!("tidemark cert revoke {}", Fingerprint(self.hash))),
        }
    }

    fn holder_in(&self, policy: &AccessPolicy) -> u64 {
        let description = match &self.principal {
            Some(principal @ Principal::Token(_)) => {
                serde_json::to_string(&policy.privileges(principal)).expect("privileges always serialize")
            }
            _ => self.name.clone(),
        };
        let hash = token::hash(&description);
        u64::from_be_bytes(std::array::from_fn(|index| hash[index]))
    }

    fn is_revoked(&self, policy: &AccessPolicy) -> bool {
        match &self.principal {
            Some(Principal::Token(id)) => policy.token(id).is_none(),
            client => is_certificate_revoked(policy, &self.hash, client.as_ref()),
        }
    }

    fn note_successor(&mut self, other: Validity) {
        let replaces = other.issued_ms >= self.validity.issued_ms && other.expires_ms > self.validity.expires_ms;
        if replaces && self.successor_issued_ms < Some(other.issued_ms) {
            self.successor_issued_ms = Some(other.issued_ms);
            self.pause_ms = 0;
        }
    }

    fn lifetime_ms(&self) -> u64 {
        self.validity.expires_ms.saturating_sub(self.validity.issued_ms)
    }

    fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.used_ms)
    }

    /// Automatic renewal, such as cert-manager's, takes place before the last quarter of a life.
    fn warning_ms(&self) -> u64 {
        EXPIRY_WARNING_MS.min(self.lifetime_ms() / 4)
    }

    fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.validity.expires_ms - self.warning_ms()
    }

    fn is_in_use(&self, now_ms: u64) -> bool {
        let expected_pause_ms = self.pause_ms.saturating_mul(2);
        let idle_ms_max = if self.warning_ms() < EXPIRY_WARNING_MS {
            // Most short-lived credentials are meant to lapse.
            expected_pause_ms.min(self.warning_ms())
        } else if self.successor_issued_ms.is_some() {
            expected_pause_ms
        } else {
            IDLE_MS_MAX
        };
        self.idle_ms(now_ms) <= idle_ms_max.max(IDLE_MS_MIN)
    }
}

#[cfg(test)]
#[path = "expiry_tests.rs"]
mod tests;
