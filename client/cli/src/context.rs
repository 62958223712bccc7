//! The global flags, and the [`Context`] that turns them into a client and an output format for each command.

use crate::connection::{Connection, Settings};
use crate::failure::{Failure, Result};
use crate::live_region::{self, Need};
use crate::output::OutputFormat;
use crate::stderr::say;
use crate::syntax::time::duration_arg;
use clap::Args;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tidemark_base::shell::quote;
use tidemark_client::{
    Admin, Client, ClientError, ClientOptionsBuilder, Peer, Reason, RegionEndpoints, RetryPolicy, Table,
};

/// The default for `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command waits while every address refuses connections, so that a missing server is reported quickly.
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The client's limits on its timeouts.
const TIMEOUT_MIN: Duration = Duration::from_millis(10);
const STARTUP_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Flags that apply to every command.
#[derive(Clone, Debug, Args)]
pub(crate) struct Global {
    /// Profile with the connection options; see `tidemark profile` [env: TIDEMARK_PROFILE]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Connection options")]
    pub(crate) profile: Option<String>,
    #[command(flatten)]
    pub(crate) connection: Settings,
    /// Output format [default: table on a terminal, otherwise jsonl; csv for export]
    #[arg(long, global = true, value_enum, help_heading = "Global options")]
    pub(crate) output: Option<OutputFormat>,
    /// How long to retry a request [default: 10s; 60s for import and replication wait; a copy is followed to its end]
    #[arg(long, global = true, value_parser = duration_arg, help_heading = "Global options")]
    pub(crate) timeout: Option<Duration>,
    /// Read a copy that is stale or incomplete, with a warning, instead of failing
    #[arg(long, global = true, help_heading = "Global options")]
    pub(crate) allow_stale: bool,
    /// Print connection and progress details to stderr
    #[arg(long, short, global = true, help_heading = "Global options")]
    pub(crate) verbose: bool,
}

/// The settings that every command receives.
pub(crate) struct Context {
    pub(crate) global: Global,
    pub(crate) format: OutputFormat,
    connection: OnceLock<Connection>,
    /// The client with which a command reads, for [`Context::warn_of_stale_reads`].
    first_client: OnceLock<Client>,
}

impl Context {
    pub(crate) fn new(global: Global) -> Context {
        Context {
            format: OutputFormat::or_default(global.output),
            global,
            connection: OnceLock::new(),
            first_client: OnceLock::new(),
        }
    }

    /// The value of `--timeout`, or `default`.
    pub(crate) fn timeout_or(&self, default: Duration) -> Duration {
        self.global.timeout.unwrap_or(default)
    }

    /// Waits for a region's first response for `--timeout`, and at most for `limit`. A command whose requests have a
    /// longer default still reports a silent region after the usual time.
    pub(crate) fn with_startup(&self, options: ClientOptionsBuilder, limit: Duration) -> ClientOptionsBuilder {
        let timeout = self.timeout_or(TIMEOUT).min(limit);
        options
            .startup_timeout(timeout.clamp(TIMEOUT_MIN, STARTUP_TIMEOUT_MAX))
            .closed_port_timeout(CLOSED_PORT_TIMEOUT)
    }

    /// Makes `timeout` the retry deadline.
    fn with_timeout(&self, options: ClientOptionsBuilder, timeout: Duration) -> ClientOptionsBuilder {
        self.with_startup(options, timeout)
            .allow_stale(self.global.allow_stale)
            .request_timeout(timeout.clamp(TIMEOUT_MIN, Duration::from_secs(30)))
            .retry(RetryPolicy::default().deadline(timeout.max(TIMEOUT_MIN)))
    }

    /// Connects with the default timeout, unless `--timeout` overrides it.
    pub(crate) async fn client(&self) -> Result<Client> {
        self.client_with_timeout(self.timeout_or(TIMEOUT)).await
    }

    /// Connects with `timeout` as the retry deadline.
    pub(crate) async fn client_with_timeout(&self, timeout: Duration) -> Result<Client> {
        let client = self.connect(timeout, 1, self.regions()?).await?;
        self.watch_reads(&client);
        Ok(client)
    }

    /// Makes this the client of [`Context::warn_of_stale_reads`], unless the command has one already.
    pub(crate) fn watch_reads(&self, client: &Client) {
        self.first_client.get_or_init(|| client.clone());
    }

    /// Connects with `connections` connections per node.
    pub(crate) async fn client_with_connections(&self, connections: usize) -> Result<Client> {
        self.connect(self.timeout_or(TIMEOUT), connections, self.regions()?)
            .await
    }

    /// The configured regions, in order of preference.
    pub(crate) fn regions(&self) -> Result<Vec<RegionEndpoints>> {
        Ok(self.connection()?.settings.regions())
    }

    /// False if commands would try only the default address.
    pub(crate) fn has_address(&self) -> Result<bool> {
        Ok(!self.connection()?.settings.address.is_empty())
    }

    /// Connects to one of [`Context::regions`] alone.
    pub(crate) async fn client_of_region(&self, timeout: Duration, region: RegionEndpoints) -> Result<Client> {
        self.connect(timeout, 1, vec![region]).await
    }

    /// Connects to a peer region alone, at its registered addresses.
    pub(crate) async fn client_of_peer(&self, timeout: Duration, peer: &Peer) -> Result<Client> {
        Ok(Client::connect(self.with_timeout(self.peer_options(peer)?, timeout).build()?).await?)
    }

    /// The certificate with which commands authenticate, if there is one and it is readable.
    pub(crate) fn certificate(&self) -> Result<Option<tidemark_tls::Certificate>> {
        let path = self.connection()?.settings.cert.as_deref();
        Ok(path.and_then(|path| tidemark_tls::Certificate::read(path).ok()))
    }

    /// The connection settings. They are resolved on first use, so that local commands work despite a broken profile.
    pub(crate) fn connection(&self) -> Result<&Connection> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        let connection = Connection::resolve(&self.global.connection, self.global.profile.as_deref())?;
        if let Some(profile) = connection.profile.as_ref().filter(|_| connection.is_redirected) {
            eprintln!("warning: TIDEMARK_ADDRESS replaces the addresses of profile {profile}");
        }
        Ok(self.connection.get_or_init(|| connection))
    }

    async fn connect(&self, timeout: Duration, connections: usize, regions: Vec<RegionEndpoints>) -> Result<Client> {
        let started = Instant::now();
        let connection = self.connection()?;
        let options = connection.settings.options().connections_per_node(connections);
        let mut options = self.with_timeout(options, timeout);
        for region in regions {
            options = options.endpoints(region);
        }
        let client = Client::connect(options.build()?).await;
        let client = client.map_err(|error| connect_failure(error, connection))?;
        self.verbose(&format!(
            "connected to region {} of cluster {} in {} ms (profile: {})",
            client.active_region(),
            client.cluster(),
            started.elapsed().as_millis(),
            connection.profile.as_deref().unwrap_or("none"),
        ));
        Ok(client)
    }

    /// Connects to the named regions, in this order. One that the settings lack is reached at the addresses under which
    /// the first region knows it as a peer.
    pub(crate) async fn client_in_regions(&self, timeout: Duration, names: &[&str]) -> Result<Client> {
        let admin = self.client_with_timeout(timeout).await?.admin();
        let mut settings = self.connection()?.settings.clone();
        let mut known = Vec::new();
        for (at, region) in settings.regions().into_iter().enumerate() {
            let name = admin.in_region_at(at)?.cluster_status(false).await?.region;
            known.push((name, region.addresses));
        }
        let peers = admin.in_region_at(0)?.list_peers().await?;
        known.extend(peers.into_iter().map(|peer| (peer.name, peer.addresses)));
        // Without TLS, each region may have its own cluster name.
        settings.cluster = settings.cluster.filter(|_| settings.ca.is_some());
        let options = settings.options().retry(RetryPolicy::default().deadline(timeout));
        let mut options = self.with_startup(options, timeout);
        for name in names {
            let (_, addresses) = (known.iter().find(|(known, _)| known == name))
                .ok_or_else(|| Failure::usage(format!("the addresses of region {name} are unknown")))?;
            options = options.region(*name, addresses.clone());
        }
        Ok(Client::connect(options.build()?).await?)
    }

    /// Client options for a peer region, with this command's credentials.
    pub(crate) fn peer_options(&self, peer: &Peer) -> Result<ClientOptionsBuilder> {
        let mut settings = self.connection()?.settings.clone();
        // Without TLS, each region may have its own cluster name.
        settings.cluster = settings.cluster.filter(|_| settings.ca.is_some());
        Ok(settings.options().region(&peer.name, peer.addresses.clone()))
    }

    /// The flags that direct another command to a peer region.
    pub(crate) fn peer_flags(&self, peer: &Peer) -> String {
        let address = format!("--address {}", quote(&peer.addresses.join(",")));
        let secure = self
            .connection
            .get()
            .filter(|connection| connection.settings.ca.is_some());
        match secure.and_then(|connection| connection.profile.as_ref()) {
            Some(profile) => format!("--profile {profile} --expect-region {} {address}", peer.name),
            None => address,
        }
    }

    /// Returns an admin handle that is pinned to the first region. If that region is lost, a command must not change,
    /// or report on, the second one instead.
    pub(crate) async fn admin(&self) -> Result<Admin> {
        self.admin_with_timeout(self.timeout_or(TIMEOUT)).await
    }

    /// Like [`Context::admin`], with `timeout` as the retry deadline.
    pub(crate) async fn admin_with_timeout(&self, timeout: Duration) -> Result<Admin> {
        Ok(self.client_with_timeout(timeout).await?.admin().in_region_at(0)?)
    }

    /// Returns an admin handle for the first region that meets `need`, and says on stderr which region that is.
    pub(crate) async fn live_admin(&self, need: Need<'_>) -> Result<Admin> {
        Ok(live_region::connect(self, self.timeout_or(TIMEOUT), need)
            .await?
            .admin())
    }

    /// Returns a table handle that is pinned to the first region, like [`Context::admin`].
    pub(crate) async fn pinned_table(&self, name: &str) -> Result<Table> {
        Ok(self.table(name).await?.in_region_at(0)?)
    }

    /// Returns a table handle that may fail over.
    pub(crate) async fn table(&self, name: &str) -> Result<Table> {
        Ok(self.client().await?.table(name))
    }

    /// INV-175: warns about each table for which a node has marked a response as stale.
    pub(crate) fn warn_of_stale_reads(&self) {
        let Some(client) = self.first_client.get() else { return };
        for (name, responses) in client.stale_responses() {
            let (lacks, because) = if responses.incomplete > 0 {
                ("rows of any age", "is incomplete")
            } else {
                ("recent writes", "has not caught up with its peers")
            };
            say(format_args!(
                "warning: the result may lack {lacks}, because this region's copy of {name} {because}; see: tidemark \
                 replication status {name}"
            ));
        }
    }

    /// Prints to stderr if `--verbose` is set.
    pub(crate) fn verbose(&self, text: &str) {
        if self.global.verbose {
            say(text);
        }
    }
}

/// Adds what the settings have to do with a failure to connect.
fn connect_failure(error: ClientError, connection: &Connection) -> Failure {
    let (reason, settings) = (error.reason(), &connection.settings);
    let failure = Failure::from(error);
    match &connection.profile {
        Some(profile) => failure.at(&format!("profile {profile}")),
        None if reason == Reason::NodeUnreachable && settings.address.is_empty() => {
            failure.replace_hint("start a server (tidemarkd --dev) or specify one with --address")
        }
        None if reason == Reason::TlsFailed && settings.ca.is_none() => failure
            .replace_hint("add --ca and credentials, or --profile: the default profile is not used with an address"),
        None => failure,
    }
}
