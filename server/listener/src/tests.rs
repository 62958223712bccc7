//! Tests of the accept loop and the timeouts, with in-memory sockets and paused time.

use crate::{Accepted, Limits, Listener, Protocol, Rank};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tidemark_runtime::{CancellationToken, Metrics};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;

/// Each byte is a request, and is echoed: `n` is from a node, `h` stays open with 8 MiB, and any other completes. The
/// response `!` is a refusal, and `G` asks the client to close.
struct Echo;

impl Protocol for Echo {
    fn serve(&self, accepted: Accepted) -> BoxFuture<'static, ()> {
        let Accepted {
            mut socket, connection, ..
        } = accepted;
        Box::pin(async move {
            let (mut open, mut is_closing) = (Vec::new(), false);
            loop {
                let mut byte = tokio::select! {
                    byte = socket.read_u8() => match byte { Ok(byte) => byte, Err(_) => return },
                    () = connection.closing(), if !is_closing => b'G',
                };
                match byte {
                    b'G' => is_closing = true,
                    b'n' => connection.promote(Rank::Node),
                    b'h' => match connection.begin_request() {
                        request if request.try_reserve(8 * MIB) => open.push(request),
                        _ => byte = b'!',
                    },
                    _ => drop(connection.begin_request()),
                }
                let _ = socket.write_u8(byte).await;
            }
        })
    }

    fn drain_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }
}

struct Server {
    sockets: mpsc::Sender<DuplexStream>,
    metrics: Metrics,
}

impl Server {
    fn start() -> Server {
        let (sockets, mut accepted) = mpsc::channel(1);
        let incoming = futures::stream::poll_fn(move |cx| {
            accepted
                .poll_recv(cx)
                .map(|socket| socket.map(|socket| Ok((socket, None))))
        });
        let limits = Limits {
            connections: Arc::new(|| 16),
            memory_bytes: 64 * MIB,
            ..Limits::default()
        };
        let metrics = Metrics::new();
        let listener = Listener::new("test", limits, None, &metrics);
        tokio::spawn(listener.serve(incoming, Echo, CancellationToken::new()));
        Server { sockets, metrics }
    }

    /// Connects and sends the requests, which must all succeed.
    async fn connect(&self, requests: &str) -> DuplexStream {
        let (mut client, server) = tokio::io::duplex(64);
        self.sockets.send(server).await.unwrap();
        for request in requests.bytes() {
            assert_eq!(call(&mut client, request).await, request);
        }
        client
    }

    async fn closed(&self, reason: &str) -> u64 {
        // Time advances only when all tasks wait.
        sleep(Duration::from_millis(1)).await;
        let closed = self
            .metrics
            .counter("tidemark_connections_closed", "", &["listener", "reason"]);
        closed.with(&["test", reason]).get()
    }
}

async fn call(client: &mut DuplexStream, request: u8) -> u8 {
    client.write_u8(request).await.unwrap();
    client.read_u8().await.unwrap()
}

/// What the server sends until it closes the connection, if it does so within the time.
async fn rest(client: &mut DuplexStream, seconds: u64) -> Option<String> {
    let mut text = String::new();
    let read = timeout(Duration::from_secs(seconds), client.read_to_string(&mut text)).await;
    read.is_ok().then_some(text)
}

#[tokio::test(start_paused = true)]
async fn silent_and_idle_connections_are_asked_to_close_and_then_closed() {
    let server = Server::start();
    let (mut silent, mut idle) = (server.connect("").await, server.connect("r").await);
    let (mut busy, mut node) = (server.connect("h").await, server.connect("n").await);
    assert_eq!(rest(&mut silent, 9).await, None);
    assert_eq!(rest(&mut silent, 4).await.as_deref(), Some("G"));
    for _ in 0..3 {
        sleep(Duration::from_secs(590)).await;
        assert_eq!(call(&mut idle, b'r').await, b'r');
    }
    assert_eq!(rest(&mut idle, 760).await.as_deref(), Some("G"));
    assert_eq!((call(&mut busy, b'r').await, call(&mut node, b'n').await), (b'r', b'n'));
    assert_eq!(
        (server.closed("handshake_timeout").await, server.closed("idle").await),
        (1, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn a_request_that_crosses_the_idle_timeout_is_not_aborted() {
    let server = Server::start();
    let mut client = server.connect("r").await;
    assert_eq!(client.read_u8().await.unwrap(), b'G');
    assert_eq!(call(&mut client, b'h').await, b'h');
    assert_eq!(rest(&mut client, 3_600).await, None);
}

/// INV-66.
#[tokio::test(start_paused = true)]
async fn a_flood_of_silent_connections_displaces_only_itself() {
    let server = Server::start();
    let (mut client, mut node) = (server.connect("r").await, server.connect("n").await);
    let mut flood = Vec::new();
    for _ in 0..100 {
        flood.push(server.connect("").await);
    }
    let _late = server.connect("r").await;
    assert_eq!(
        (call(&mut client, b'r').await, call(&mut node, b'n').await),
        (b'r', b'n')
    );
    assert_eq!(server.closed("evicted").await, 103 - 16);
    assert_eq!(rest(&mut flood[0], 1).await.as_deref(), Some(""));
}

#[tokio::test(start_paused = true)]
async fn clients_at_the_cap_are_drained_and_nodes_are_kept() {
    let server = Server::start();
    let (mut node, mut busy) = (server.connect("n").await, server.connect("h").await);
    let mut clients = Vec::new();
    for _ in 0..40 {
        clients.push(server.connect("r").await);
    }
    assert_eq!((call(&mut busy, b'r').await, call(&mut node, b'n').await), (b'r', b'n'));
    assert_eq!(rest(&mut clients[0], 1).await.as_deref(), Some("G"));
    assert_eq!(server.closed("evicted").await, 42 - 16 - 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_connection_is_closed_only_when_another_needs_its_memory() {
    let server = Server::start();
    let (mut large, mut small) = (server.connect("hhhhh").await, server.connect("h").await);
    assert_eq!(rest(&mut large, 60).await, None);
    assert_eq!(call(&mut small, b'h').await, b'!');
    assert_eq!(rest(&mut large, 3).await.as_deref(), Some(""));
    assert_eq!(call(&mut small, b'h').await, b'h');
    assert_eq!(server.closed("memory").await, 1);
}
