//! The global flags, and the [`Context`] that turns them into a client and an output format for each command.

use crate::failure::Result;
use crate::output::OutputFormat;
use crate::syntax::time::duration_arg;
use clap::Args;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Client, ClientOptions, Reason, RetryPolicy, Table};

/// The default for `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a server's first response. It is short, so that a server that is not running is reported
/// quickly.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The client's local names for the two regions. The configured names appear in the cluster status.
const REGIONS: [&str; 2] = ["first", "second"];

/// Flags that apply to every command.
#[derive(Clone, Debug, Args)]
pub(crate) struct Global {
    /// Comma-separated addresses (host:port) of any nodes of the region
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_ADDRESS",
        value_delimiter = ',',
        default_value = "127.0.0.1:7311",
        help_heading = "Global options"
    )]
    pub(crate) address: Vec<String>,
    /// Comma-separated addresses of a second region, for failover of reads and writes
    #[arg(
        long,
        global = true,
        env = "TIDEMARK_REGION_ADDRESSES",
        value_delimiter = ',',
        help_heading = "Global options"
    )]
    pub(crate) region_addresses: Vec<String>,
    /// Use only --address, because it is a load balancer or a forwarded port and the nodes are unreachable
    #[arg(long, global = true, help_heading = "Global options")]
    pub(crate) load_balanced: bool,
    /// Output format [default: table on a terminal, otherwise jsonl; csv for export]
    #[arg(long, global = true, value_enum, help_heading = "Global options")]
    pub(crate) output: Option<OutputFormat>,
    /// How long to retry a request [default: 10s; 60s for import and replication wait; a copy is followed to its end]
    #[arg(long, global = true, value_parser = duration_arg, help_heading = "Global options")]
    pub(crate) timeout: Option<Duration>,
    /// Print connection and progress details to stderr
    #[arg(long, short, global = true, help_heading = "Global options")]
    pub(crate) verbose: bool,
}

/// The settings that every command receives.
pub(crate) struct Context {
    pub(crate) global: Global,
    pub(crate) format: OutputFormat,
}

impl Context {
    pub(crate) fn new(global: Global) -> Context {
        Context {
            format: OutputFormat::or_default(global.output),
            global,
        }
    }

    /// The value of `--timeout`, or `default`.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.global.timeout.unwrap_or(default)
    }

    /// Connects with the default timeout, unless `--timeout` overrides it.
    pub(crate) async fn client(&self) -> Result<Client> {
        self.client_with_timeout(self.timeout_or(TIMEOUT)).await
    }

    /// Connects with `timeout` as the retry deadline.
    pub(crate) async fn client_with_timeout(&self, timeout: Duration) -> Result<Client> {
        self.connect(timeout, 1).await
    }

    /// Connects with `connections` connections per node.
    pub(crate) async fn client_with_connections(&self, connections: usize) -> Result<Client> {
        self.connect(self.timeout_or(TIMEOUT), connections).await
    }

    async fn connect(&self, timeout: Duration, connections: usize) -> Result<Client> {
        let started = Instant::now();
        let min = Duration::from_millis(10);
        let mut options = ClientOptions::builder()
            .region(REGIONS[0], self.global.address.clone())
            .request_timeout(timeout.clamp(min, Duration::from_secs(30)))
            .startup_timeout(timeout.clamp(min, STARTUP_TIMEOUT))
            .connections_per_node(connections)
            .load_balanced(self.global.load_balanced)
            .retry(RetryPolicy {
                deadline: timeout.max(min),
                ..RetryPolicy::default()
            });
        if !self.global.region_addresses.is_empty() {
            options = options.region(REGIONS[1], self.global.region_addresses.clone());
        }
        let client = Client::connect(options.build()?).await.map_err(|error| {
            let is_unreachable = error.reason() == Reason::NodeUnreachable;
            let failure = crate::failure::Failure::from(error);
            match is_unreachable {
                true => failure.replace_hint("start a server (tidemarkd --dev) or specify one with --address"),
                false => failure,
            }
        })?;
        let addresses = match client.active_region() == REGIONS[0] {
            true => &self.global.address,
            false => &self.global.region_addresses,
        };
        self.verbose(&format!(
            "connected to the {} region ({}) in {} ms",
            client.active_region(),
            addresses.join(","),
            started.elapsed().as_millis()
        ));
        Ok(client)
    }

    /// Returns an admin handle that is pinned to the first region. If that region is lost, a command must not change,
    /// or report on, the second one instead.
    pub(crate) async fn admin(&self) -> Result<Admin> {
        self.admin_with_timeout(self.timeout_or(TIMEOUT)).await
    }

    /// Like [`Context::admin`], with `timeout` as the retry deadline.
    pub(crate) async fn admin_with_timeout(&self, timeout: Duration) -> Result<Admin> {
        Ok(self.client_with_timeout(timeout).await?.admin().in_region(REGIONS[0])?)
    }

    /// Returns a table handle that is pinned to the first region, like [`Context::admin`].
    pub(crate) async fn pinned_table(&self, name: &str) -> Result<Table> {
        Ok(self.table(name).await?.in_region(REGIONS[0])?)
    }

    /// Returns a table handle that may fail over.
    pub(crate) async fn table(&self, name: &str) -> Result<Table> {
        Ok(self.client().await?.table(name))
    }

    /// Prints to stderr if `--verbose` is set.
    pub(crate) fn verbose(&self, text: &str) {
        if self.global.verbose {
            eprintln!("{text}");
        }
    }
}
