//! Implements the node's network interface on turmoil, and counts the sent and late messages between each pair of
//! hosts.

use crate::time;
use async_trait::async_trait;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tidemark_node::env::{Listener, Network};
use tidemark_proto::dial::Dialing;
use tidemark_proto::{Accepted, ByteStream, Dial, Dialer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream};

/// The port on which every node listens; each is a host of its own.
pub const PORT: u16 = 7311;
/// A message between regions that takes this long is late; a healthy link is always faster.
pub const LATE: Duration = Duration::from_millis(120);

/// Message counters for one direction between two hosts.
#[derive(Default)]
struct RouteCounters {
    /// Messages sent, whether or not they arrived.
    sent: AtomicU64,
    /// Messages that arrived late. Counted only between regions.
    late: AtomicU64,
}

/// Keyed by sender and receiver. A static is enough because a process runs one simulation.
static ROUTES: Mutex<BTreeMap<(String, String), Arc<RouteCounters>>> = Mutex::new(BTreeMap::new());

/// The unread messages in one direction of a connection, each as its end offset and send time.
#[derive(Default)]
struct InFlight {
    sent_bytes: u64,
    messages: VecDeque<(u64, Duration)>,
    read_bytes: u64,
}

/// Keyed by the sender's and the receiver's address, which is all that the two ends share.
type Directions = BTreeMap<(SocketAddr, SocketAddr), Arc<Mutex<InFlight>>>;

static IN_FLIGHT: Mutex<Directions> = Mutex::new(BTreeMap::new());

fn route(from: &str, to: &str) -> Arc<RouteCounters> {
    ROUTES
        .lock()
        .entry((from.to_owned(), to.to_owned()))
        .or_default()
        .clone()
}

/// How many messages one host has sent to the other, arrived or not.
pub fn sent(from: &str, to: &str) -> u64 {
    route(from, to).sent.load(Ordering::Relaxed)
}

/// How many of them arrived [`LATE`].
pub fn late(from: &str, to: &str) -> u64 {
    route(from, to).late.load(Ordering::Relaxed)
}

static DROPS_LARGE_MESSAGES: AtomicBool = AtomicBool::new(false);
const MTU_BYTES: usize = 1_400;

/// Breaks every connection between regions that carries a message above the MTU, or stops doing so.
pub fn drop_large_messages(drops: bool) {
    DROPS_LARGE_MESSAGES.store(drops, Ordering::Relaxed);
}

/// Connects to simulated hosts, by `name:port`.
struct SimulatedDial {
    from: String,
}

impl Dial for SimulatedDial {
    fn dial(&self, address: String) -> Dialing {
        let to = address.split(':').next().unwrap_or_default().to_owned();
        let own = self.from.clone();
        Box::pin(async move {
            route(&own, &to).sent.fetch_add(1, Ordering::Relaxed);
            let stream = TcpStream::connect(address.as_str()).await?;
            Ok(Box::new(Counted::new(stream, &own, &to)?) as Box<dyn ByteStream>)
        })
    }
}

/// The dialer of one host.
pub fn dialer(from: &str) -> Dialer {
    Dialer::through(Arc::new(SimulatedDial { from: from.to_owned() }))
}

/// The network of a simulated node.
#[derive(Clone, Debug)]
pub struct SimulatedNetwork {
    name: String,
}

impl SimulatedNetwork {
    /// For the host of that name.
    pub fn of(name: &str) -> SimulatedNetwork {
        SimulatedNetwork { name: name.to_owned() }
    }
}

#[async_trait]
impl Network for SimulatedNetwork {
    fn dialer(&self) -> Dialer {
        dialer(&self.name)
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        let listener = TcpListener::bind(address).await?;
        let own = self.name.clone();
        let accepted = futures::stream::unfold((listener, own), |(listener, own)| async {
            let accepted = listener.accept().await.and_then(|(stream, peer)| {
                let to = turmoil::reverse_lookup(peer.ip()).unwrap_or_default();
                Ok(Accepted(Box::new(Counted::new(stream, &own, &to)?)))
            });
            Some((accepted, (listener, own)))
        });
        Ok(Listener::Connections(accepted.boxed()))
    }

    fn witnesses(&self) -> tidemark_replication::OpenWitness {
        crate::protected::witness::open(&self.name)
    }

    /// Simulated nodes serve no HTTP.
    async fn listen_http(&self, _address: SocketAddr) -> io::Result<Option<tokio::net::TcpListener>> {
        Ok(None)
    }
}

/// A connection that counts its messages.
struct Counted {
    stream: TcpStream,
    out: Arc<RouteCounters>,
    /// Latency is tracked only between regions.
    wan: Option<WanTracker>,
}

/// The two directions of a connection between regions.
struct WanTracker {
    out: Arc<Mutex<InFlight>>,
    back: Arc<Mutex<InFlight>>,
    route_back: Arc<RouteCounters>,
}

impl Counted {
    fn new(stream: TcpStream, own: &str, other: &str) -> io::Result<Counted> {
        let (here, there) = (stream.local_addr()?, stream.peer_addr()?);
        let in_flight = |from, to| IN_FLIGHT.lock().entry((from, to)).or_default().clone();
        let wan = are_in_two_regions(own, other).then(|| WanTracker {
            out: in_flight(here, there),
            back: in_flight(there, here),
            route_back: route(other, own),
        });
        let out = route(own, other);
        Ok(Counted { stream, out, wan })
    }
}

/// A node's name is its region's initial and a digit. Clients have longer names and stay within their region.
fn are_in_two_regions(a: &str, b: &str) -> bool {
    a.len() == 2 && b.len() == 2 && a[..1] != b[..1]
}

impl WanTracker {
    fn wrote(&self, bytes: usize, now: Duration) {
        let mut out = self.out.lock();
        out.sent_bytes += bytes as u64;
        let message = (out.sent_bytes, now);
        out.messages.push_back(message);
    }

    /// A message has arrived when its last byte is read.
    fn read(&self, bytes: usize, now: Duration) {
        let mut back = self.back.lock();
        back.read_bytes += bytes as u64;
        while let Some((upto, sent)) = back.messages.front().copied()
            && upto <= back.read_bytes
        {
            back.messages.pop_front();
            let late = now.saturating_sub(sent) >= LATE;
            self.route_back.late.fetch_add(u64::from(late), Ordering::Relaxed);
        }
    }
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if let Some(wan) = &self.wan
            && buf.filled().len() > before
        {
            wan.read(buf.filled().len() - before, time::elapsed());
        }
        read
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.wan.is_some() && buf.len() > MTU_BYTES && DROPS_LARGE_MESSAGES.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        if let Poll::Ready(Ok(bytes)) = &written {
            self.out.sent.fetch_add(1, Ordering::Relaxed);
            if let Some(wan) = &self.wan {
                wan.wrote(*bytes, time::elapsed());
            }
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_late_by_its_last_byte() {
        let in_flight = Arc::new(Mutex::new(InFlight::default()));
        let wan = WanTracker {
            out: in_flight.clone(),
            back: in_flight.clone(),
            route_back: Arc::default(),
        };
        let late = || wan.route_back.late.load(Ordering::Relaxed);
        wan.wrote(10, Duration::ZERO);
        wan.wrote(5, LATE);
        wan.read(9, LATE / 2);
        wan.read(1, LATE);
        assert_eq!((late(), in_flight.lock().messages.len()), (1, 1));
        wan.read(5, LATE + LATE / 2);
        assert_eq!((late(), in_flight.lock().messages.len()), (1, 0));
    }

    #[test]
    fn node_names_identify_regions() {
        assert!(are_in_two_regions("e1", "w1"));
        assert!(!are_in_two_regions("e1", "e2") && !are_in_two_regions("e1", "clients-west"));
    }
}
