//! API tokens. A token has 256 random bits, so a plain SHA-256 protects the stored copy; no slow hash is needed.

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// Tells an API token from a JWT, and lets secret scanners find a leaked one.
pub const PREFIX: &str = "tmk_";

/// Returns a new secret and its [`hash`].
pub fn generate() -> (String, [u8; 32]) {
    // The runtime's generator is seeded with 64 bits, and must not produce secrets.
    let mut bytes = [0; 32];
    aws_lc_rs::rand::fill(&mut bytes).expect("the library aborts rather than report a failure of its generator");
    let secret = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
    let hash = hash(&secret);
    (secret, hash)
}

/// True if the text seems to contain an API token or a JWT, which an operator may pass where a name belongs.
pub fn looks_secret(text: &str) -> bool {
    text.contains(PREFIX) || (text.contains("eyJ") && text.contains(".ey"))
}

/// The SHA-256 of a secret.
pub fn hash(secret: &str) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_differ_and_match_their_hashes() {
        let (first, second) = (generate(), generate());
        assert_ne!(first.0, second.0);
        assert_eq!((first.0.len(), hash(&first.0)), (PREFIX.len() + 43, first.1));
        assert_eq!(hash("abc")[..4], [0xba, 0x78, 0x16, 0xbf]);
    }
}
