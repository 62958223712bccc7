//! Verifies JSON Web Tokens against the public keys in a file, which is reloaded when it changes.
//!
//! The key decides the algorithm, never the token. A signature is checked once and the claims are cached; the validity
//! period and the key's presence in the file are checked on every use.

#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod keys;
#[cfg(test)]
mod tests;

use arc_swap::ArcSwap;
use jsonwebtoken::Validation;
use jsonwebtoken::errors::ErrorKind;
use keys::Key;
use parking_lot::RwLock;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidemark_catalog::access::Principal;
use tidemark_runtime::{CancellationToken, Counter, SharedClock, next_tick, spawn_blocking};

/// How often the key file is read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The longest JWT, subject and list of groups.
const TOKEN_BYTES_MAX: usize = 16 << 10;
const SUBJECT_BYTES_MAX: usize = 256;
const GROUPS_MAX: usize = 256;
/// The total length of the tokens whose claims are cached: about 40,000 typical ones.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// How far the issuer's clock may be ahead, for `nbf`. Expiry has no allowance.
const NOT_BEFORE_LEEWAY_MS: u64 = 60_000;

/// Which JWTs are accepted.
#[derive(Clone, Debug)]
pub struct JwtOptions {
    /// A JWK set, or PEM public keys.
    pub keys: PathBuf,
    /// The required `iss`.
    pub issuer: String,
    /// The required member of `aud`.
    pub audience: String,
    /// The claim that lists the subject's groups; empty to ignore groups.
    pub groups_claim: String,
}

/// The claims of a JWT whose signature, issuer and audience are correct.
#[derive(Debug)]
pub(crate) struct Claims {
    pub(crate) subject: String,
    /// The subject and its groups.
    pub(crate) principals: Arc<[Principal]>,
    not_before_ms: u64,
    pub(crate) expires_ms: u64,
    key: [u8; 32],
    token_bytes: usize,
}

/// Verifies JWTs. Clones share the keys and the cache.
#[derive(Clone)]
pub struct JwtVerifier(Arc<Shared>);

struct Shared {
    options: JwtOptions,
    keys: ArcSwap<Vec<Key>>,
    cache: RwLock<Cache>,
    /// Why the last reload failed.
    keys_error: RwLock<Option<String>>,
}

/// Claims by the hash of their token.
#[derive(Default)]
struct Cache {
    claims: BTreeMap<[u8; 32], Arc<Claims>>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, hash: [u8; 32], claims: Arc<Claims>) {
        while self.bytes + claims.token_bytes > CACHE_BYTES_MAX {
            // The neighbor in hash order is a random victim.
            let next = self.claims.range(hash..).next().or(self.claims.first_key_value());
            let Some(victim) = next.map(|(hash, _)| *hash) else {
                break;
            };
            self.bytes -= self.claims.remove(&victim).map_or(0, |old| old.token_bytes);
        }
        self.bytes += claims.token_bytes;
        self.bytes -= self.claims.insert(hash, claims).map_or(0, |old| old.token_bytes);
    }
}

impl JwtVerifier {
    /// Reads the key file. The error says what is wrong with it.
    pub fn load(options: JwtOptions) -> Result<JwtVerifier, String> {
        Ok(JwtVerifier::with_keys(keys::read(&options.keys)?, options))
    }

    fn with_keys(keys: Vec<Key>, options: JwtOptions) -> JwtVerifier {
        JwtVerifier(Arc::new(Shared {
            keys: ArcSwap::from_pointee(keys),
            options,
            cache: RwLock::default(),
            keys_error: RwLock::default(),
        }))
    }

    /// Reads the key file again, and returns true if the keys have changed. An unusable file changes nothing.
    pub fn reload(&self) -> Result<bool, String> {
        let keys = keys::read(&self.0.options.keys);
        *self.0.keys_error.write() = keys.as_ref().err().cloned();
        let keys = keys?;
        let digests = |keys: &[Key]| keys.iter().map(|key| key.digest).collect::<Vec<_>>();
        let is_changed = digests(&keys) != digests(&self.0.keys.load());
        self.0.keys.store(Arc::new(keys));
        Ok(is_changed)
    }

    /// Why the key file was unusable at the last reload.
    pub(crate) fn keys_error(&self) -> Option<String> {
        self.0.keys_error.read().clone()
    }

    /// Reloads the key file periodically, until `shutdown`. `failures` counts the attempts that fail.
    pub async fn follow_file(self, clock: SharedClock, failures: Counter, shutdown: CancellationToken) {
        let mut reported = None;
        while shutdown
            .run_until_cancelled(next_tick(&clock, RELOAD_INTERVAL))
            .await
            .is_some()
        {
            let verifier = self.clone();
            let Ok(reloaded) = spawn_blocking(move || verifier.reload()).await else {
                continue;
            };
            match &reloaded {
                Ok(true) => tracing::info!(keys = self.0.keys.load().len(), "reloaded auth.jwt_keys"),
                Err(error) if reported.as_ref() != Some(error) => {
                    tracing::error!(%error, "cannot reload auth.jwt_keys; the previous keys stay in use");
                }
                _ => {}
            }
            failures.add(reloaded.is_err().into());
            reported = reloaded.err();
        }
    }

    /// Checks everything that [`JwtVerifier::check`] does not. `hash` is that of `token`. No error quotes the token.
    pub(crate) fn verify(&self, token: &str, hash: &[u8; 32]) -> Result<Arc<Claims>, &'static str> {
        if let Some(claims) = self
            .0
            .cache
            .read()
            .claims
            .get(hash)
            .filter(|claims| self.has_key(claims))
        {
            return Ok(claims.clone());
        }
        if token.len() > TOKEN_BYTES_MAX {
            return Err("the JWT is longer than 16 KiB");
        }
        let header =
            jsonwebtoken::decode_header(token).map_err(|_| "the token is neither an API token nor a signed JWT")?;
        if header.crit.is_some() {
            return Err("the JWT requires header extensions that are not supported");
        }
        let is_named = |key: &Key| key.id.is_none() || header.kid.is_none() || key.id == header.kid;
        let keys = self.0.keys.load();
        for key in keys.iter().filter(|key| key.algorithm == header.alg && is_named(key)) {
            let payload = match jsonwebtoken::decode::<Value>(token, &key.key, &self.validation(key)) {
                Ok(data) => data.claims,
                Err(error) => match error.kind() {
                    ErrorKind::InvalidSignature => continue,
                    ErrorKind::InvalidIssuer => return Err("the issuer of the JWT is not auth.jwt_issuer"),
                    ErrorKind::InvalidAudience => return Err("the audience of the JWT lacks auth.jwt_audience"),
                    ErrorKind::MissingRequiredClaim(_) => return Err("the JWT lacks one of iss, aud, sub and exp"),
                    _ => return Err("the JWT is malformed"),
                },
            };
            let claims = Arc::new(self.claims(&payload, key, token.len())?);
            self.0.cache.write().insert(*hash, claims.clone());
            return Ok(claims);
        }
        Err("the JWT is not signed by a key in auth.jwt_keys, with that key's algorithm")
    }

    /// Checks what can change while a JWT is in use.
    pub(crate) fn check(&self, claims: &Claims, now_ms: u64) -> Result<(), &'static str> {
        if now_ms >= claims.expires_ms {
            Err("the JWT has expired")
        } else if now_ms.saturating_add(NOT_BEFORE_LEEWAY_MS) < claims.not_before_ms {
            Err("the JWT is not valid yet")
        } else if !self.has_key(claims) {
            Err("the key that signed the JWT has been removed from auth.jwt_keys")
        } else {
            Ok(())
        }
    }

    fn has_key(&self, claims: &Claims) -> bool {
        self.0.keys.load().iter().any(|key| key.digest == claims.key)
    }

    fn validation(&self, key: &Key) -> Validation {
        let mut validation = Validation::new(key.algorithm);
        validation.set_required_spec_claims(&["iss", "aud", "sub", "exp"]);
        validation.set_issuer(&[&self.0.options.issuer]);
        validation.set_audience(&[&self.0.options.audience]);
        // `check` does this, with the node's clock.
        validation.validate_exp = false;
        validation
    }

    fn claims(&self, payload: &Value, key: &Key, token_bytes: usize) -> Result<Claims, &'static str> {
        let is_name = |name: &&str| (1..=SUBJECT_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
        let subject = payload["sub"].as_str().filter(is_name);
        let subject = subject.ok_or("the subject of the JWT is empty, too long or has control characters")?;
        let groups = match payload.get(&self.0.options.groups_claim) {
            _ if self.0.options.groups_claim.is_empty() => &[],
            Some(Value::Array(groups)) => groups.as_slice(),
            Some(group) => std::slice::from_ref(group),
            None => &[],
        };
        if groups.len() > GROUPS_MAX {
            return Err("the JWT lists more than 256 groups");
        }
        let groups = groups.iter().filter_map(Value::as_str).filter(is_name);
        let groups = groups.map(|group| Principal::Group(group.to_owned()));
        let ms = |seconds: &Value| {
            seconds
                .as_f64()
                .map(|seconds| (seconds * 1e3) as u64)
                .ok_or("the JWT is malformed")
        };
        Ok(Claims {
            subject: subject.to_owned(),
            principals: std::iter::once(Principal::Jwt(subject.to_owned()))
                .chain(groups)
                .collect(),
            not_before_ms: payload.get("nbf").map_or(Ok(0), ms)?,
            expires_ms: ms(&payload["exp"])?,
            key: key.digest,
            token_bytes,
        })
    }
}
