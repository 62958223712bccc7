//! The fields of an X.509 certificate that Tidemark uses. Parsing verifies nothing.

use crate::identity::SCHEME;
use crate::material::{parse_chain, read_file};
use crate::{Identity, TlsError};
use aws_lc_rs::digest::{SHA256, digest};
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use x509_parser::extensions::GeneralName;

/// The SHA-256 hash of a certificate's public key (its `SubjectPublicKeyInfo`).
///
/// A hash of the whole certificate could not revoke it: anyone can turn an ECDSA signature into another valid one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// The SHA-256 of `bytes`.
    pub fn of(bytes: &[u8]) -> Fingerprint {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
        Fingerprint(hash)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Fingerprint {
    type Err = TlsError;

    /// Rejects colons: a value with them is most likely openssl's hash of the whole certificate.
    fn from_str(text: &str) -> Result<Fingerprint, TlsError> {
        let digits: Option<Vec<u32>> = text.chars().map(|c| c.to_digit(16)).collect();
        match digits {
            Some(digits) if digits.len() == 64 => Ok(Fingerprint(std::array::from_fn(|i| {
                (digits[2 * i] * 16 + digits[2 * i + 1]) as u8
            }))),
            _ => Err(TlsError::Invalid("a fingerprint has 64 hexadecimal digits".into())),
        }
    }
}

/// A parsed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate's identity, if the certificate has exactly one `tidemark://` URI and that URI is well formed.
    pub identity: Option<Identity>,
    /// Identifies the certificate in revocations.
    pub fingerprint: Fingerprint,
    /// The start of its validity, in Unix seconds.
    pub not_before: i64,
    /// The end of its validity, in Unix seconds.
    pub not_after: i64,
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The DNS names and IP addresses for which it is valid.
    pub hosts: Vec<String>,
    /// The certificate's `tidemark://` URIs, well formed or not.
    pub uris: Vec<String>,
    /// Whether it may sign certificates.
    pub is_ca: bool,
}

impl Certificate {
    /// Parses the DER encoding.
    pub fn from_der(der: &[u8]) -> Result<Certificate, TlsError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)
            .map_err(|error| TlsError::Invalid(format!("the certificate is malformed: {error}")))?;
        let (mut hosts, mut uris) = (Vec::new(), Vec::new());
        let names = parsed.subject_alternative_name().ok().flatten();
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::URI(uri) if uri.starts_with(SCHEME) => uris.push((*uri).to_owned()),
                GeneralName::DNSName(host) => hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => hosts.extend(ip_address(bytes).map(|ip| ip.to_string())),
                _ => {}
            }
        }
        Ok(Certificate {
            identity: match &uris[..] {
                [uri] => uri.parse().ok(),
                _ => None,
            },
            fingerprint: Fingerprint::of(parsed.public_key().raw),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            hosts,
            uris,
            is_ca: parsed.is_ca(),
        })
    }

    /// Reads the first certificate of a PEM file.
    pub fn read(path: &Path) -> Result<Certificate, TlsError> {
        Ok(Certificate::read_all(path)?.swap_remove(0))
    }

    /// Reads the certificates of a PEM file, which must have at least one.
    pub fn read_all(path: &Path) -> Result<Vec<Certificate>, TlsError> {
        let chain = parse_chain(path, &read_file(path)?)?;
        let parsed = chain.iter().map(|der| Certificate::from_der(der));
        parsed
            .collect::<Result<_, _>>()
            .map_err(|error| TlsError::file(path, error))
    }
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
