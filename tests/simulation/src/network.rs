//! The product's network seams over turmoil's connections, which count what is sent from whom to whom, and how much of it came
//! late.

use crate::time;
use async_trait::async_trait;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tidemark_node::env::{Listener, Network};
use tidemark_proto::dial::Dialing;
use tidemark_proto::{Accepted, ByteStream, Dial, Dialer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream};

/// The port on which every node listens; each is a host of its own.
pub const PORT: u16 = 7311;
/// What takes so long from one region to another is late: longer than the way ever takes when nothing is wrong.
pub const LATE: Duration = Duration::from_millis(120);

/// Messages from one host to another.
#[derive(Default)]
struct Way {
    /// Sent, arrived or not.
    sent: AtomicU64,
    /// Arrived, and late. Counted between regions only.
    late: AtomicU64,
}

/// By sender and receiver. One simulation a process, so one map.
static WAYS: Mutex<BTreeMap<(String, String), Arc<Way>>> = Mutex::new(BTreeMap::new());

/// What is on its way in one direction of a connection: the bytes sent by then, and when.
#[derive(Default)]
struct Underway {
    sent_bytes: u64,
    messages: VecDeque<(u64, Duration)>,
    read_bytes: u64,
}

/// By the sender's and the receiver's address: the two ends of a connection know each other by nothing else.
type Directions = BTreeMap<(SocketAddr, SocketAddr), Arc<Mutex<Underway>>>;

static UNDERWAY: Mutex<Directions> = Mutex::new(BTreeMap::new());

fn way(from: &str, to: &str) -> Arc<Way> {
    WAYS.lock().entry((from.to_owned(), to.to_owned())).or_default().clone()
}

/// How many messages one host has sent to the other, arrived or not.
pub fn sent(from: &str, to: &str) -> u64 {
    way(from, to).sent.load(Ordering::Relaxed)
}

/// How many of them arrived [`LATE`].
pub fn late(from: &str, to: &str) -> u64 {
    way(from, to).late.load(Ordering::Relaxed)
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
            way(&own, &to).sent.fetch_add(1, Ordering::Relaxed);
            let stream = TcpStream::connect(address.as_str()).await?;
            Ok(Box::new(Counted::new(stream, &own, &to)?) as Box<dyn ByteStream>)
        })
    }
}

/// The way of one host to the others.
pub fn dialer(from: &str) -> Dialer {
    Dialer::through(Arc::new(SimulatedDial { from: from.to_owned() }))
}

/// What a node is given.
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

    /// Nobody in a simulation reads pages.
    async fn listen_for_pages(&self, _address: SocketAddr) -> io::Result<Option<tokio::net::TcpListener>> {
        Ok(None)
    }
}

/// A connection that counts its messages.
struct Counted {
    stream: TcpStream,
    out: Arc<Way>,
    /// Only between regions: within one nobody asks how long messages take.
    far: Option<Far>,
}

/// The two directions of a connection between regions.
struct Far {
    out: Arc<Mutex<Underway>>,
    back: Arc<Mutex<Underway>>,
    way_back: Arc<Way>,
}

impl Counted {
    fn new(stream: TcpStream, own: &str, other: &str) -> io::Result<Counted> {
        let (here, there) = (stream.local_addr()?, stream.peer_addr()?);
        let underway = |from, to| UNDERWAY.lock().entry((from, to)).or_default().clone();
        let far = are_in_two_regions(own, other).then(|| Far {
            out: underway(here, there),
            back: underway(there, here),
            way_back: way(other, own),
        });
        let out = way(own, other);
        Ok(Counted { stream, out, far })
    }
}

/// Nodes are called by the first letter of their region and a number; clients have longer names, and ask their own region.
fn are_in_two_regions(a: &str, b: &str) -> bool {
    a.len() == 2 && b.len() == 2 && a[..1] != b[..1]
}

impl Far {
    fn wrote(&self, bytes: usize, now: Duration) {
        let mut out = self.out.lock();
        out.sent_bytes += bytes as u64;
        let message = (out.sent_bytes, now);
        out.messages.push_back(message);
    }

    /// A message is there when its last byte is.
    fn read(&self, bytes: usize, now: Duration) {
        let mut back = self.back.lock();
        back.read_bytes += bytes as u64;
        while let Some((upto, sent)) = back.messages.front().copied()
            && upto <= back.read_bytes
        {
            back.messages.pop_front();
            let late = now.saturating_sub(sent) >= LATE;
            self.way_back.late.fetch_add(u64::from(late), Ordering::Relaxed);
        }
    }
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if let Some(far) = &self.far
            && buf.filled().len() > before
        {
            far.read(buf.filled().len() - before, time::elapsed());
        }
        read
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        if let Poll::Ready(Ok(bytes)) = &written {
            self.out.sent.fetch_add(1, Ordering::Relaxed);
            if let Some(far) = &self.far {
                far.wrote(*bytes, time::elapsed());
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
        let underway = Arc::new(Mutex::new(Underway::default()));
        let far = Far {
            out: underway.clone(),
            back: underway.clone(),
            way_back: Arc::default(),
        };
        let late = || far.way_back.late.load(Ordering::Relaxed);
        far.wrote(10, Duration::ZERO);
        far.wrote(5, LATE);
        far.read(9, LATE / 2);
        far.read(1, LATE);
        assert_eq!((late(), underway.lock().messages.len()), (1, 1));
        far.read(5, LATE + LATE / 2);
        assert_eq!((late(), underway.lock().messages.len()), (1, 0));
    }

    #[test]
    fn regions_are_told_by_the_names_of_their_nodes() {
        assert!(are_in_two_regions("e1", "w1"));
        assert!(!are_in_two_regions("e1", "e2") && !are_in_two_regions("e1", "clients-west"));
    }
}
