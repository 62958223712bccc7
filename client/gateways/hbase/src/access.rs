//! Decides with which token a connection reaches Tidemark, which then enforces that token's grants.

use crate::catalog::Clients;
use crate::exception::{Class, Exception, Result};
use crate::gateway::Gateway;
use crate::limits::IDENTITIES_MAX;
use crate::metrics::Metrics;
use crate::pb;
use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_client::{ClientError, ClientOptions};
use tidemark_tls::{Certificate, Role};
use tokio::sync::OnceCell;

/// One set of credentials for Tidemark. It connects when it is first needed.
pub(crate) struct Identity {
    options: ClientOptions,
    gateway: OnceCell<Arc<Gateway>>,
}

/// Who may connect.
pub(crate) enum Policy {
    /// Without TLS: everyone, with the gateway's own credentials.
    Open(Box<Identity>),
    /// The holders of these client certificates, by name.
    Certificates {
        identities: BTreeMap<String, Identity>,
        /// The cluster in the gateway's certificate, if it names one. A CA may serve several.
        cluster: Option<String>,
    },
}

/// The identities, and what their gateways have in common.
pub(crate) struct Access {
    pub(crate) policy: Policy,
    pub(crate) server: pb::ServerName,
    pub(crate) metrics: Arc<Metrics>,
}

impl Identity {
    pub(crate) fn new(options: ClientOptions) -> Identity {
        let gateway = OnceCell::new();
        Identity { options, gateway }
    }

    /// `None` until it has connected.
    pub(crate) fn gateway(&self) -> Option<&Arc<Gateway>> {
        self.gateway.get()
    }
}

impl Access {
    /// The identity of a connection with this verified certificate.
    pub(crate) fn identify(&self, certificate: Option<&Certificate>) -> Result<&Identity> {
        let (identities, cluster) = match &self.policy {
            Policy::Open(identity) => return Ok(identity),
            Policy::Certificates { identities, cluster } => (identities, cluster),
        };
        let denied = |problem: String| Exception::new(Class::AccessDenied, problem);
        let certificate = certificate.ok_or_else(|| {
            denied(
                "this gateway requires TLS with a client certificate; set hbase.client.netty.tls.enabled and \
                 hbase.rpc.tls.keystore.location"
                    .to_owned(),
            )
        })?;
        let holder = certificate.identity.as_ref().ok_or_else(|| {
            denied("the certificate lacks a URI of the form tidemark://CLUSTER/client/NAME".to_owned())
        })?;
        let is_client = holder.role == Role::Client && cluster.as_ref().is_none_or(|own| *own == holder.cluster);
        let identity = identities.get(&holder.name).filter(|_| is_client);
        identity.ok_or_else(|| denied(format!("the gateway's --identities file does not admit {holder}")))
    }

    pub(crate) fn identities(&self) -> Vec<&Identity> {
        match &self.policy {
            Policy::Open(identity) => vec![identity],
            Policy::Certificates { identities, .. } => identities.values().collect(),
        }
    }

    /// The identity's gateway. Connects to Tidemark unless that has succeeded before.
    pub(crate) async fn connect(&self, identity: &Identity) -> std::result::Result<Arc<Gateway>, ClientError> {
        let connect = || async {
            let clients = Clients::connect(identity.options.clone()).await?;
            let gateway = Gateway::new(clients, self.server.clone(), self.metrics.clone());
            Ok(Arc::new(gateway))
        };
        identity.gateway.get_or_try_init(connect).await.cloned()
    }
}

/// Reads the identities file: the token file of each certificate name.
pub(crate) fn read_token_files(path: &Path) -> anyhow::Result<BTreeMap<String, PathBuf>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    // Neither error quotes the file, since someone may have put a token into it.
    let files = toml::from_str::<BTreeMap<String, PathBuf>>(&text).ok();
    let mut files = files.with_context(|| {
        let form = r#""NAME" = "TOKEN_FILE""#;
        format!("{} must have one line per name, of the form {form}", path.display())
    })?;
    ensure!(
        (1..=IDENTITIES_MAX).contains(&files.len()),
        "{} must have 1 to {IDENTITIES_MAX} names",
        path.display()
    );
    for (name, file) in &mut files {
        *file = path.parent().unwrap_or(path).join(&file);
        std::fs::File::open(&file).with_context(|| format!("cannot read the token file of {name}"))?;
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_tls::Fingerprint;

    fn certificate(uri: &str) -> Certificate {
        Certificate {
            identity: uri.parse().ok(),
            fingerprint: Fingerprint([0; 32]),
            not_before: 0,
            not_after: 0,
            subject: "CN=storm".to_owned(),
            issuer: String::new(),
            hosts: Vec::new(),
            uris: vec![uri.to_owned()],
            is_ca: false,
        }
    }

    #[test]
    fn only_a_listed_client_of_the_gateways_cluster_is_admitted() {
        let identity = Identity::new(ClientOptions::single(["127.0.0.1:1"]).unwrap());
        let access = Access {
            policy: Policy::Certificates {
                identities: [("storm".to_owned(), identity)].into(),
                cluster: Some("prod".to_owned()),
            },
            server: pb::ServerName::default(),
            metrics: Arc::default(),
        };
        let denial = |uri: Option<&str>| access.identify(uri.map(certificate).as_ref()).err().map(|it| it.class);
        assert_eq!(denial(Some("tidemark://prod/client/storm")), None);
        for uri in [
            None,
            Some(""),
            Some("tidemark://prod/client/spark"),
            Some("tidemark://test/client/storm"),
            Some("tidemark://prod/node/storm"),
        ] {
            assert_eq!(denial(uri), Some(Class::AccessDenied), "{uri:?}");
        }
    }

    #[test]
    fn token_files_are_relative_to_the_identities_file_and_no_error_shows_a_token() {
        let directory = tempfile::tempdir().unwrap();
        let (path, token) = (directory.path().join("identities"), directory.path().join("token"));
        std::fs::write(&token, "tmk_secret").unwrap();
        std::fs::write(&path, "storm = \"token\"\n").unwrap();
        assert_eq!(read_token_files(&path).unwrap()["storm"], token);
        for text in ["", "storm = \"tmk_secret\"", "storm = tmk_secret"] {
            std::fs::write(&path, text).unwrap();
            assert!(!format!("{:#}", read_token_files(&path).unwrap_err()).contains("secret"));
        }
    }
}
