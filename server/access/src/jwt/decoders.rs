//! The decoders of JWTs and of their key file, for tests/decoders.

use super::{JwtOptions, JwtVerifier, keys};
use std::sync::LazyLock;

/// A target, a decoder name, and a function that returns whether the bytes were valid.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    ("jwt", "token", token),
    ("jwt", "claims", claims),
    ("jwt", "keys", |bytes| {
        str::from_utf8(bytes).is_ok_and(|text| keys::parse(text).is_ok())
    }),
];

/// The public key of the token in the corpus. Its private key was not kept.
const KEYS: &str = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"p4swgdKtqkj2uYiw46dUSlH0yJUq2k4MfHztT6mvuTY"}]}"#;

static VERIFIER: LazyLock<JwtVerifier> = LazyLock::new(|| {
    let options = JwtOptions {
        keys: "unused".into(),
        issuer: "idp".into(),
        audience: "tidemark".into(),
        groups_claim: "groups".into(),
    };
    JwtVerifier::with_keys(keys::parse(KEYS).expect("the key is valid"), options)
});

fn token(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|token| VERIFIER.verify(token, &crate::token::hash(token)).is_ok())
}

/// What follows a correct signature, which no mutation produces.
fn claims(json: &[u8]) -> bool {
    let Ok(payload) = serde_json::from_slice(json) else {
        return false;
    };
    let claims = VERIFIER.claims(&payload, &VERIFIER.0.keys.load()[0], json.len());
    claims.is_ok_and(|claims| VERIFIER.check(&claims, 1_800_000_000_000).is_ok())
}
