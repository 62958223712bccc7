//! One consistent, immutable set of trusted CAs, certificate and key.

use crate::error::{describe_identity, describe_problem};
use crate::{Certificate, Fingerprint, Role, TlsError};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{CryptoProvider, aws_lc_rs as backend};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, RootCertStore};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

/// Leaves room for a system-wide CA bundle.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Prefers AES-128-GCM, the cheapest cipher on processors with AES instructions.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = backend::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
});

/// The paths of the PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The trusted CAs, one or more.
    pub ca: PathBuf,
    /// This side's certificate, followed by any intermediates. A client may have none.
    pub cert: Option<PathBuf>,
    /// The certificate's private key. Defaults to the certificate's path with the extension `key`.
    pub key: Option<PathBuf>,
}

/// The bytes of the files.
pub(crate) struct Contents {
    ca: PemFile,
    cert_and_key: Option<(PemFile, PemFile)>,
}

struct PemFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl Contents {
    pub(crate) fn read(files: &TlsFiles) -> Result<Contents, TlsError> {
        let read = |path: PathBuf| read_file(&path).map(|bytes| PemFile { path, bytes });
        let ca = read(files.ca.clone())?;
        let cert_and_key = match (&files.cert, files.key.clone()) {
            (None, None) => None,
            (None, Some(key)) => return Err(TlsError::file(&key, "a key needs a certificate")),
            (Some(cert), key) => Some((
                read(cert.clone())?,
                read(key.unwrap_or_else(|| cert.with_extension("key")))?,
            )),
        };
        Ok(Contents { ca, cert_and_key })
    }

    /// Changes are detected by content, since modification times are coarse and Kubernetes swaps symbolic links.
    pub(crate) fn hashes(&self) -> Vec<Fingerprint> {
        let own = self.cert_and_key.iter().flat_map(|(cert, key)| [cert, key]);
        own.chain([&self.ca]).map(|file| Fingerprint::of(&file.bytes)).collect()
    }
}

/// This side's certificate and key.
pub(crate) struct Credentials {
    pub(crate) certificate: Arc<Certificate>,
    pub(crate) resolver: Arc<SingleCertAndKey>,
    chain: Vec<CertificateDer<'static>>,
    path: PathBuf,
}

pub(crate) struct Material {
    pub(crate) hashes: Vec<Fingerprint>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) client_verifier: Arc<dyn ClientCertVerifier>,
    /// The earliest expiry among the trusted CAs and this side's intermediates.
    pub(crate) ca_not_after: i64,
    roots: Arc<RootCertStore>,
}

impl Material {
    pub(crate) fn parse(contents: &Contents) -> Result<Material, TlsError> {
        let ca = &contents.ca;
        let authorities = parse_chain(&ca.path, &ca.bytes)?;
        let mut roots = RootCertStore::empty();
        for der in &authorities {
            roots
                .add(der.clone())
                .map_err(|error| TlsError::file(&ca.path, error))?;
        }
        let roots = Arc::new(roots);
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|error| TlsError::file(&ca.path, error))?;
        let own = contents.cert_and_key.as_ref();
        let credentials = own.map(|(cert, key)| Credentials::parse(cert, key)).transpose()?;
        let intermediates = credentials.iter().flat_map(|own| &own.chain[1..]);
        let issuers = authorities.iter().chain(intermediates);
        let expiries = issuers.filter_map(|der| Some(Certificate::from_der(der).ok()?.not_after));
        Ok(Material {
            hashes: contents.hashes(),
            ca_not_after: expiries.min().unwrap_or(i64::MAX),
            credentials,
            client_verifier,
            roots,
        })
    }

    /// Verifies a server's chain, but not whom it names.
    pub(crate) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        let leaf = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, now, algorithms)
    }

    /// Checks that a node with the same CA file would accept this certificate, both as a server and as a client.
    pub(crate) fn check_node(&self, now: UnixTime) -> Result<(), TlsError> {
        let Some(own) = &self.credentials else {
            return Err(TlsError::Invalid("a node needs a certificate".into()));
        };
        let identity = own.certificate.identity.as_ref();
        if identity.is_none_or(|identity| identity.role != Role::Node) {
            let problem = format!(
                "the certificate names {}, but a node needs the one URI tidemark://CLUSTER/node/REGION",
                describe_identity(identity)
            );
            return Err(TlsError::file(&own.path, problem));
        }
        let (leaf, intermediates) = (&own.chain[0], &own.chain[1..]);
        self.verify_server(leaf, intermediates, now)
            .and_then(|()| self.client_verifier.verify_client_cert(leaf, intermediates, now))
            .map(|_| ())
            .map_err(|error| TlsError::file(&own.path, format!("the certificate {}", describe_problem(&error))))
    }
}

impl Credentials {
    fn parse(cert: &PemFile, key: &PemFile) -> Result<Credentials, TlsError> {
        let chain = parse_chain(&cert.path, &cert.bytes)?;
        let certificate = Certificate::from_der(&chain[0]).map_err(|error| TlsError::file(&cert.path, error))?;
        let private = parse_key(&key.path, &key.bytes)?;
        let certified = CertifiedKey::from_der(chain.clone(), private, &PROVIDER).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                TlsError::file(&key.path, format!("the key does not belong to {}", cert.path.display()))
            }
            rustls::Error::InvalidCertificate(_) => TlsError::file(&cert.path, error),
            _ => TlsError::file(
                &key.path,
                "the key is not ECDSA, Ed25519, or RSA with at least 2048 bits",
            ),
        })?;
        Ok(Credentials {
            certificate: Arc::new(certificate),
            resolver: Arc::new(certified.into()),
            chain,
            path: cert.path.clone(),
        })
    }
}

pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| TlsError::file(path, error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(TlsError::file(path, "the file is larger than 1 MiB"));
    }
    Ok(bytes)
}

/// Returns at least one certificate. The parser's errors are dropped because they quote the file, which may hold a key.
pub(crate) fn parse_chain(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if chain.is_empty() => Err(TlsError::file(path, "the file has no certificate in PEM format")),
        Ok(chain) => Ok(chain),
        Err(_) => Err(TlsError::file(path, "the file is truncated or not in PEM format")),
    }
}

pub(crate) fn parse_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| TlsError::file(path, "the file has no unencrypted private key in PEM format"))
}
