//! The state that a connection's requests share, and their use of the listener's memory budget (INV-66).
//!
//! ```text
//! connection                          may reserve until the budget is   and is closed if a charge exceeds
//! anonymous, holds at most 64 KiB     full                              -
//! anonymous, holds more               1/4 full                          1/4
//! trusted, holds at most 1/64         full                              -
//! trusted, holds more                 3/4 full                          the budget, if it waits for the client
//! ```
//! A *reservation* precedes an allocation and can be refused. A *charge* is for memory that already exists.

use crate::limits::ANONYMOUS_BYTES;
use crate::report::CloseReason;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use tidemark_runtime::CancellationToken;

/// The memory budget of a listener.
#[derive(Debug)]
pub(crate) struct Budget {
    pub(crate) limit: usize,
    used: AtomicUsize,
    /// True if a trusted connection has been refused memory.
    refused: AtomicBool,
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Arc<Budget> {
        Arc::new(Budget {
            limit,
            used: AtomicUsize::new(0),
            refused: AtomicBool::new(false),
        })
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// True if memory is short, or has been since the last call.
    pub(crate) fn take_shortage(&self) -> bool {
        self.refused.swap(false, Relaxed) || self.used() > self.limit / 4 * 3
    }

    fn small_share(&self) -> usize {
        self.limit / 64
    }
}

/// Who is on the other side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rank {
    /// Anyone else.
    Client,
    /// A node of a peer region. It is neither evicted nor closed when idle.
    Peer,
    /// A node of this region. It is not closed for its use of memory either.
    Node,
}

/// One accepted connection.
#[derive(Debug)]
pub struct Connection {
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) trusted: Arc<AtomicBool>,
    is_secure: bool,
    rank: AtomicU8,
    budget: Arc<Budget>,
    begun: AtomicU64,
    ended: AtomicU64,
    held: AtomicUsize,
    /// The part of `held` that belongs to requests which are waiting for the server.
    working: AtomicUsize,
    /// Bytes read from and written to the socket.
    pub(crate) transferred: AtomicU64,
    pub(crate) reason: OnceLock<CloseReason>,
    pub(crate) closing: CancellationToken,
    pub(crate) aborted: CancellationToken,
}

impl Connection {
    pub(crate) fn new(remote: Option<SocketAddr>, is_secure: bool, budget: Arc<Budget>) -> Arc<Connection> {
        Arc::new(Connection {
            remote,
            trusted: Arc::default(),
            is_secure,
            rank: AtomicU8::new(Rank::Client as u8),
            budget,
            begun: AtomicU64::new(0),
            ended: AtomicU64::new(0),
            held: AtomicUsize::new(0),
            working: AtomicUsize::new(0),
            transferred: AtomicU64::new(0),
            reason: OnceLock::new(),
            closing: CancellationToken::new(),
            aborted: CancellationToken::new(),
        })
    }

    /// True if the connection uses TLS.
    pub fn is_secure(&self) -> bool {
        self.is_secure
    }

    /// Completes when the protocol should stop taking requests, finish the open ones and close the connection.
    pub async fn closing(&self) {
        self.closing.cancelled().await;
    }

    /// Drives a protocol's connection to its end, and calls `shut_down` on it once [`Connection::closing`] completes.
    pub fn drive<F, E>(
        self: Arc<Self>,
        protocol: &'static str,
        serving: F,
        shut_down: fn(Pin<&mut F>),
    ) -> BoxFuture<'static, ()>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: std::fmt::Display + Send + 'static,
    {
        let mut serving = Box::pin(serving);
        Box::pin(async move {
            let ended = tokio::select! {
                biased;
                ended = serving.as_mut() => ended,
                () = self.closing() => {
                    shut_down(serving.as_mut());
                    serving.await
                }
            };
            // Disconnects and malformed requests are the client's problem, so they are logged only at debug level.
            if let Err(error) = ended {
                tracing::debug!(protocol, %error, "a connection failed");
            }
        })
    }

    /// Raises the connection's rank. Call it for a request.
    pub fn promote(&self, rank: Rank) {
        self.trust_plaintext();
        if !self.has_rank(rank) {
            self.rank.fetch_max(rank as u8, Relaxed);
        }
    }

    /// Counts a request as open until the result and all bytes that it tracks are dropped.
    pub fn begin_request(self: &Arc<Self>) -> Arc<Request> {
        self.trust_plaintext();
        self.begun.fetch_add(1, Relaxed);
        Arc::new(Request {
            connection: self.clone(),
            state: Mutex::new((Phase::Receiving, 0)),
        })
    }

    /// Without TLS there are no credentials, so any request will do.
    fn trust_plaintext(&self) {
        if !self.is_secure {
            self.trusted.store(true, Relaxed);
        }
    }

    pub(crate) fn is_trusted(&self) -> bool {
        self.trusted.load(Relaxed)
    }

    pub(crate) fn has_rank(&self, rank: Rank) -> bool {
        self.rank.load(Relaxed) >= rank as u8
    }

    /// True for a node or a peer that has authenticated.
    pub(crate) fn is_member(&self) -> bool {
        self.has_rank(Rank::Peer) && self.is_trusted()
    }

    pub(crate) fn has_had_request(&self) -> bool {
        self.has_rank(Rank::Peer) || self.begun.load(Relaxed) > 0
    }

    /// The number of requests so far, if none is open. A member is never idle.
    pub(crate) fn idle_after(&self) -> Option<u64> {
        let ended = self.ended.load(Relaxed);
        (ended == self.begun.load(Relaxed) && !self.is_member()).then_some(ended)
    }

    /// The memory that only the client can free, by sending the rest of a request or by reading a response.
    pub(crate) fn pinned(&self) -> usize {
        self.held.load(Relaxed).saturating_sub(self.working.load(Relaxed))
    }

    /// Asks the protocol to close the connection gracefully.
    pub(crate) fn close(&self, reason: CloseReason) {
        self.reason.get_or_init(|| reason);
        self.closing.cancel();
    }

    /// Closes the socket, whatever is in flight.
    pub(crate) fn abort(&self, reason: CloseReason) {
        self.reason.get_or_init(|| reason);
        self.aborted.cancel();
    }

    /// True if the budget allows this connection another `bytes`.
    pub fn has_room(&self, bytes: usize) -> bool {
        let (budget, is_trusted) = (&self.budget, self.is_trusted());
        let held = self.held.load(Relaxed) + bytes;
        let ceiling = if is_trusted && held > budget.small_share() {
            budget.limit / 4 * 3
        } else if !is_trusted && held > ANONYMOUS_BYTES {
            budget.limit / 4
        } else {
            budget.limit
        };
        let has_room = budget.used() + bytes <= ceiling;
        if !has_room && is_trusted {
            budget.refused.store(true, Relaxed);
        }
        has_room
    }

    /// Accounts for memory that is already in use. Closes the connection if it holds too much.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let (budget, used) = (&self.budget, self.add(bytes));
        let is_excessive = if self.is_trusted() {
            used > budget.limit && self.pinned() > budget.small_share() && !self.has_rank(Rank::Node)
        } else {
            used > budget.limit / 4 && self.held.load(Relaxed) > ANONYMOUS_BYTES
        };
        if is_excessive {
            self.abort(CloseReason::Memory);
        }
        Charge {
            connection: self.clone(),
            bytes,
        }
    }

    /// Returns the budget's new use.
    fn add(&self, bytes: usize) -> usize {
        self.held.fetch_add(bytes, Relaxed);
        self.budget.used.fetch_add(bytes, Relaxed) + bytes
    }

    fn release(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Relaxed);
        self.budget.used.fetch_sub(bytes, Relaxed);
    }
}

/// Memory that a connection holds until this is dropped.
#[derive(Debug)]
#[must_use = "dropping the charge releases it"]
pub struct Charge {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.connection.release(self.bytes);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Receiving,
    Working,
    Responding,
}

/// An open request and the memory reserved for it.
#[derive(Debug)]
pub struct Request {
    connection: Arc<Connection>,
    state: Mutex<(Phase, usize)>,
}

impl Request {
    /// The request's connection.
    pub fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Reserves another `bytes` until the request ends, if the budget allows it.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let has_room = self.connection.has_room(bytes);
        if has_room {
            let (phase, reserved) = &mut *self.state.lock();
            *reserved += bytes;
            if *phase == Phase::Working {
                self.connection.working.fetch_add(bytes, Relaxed);
            }
            self.connection.add(bytes);
        }
        has_room
    }

    /// The request has arrived. Until the response starts, a delay is not the client's fault.
    pub fn set_received(&self) {
        self.advance(Phase::Working);
    }

    /// The response has started.
    pub fn set_responding(&self) {
        self.advance(Phase::Responding);
    }

    fn advance(&self, next: Phase) {
        let (phase, bytes) = &mut *self.state.lock();
        if next <= *phase {
            return;
        }
        if next == Phase::Working {
            self.connection.working.fetch_add(*bytes, Relaxed);
        } else if *phase == Phase::Working {
            self.connection.working.fetch_sub(*bytes, Relaxed);
        }
        *phase = next;
    }

    /// Charges for a part of the response, and keeps the request open, until the protocol has written it.
    pub fn track(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Tracked {
            _charge: self.connection.charge(bytes.len()),
            _request: self.clone(),
            bytes,
        })
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.set_responding();
        self.connection.release(self.state.get_mut().1);
        self.connection.ended.fetch_add(1, Relaxed);
    }
}

struct Tracked {
    bytes: Bytes,
    _charge: Charge,
    _request: Arc<Request>,
}

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn request(budget: &Arc<Budget>, is_secure: bool) -> Arc<Request> {
        Connection::new(None, is_secure, budget.clone()).begin_request()
    }

    /// INV-66.
    #[test]
    fn each_kind_of_connection_leaves_memory_for_the_next() {
        let budget = Budget::new(64 * MIB);
        let anonymous = request(&budget, true);
        assert!(anonymous.try_reserve(16 * MIB) && !anonymous.try_reserve(1));
        assert!(!budget.take_shortage(), "anonymous callers cannot have others closed");
        let heavy = request(&budget, false);
        assert!(heavy.try_reserve(32 * MIB) && !heavy.try_reserve(1));
        assert!(budget.take_shortage());
        assert!(request(&budget, true).try_reserve(ANONYMOUS_BYTES));
        let light: Vec<_> = (0..16).map(|_| request(&budget, false)).collect();
        assert!(light.iter().all(|request| request.try_reserve(MIB)));
        assert!(!request(&budget, false).try_reserve(1));
        drop((anonymous, heavy, light));
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_charge_beyond_the_budget_closes_only_a_client_that_holds_much() {
        let budget = Budget::new(64 * MIB);
        let [heavy, light, node] = [(); 3].map(|()| request(&budget, false).connection().clone());
        node.promote(Rank::Node);
        let _within = heavy.charge(64 * MIB);
        assert!(!heavy.aborted.is_cancelled());
        let _beyond = [heavy.charge(1), light.charge(MIB), node.charge(8 * MIB)];
        let aborted = [heavy, light, node].map(|connection| connection.aborted.is_cancelled());
        assert_eq!(aborted, [true, false, false]);
    }

    #[test]
    fn a_request_pins_memory_only_while_it_waits_for_the_client() {
        let budget = Budget::new(64 * MIB);
        let request = request(&budget, false);
        let connection = request.connection().clone();
        assert!(request.try_reserve(100));
        assert_eq!(connection.pinned(), 100);
        request.set_received();
        assert_eq!((connection.pinned(), budget.used()), (0, 100));
        request.set_responding();
        let unsent = request.track(Bytes::from_static(b"abc"));
        drop(request);
        assert_eq!((connection.pinned(), connection.idle_after()), (103, None));
        drop(unsent);
        assert_eq!((budget.used(), connection.idle_after()), (0, Some(1)));
    }
}
