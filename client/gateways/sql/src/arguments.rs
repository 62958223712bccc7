//! The command line. A backend gets the same one as its frontend.

use crate::limits::RETRY_DEADLINE;
use anyhow::Result;
use bytesize::ByteSize;
use clap::Parser;
use std::path::PathBuf;
use std::time::Duration;
use tidemark_client::{ClientOptions, RetryPolicy};
use tidemark_serving::Endpoints;

const HELP_TEMPLATE: &str = "{about}

Examples:
  tidemark-sql
  psql -h 127.0.0.1 -p 7432 -c 'SELECT * FROM telemetry.m_latest'
  tidemark-sql --address east:7311 --region-addresses west:7311 --ca ca.crt \\
      --listen 0.0.0.0:7432 --tls-cert sql/node-sql.crt

With --ca, a client's password is its Tidemark token.

{usage-heading} {usage}

{all-args}";

/// Answers SQL queries on Tidemark over the PostgreSQL protocol
#[derive(Parser)]
#[command(name = "tidemark-sql", version, help_template = HELP_TEMPLATE)]
pub struct Arguments {
    /// Address (host:port) at which to serve PostgreSQL clients
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7432")]
    pub listen: String,
    /// Certificate to show to clients, which must then use TLS
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Its private key [default: the certificate's path with .key]
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Allow listening on a non-loopback address without TLS, or without passwords
    #[arg(long)]
    pub insecure: bool,
    /// Memory for the sorts, joins and groups of one connection; its process may use twice this and 256MiB
    #[arg(long, value_name = "SIZE", default_value = "512MiB")]
    pub query_memory: ByteSize,
    /// Memory of all connections together; beyond it, the largest of the token that uses the most is closed
    #[arg(long, value_name = "SIZE", default_value = "3GiB")]
    pub memory: ByteSize,
    /// The longest time that a statement may take
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = tidemark_serving::duration_arg)]
    pub query_timeout: Duration,
    /// The most connections; each is a process
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    pub max_connections: u16,
    /// The most connections with one token [default: half of --max-connections]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    max_connections_per_token: Option<u16>,
    /// Address (host:port) at which to serve /metrics, /healthz and /readyz, without TLS or authentication
    #[arg(long, value_name = "ADDRESS")]
    pub metrics_listen: Option<String>,
    /// Serve the connection on standard input
    #[arg(long, hide = true)]
    pub backend: bool,
    #[command(flatten, next_help_heading = "Connection options")]
    pub endpoints: Endpoints,
}

impl Arguments {
    /// Tidemark controls access exactly if it uses TLS.
    pub fn needs_password(&self) -> bool {
        !self.endpoints.resolve().is_ok_and(|all| all.ca.is_none())
    }

    pub fn token_connections_max(&self) -> usize {
        self.max_connections_per_token
            .unwrap_or(self.max_connections.div_ceil(2))
            .into()
    }

    /// The options of a client with the caller's token.
    pub fn client_options(&self, token: Option<&str>) -> Result<ClientOptions> {
        let mut all = self.endpoints.resolve()?;
        // Each session acts as its own user, so it must not inherit the credentials of a shared connection string.
        all.cert = None;
        all.key = None;
        all.token_file = None;
        let mut options = all.into_builder()?.connections_per_node(1);
        if let Some(token) = token {
            options = options.token(token.to_owned());
        }
        Ok(options.retry(RetryPolicy::default().deadline(RETRY_DEADLINE)).build()?)
    }
}
