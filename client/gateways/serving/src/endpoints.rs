//! The flags that say where Tidemark is. Credentials are up to each gateway.

use anyhow::{Result, bail, ensure};
use clap::Args;
use std::path::PathBuf;
use tidemark_client::{ClientOptions, ClientOptionsBuilder, RegionEndpoints, TlsFiles};

/// The regions of a cluster, and how to recognize their nodes.
#[derive(Args)]
#[command(about = None, long_about = None)]
pub struct Endpoints {
    /// Comma-separated addresses (host:port) of any nodes of the Tidemark region
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_ADDRESS",
        value_delimiter = ',',
        default_value = "127.0.0.1:7311"
    )]
    address: Vec<String>,
    /// Comma-separated addresses of another Tidemark region, for failover; can be repeated
    #[arg(long, global = true, env = "TIDEMARK_REGION_ADDRESSES")]
    region_addresses: Vec<String>,
    /// Has no effect; accepted for existing scripts
    #[arg(long = "load-balanced", global = true, hide = true)]
    _load_balanced: bool,
    /// Name of the cluster that the servers must belong to
    #[arg(long, global = true, env = "TIDEMARK_CLUSTER", value_name = "NAME")]
    cluster: Option<String>,
    /// Name of the Tidemark region at --address and, after commas, of those at --region-addresses
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_EXPECT_REGION",
        value_name = "NAME",
        value_delimiter = ','
    )]
    expect_region: Vec<String>,
    /// CA certificate that Tidemark's certificates are signed with; turns on TLS to Tidemark
    #[arg(long, global = true, env = "TIDEMARK_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
}

impl Endpoints {
    /// The options of a client, which may have a certificate. Fails if the flags contradict each other.
    pub fn builder(&self, cert: Option<PathBuf>, key: Option<PathBuf>) -> Result<ClientOptionsBuilder> {
        ensure_paths(&[&self.ca, &cert, &key])?;
        let mut options = ClientOptions::builder();
        let mut names = self.expect_region.iter().cloned();
        options = options.endpoints(RegionEndpoints::new(names.next(), &self.address));
        for addresses in self.region_addresses.iter().filter(|list| !list.is_empty()) {
            options = options.endpoints(RegionEndpoints::new(names.next(), addresses.split(',')));
        }
        ensure!(
            names.next().is_none(),
            "--expect-region names too many regions; give one name for --address, and one per --region-addresses"
        );
        if let Some(cluster) = &self.cluster {
            options = options.cluster(cluster);
        }
        match self.ca.clone() {
            Some(ca) => Ok(options.tls(TlsFiles { ca, cert, key })),
            None if cert.is_none() && key.is_none() => Ok(options),
            None => bail!("--cert and --key need --ca"),
        }
    }
}

/// Fails, without showing it, if a secret was given in place of its path.
pub fn ensure_paths(paths: &[&Option<PathBuf>]) -> Result<()> {
    let mut paths = paths.iter().copied().flatten();
    ensure!(
        !paths.any(|path| tidemark_tls::is_file_contents(path)),
        "the contents of a key or certificate were given in place of its path; give the file's path"
    );
    Ok(())
}
