//! The accept loop. It alone owns the table of connections, so requests take no lock that connections share.

use crate::connection::{Budget, Connection, Rank};
use crate::eviction::{self, Candidate, Eviction, Standing, Usage};
use crate::limits::{ACCEPT_BACKOFF, ACCEPT_QUEUE, ANONYMOUS_MAX, Limits, SWEEP_INTERVAL, SWEEPS_PER_WARNING};
use crate::report::{CloseReason, Report};
use crate::session::{self, Accepted};
use crate::socket::Socket;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tidemark_runtime::{CancellationToken, Metrics};
use tidemark_tls::Acceptor;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{JoinError, JoinSet};
use tokio::time::MissedTickBehavior;

/// The protocol that a listener's connections speak.
pub trait Protocol: Send + Sync + 'static {
    /// Serves one connection, and closes it gracefully when asked; see [`Connection::drive`].
    fn serve(&self, accepted: Accepted) -> BoxFuture<'static, ()>;

    /// How long open requests may take to finish at shutdown.
    fn drain_timeout(&self) -> Duration;
}

/// Binds like `TcpListener::bind`, but with a longer queue of connections to accept.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(ACCEPT_QUEUE)
}

/// The connections that arrive at a socket, with their remote addresses.
pub fn tcp_connections(socket: TcpListener) -> impl Stream<Item = io::Result<(TcpStream, Option<SocketAddr>)>> + Send {
    futures::stream::poll_fn(move |cx| {
        let accepted = socket.poll_accept(cx).map_ok(|(stream, remote)| {
            let _ = stream.set_nodelay(true);
            (stream, Some(remote))
        });
        accepted.map(Some)
    })
}

/// Accepts connections within limits.
pub struct Listener {
    name: &'static str,
    pub(crate) limits: Limits,
    pub(crate) tls: Option<Acceptor>,
    pub(crate) report: Report,
}

impl Listener {
    /// Creates a listener. `name` labels its metrics. With `tls` it accepts only TLS connections.
    pub fn new(name: &'static str, limits: Limits, tls: Option<Acceptor>, metrics: &Metrics) -> Listener {
        let report = Report::new(name, metrics, limits.memory_bytes);
        report.connections_limit.set((limits.connections)() as f64);
        Listener {
            name,
            limits,
            tls,
            report,
        }
    }

    /// Serves the `incoming` connections until `shutdown` is cancelled, then lets their requests finish for a bounded
    /// time.
    pub async fn serve<S: Socket>(
        self,
        incoming: impl Stream<Item = io::Result<(S, Option<SocketAddr>)>>,
        protocol: impl Protocol,
        shutdown: CancellationToken,
    ) {
        let (protocol, mut incoming) = (Arc::new(protocol), Box::pin(incoming));
        let mut table = Table {
            budget: Budget::new(self.limits.memory_bytes),
            listener: Arc::new(self),
            entries: BTreeMap::new(),
            tasks: JoinSet::new(),
            next_id: 0,
            sweeps: 0,
        };
        let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Some(ended) = table.tasks.join_next() => table.remove(ended),
                _ = sweeps.tick() => table.sweep(),
                accepted = incoming.next() => match accepted {
                    Some(Ok((socket, remote))) => {
                        table.make_room().await;
                        table.insert(socket, remote, protocol.clone());
                    }
                    Some(Err(error)) => {
                        table.listener.report.accept_failed(&error);
                        // The file limit may have been lowered.
                        table.make_room().await;
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                    None => break,
                },
            }
        }
        // Close the port first, so that new clients try another node at once.
        drop(incoming);
        table.drain(protocol.drain_timeout()).await;
    }
}

struct Entry {
    connection: Arc<Connection>,
    /// The pinned memory and the transferred bytes at the last sweep.
    sample: (usize, u64),
}

struct Table {
    listener: Arc<Listener>,
    budget: Arc<Budget>,
    /// The connections by ID, which is also by age.
    entries: BTreeMap<u64, Entry>,
    /// One task per entry, which returns its ID.
    tasks: JoinSet<u64>,
    next_id: u64,
    sweeps: u64,
}

impl Table {
    fn insert(&mut self, socket: impl Socket, remote: Option<SocketAddr>, protocol: Arc<impl Protocol>) {
        let (id, listener) = (self.next_id, self.listener.clone());
        self.next_id += 1;
        let connection = Connection::new(remote, listener.tls.is_some(), self.budget.clone());
        let entry = Entry {
            connection: connection.clone(),
            sample: (0, 0),
        };
        self.entries.insert(id, entry);
        listener.report.connections.set(self.entries.len() as f64);
        self.tasks.spawn(async move {
            let session = session::run(&listener, &*protocol, socket, &connection);
            if AssertUnwindSafe(session).catch_unwind().await.is_err() {
                tracing::error!(listener = listener.name, "the task of a connection panicked");
            }
            id
        });
    }

    fn remove(&mut self, ended: Result<u64, JoinError>) {
        // A task is cancelled only when the runtime stops.
        let Some(Entry { connection, .. }) = ended.ok().and_then(|id| self.entries.remove(&id)) else {
            return;
        };
        let report = &self.listener.report;
        report.connections.set(self.entries.len() as f64);
        if let Some(reason) = connection.reason.get() {
            report.closed(*reason, connection.remote);
        }
    }

    fn cap(&self) -> usize {
        let cap = (self.listener.limits.connections)();
        self.listener.report.connections_limit.set(cap as f64);
        cap
    }

    /// Evicts connections until there is room for one more (INV-66).
    async fn make_room(&mut self) {
        let cap = self.cap();
        while self.entries.len() >= cap.min(ANONYMOUS_MAX) {
            let open: Vec<Candidate> = self
                .entries
                .iter()
                .filter_map(|(id, entry)| candidate(*id, entry))
                .collect();
            match eviction::make_room(&open, cap) {
                None => break,
                Some(Eviction::Drain(id)) => self.entries[&id].connection.close(CloseReason::Evicted),
                Some(Eviction::Abort(id)) => {
                    self.entries[&id].connection.abort(CloseReason::Evicted);
                    // Wait until a descriptor has really been closed.
                    if let Some(ended) = self.tasks.join_next().await {
                        self.remove(ended);
                    }
                }
            }
        }
    }

    /// Closes slow connections if memory is short.
    fn sweep(&mut self) {
        self.sweeps += 1;
        if self.sweeps.is_multiple_of(SWEEPS_PER_WARNING) {
            self.listener.report.rearm_warnings();
        }
        self.cap();
        self.listener.report.memory.set(self.budget.used() as f64);
        let mut usages = Vec::new();
        for (id, Entry { connection, sample }) in &mut self.entries {
            let now = (connection.pinned(), connection.transferred.load(Relaxed));
            let before = std::mem::replace(sample, now);
            let pinned = before.0.min(now.0);
            if pinned > 0 && !connection.has_rank(Rank::Node) {
                usages.push(Usage {
                    id: *id,
                    pinned,
                    transferred: now.1 - before.1,
                });
            }
        }
        if self.budget.take_shortage() {
            for id in eviction::slow_connections(usages, self.budget.limit / 4) {
                self.entries[&id].connection.abort(CloseReason::Memory);
            }
        }
    }

    async fn drain(mut self, timeout: Duration) {
        for entry in self.entries.values() {
            entry.connection.close(CloseReason::Shutdown);
        }
        let drained = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(timeout, drained).await.is_err() {
            let (listener, open) = (self.listener.name, self.tasks.len());
            tracing::info!(listener, open, "drain timeout expired; aborting in-flight requests");
        }
    }
}

/// `None` for a connection that is already being aborted.
fn candidate(id: u64, entry: &Entry) -> Option<Candidate> {
    let connection = &entry.connection;
    let standing = if !connection.is_trusted() {
        Standing::Anonymous
    } else if connection.reason.get().is_some() {
        Standing::Closing
    } else if connection.is_member() {
        Standing::Member
    } else if connection.idle_after().is_some() {
        Standing::Idle
    } else {
        Standing::Busy
    };
    let is_aborted = connection.reason.get().is_some() && connection.aborted.is_cancelled();
    (!is_aborted).then(|| Candidate {
        id,
        address: connection.remote.map(|remote| remote.ip()),
        standing,
    })
}
