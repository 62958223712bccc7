//! Tests of JWT verification, including the well-known attacks.

use super::*;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{KeyPair, SignatureAlgorithm};
use serde_json::json;

const NOW_MS: u64 = 1_800_000_000_000;

struct Issuer {
    pair: KeyPair,
    algorithm: Algorithm,
}

impl Issuer {
    fn with(signature: &'static SignatureAlgorithm, algorithm: Algorithm) -> Issuer {
        let pair = KeyPair::generate_for(signature).unwrap();
        Issuer { pair, algorithm }
    }

    fn new() -> Issuer {
        Issuer::with(&rcgen::PKCS_ECDSA_P256_SHA256, Algorithm::ES256)
    }

    fn sign_with(&self, header: &Header, claims: &Value) -> String {
        let pem = self.pair.serialize_pem();
        let key = match self.algorithm {
            Algorithm::RS256 => EncodingKey::from_rsa_pem(pem.as_bytes()),
            Algorithm::EdDSA => EncodingKey::from_ed_pem(pem.as_bytes()),
            _ => EncodingKey::from_ec_pem(pem.as_bytes()),
        };
        jsonwebtoken::encode(header, claims, &key.unwrap()).unwrap()
    }

    fn sign(&self, claims: &Value) -> String {
        self.sign_with(&Header::new(self.algorithm), claims)
    }

    fn jwk(&self, id: &str) -> Value {
        let (x, y) = self.pair.public_key_raw()[1..].split_at(32);
        let (x, y) = (URL_SAFE_NO_PAD.encode(x), URL_SAFE_NO_PAD.encode(y));
        json!({"kty": "EC", "crv": "P-256", "kid": id, "use": "sig", "x": x, "y": y})
    }
}

fn claims() -> Value {
    json!({"iss": "idp", "aud": ["other", "tidemark"], "sub": "ada", "exp": NOW_MS / 1_000 + 60, "groups": ["ops"]})
}

fn load(keys: &str) -> Result<(JwtVerifier, tempfile::NamedTempFile), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, keys).unwrap();
    let options = JwtOptions {
        keys: file.path().to_owned(),
        issuer: "idp".into(),
        audience: "tidemark".into(),
        groups_claim: "groups".into(),
    };
    Ok((JwtVerifier::load(options)?, file))
}

fn accept(verifier: &JwtVerifier, token: &str, now_ms: u64) -> Result<Arc<Claims>, &'static str> {
    let claims = verifier.verify(token, &crate::token::hash(token))?;
    verifier.check(&claims, now_ms).map(|()| claims)
}

#[test]
fn every_key_type_of_a_pem_file_verifies_with_its_own_algorithm_only() {
    let issuers = [
        Issuer::with(&rcgen::PKCS_RSA_SHA256, Algorithm::RS256),
        Issuer::with(&rcgen::PKCS_ECDSA_P384_SHA384, Algorithm::ES384),
        Issuer::with(&rcgen::PKCS_ED25519, Algorithm::EdDSA),
        Issuer::new(),
        Issuer::new(),
    ];
    let pem: String = issuers.iter().map(|issuer| issuer.pair.public_key_pem()).collect();
    let (verifier, _file) = load(&pem).unwrap();
    for issuer in &issuers {
        let accepted = accept(&verifier, &issuer.sign(&claims()), NOW_MS).unwrap();
        let expected = [Principal::Jwt("ada".into()), Principal::Group("ops".into())];
        assert_eq!(accepted.principals[..], expected);
    }
    let other_padding = issuers[0].sign_with(&Header::new(Algorithm::PS256), &claims());
    assert!(accept(&verifier, &other_padding, NOW_MS).is_err());
}

#[test]
fn forged_tokens_are_rejected() {
    let issuer = Issuer::new();
    let pem = issuer.pair.public_key_pem();
    let (verifier, _file) = load(&pem).unwrap();
    let genuine = issuer.sign(&claims());
    assert!(accept(&verifier, &genuine, NOW_MS).is_ok());
    let parts: Vec<&str> = genuine.split('.').collect();
    let encode = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let hmac = |secret: &[u8]| {
        let key = EncodingKey::from_secret(secret).unwrap();
        jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims(), &key).unwrap()
    };
    let (mut as_root, attacker) = (claims(), Issuer::new());
    as_root["sub"] = json!("root");
    let mut with_own_key = Header::new(Algorithm::ES256);
    with_own_key.jwk = Some(serde_json::from_value(attacker.jwk("a")).unwrap());
    let forged = [
        format!("{}.{}.", encode(json!({"alg": "none"})), parts[1]),
        format!("{}.{}.", parts[0], parts[1]),
        format!("{}.{}.{}", parts[0], encode(as_root), parts[2]),
        format!("{}.{}.{}", parts[0], parts[1], URL_SAFE_NO_PAD.encode([0; 64])),
        hmac(pem.as_bytes()),
        hmac(issuer.pair.public_key_raw()),
        attacker.sign(&claims()),
        attacker.sign_with(&with_own_key, &claims()),
        String::new(),
    ];
    for (index, token) in forged.iter().enumerate() {
        assert!(accept(&verifier, token, NOW_MS).is_err(), "forgery {index}");
    }
}

#[test]
fn every_required_claim_is_checked() {
    let issuer = Issuer::new();
    let (verifier, _file) = load(&issuer.pair.public_key_pem()).unwrap();
    let wrong = [
        ("iss", json!("other"), "issuer"),
        ("aud", json!("other"), "audience"),
        ("aud", json!([]), "audience"),
        ("sub", json!("a\nb"), "subject"),
        ("exp", json!(NOW_MS / 1_000), "expired"),
        ("exp", json!("never"), "JWT"),
        ("nbf", json!(NOW_MS / 1_000 + 61), "not valid yet"),
        ("groups", json!(vec!["g"; GROUPS_MAX + 1]), "groups"),
    ];
    for (claim, value, expected) in wrong {
        let mut claims = claims();
        claims[claim] = value;
        let error = accept(&verifier, &issuer.sign(&claims), NOW_MS).unwrap_err();
        assert!(error.contains(expected), "{claim}: {error}");
    }
    for claim in ["iss", "aud", "sub", "exp"] {
        let mut claims = claims();
        claims.as_object_mut().unwrap().remove(claim);
        assert!(
            accept(&verifier, &issuer.sign(&claims), NOW_MS)
                .unwrap_err()
                .contains("lacks")
        );
    }
}

#[test]
fn a_cached_token_ends_with_its_expiry_or_its_key() {
    let (old, new) = (Issuer::new(), Issuer::new());
    let encryption = json!({"kty": "RSA", "use": "enc", "n": "AQAB", "e": "AQAB"});
    let (verifier, file) = load(&json!({"keys": [encryption, old.jwk("1")]}).to_string()).unwrap();
    let token = old.sign(&claims());
    let held = accept(&verifier, &token, NOW_MS).unwrap();
    assert!(Arc::ptr_eq(&held, &accept(&verifier, &token, NOW_MS + 59_999).unwrap()));
    assert!(accept(&verifier, &token, NOW_MS + 60_000).is_err());

    std::fs::write(&file, "{\"keys\": [").unwrap();
    assert!(verifier.reload().is_err());
    assert!(accept(&verifier, &token, NOW_MS).is_ok());

    std::fs::write(&file, json!({"keys": [new.jwk("2")]}).to_string()).unwrap();
    assert_eq!((verifier.reload(), verifier.reload()), (Ok(true), Ok(false)));
    assert!(verifier.check(&held, NOW_MS).is_err() && accept(&verifier, &token, NOW_MS).is_err());
    assert!(accept(&verifier, &new.sign(&claims()), NOW_MS).is_ok());
}

#[test]
fn key_files_with_secrets_or_without_keys_are_refused() {
    let private = Issuer::new().pair.serialize_pem();
    let shared = json!({"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}).to_string();
    for text in [&private, &shared, "", "{}", PEM_FRAGMENT] {
        let error = load(text).err().unwrap();
        assert!(!error.contains("c2VjcmV0") && !error.contains(private.lines().nth(1).unwrap()));
    }
}

const PEM_FRAGMENT: &str = "-----BEGIN PUBLIC KEY-----\nMFkw";

#[test]
fn the_cache_is_bounded() {
    let mut cache = Cache::default();
    for number in 0..3 * CACHE_BYTES_MAX / TOKEN_BYTES_MAX {
        let claims = Claims {
            subject: String::new(),
            principals: Arc::new([]),
            not_before_ms: 0,
            expires_ms: 0,
            key: [0; 32],
            token_bytes: TOKEN_BYTES_MAX,
        };
        cache.insert(crate::token::hash(&number.to_string()), Arc::new(claims));
    }
    assert_eq!(
        (cache.bytes, cache.claims.len() * TOKEN_BYTES_MAX),
        (CACHE_BYTES_MAX, CACHE_BYTES_MAX)
    );
}

#[tokio::test(start_paused = true)]
async fn a_deleted_key_file_is_counted_as_a_failure() {
    let (verifier, file) = load(&Issuer::new().pair.public_key_pem()).unwrap();
    let (failures, clock) = (Counter::default(), tidemark_runtime::SystemClock::shared());
    tokio::spawn(verifier.follow_file(clock, failures.clone(), CancellationToken::new()));
    tokio::time::sleep(3 * RELOAD_INTERVAL).await;
    assert_eq!(failures.get(), 0);
    drop(file);
    // Paused time stands still while a reload runs.
    tokio::time::sleep(3 * RELOAD_INTERVAL).await;
    assert!(failures.get() > 0);
}
