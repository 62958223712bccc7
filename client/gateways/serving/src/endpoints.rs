//! The flags that say where Tidemark is, and as whom a gateway connects.

use anyhow::{Result, bail, ensure};
use clap::Args;
use std::path::PathBuf;
use tidemark_client::{ClientOptionsBuilder, ConnectionString, RegionEndpoints};

/// The regions of a cluster, and how to recognize their nodes.
#[derive(Args)]
#[command(about = None, long_about = None)]
pub struct Endpoints {
    /// Comma-separated addresses (host:port) of any nodes of the Tidemark region, or a tidemark:// connection string
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_ADDRESS",
        hide_env_values = true,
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
    ca: Option<PathBuf>,
}

/// The regions, and the credentials of a gateway that has its own.
#[derive(Args)]
#[command(about = None, long_about = None)]
pub struct Login {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Client certificate to authenticate with
    #[arg(long, global = true, env = "TIDEMARK_CERT", value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Its private key [default: the certificate's path with .key]
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_KEY",
        hide_env_values = true,
        value_name = "FILE"
    )]
    key: Option<PathBuf>,
    /// File with an API token or JWT to authenticate with; or put the token in TIDEMARK_TOKEN
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_TOKEN_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    token_file: Option<PathBuf>,
}

impl Endpoints {
    /// The connection string, completed by the flags. Fails if they contradict each other.
    pub fn resolve(&self) -> Result<ConnectionString> {
        let mut others = self.region_addresses.iter().filter(|list| !list.is_empty());
        let mut names = self.expect_region.iter().cloned();
        let mut all = ConnectionString::detect(&self.address.join(","))?.unwrap_or_default();
        if all.regions.is_empty() {
            all.regions.push(RegionEndpoints::new(names.next(), &self.address));
            all.regions
                .extend(others.map(|addresses| RegionEndpoints::new(names.next(), addresses.split(','))));
            ensure!(
                names.next().is_none(),
                "--expect-region names too many regions; give one name for --address, and one per --region-addresses"
            );
        } else {
            ensure!(
                others.next().is_none() && names.next().is_none(),
                "a connection string names all regions; remove --region-addresses and --expect-region"
            );
        }
        complete("cluster", &mut all.cluster, &self.cluster)?;
        complete("ca", &mut all.ca, &self.ca)?;
        ensure_paths(&[&all.ca, &all.cert, &all.key, &all.token_file])?;
        Ok(all)
    }
}

impl Login {
    fn resolve(&self) -> Result<ConnectionString> {
        ensure_paths(&[&self.cert, &self.key, &self.token_file])?;
        let mut all = self.endpoints.resolve()?;
        complete("cert", &mut all.cert, &self.cert)?;
        complete("key", &mut all.key, &self.key)?;
        complete("token-file", &mut all.token_file, &self.token_file)?;
        Ok(all)
    }

    /// Whether a token is given in any way.
    pub fn has_token(&self) -> Result<bool> {
        Ok(self.resolve()?.token_file.is_some() || token_variable().is_some())
    }

    /// The options of a client with these credentials.
    pub fn builder(&self) -> Result<ClientOptionsBuilder> {
        let all = self.resolve()?;
        match token_variable() {
            Some(_) if all.token_file.is_some() => bail!("both a token file and TIDEMARK_TOKEN are given; remove one"),
            Some(token) => Ok(all.into_builder()?.token(token)),
            None => Ok(all.into_builder()?),
        }
    }
}

fn token_variable() -> Option<String> {
    std::env::var("TIDEMARK_TOKEN").ok().filter(|token| !token.is_empty())
}

/// Adds a flag's value to a connection string, which must not have another.
fn complete<T: Clone + PartialEq>(name: &str, own: &mut Option<T>, flag: &Option<T>) -> Result<()> {
    if let Some(value) = flag {
        let agrees = *own.get_or_insert_with(|| value.clone()) == *value;
        ensure!(
            agrees,
            "--{name} differs from the connection string; remove one of them"
        );
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Command, FromArgMatches};

    fn resolve(flags: &str) -> Result<ConnectionString> {
        let command = Login::augment_args(Command::new("gateway").no_binary_name(true));
        Login::from_arg_matches(&command.try_get_matches_from(flags.split(' '))?)?.resolve()
    }

    #[test]
    fn a_connection_string_means_the_same_as_the_flags() {
        let text = "--address tidemark://east=a:1,b:1/west=c:1?ca=x";
        let flags = "--address a:1,b:1 --region-addresses c:1 --expect-region east,west --ca x --cert y";
        assert_eq!(resolve(&format!("{text} --cert y")).unwrap(), resolve(flags).unwrap());
        for contradiction in ["--ca z", "--region-addresses d:1"] {
            resolve(&format!("{text} {contradiction}")).unwrap_err();
        }
    }
}
