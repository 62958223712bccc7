//! A throw-away certificate authority for secure regions.

use crate::node::NodeProcess;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};
use tidemark_tls::{Authority, Identity, Role, TlsFiles};

/// Validity of every certificate, in days. Long enough that no expiry warning or alert appears.
const DAYS: u32 = 365;
/// The name in the administrator's certificate.
const ADMIN: &str = "root";

/// A certificate authority and the certificates that it has issued, all in one directory.
#[derive(Clone, Debug)]
pub struct Certs {
    dir: PathBuf,
    cluster: String,
}

impl Certs {
    /// Creates an authority and an administrator's certificate in `dir`.
    pub fn create(dir: impl AsRef<Path>, cluster: &str) -> Result<Certs> {
        let certs = Certs {
            dir: dir.as_ref().to_owned(),
            cluster: cluster.to_owned(),
        };
        fs::create_dir_all(&certs.dir)?;
        Authority::create(cluster, 2 * DAYS)?.save(&certs.dir)?;
        certs.issue(Role::Admin, ADMIN, &[], &certs.dir, &format!("admin-{ADMIN}"))?;
        Ok(certs)
    }

    /// The authority's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The cluster that the certificates name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The authority's certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Trusts the authority and presents no certificate.
    pub fn anonymous(&self) -> TlsFiles {
        TlsFiles {
            ca: self.ca(),
            cert: None,
            key: None,
        }
    }

    /// The administrator's certificate.
    pub fn admin(&self) -> TlsFiles {
        self.files(&self.dir, &format!("admin-{ADMIN}"))
    }

    /// Issues a certificate for the principal `cert:NAME`.
    pub fn client(&self, name: &str) -> Result<TlsFiles> {
        self.issue(Role::Client, name, &[], &self.dir, &format!("client-{name}"))
    }

    /// Issues a certificate for a node of `region`, without host names.
    pub fn node(&self, region: &str) -> Result<TlsFiles> {
        self.issue(Role::Node, region, &[], &self.dir, &format!("node-{region}"))
    }

    /// Gives a node a new certificate, which makes it secure from its next start on. An existing CA file is kept.
    pub fn install(&self, node: &NodeProcess) -> Result<()> {
        let (ip, _) = node.spec().grpc.rsplit_once(':').context("the address has no port")?;
        let hosts = [ip.to_owned(), "localhost".to_owned()];
        self.issue(Role::Node, &node.spec().region, &hosts, node.dir(), "node")?;
        let ca = node.dir().join("ca.crt");
        if !ca.exists() {
            fs::copy(self.ca(), ca)?;
        }
        node.write_config()
    }

    fn issue(&self, role: Role, name: &str, hosts: &[String], dir: &Path, stem: &str) -> Result<TlsFiles> {
        let identity = Identity {
            cluster: self.cluster.clone(),
            role,
            name: name.to_owned(),
        };
        Authority::load(&self.dir)?
            .issue(&identity, hosts, DAYS)?
            .save(dir, stem)?;
        Ok(self.files(dir, stem))
    }

    fn files(&self, dir: &Path, stem: &str) -> TlsFiles {
        TlsFiles {
            ca: self.ca(),
            cert: Some(dir.join(format!("{stem}.crt"))),
            key: Some(dir.join(format!("{stem}.key"))),
        }
    }
}
