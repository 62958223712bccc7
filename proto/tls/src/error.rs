//! Errors of certificate files and of handshakes, in an operator's terms.

use crate::{Fingerprint, Identity};
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// Why a file cannot be used or a handshake failed. A failed handshake means that no request was processed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or written, or its contents are unusable.
    #[error("{}: {problem}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong. Never quotes the contents.
        problem: String,
    },
    /// An argument is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The server has a valid certificate of another cluster, region or role.
    #[error("expected {expected}, but the server's certificate names {}", describe_identity(.found.as_ref()))]
    WrongServer {
        /// A description of the expected server, for example `a node of region east in cluster prod`.
        expected: String,
        /// The identity in its certificate.
        found: Option<Identity>,
    },
    /// The server's certificate is not valid for the host name, which is checked if no cluster is expected.
    #[error("the server's certificate is not valid for the host {host}")]
    WrongHost {
        /// The host that was dialed.
        host: String,
    },
    /// The other side's certificate does not verify.
    #[error("its certificate {0}")]
    Untrusted(String),
    /// The server's certificate is revoked.
    #[error("its certificate {0} is revoked")]
    Revoked(Fingerprint),
    /// The other side does not accept this side's certificate.
    #[error("it refused our certificate, {0}")]
    Refused(&'static str),
    /// The other side does not use TLS.
    #[error("it does not use TLS")]
    Plaintext,
    /// This side does not use TLS, and the server does.
    #[error("the server requires TLS")]
    TlsRequired,
    /// Any other failure of the handshake.
    #[error("the handshake failed: {0}")]
    Handshake(String),
}

impl TlsError {
    /// What the operator should do.
    pub fn next_step(&self) -> &'static str {
        match self {
            TlsError::File { .. } => "correct the file; `tidemark cert show FILE` describes a certificate",
            TlsError::Invalid(_) => "see `tidemark cert --help`",
            TlsError::WrongServer { .. } => "check the address, and the server's certificate with `tidemark cert show`",
            TlsError::WrongHost { .. } => {
                "name the expected cluster with --cluster, or issue the node's certificate with this --host"
            }
            TlsError::Untrusted(_) => "check this side's CA file, the other side's certificate, and both clocks",
            TlsError::Revoked(_) => "give that node a new certificate with `tidemark cert node`",
            TlsError::Refused(_) => "check this side's certificate, the other side's CA file, and both clocks",
            TlsError::Plaintext => "check the address, and configure TLS on both sides or on neither",
            TlsError::TlsRequired => "give a client the CA file with --ca, and a node the settings tls.ca and tls.cert",
            TlsError::Handshake(_) => "check that the address belongs to a Tidemark node and is the right port",
        }
    }

    pub(crate) fn file(path: &Path, problem: impl fmt::Display) -> TlsError {
        if is_file_contents(path) {
            return TlsError::Invalid("the contents of a key or certificate were given in place of its path".into());
        }
        TlsError::File {
            path: path.to_owned(),
            problem: problem.to_string(),
        }
    }
}

/// Whether a supposed path looks like what a key file holds: PEM, also in Base64 as in a Kubernetes secret, or JSON.
/// Such a value must not be shown.
pub fn is_file_contents(path: &Path) -> bool {
    let text = path.to_string_lossy();
    ["\n", "-----BEGIN", "PRIVATE KEY", "LS0tLS1CRUdJTi", "{\""]
        .iter()
        .any(|mark| text.contains(mark))
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// Finds the failed handshake in a chain of errors, such as the source of a gRPC status.
pub fn handshake_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a TlsError> {
    static TLS_REQUIRED: TlsError = TlsError::TlsRequired;
    if let Some(found) = error.downcast_ref::<TlsError>() {
        return Some(found);
    }
    if let Some(http2) = error.downcast_ref::<h2::Error>() {
        return (http2.reason() == Some(h2::Reason::INADEQUATE_SECURITY)).then_some(&TLS_REQUIRED);
    }
    // `io::Error::source` skips the error that it wraps.
    match error.downcast_ref::<io::Error>() {
        Some(io) => handshake_error(io.get_ref()?),
        None => handshake_error(error.source()?),
    }
}

/// Replaces the error of rustls by a [`TlsError`]. A lost connection says nothing about certificates, and stays an
/// ordinary I/O error.
pub(crate) fn explain(error: io::Error) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return io::Error::new(
            error.kind(),
            format!("connection lost during the TLS handshake: {error}"),
        );
    };
    let explained = match cause {
        rustls::Error::InvalidCertificate(problem) => {
            let ours = match problem {
                CertificateError::Other(other) => other.0.downcast_ref::<TlsError>().cloned(),
                _ => None,
            };
            ours.unwrap_or_else(|| TlsError::Untrusted(describe_problem(cause)))
        }
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => TlsError::Plaintext,
        rustls::Error::AlertReceived(alert) => match alert {
            AlertDescription::UnknownCA | AlertDescription::DecryptError => {
                TlsError::Refused("which no CA in its CA file has signed")
            }
            AlertDescription::CertificateExpired => TlsError::Refused("which has expired or is not valid yet"),
            AlertDescription::UnsupportedCertificate => TlsError::Refused("which lacks the required key usage"),
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
                TlsError::Refused("which is malformed, revoked or not the one it expects")
            }
            _ => TlsError::Handshake(cause.to_string()),
        },
        _ => TlsError::Handshake(cause.to_string()),
    };
    explained.into()
}

/// Completes the sentence "the certificate ...".
pub(crate) fn describe_problem(error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(problem) = error else {
        return format!("is invalid: {error}");
    };
    match problem {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by a CA in the CA file".into()
        }
        CertificateError::ExpiredContext { not_after, .. } => format!("expired at {}", utc(*not_after)),
        CertificateError::NotValidYetContext { not_before, .. } => format!("is not valid before {}", utc(*not_before)),
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("lacks the extended key usage for {required}")
        }
        _ => format!("is invalid: {problem}"),
    }
}

pub(crate) fn describe_identity(identity: Option<&Identity>) -> String {
    identity.map_or_else(|| "no Tidemark identity".to_owned(), Identity::to_string)
}

fn utc(time: UnixTime) -> String {
    match time::OffsetDateTime::from_unix_timestamp(time.as_secs() as i64) {
        Ok(time) => format!("{} {:02}:{:02} UTC", time.date(), time.hour(), time.minute()),
        Err(_) => format!("Unix time {}", time.as_secs()),
    }
}
