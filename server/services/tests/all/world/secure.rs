//! The CA, the JWT issuer and the clock that the secure regions of one test share.

#![allow(dead_code)] // Not every test uses every item.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_access::{AccessControl, AccessOptions, AuditLog, JwtOptions, JwtVerifier};
use tidemark_catalog::Catalog;
use tidemark_proto::Dialer;
use tidemark_runtime::{Clock, ManualClock, Metrics, SystemClock};
use tidemark_tls::{Authority, ExpectedServer, Tls, TlsFiles};

pub struct Security {
    /// Decides when credentials expire.
    pub clock: ManualClock,
    authority: Authority,
    jwt_key: rcgen::KeyPair,
    issued: AtomicU64,
    dir: tempfile::TempDir,
}

impl Security {
    pub fn create() -> Security {
        let dir = tempfile::tempdir().unwrap();
        let jwt_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let authority = Authority::create(super::CLUSTER, 30).unwrap();
        authority.save(dir.path()).unwrap();
        std::fs::write(dir.path().join("jwt.pem"), jwt_key.public_key_pem()).unwrap();
        Security {
            clock: ManualClock::new(SystemClock::new().now_micros()),
            authority,
            jwt_key,
            issued: AtomicU64::new(0),
            dir,
        }
    }

    /// A new certificate for an identity such as `test/client/ingest`, valid for a day. `None` gives only the CA.
    pub fn tls(&self, identity: Option<&str>) -> Tls {
        let cert = identity.map(|identity| {
            let stem = self.issued.fetch_add(1, Ordering::Relaxed).to_string();
            let identity = format!("tidemark://{identity}").parse().unwrap();
            let issued = self.authority.issue(&identity, &[], 1).unwrap();
            issued.save(self.dir.path(), &stem).unwrap();
            self.dir.path().join(format!("{stem}.crt"))
        });
        let key = cert.as_ref().map(|cert| cert.with_extension("key"));
        let ca = self.dir.path().join("ca.crt");
        Tls::load(TlsFiles { ca, cert, key }).unwrap()
    }

    pub fn dialer(&self, identity: Option<&str>) -> Dialer {
        let expected = ExpectedServer {
            cluster: Some(super::CLUSTER.into()),
            region: None,
        };
        Dialer::system().with_tls(self.tls(identity)).expecting(expected)
    }

    /// A JWT that is valid for a minute.
    pub fn jwt(&self, subject: &str, groups: &[&str]) -> String {
        let exp = self.clock.now_ms() / 1_000 + 60;
        let claims = serde_json::json!({"iss": "idp", "aud": "db", "sub": subject, "groups": groups, "exp": exp});
        let key = jsonwebtoken::EncodingKey::from_ec_der(&self.jwt_key.serialize_der());
        jsonwebtoken::encode(
            &jsonwebtoken::Header::new(jsonwebtoken::Algorithm::ES256),
            &claims,
            &key,
        )
        .unwrap()
    }

    pub(super) fn access(&self, region: &str, catalog: &Catalog, dir: &Path, metrics: &Metrics) -> AccessControl {
        let jwt = JwtVerifier::load(JwtOptions {
            keys: self.dir.path().join("jwt.pem"),
            issuer: "idp".into(),
            audience: "db".into(),
            groups_claim: "groups".into(),
        });
        AccessControl::enforcing(AccessOptions {
            cluster: super::CLUSTER.into(),
            region: region.into(),
            catalog: catalog.clone(),
            clock: self.clock.shared(),
            jwt: Some(jwt.unwrap()),
            audit: AuditLog::open(&dir.join("audit.log"), 16 << 20, SystemClock::shared(), metrics).unwrap(),
        })
    }
}
