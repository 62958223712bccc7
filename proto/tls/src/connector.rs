//! The client's side of a handshake. INV-62: nothing is sent to a server, not even the client's certificate, before its
//! chain and identity are verified.

use crate::error::explain;
use crate::material::{Material, PROVIDER};
use crate::stream::{Start, buffered};
use crate::{Certificate, ClientStream, Protocol, Role, Tls, TlsError, TlsStream, handshake_error};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, OtherError, SignatureScheme};
use std::sync::Arc;
use std::{fmt, io};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite};

/// The node that a connection must reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedServer {
    /// Defaults to the cluster of this side's certificate. If there is neither, the host name is checked instead.
    pub cluster: Option<String>,
    /// Defaults to any region.
    pub region: Option<String>,
}

impl ExpectedServer {
    /// A node of the named region in this side's cluster.
    pub fn region(name: impl Into<String>) -> ExpectedServer {
        ExpectedServer {
            cluster: None,
            region: Some(name.into()),
        }
    }

    pub(crate) fn check(&self, server: &Certificate) -> Result<(), TlsError> {
        let fits = |expected: &Option<String>, found: &String| expected.as_ref().is_none_or(|name| name == found);
        match &server.identity {
            Some(it) if it.role == Role::Node && fits(&self.cluster, &it.cluster) && fits(&self.region, &it.name) => {
                Ok(())
            }
            found => Err(TlsError::WrongServer {
                expected: self.to_string(),
                found: found.clone(),
            }),
        }
    }
}

impl fmt::Display for ExpectedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.region, &self.cluster) {
            (Some(region), Some(cluster)) => write!(f, "a node of region {region} in cluster {cluster}"),
            (Some(region), None) => write!(f, "a node of region {region}"),
            (None, Some(cluster)) => write!(f, "a node of cluster {cluster}"),
            (None, None) => f.write_str("a node"),
        }
    }
}

/// Opens TLS connections to one kind of server.
#[derive(Clone, Debug)]
pub struct Connector {
    tls: Tls,
    expected: ExpectedServer,
    protocol: Protocol,
}

impl Connector {
    pub(crate) fn new(tls: Tls, mut expected: ExpectedServer, protocol: Protocol) -> Connector {
        let own_cluster = || Some(tls.certificate()?.identity.as_ref()?.cluster.clone());
        expected.cluster = expected.cluster.or_else(own_cluster);
        Connector {
            tls,
            expected,
            protocol,
        }
    }

    /// Runs the handshake on `io`, which is connected to `address` (`HOST:PORT`). The caller sets the timeout.
    pub async fn connect<S>(&self, address: &str, io: S) -> io::Result<ClientStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.tls.refresh();
        let outcome = self.handshake(address, io).await;
        if let Some(error) = outcome.as_ref().err().and_then(|error| handshake_error(error)) {
            self.tls.log_failure(address, error);
        }
        outcome
    }

    async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(&self, address: &str, io: S) -> io::Result<ClientStream<S>> {
        let start = Start::now(&self.tls);
        let material = self.tls.material();
        let has_certificate = material.credentials.is_some();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(self.config(material)?));
        let connecting = connector.connect(server_name(address)?, buffered(io));
        let mut stream = connecting.await.map_err(explain)?;
        // In TLS 1.3 the client finishes before the server has seen its certificate. An HTTP/2 server speaks first,
        // so waiting for it turns a refusal into a failure to connect, not a request of unknown outcome.
        if has_certificate && self.protocol == Protocol::Http2 && stream.fill_buf().await.map_err(explain)?.is_empty() {
            return Err(explain(io::ErrorKind::UnexpectedEof.into()));
        }
        TlsStream::new(stream.into(), self.tls.clone(), start)
    }

    fn config(&self, material: Arc<Material>) -> Result<ClientConfig, TlsError> {
        let resolver = material.credentials.as_ref().map(|own| own.resolver.clone());
        let verifier = Verifier {
            connector: self.clone(),
            material,
        };
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Handshake(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match resolver {
            Some(resolver) => builder.with_client_cert_resolver(resolver),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = self.protocol.alpn();
        // A resumed session would skip verification.
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

fn server_name(address: &str) -> Result<ServerName<'static>, TlsError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| TlsError::Invalid(format!("{host:?} is neither a DNS name nor an IP address")))
}

struct Verifier {
    connector: Connector,
    material: Arc<Material>,
}

impl Verifier {
    fn check_identity(&self, leaf: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), TlsError> {
        let Connector { tls, expected, .. } = &self.connector;
        let server = Certificate::from_der(leaf)?;
        expected.check(&server)?;
        if expected.cluster.is_none() {
            ParsedCertificate::try_from(leaf)
                .and_then(|parsed| verify_server_name(&parsed, host))
                .map_err(|_| TlsError::WrongHost {
                    host: host.to_str().into_owned(),
                })?;
        }
        tls.check_not_revoked(&server)
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Verifier").field(&self.connector).finish()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.material.verify_server(leaf, intermediates, now)?;
        self.check_identity(leaf, host)
            .map_err(|error| CertificateError::Other(OtherError(Arc::new(error))))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
