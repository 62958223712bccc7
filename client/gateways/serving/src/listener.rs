//! The accept loop of every listener.
//!
//! At the cap, a new connection displaces the oldest one that has not been admitted, so that a flood of anonymous
//! connections cannot keep clients out. If all have been admitted, the new one is closed.

use crate::limits::{ACCEPT_BACKOFF, ACCEPT_QUEUE, DRAIN_TIMEOUT};
use futures::{StreamExt, stream};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// What a protocol knows about its connection.
pub struct Accepted {
    /// The address of the client.
    pub remote: SocketAddr,
    /// Cancelled when the protocol should finish its requests and close.
    pub stop: CancellationToken,
    is_protected: Arc<AtomicBool>,
}

impl Accepted {
    /// Exempts the connection from eviction.
    pub fn protect(&self) {
        self.is_protected.store(true, Ordering::Relaxed);
    }
}

/// Sockets that share a protocol and a cap.
pub struct Listener {
    /// The listener's name in the log.
    pub name: &'static str,
    /// Made by [`bind`].
    pub sockets: Vec<TcpListener>,
    /// The cap.
    pub connections_max: usize,
    /// The open connections.
    pub open: Gauge,
    /// The connections that were refused or evicted at the cap.
    pub refused: Counter,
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

impl Listener {
    /// Runs `protocol` on each connection until `stop` is cancelled, and then gives them a while to finish.
    pub async fn serve<F>(self, stop: CancellationToken, protocol: impl Fn(TcpStream, Accepted) -> F)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let listener = self.name;
        let accept = |socket: TcpListener| stream::poll_fn(move |context| socket.poll_accept(context).map(Some));
        let mut incoming = stream::select_all(self.sockets.into_iter().map(accept));
        let (mut tasks, mut evictable, mut is_failing) = (JoinSet::new(), Evictable::default(), false);
        loop {
            self.open.set(tasks.len() as i64);
            let next = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(_) = tasks.join_next() => continue,
                Some(next) = incoming.next() => next,
            };
            let was_failing = std::mem::replace(&mut is_failing, next.is_err());
            if let (Err(error), false) = (&next, was_failing) {
                tracing::warn!(listener, %error, "cannot accept a connection; raise the limit on open files");
            }
            let Ok((socket, remote)) = next else {
                evictable.evict();
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            };
            if tasks.len() >= self.connections_max {
                self.refused.inc();
                if !evictable.evict() {
                    continue;
                }
                tasks.join_next().await;
            }
            let _ = socket.set_nodelay(true);
            let is_protected = Arc::new(AtomicBool::new(false));
            let accepted = Accepted {
                remote,
                stop: stop.child_token(),
                is_protected: is_protected.clone(),
            };
            let serving = protocol(socket, accepted);
            let task = tasks.spawn(async move {
                // Disconnects and malformed requests are the client's problem.
                if let Err(error) = serving.await {
                    tracing::debug!(listener, %remote, %error, "a connection failed");
                }
            });
            evictable.push(task, is_protected);
        }
        // The ports close first, so that new clients try another gateway at once.
        drop(incoming);
        let drained = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::warn!(listener, open = tasks.len(), "closing connections with open calls");
        }
    }
}

/// The connections that were not protected when last seen, oldest first.
#[derive(Default)]
struct Evictable(VecDeque<(AbortHandle, Arc<AtomicBool>)>);

impl Evictable {
    fn push(&mut self, task: AbortHandle, is_protected: Arc<AtomicBool>) {
        self.prune();
        self.0.push_back((task, is_protected));
    }

    /// Returns whether there was a connection to close.
    fn evict(&mut self) -> bool {
        self.prune();
        self.0.pop_front().inspect(|(task, _)| task.abort()).is_some()
    }

    fn prune(&mut self) {
        self.0
            .retain(|(task, is_protected)| !task.is_finished() && !is_protected.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Echoes bytes, and protects the connection at a 1.
    async fn echo(mut socket: TcpStream, accepted: Accepted) -> io::Result<()> {
        loop {
            let byte = socket.read_u8().await?;
            if byte == 1 {
                accepted.protect();
            }
            socket.write_u8(byte).await?;
        }
    }

    async fn is_served(socket: &mut TcpStream, byte: u8) -> bool {
        socket.write_u8(byte).await.is_ok() && socket.read_u8().await.is_ok()
    }

    #[tokio::test]
    async fn at_the_cap_only_an_anonymous_connection_gives_way() {
        let socket = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        let listener = Listener {
            name: "test",
            sockets: vec![socket],
            connections_max: 2,
            open: Gauge::default(),
            refused: Counter::default(),
        };
        tokio::spawn(listener.serve(CancellationToken::new(), echo));
        let mut sockets = Vec::new();
        for (byte, expected) in [(1, true), (0, true), (1, true), (1, false)] {
            let mut socket = TcpStream::connect(address).await.unwrap();
            assert_eq!(is_served(&mut socket, byte).await, expected);
            sockets.push(socket);
        }
        for (socket, expected) in sockets.iter_mut().zip([true, false, true]) {
            assert_eq!(is_served(socket, 0).await, expected);
        }
    }
}
