//! Client configuration: regions, timeouts, retries and failover, with their defaults and valid ranges.

use crate::error::{ClientError, Result};
use crate::rpc::credentials::check_token_is_protected;
use crate::secret::Secret;
use std::path::PathBuf;
use std::time::Duration;
use tidemark_base::names::check_name;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::Dialer;
#[cfg(feature = "tls")]
use tidemark_tls::TlsFiles;

/// A region's name and seed addresses. The client discovers the other nodes from the seeds, and uses those that it can
/// reach. One reachable seed is enough, because any node forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionEndpoints {
    /// The servers' `region.name`. Servers of another region reject the client's requests. With `None`, the client
    /// learns the name; see [`ClientOptionsBuilder::unnamed_region`].
    pub name: Option<String>,
    /// Addresses (`host:port`) of a TCP load balancer, or of nodes. List several nodes, so that a failed one is not
    /// mistaken for a lost region.
    pub addresses: Vec<String>,
}

impl RegionEndpoints {
    /// A region with these seed addresses.
    pub fn new(name: Option<String>, addresses: impl IntoIterator<Item = impl Into<String>>) -> RegionEndpoints {
        RegionEndpoints {
            name,
            addresses: addresses.into_iter().map(Into::into).collect(),
        }
    }
}

/// Exponential backoff and the overall deadline for retries.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RetryPolicy {
    /// The backoff before the first retry. Default: 20 ms. Jitter shortens every backoff by up to half.
    pub initial: Duration,
    /// The maximum backoff. Default: 200 ms. Electing a new leader takes 0.5 to 1 s, and a longer backoff would extend
    /// that outage. An overloaded server can request a longer one.
    pub max: Duration,
    /// The factor by which the backoff grows. Default: 2.
    pub multiplier: f64,
    /// The total time allowed for a call, including retries. Default: 30 s; range: 10 ms to 24 h. For a scan, it limits
    /// the time from an interruption until rows arrive again.
    ///
    /// Regardless of this setting, [`check_and_mutate`](crate::Table::check_and_mutate) and
    /// [`read_modify_write`](crate::Table::read_modify_write) return an unknown outcome five minutes after a lost
    /// response. Servers retain their results for ten minutes.
    pub deadline: Duration,
}

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy {
            initial: Duration::from_millis(20),
            max: Duration::from_millis(200),
            multiplier: 2.0,
            deadline: Duration::from_secs(30),
        }
    }
}

impl RetryPolicy {
    /// Sets [`initial`](field@Self::initial).
    pub fn initial(mut self, initial: Duration) -> RetryPolicy {
        self.initial = initial;
        self
    }

    /// Sets [`max`](field@Self::max).
    pub fn max(mut self, max: Duration) -> RetryPolicy {
        self.max = max;
        self
    }

    /// Sets [`multiplier`](field@Self::multiplier).
    pub fn multiplier(mut self, multiplier: f64) -> RetryPolicy {
        self.multiplier = multiplier;
        self
    }

    /// Sets [`deadline`](field@Self::deadline).
    pub fn deadline(mut self, deadline: Duration) -> RetryPolicy {
        self.deadline = deadline;
        self
    }
}

/// Where the bearer token comes from.
#[derive(Clone, Debug)]
pub(crate) enum TokenSource {
    Fixed(Secret),
    File(PathBuf),
}

/// A validated client configuration. Create one with [`ClientOptions::builder`] or [`ClientOptions::single`].
#[derive(Clone, Debug)]
pub struct ClientOptions {
    pub(crate) regions: Vec<RegionEndpoints>,
    pub(crate) request_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) startup_timeout: Option<Duration>,
    pub(crate) closed_port_timeout: Option<Duration>,
    pub(crate) probe_timeout: Duration,
    pub(crate) failover_after: Duration,
    pub(crate) failover_stalled_after: Duration,
    pub(crate) failback_after: Duration,
    pub(crate) failback_lag: Duration,
    /// Replaces `failback_lag` once the lag has long stayed between the two.
    pub(crate) overdue_failback_lag: Duration,
    pub(crate) retry: RetryPolicy,
    pub(crate) connections_per_node: usize,
    pub(crate) allow_stale: bool,
    pub(crate) dialer: Dialer,
    pub(crate) cluster: Option<String>,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) token: Option<TokenSource>,
}

impl ClientOptions {
    /// Returns a builder with default settings and no regions.
    pub fn builder() -> ClientOptionsBuilder {
        ClientOptionsBuilder {
            options: ClientOptions {
                regions: Vec::new(),
                request_timeout: Duration::from_secs(5),
                connect_timeout: Duration::from_secs(1),
                startup_timeout: None,
                closed_port_timeout: None,
                probe_timeout: Duration::from_millis(750),
                failover_after: Duration::from_millis(200),
                failover_stalled_after: Duration::from_secs(6),
                failback_after: Duration::from_secs(10),
                failback_lag: Duration::from_secs(1),
                overdue_failback_lag: Duration::from_secs(5),
                retry: RetryPolicy::default(),
                connections_per_node: 1,
                allow_stale: false,
                dialer: Dialer::system(),
                cluster: None,
                #[cfg(feature = "tls")]
                tls: None,
                token: None,
            },
        }
    }

    /// Default settings for a single [unnamed region](ClientOptionsBuilder::unnamed_region) with these addresses
    /// (`host:port`).
    pub fn single<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Result<ClientOptions> {
        ClientOptions::builder().unnamed_region(addresses).build()
    }

    /// The regions, in order of preference.
    pub fn regions(&self) -> &[RegionEndpoints] {
        &self.regions
    }
}

/// A builder for [`ClientOptions`].
///
/// ```
/// use std::time::Duration;
/// let options = tidemark_client::ClientOptions::builder()
///     .region("east", ["127.0.0.1:7311"])
///     .region("west", ["127.0.0.1:8311"])
///     .failover_after(Duration::from_millis(500))
///     .build();
/// assert!(options.is_ok());
/// assert!(tidemark_client::ClientOptions::builder().build().is_err(), "no region");
/// ```
#[derive(Clone, Debug)]
pub struct ClientOptionsBuilder {
    options: ClientOptions,
}

impl ClientOptionsBuilder {
    /// Adds a region. Regions are preferred in the order in which they are added.
    ///
    /// `name` must be the servers' `region.name`. A server of another region rejects every request, and the client
    /// skips it. The client carries on when the region is rebuilt under the same names.
    pub fn region<A: Into<String>>(self, name: impl Into<String>, addresses: impl IntoIterator<Item = A>) -> Self {
        self.endpoints(RegionEndpoints::new(Some(name.into()), addresses))
    }

    /// Adds a region like [`region`](Self::region), but takes whichever region responds at these addresses first. If
    /// the addresses lead to several clusters, [`Client::connect`](crate::Client::connect) fails with
    /// [`Reason::WrongCluster`].
    ///
    /// Unless a [cluster](Self::cluster) is named, the client also remembers the cluster's ID, so it must be restarted
    /// after the region was rebuilt. The default name `local` counts as no name in this respect.
    pub fn unnamed_region<A: Into<String>>(self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.endpoints(RegionEndpoints::new(None, addresses))
    }

    /// Adds a region like [`region`](Self::region), from a [`RegionEndpoints`] value.
    pub fn endpoints(mut self, region: RegionEndpoints) -> Self {
        self.options.regions.push(region);
        self
    }

    /// The name of the cluster that all regions must belong to: the servers' `region.cluster`. Default: the cluster of
    /// the client's certificate, or else the one that each region reports at first contact.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.options.cluster = Some(name.into());
        self
    }

    /// Connects with TLS, and authenticates with the certificate in `files` if there is one. The client reads the files
    /// again every second, and reconnects if they have changed. Default: plaintext.
    ///
    /// A server must present a node certificate of the [cluster](Self::cluster). If the client knows no cluster name,
    /// a seed's certificate must be valid for the host in its address instead.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, files: TlsFiles) -> Self {
        self.options.tls = Some(files);
        self
    }

    /// Authenticates with an API token or a JWT. Without TLS, all addresses must be loopback addresses.
    pub fn token(mut self, token: impl Into<Secret>) -> Self {
        self.options.token = Some(TokenSource::Fixed(token.into()));
        self
    }

    /// Sets the token like [`token`](Self::token), but from a file that holds the token. The client reads the file
    /// again every second, and when a server rejects the token. If the token has changed, the rejected request is
    /// retried, and a scan continues.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.options.token = Some(TokenSource::File(path.into()));
        self
    }

    /// The timeout of one attempt. Default: 5 s; range: 10 ms to 10 min.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.options.request_timeout = timeout;
        self
    }

    /// The timeout for opening a connection, which also detects lost nodes. Default: 1 s; range: 10 ms to 1 min.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.options.connect_timeout = timeout;
        self
    }

    /// How long [`Client::connect`](crate::Client::connect) waits for a region to respond. Default: the request
    /// timeout; range: 10 ms to 10 min.
    pub fn startup_timeout(mut self, duration: Duration) -> Self {
        self.options.startup_timeout = Some(duration);
        self
    }

    /// Ends the [startup](Self::startup_timeout) after this time if every address refuses connections, which shows that
    /// no server is running. Default: the client waits for one to start.
    pub fn closed_port_timeout(mut self, duration: Duration) -> Self {
        self.options.closed_port_timeout = Some(duration);
        self
    }

    /// How long a health probe waits for a node. A frozen region is left after two such timeouts. For a region that
    /// responds slowly, the timeout grows to four times its latency, up to 4 s. Default: 750 ms; range: 10 ms to 1 min.
    pub fn probe_timeout(mut self, timeout: Duration) -> Self {
        self.options.probe_timeout = timeout;
        self
    }

    /// How long probes must show that the active region cannot serve before the client fails over: no node responds, or
    /// a tablet in use lacks a quorum, disk space or a trusted clock. Default: 200 ms; range: 50 ms to 1 h.
    pub fn failover_after(mut self, duration: Duration) -> Self {
        self.options.failover_after = duration;
        self
    }

    /// How long a tablet that has a quorum may be without a working leader, or the active region may reject every
    /// request, before the client fails over. It should exceed the duration of an election, and `failover_after`
    /// applies if that is longer. A region that responds slowly gets up to twice as long. Default: 6 s; range: 50 ms to
    /// 24 h.
    pub fn failover_stalled_after(mut self, duration: Duration) -> Self {
        self.options.failover_stalled_after = duration;
        self
    }

    /// How long a preferred region must be continuously healthy before the client fails back. Default: 10 s; range: 50
    /// ms to 24 h.
    ///
    /// A region is unhealthy if it lacks a table that the client uses in the active region. Failback also waits for
    /// replication; see [`failback_lag`](Self::failback_lag).
    pub fn failback_after(mut self, duration: Duration) -> Self {
        self.options.failback_after = duration;
        self
    }

    /// The maximum replication lag at which the client fails back. Range: 10 ms to 24 h. The default is 1 s, and 5 s
    /// once the lag has stayed below that for 20 s, because the lag of a slow link never falls to 1 s.
    ///
    /// Before it fails back, the client pauses its writes until they have all been replicated, so it reads its own
    /// writes. The pause lasts up to about two seconds, or longer on a slow link. Other clients' most recent writes,
    /// up to this lag, may be missing just after failback. An increment made then does not include them.
    ///
    /// Only tables that this client has used and that are replicated to the preferred region count. While lag delays
    /// failback, the client logs a warning once a minute.
    ///
    /// A new client connects to the first reachable region regardless of lag. While a region is catching up, list
    /// another one first.
    pub fn failback_lag(mut self, duration: Duration) -> Self {
        self.options.failback_lag = duration;
        self.options.overdue_failback_lag = duration;
        self
    }

    /// The retry policy.
    pub fn retry(mut self, retry: RetryPolicy) -> Self {
        self.options.retry = retry;
        self
    }

    /// The number of HTTP/2 connections per node. Default: 1; range: 1 to 8. More connections help a writer that
    /// saturates a core.
    pub fn connections_per_node(mut self, connections: usize) -> Self {
        self.options.connections_per_node = connections;
        self
    }

    /// Lets reads use a copy that lacks writes, instead of failing with [`Reason::CopyStale`] or
    /// [`Reason::CopyIncomplete`]. The client still prefers a region that is current. Default: false.
    ///
    /// [`Table::stale_responses`](crate::Table::stale_responses) tells whether a read has used such a copy.
    pub fn allow_stale(mut self, allow: bool) -> Self {
        self.options.allow_stale = allow;
        self
    }

    /// Overrides how connections are opened, for example in a simulated network. Default: the operating system's TCP.
    #[cfg(feature = "dialer")]
    pub fn dialer(mut self, dialer: Dialer) -> Self {
        self.options.dialer = dialer;
        self
    }

    /// Validates the settings. Fails with [`ErrorKind::InvalidArgument`] if one is invalid or no region was added.
    pub fn build(self) -> Result<ClientOptions> {
        let o = self.options;
        if o.regions.is_empty() {
            return Err(invalid("at least one region is required"));
        }
        if let Some(cluster) = &o.cluster {
            check_name("cluster", cluster)?;
        }
        for (at, region) in o.regions.iter().enumerate() {
            if let Some(name) = &region.name {
                check_name("region", name)?;
                if o.regions[..at].iter().any(|r| r.name == region.name) {
                    return Err(invalid(format!("region {name} is configured twice")));
                }
            }
            if region.addresses.is_empty() {
                return Err(invalid("every region needs an address"));
            }
            for address in &region.addresses {
                check_address(address)?;
                check_token_is_protected(&o, address)?;
            }
        }
        let ms = Duration::from_millis;
        check_range("request_timeout", o.request_timeout, ms(10), ms(600_000))?;
        check_range("connect_timeout", o.connect_timeout, ms(10), ms(60_000))?;
        let first = o.startup_timeout.unwrap_or(o.request_timeout);
        check_range("startup_timeout", first, ms(10), ms(600_000))?;
        check_range("probe_timeout", o.probe_timeout, ms(10), ms(60_000))?;
        check_range("failover_after", o.failover_after, ms(50), ms(3_600_000))?;
        check_range(
            "failover_stalled_after",
            o.failover_stalled_after,
            ms(50),
            ms(86_400_000),
        )?;
        check_range("failback_after", o.failback_after, ms(50), ms(86_400_000))?;
        check_range("failback_lag", o.failback_lag, ms(10), ms(86_400_000))?;
        check_range("retry.initial", o.retry.initial, ms(1), ms(60_000))?;
        check_range("retry.max", o.retry.max, o.retry.initial, ms(600_000))?;
        check_range("retry.deadline", o.retry.deadline, ms(10), ms(86_400_000))?;
        if !(1.0..=10.0).contains(&o.retry.multiplier) {
            return Err(invalid("retry.multiplier must be between 1 and 10"));
        }
        if !(1..=8).contains(&o.connections_per_node) {
            return Err(invalid("connections_per_node must be between 1 and 8"));
        }
        Ok(o)
    }
}

/// Validates `host:port`. A URL scheme is rejected here, so that a pasted URL gives a clear error instead of a
/// connection failure.
pub(crate) fn check_address(address: &str) -> Result<()> {
    let good = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if good {
        Ok(())
    } else {
        Err(invalid(format!("address {address:?} is not host:port")))
    }
}

fn check_range(name: &str, value: Duration, min: Duration, max: Duration) -> Result<()> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        Err(invalid(format!(
            "{name} is {value:?}; it must be between {min:?} and {max:?}"
        )))
    }
}

fn invalid(message: impl Into<String>) -> ClientError {
    ClientError::new(ErrorKind::InvalidArgument, Reason::OptionsInvalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_outside_their_bounds_are_rejected() {
        let good = || ClientOptions::builder().region("east", ["h:1"]);
        assert!(good().build().is_ok());
        assert!(good().region("east", ["h:1"]).build().is_err());
        assert!(good().region("west", Vec::<String>::new()).build().is_err());
        assert!(good().cluster("no/name").build().is_err());
        assert!(good().unnamed_region(["h:2"]).unnamed_region(["h:3"]).build().is_ok());
        assert!(good().connections_per_node(8).build().is_ok());
        for bad in [
            good().connections_per_node(0),
            good().connections_per_node(9),
            good().request_timeout(Duration::from_millis(9)),
            good().failover_after(Duration::from_millis(49)),
            good().retry(RetryPolicy {
                multiplier: 0.5,
                ..RetryPolicy::default()
            }),
        ] {
            assert_eq!(bad.build().err().map(|e| e.reason()), Some(Reason::OptionsInvalid));
        }
    }

    #[test]
    fn addresses_are_host_and_port() {
        for good in ["h:1", "127.0.0.1:7311", "[::1]:7311"] {
            assert!(check_address(good).is_ok(), "{good}");
        }
        for bad in ["", "h", ":1", "h:", "h:0", "h:70000", "http://h:1"] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
    }
}
