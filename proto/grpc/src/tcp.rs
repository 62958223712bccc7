//! Opens TCP connections to host names whose addresses change, through a name service that may be slow or down.
//!
//! Every connection looks its name up again. A lookup cannot be cancelled and may take much longer than a connect
//! timeout, so it runs on a thread of its own, at most one per name, and its answer is kept for later attempts.
//!
//! A stale answer may lead to another node that has taken the address over, and that connection does not fail. Owners
//! of connections therefore watch [`revision`].

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// How long a lookup may take before the previous answer is used. Well below the connect timeouts.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(200);
/// How long one of a name's addresses is tried before the next is tried too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(200);
/// How often [`revision`] looks a name up.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Capacity of the table of names. When it is full, those without a running lookup are dropped.
const NAMES_MAX: usize = 4_096;

static SYSTEM: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(|address| Ok(address.to_socket_addrs()?.collect())));

/// Connects to `host:port` with the operating system's name service. The caller applies the timeout.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    SYSTEM.connect(address).await
}

/// Changes when `host:port` loses an address. Does not block: it looks the name up in the background.
pub fn revision(address: &str) -> u64 {
    SYSTEM.revision(address)
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Resolves names and remembers the latest answer for each.
pub struct Resolver {
    lookup: Arc<Lookup>,
    names: Mutex<BTreeMap<String, watch::Sender<Name>>>,
}

#[derive(Clone, Default)]
struct Name {
    /// The latest answer. It outlives failed lookups, so that a DNS outage does not also break reconnection.
    addresses: Vec<SocketAddr>,
    /// Why the latest lookup failed.
    failure: Option<String>,
    is_pending: bool,
    started_at: Option<Instant>,
    /// Counts the answers that lacked an address of the previous one.
    revision: u64,
    /// Counts the uses of the name.
    turn: usize,
}

impl Resolver {
    /// Creates a resolver with a blocking function that resolves `host:port`.
    pub fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Resolver {
        Resolver {
            lookup: Arc::new(lookup),
            names: Mutex::default(),
        }
    }

    /// Connects to `host:port`. The caller applies the timeout.
    pub async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let stream = match address.parse::<SocketAddr>() {
            Ok(address) => TcpStream::connect(address).await?,
            Err(_) => self.connect_by_name(address).await?,
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// See [`revision`].
    pub fn revision(&self, address: &str) -> u64 {
        if address.parse::<SocketAddr>().is_ok() {
            return 0;
        }
        let names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let (revision, is_due) = names.get(address).map_or((0, false), |name| {
            let name = name.borrow();
            let is_old = name.started_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
            (name.revision, is_old && !name.is_pending)
        });
        drop(names);
        if is_due {
            // If no thread can be started, the next interval tries again.
            let _ = self.start_lookup(address);
        }
        revision
    }

    async fn connect_by_name(&self, address: &str) -> io::Result<TcpStream> {
        let mut changes = self.start_lookup(address)?;
        let has_answer = !changes.borrow().addresses.is_empty();
        tokio::select! {
            _ = changes.wait_for(|name| !name.is_pending) => {}
            () = tokio::time::sleep(LOOKUP_PATIENCE), if has_answer => {}
        }
        let mut name = changes.borrow().clone();
        // A name with several addresses spreads the connections over those of the preferred IP version.
        let is_preferred = |other: &&SocketAddr| other.is_ipv4() == name.addresses[0].is_ipv4();
        let preferred = name.addresses.iter().take_while(is_preferred).count();
        name.addresses[..preferred].rotate_left(name.turn % preferred.max(1));
        connect_to_any(name.addresses)
            .await
            .map_err(|error| match name.failure {
                Some(failure) => io::Error::new(error.kind(), format!("cannot resolve {address}: {failure}")),
                None => error,
            })
    }

    /// Starts a lookup unless one is running, and subscribes to its answer.
    fn start_lookup(&self, address: &str) -> io::Result<watch::Receiver<Name>> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX {
            names.retain(|_, name| name.borrow().is_pending);
        }
        let state = names.entry(address.to_owned()).or_default().clone();
        let mut was_pending = false;
        state.send_modify(|name| {
            was_pending = std::mem::replace(&mut name.is_pending, true);
            name.turn = name.turn.wrapping_add(1);
            name.started_at = Some(Instant::now());
        });
        if !was_pending {
            let (lookup, address, answered) = (self.lookup.clone(), address.to_owned(), state.clone());
            let thread = std::thread::Builder::new().name("dns".into()).spawn(move || {
                let answer = lookup(&address);
                answered.send_modify(|name| name.record(answer));
            });
            thread.inspect_err(|_| state.send_modify(|name| name.is_pending = false))?;
        }
        Ok(state.subscribe())
    }
}

impl Name {
    fn record(&mut self, answer: io::Result<Vec<SocketAddr>>) {
        self.is_pending = false;
        match answer {
            Ok(addresses) => {
                // An added or reordered address leaves the connections valid.
                self.revision += u64::from(self.addresses.iter().any(|old| !addresses.contains(old)));
                (self.addresses, self.failure) = (addresses, None);
            }
            Err(error) => self.failure = Some(error.to_string()),
        }
    }
}

/// Returns the first connection that succeeds. An address that drops packets does not use up the caller's timeout.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let (mut untried, mut attempts) = (addresses.into_iter(), JoinSet::new());
    let mut last = io::Error::new(io::ErrorKind::HostUnreachable, "the name has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        tokio::select! {
            ended = attempts.join_next() => match ended.transpose()? {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last = error,
                None => return Err(last),
            },
            () = tokio::time::sleep(NEXT_ADDRESS_DELAY), if untried.len() != 0 => {}
        }
    }
}
