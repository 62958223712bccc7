//! The command line.

use crate::limits::RETRY_DEADLINE;
use crate::migrate;
use anyhow::{Result, ensure};
use clap::{Args, Parser};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use tidemark_client::{ClientOptions, ClientOptionsBuilder, RetryPolicy, TlsFiles};
use tidemark_serving::{Login, ensure_paths};

const HELP_TEMPLATE: &str = "{about}

Examples:
  tidemark-hbase
  tidemark-hbase --address east:7311 --region-addresses west:7311 --ca ca.crt --token-file storm.token
  tidemark-hbase --address east:7311 --ca ca.crt --listen gateway-1:16020 --zookeeper-listen gateway-1:2181 \\
      --tls-ca hbase/ca.crt --tls-cert hbase/node-gateway.crt --identities identities.toml

Without a command it serves HBase clients: set their hbase.zookeeper.quorum to this host.

{usage-heading} {usage}

{all-args}";

/// Serves HBase clients from Tidemark, and migrates data from HBase
#[derive(Parser)]
#[command(name = "tidemark-hbase", version, help_template = HELP_TEMPLATE)]
pub struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Option<migrate::Command>,
    #[command(flatten)]
    pub(crate) serving: Serving,
    #[command(flatten, next_help_heading = "Connection options")]
    pub(crate) connection: Connection,
}

// No flag has a default here, so that one that is given together with a command is noticed.
#[derive(Args, Default, PartialEq)]
#[command(about = None, long_about = None)]
pub(crate) struct Serving {
    /// Address (host:port) at which to serve HBase's RPC; can be repeated [default: 127.0.0.1:16020 and :16000]
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) listen: Vec<Address>,
    /// Address (host:port) at which clients reach this process [default: the first --listen]
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) advertise: Option<Address>,
    /// Address (host:port) at which to stand in for ZooKeeper, always without TLS [default: 127.0.0.1:2181]
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) zookeeper_listen: Option<Address>,
    /// The clients' zookeeper.znode.parent [default: /hbase]
    #[arg(long, value_name = "PATH", value_parser = znode)]
    pub(crate) zookeeper_parent: Option<String>,
    /// Do not stand in for ZooKeeper, because all clients use the RPC registry
    #[arg(long, conflicts_with_all = ["zookeeper_listen", "zookeeper_parent"])]
    pub(crate) no_zookeeper: bool,
    /// Comma-separated advertised addresses of all gateways, for clients that use the RPC registry
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(crate) gateways: Vec<Address>,
    /// Address (host:port) at which to serve /metrics, /healthz and /readyz, without TLS or authentication
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) metrics_listen: Option<Address>,
    /// CA certificate that the HBase clients' certificates are signed with; turns on mutual TLS
    #[arg(long, value_name = "FILE", requires_all = ["tls_cert", "identities"])]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Certificate to show to HBase clients; it must name the advertised host
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Its private key [default: the certificate's path with .key]
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    pub(crate) tls_key: Option<PathBuf>,
    /// File with a line "NAME" = "TOKEN_FILE" for each client certificate that is admitted
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    pub(crate) identities: Option<PathBuf>,
    /// Allow listening on non-loopback addresses without TLS; whoever connects has the gateway's grants
    #[arg(long, conflicts_with = "tls_ca")]
    pub(crate) insecure: bool,
}

#[derive(Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Connection {
    #[command(flatten)]
    login: Login,
    /// Read a copy that is stale or incomplete instead of failing; Result.isStale() is then true
    #[arg(long, global = true)]
    allow_stale: bool,
}

/// A host name or IP address, and a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    /// Without the brackets of an IPv6 address.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Connection {
    /// The options with the process's own credentials.
    pub(crate) fn options(&self) -> Result<ClientOptions> {
        Ok(self.builder()?.build()?)
    }

    /// The options for one line of the identities file.
    pub(crate) fn options_for(&self, token_file: PathBuf) -> Result<ClientOptions> {
        ensure!(
            !self.login.has_token()?,
            "with --identities every client has its own token; remove --token-file and TIDEMARK_TOKEN"
        );
        Ok(self.builder()?.token_file(token_file).build()?)
    }

    fn builder(&self) -> Result<ClientOptionsBuilder> {
        let options = self.login.builder()?.allow_stale(self.allow_stale);
        Ok(options.retry(RetryPolicy::default().deadline(RETRY_DEADLINE)))
    }
}

impl Serving {
    /// The files for TLS with HBase's clients.
    pub(crate) fn tls_files(&self) -> Result<Option<TlsFiles>> {
        ensure_paths(&[&self.tls_ca, &self.tls_cert, &self.tls_key, &self.identities])?;
        let (cert, key) = (self.tls_cert.clone(), self.tls_key.clone());
        Ok(self.tls_ca.clone().map(|ca| TlsFiles { ca, cert, key }))
    }
}

impl Address {
    pub(crate) fn loopback(port: u16) -> Address {
        let host = "127.0.0.1".to_owned();
        Address { host, port }
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Address, Self::Err> {
        // A comma would end the host in the name of a server.
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-:".contains(c);
        let address = text.rsplit_once(':').and_then(|(host, port)| {
            let (host, port) = (host.trim_matches(['[', ']']).to_ascii_lowercase(), port.parse().ok()?);
            (!host.is_empty() && host.chars().all(is_allowed)).then_some(Address { host, port })
        });
        address.ok_or("give host:port, such as 127.0.0.1:16020")
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

fn znode(text: &str) -> Result<String, &'static str> {
    let path = text
        .strip_prefix('/')
        .filter(|path| !path.split('/').any(str::is_empty));
    path.map(|_| text.to_owned()).ok_or("give a path such as /hbase")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(flags: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(format!("tidemark-hbase {flags}").split_whitespace())
    }

    #[test]
    fn the_flags_do_not_collide_with_those_of_the_commands() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn each_list_of_addresses_is_a_tidemark_region() {
        let flags = "--address a:1,a:2 --region-addresses b:1,b:2 --region-addresses c:1 --expect-region east,west";
        let options = parse(flags).unwrap().connection.builder().unwrap().build().unwrap();
        let regions = options.regions().iter();
        let regions: Vec<_> = regions.map(|it| (it.name.as_deref(), it.addresses.len())).collect();
        assert_eq!(regions, [(Some("east"), 2), (Some("west"), 2), (None, 1)]);
    }

    #[test]
    fn tls_is_all_or_nothing() {
        assert!(parse("--tls-ca a --tls-cert b --identities c").is_ok());
        for flags in [
            "--tls-ca a --tls-cert b",
            "--identities c",
            "--tls-ca a --tls-cert b --identities c --insecure",
        ] {
            assert!(parse(flags).is_err(), "{flags}");
        }
    }

    #[test]
    fn an_address_is_a_host_and_a_port() {
        assert_eq!("[::1]:5".parse::<Address>().unwrap().host, "::1");
        for text in ["h", ":1", "h:", "h:70000", "a,b:1", "http://h:1"] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }
}
