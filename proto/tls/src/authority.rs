//! A small certificate authority, for `tidemark cert` and for tests. Keys are ECDSA P-256.

use crate::identity::{SCHEME, check_name};
use crate::material::{parse_chain, parse_key, read_file};
use crate::{Certificate, Fingerprint, Identity, Role, TlsError};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;
use time::OffsetDateTime;

/// A new certificate is valid at once on a host whose clock is behind by this much.
const BACKDATE_SECONDS: i64 = 3600;
const DAY_SECONDS: i64 = 86_400;

/// A certificate and its private key.
#[derive(Clone)]
pub struct Issued {
    /// The parsed certificate.
    pub certificate: Certificate,
    /// The certificate in PEM format.
    pub cert_pem: String,
    key_pem: String,
}

impl Issued {
    /// Writes `STEM.key`, which only its owner may read, and `STEM.crt`. Each replaces an existing file atomically.
    pub fn save(&self, dir: &Path, stem: &str) -> Result<(), TlsError> {
        fs::create_dir_all(dir).map_err(|error| TlsError::file(dir, error))?;
        for (extension, pem, mode) in [("key", &self.key_pem, 0o600), ("crt", &self.cert_pem, 0o644)] {
            let path = dir.join(format!("{stem}.{extension}"));
            replace(&path, pem, mode).map_err(|error| TlsError::file(&path, error))?;
        }
        Ok(())
    }
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Issued").field(&self.certificate).finish()
    }
}

/// A CA with its key.
#[derive(Debug)]
pub struct Authority {
    own: Issued,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA for a cluster.
    pub fn create(cluster: &str, days: u32) -> Result<Authority, TlsError> {
        check_name(cluster)?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        // During a rotation, the suffix tells the old CA from the new one.
        let suffix = Fingerprint::of(key.der_bytes()).to_string();
        let name = format!("CA {}", &suffix[..8]);
        let mut params = parameters(cluster, &name, format!("{SCHEME}{cluster}"), from_now(days))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let own = issued(&params.self_signed(&key).map_err(failed)?, &key)?;
        Ok(Authority {
            own,
            issuer: Issuer::new(params, key),
        })
    }

    /// Reads `ca.crt` and `ca.key`. If the former holds several CAs, the one that belongs to the key signs.
    pub fn load(dir: &Path) -> Result<Authority, TlsError> {
        let (cert_path, key_path) = (dir.join("ca.crt"), dir.join("ca.key"));
        let cert_pem = read_file(&cert_path)?;
        let key = KeyPair::try_from(&parse_key(&key_path, &read_file(&key_path)?)?)
            .map_err(|error| TlsError::file(&key_path, error))?;
        let has_key = |der: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(_, parsed)| *parsed.public_key().subject_public_key.data == *key.der_bytes())
        };
        let Some(der) = parse_chain(&cert_path, &cert_pem)?.into_iter().find(has_key) else {
            let problem = format!("the key does not belong to {}", cert_path.display());
            return Err(TlsError::file(&key_path, problem));
        };
        let own = Issued {
            certificate: Certificate::from_der(&der)?,
            cert_pem: String::from_utf8_lossy(&cert_pem).into_owned(),
            key_pem: key.serialize_pem(),
        };
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|error| TlsError::file(&cert_path, error))?;
        Ok(Authority { own, issuer })
    }

    /// Writes `ca.crt` and `ca.key`.
    pub fn save(&self, dir: &Path) -> Result<(), TlsError> {
        self.own.save(dir, "ca")
    }

    /// The CA's certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.own.certificate
    }

    /// The contents of `ca.crt`.
    pub fn cert_pem(&self) -> &str {
        &self.own.cert_pem
    }

    /// The cluster for which [`Authority::create`] made this CA.
    pub fn cluster(&self) -> Option<&str> {
        self.certificate().uris.first()?.strip_prefix(SCHEME)
    }

    /// Issues a certificate with a new key. It expires after `days`, or with the CA if that is earlier.
    pub fn issue(&self, identity: &Identity, hosts: &[String], days: u32) -> Result<Issued, TlsError> {
        let Range { start, end } = from_now(days);
        if self.certificate().not_after < start + BACKDATE_SECONDS {
            return Err(TlsError::Invalid("the CA has expired".into()));
        }
        self.issue_between(identity, hosts, start..end.min(self.certificate().not_after))
    }

    /// Issues a certificate that is valid during `validity`, in Unix seconds.
    pub fn issue_between(
        &self,
        identity: &Identity,
        hosts: &[String],
        validity: Range<i64>,
    ) -> Result<Issued, TlsError> {
        check_name(&identity.cluster)?;
        check_name(&identity.name)?;
        let mut params = parameters(&identity.cluster, &identity.name, identity.to_string(), validity)?;
        let role = identity.role.name();
        params.distinguished_name.push(DnType::OrganizationalUnitName, role);
        for host in hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.role == Role::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        issued(&params.signed_by(&key, &self.issuer).map_err(failed)?, &key)
    }
}

fn from_now(days: u32) -> Range<i64> {
    let now = UnixTime::now().as_secs() as i64;
    now - BACKDATE_SECONDS..now + i64::from(days) * DAY_SECONDS
}

fn parameters(cluster: &str, name: &str, uri: String, validity: Range<i64>) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::default();
    params.not_before = OffsetDateTime::from_unix_timestamp(validity.start).map_err(failed)?;
    params.not_after = OffsetDateTime::from_unix_timestamp(validity.end).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(failed)?)];
    Ok(params)
}

fn host_name(host: &str) -> Result<SanType, TlsError> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    if ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_err() {
        let problem = format!("the host {host:?} is neither a DNS name nor an IP address (omit the port)");
        return Err(TlsError::Invalid(problem));
    }
    Ok(SanType::DnsName(host.try_into().map_err(failed)?))
}

fn issued(certificate: &rcgen::Certificate, key: &KeyPair) -> Result<Issued, TlsError> {
    Ok(Issued {
        certificate: Certificate::from_der(certificate.der())?,
        cert_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
    })
}

fn failed(error: impl fmt::Display) -> TlsError {
    TlsError::Invalid(format!("cannot create the certificate: {error}"))
}

fn replace(path: &Path, contents: &str, mode: u32) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    // A file left by an interrupted run could have another mode.
    let _ = fs::remove_file(&temporary);
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    // On Windows a file inherits the access list of its directory.
    #[cfg(not(unix))]
    let _ = mode;
    let mut file: File = options.write(true).create_new(true).open(&temporary)?;
    file.write_all(contents.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}
