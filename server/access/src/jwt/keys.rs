//! Reads the public keys that sign JWTs, from a JWK set or from PEM blocks, and gives each exactly one algorithm.
//!
//! Shared secrets are refused: every node could forge tokens with them. No error quotes the file, which may be a
//! private key that was configured by mistake.

use crate::token::hash;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;
use std::path::Path;

/// A token without a key ID is tried against every key of its algorithm.
const KEYS_MAX: usize = 32;
const PEM_BEGIN: &str = "-----BEGIN PUBLIC KEY-----";
const PEM_END: &str = "-----END PUBLIC KEY-----";
/// The lengths of uncompressed points.
const P256_BYTES: usize = 65;
const P384_BYTES: usize = 97;

pub(super) struct Key {
    /// The `kid`.
    pub(super) id: Option<String>,
    pub(super) algorithm: Algorithm,
    pub(super) key: DecodingKey,
    /// Identifies the key across reloads.
    pub(super) digest: [u8; 32],
}

pub(super) fn read(path: &Path) -> Result<Vec<Key>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    parse(&text).map_err(|problem| format!("{} {problem}", path.display()))
}

pub(super) fn parse(text: &str) -> Result<Vec<Key>, &'static str> {
    let keys = if text.trim_start().starts_with('{') {
        parse_set(text)?
    } else {
        parse_pem(text)?
    };
    if keys.len() <= KEYS_MAX {
        Ok(keys)
    } else {
        Err("has more than 32 keys")
    }
}

/// Skips keys of other types and uses, which providers publish in the same set. An empty set accepts no token.
fn parse_set(text: &str) -> Result<Vec<Key>, &'static str> {
    let set: Value = serde_json::from_str(text).map_err(|_| "is not valid JSON")?;
    let members = set["keys"]
        .as_array()
        .ok_or("is not a JWK set: it has no array `keys`")?;
    if members.iter().any(|jwk| jwk.get("d").or(jwk.get("k")).is_some()) {
        return Err("contains a private key or a shared secret; it must have only public keys");
    }
    let keys: Vec<Key> = members.iter().filter_map(from_jwk).collect();
    if keys.is_empty() && !members.is_empty() {
        Err("has no RSA, P-256, P-384 or Ed25519 key for signatures")
    } else {
        Ok(keys)
    }
}

fn from_jwk(jwk: &Value) -> Option<Key> {
    use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
    let possible: &[Algorithm] = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
        _ if jwk["use"].as_str().is_some_and(|usage| usage != "sig") => return None,
        ("RSA", _) => &[RS256, RS384, RS512, PS256, PS384, PS512],
        ("EC", Some("P-256")) => &[ES256],
        ("EC", Some("P-384")) => &[ES384],
        ("OKP", Some("Ed25519")) => &[EdDSA],
        _ => return None,
    };
    let algorithm = match jwk["alg"].as_str() {
        Some(name) => name.parse().ok().filter(|named| possible.contains(named))?,
        None => possible[0],
    };
    let parsed: Jwk = serde_json::from_value(jwk.clone()).ok()?;
    Some(Key {
        id: parsed.common.key_id.clone(),
        algorithm,
        key: DecodingKey::from_jwk(&parsed).ok()?,
        digest: hash(&format!(
            "{algorithm:?} {} {} {} {}",
            jwk["n"], jwk["e"], jwk["x"], jwk["y"]
        )),
    })
}

fn parse_pem(text: &str) -> Result<Vec<Key>, &'static str> {
    if text.contains("PRIVATE KEY-----") {
        return Err("contains a private key; it must have only public keys");
    }
    let block = |(start, _): (usize, &str)| {
        let end = start + text[start..].find(PEM_END)? + PEM_END.len();
        from_pem(&text[start..end])
    };
    let keys: Option<Vec<Key>> = text.match_indices(PEM_BEGIN).map(block).collect();
    keys.filter(|keys| !keys.is_empty())
        .ok_or("is neither a JWK set nor a list of PEM blocks `PUBLIC KEY` with RSA, P-256, P-384 or Ed25519 keys")
}

fn from_pem(block: &str) -> Option<Key> {
    let (algorithm, key) = if let Ok(key) = DecodingKey::from_rsa_pem(block.as_bytes()) {
        (Algorithm::RS256, key)
    } else if let Ok(key) = DecodingKey::from_ed_pem(block.as_bytes()) {
        (Algorithm::EdDSA, key)
    } else {
        let key = DecodingKey::from_ec_pem(block.as_bytes()).ok()?;
        match key.try_get_as_bytes().ok()?.len() {
            P256_BYTES => (Algorithm::ES256, key),
            P384_BYTES => (Algorithm::ES384, key),
            _ => return None,
        }
    };
    Some(Key {
        id: None,
        algorithm,
        key,
        digest: hash(block),
    })
}
