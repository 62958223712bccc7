//! Tests of the admin pages and the listener's limits, over real sockets.

use super::*;
use crate::pages::Readiness;
use crate::pages::tests::open_ops;
use serde_json::{Value, json};
use std::net::SocketAddr;
use tidemark_runtime::Metrics;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

const LONG: Duration = Duration::from_secs(30);

struct Server {
    address: SocketAddr,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

async fn start(ops: Ops, limits: Limits) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback");
    let address = listener.local_addr().expect("bound");
    let shutdown = CancellationToken::new();
    let few = tidemark_listener::Limits {
        connections: Arc::new(|| 8),
        handshake_timeout: LONG * 2,
        ..Default::default()
    };
    let admin = Listener::new("admin", few, None, &Metrics::new());
    let task = tokio::spawn(serve_with(listener, admin, ops, shutdown.clone(), limits));
    Server {
        address,
        shutdown,
        task,
    }
}

fn ready_ops() -> Ops {
    open_ops(Metrics::new(), Arc::new(|| Ok(())), || Value::Null)
}

/// Sends one request on a new connection and returns the whole response.
async fn get(address: SocketAddr, path: &str) -> String {
    raw(
        address,
        &format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"),
    )
    .await
}

async fn raw(address: SocketAddr, request: &str) -> String {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.expect("the server listens");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut response = Vec::new();
        // A reset after the response is fine: the bytes read before it count.
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8(response).expect("text")
    };
    tokio::time::timeout(LONG, exchange).await.expect("a response in time")
}

/// A process that is still running but can never serve again.
struct Failed;

impl Readiness for Failed {
    fn ready(&self) -> Result<(), String> {
        Err("failed".into())
    }

    fn fatal_error(&self) -> Option<String> {
        Some("its log is poisoned".into())
    }
}

#[tokio::test]
async fn healthz_reports_a_fatal_error() {
    let ops = open_ops(Metrics::new(), Arc::new(Failed), || Value::Null);
    let server = start(ops, Limits::default()).await;
    let response = get(server.address, "/healthz").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("its log"),
        "{response}"
    );
    server.shutdown.cancel();
    server.task.await.expect("it ends");
}

#[tokio::test]
async fn pages_show_their_sources() {
    let metrics = Metrics::new();
    metrics
        .counter("tidemark_restarts", "Restarts.", &[])
        .unlabelled()
        .add(3);
    let ops = open_ops(metrics, Arc::new(|| Ok(())), || json!({"node": 7}));
    let server = start(ops, Limits::default()).await;

    let scraped = get(server.address, "/metrics").await;
    assert!(scraped.starts_with("HTTP/1.1 200"), "{scraped}");
    assert!(scraped.contains("content-type: text/plain; version=0.0.4"), "{scraped}");
    assert!(
        scraped.contains("tidemark_restarts_total 3") && scraped.contains("# TYPE tidemark_restarts_total counter"),
        "{scraped}"
    );

    assert!(get(server.address, "/healthz").await.ends_with("\r\n\r\nok\n"));
    assert!(get(server.address, "/readyz").await.ends_with("\r\n\r\nready\n"));

    let status = get(server.address, "/status").await;
    let body = status.split("\r\n\r\n").nth(1).expect("a body");
    assert_eq!(serde_json::from_str::<Value>(body).expect("JSON"), json!({"node": 7}));

    let missing = get(server.address, "/nothing").await;
    assert!(
        missing.starts_with("HTTP/1.1 404") && missing.contains("/readyz"),
        "{missing}"
    );
    assert!(
        raw(
            server.address,
            "POST /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
        )
        .await
        .contains(" 405 ")
    );
}

#[tokio::test]
async fn an_unready_node_reports_the_reason_and_stays_healthy() {
    let ops = open_ops(
        Metrics::new(),
        Arc::new(|| Err("tablet-7 has no leader".to_owned())),
        || Value::Null,
    );
    let server = start(ops, Limits::default()).await;
    let response = get(server.address, "/readyz").await;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    assert!(response.ends_with("not ready: tablet-7 has no leader\n"), "{response}");
    assert!(get(server.address, "/healthz").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_stuck_callback_fails_only_its_own_page() {
    let (release, stuck) = std::sync::mpsc::sync_channel::<()>(0);
    let stuck = std::sync::Mutex::new(stuck);
    let readiness = move || {
        stuck
            .lock()
            .expect("one user")
            .recv()
            .map_err(|_| "released".to_owned())
    };
    let ops = open_ops(Metrics::new(), Arc::new(readiness), || Value::Null);
    let limits = Limits {
        response_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = start(ops, limits).await;
    let response = get(server.address, "/readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("timed out after 50ms"),
        "{response}"
    );
    assert!(get(server.address, "/healthz").await.starts_with("HTTP/1.1 200"));
    drop(release);
}

#[tokio::test]
async fn a_panicking_callback_fails_only_its_own_page() {
    let ops = open_ops(Metrics::new(), Arc::new(|| Ok(())), || panic!("half-changed"));
    let server = start(
        ops,
        Limits {
            response_timeout: LONG,
            ..Limits::default()
        },
    )
    .await;
    let response = get(server.address, "/status").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("the handler failed"),
        "{response}"
    );
    assert!(get(server.address, "/readyz").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn an_idle_client_is_disconnected() {
    let limits = Limits {
        header_timeout: Duration::from_millis(50),
        ..Limits::default()
    };
    let server = start(ready_ops(), limits).await;
    // The server closes connections with an unfinished header, and idle keep-alive connections.
    for sent in [
        "",
        "GET /healthz HTTP/1.1\r\nhost",
        "GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n",
    ] {
        let response = raw(server.address, sent).await;
        assert!(
            response.is_empty() || response.contains("408") || response.ends_with("ok\n"),
            "{sent:?}: {response}"
        );
    }
}

#[tokio::test]
async fn silent_connections_beyond_the_cap_do_not_block_a_probe() {
    let limits = Limits {
        header_timeout: LONG * 2,
        ..Limits::default()
    };
    let server = start(ready_ops(), limits).await;
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(TcpStream::connect(server.address).await.expect("the server listens"));
    }
    assert!(get(server.address, "/healthz").await.starts_with("HTTP/1.1 200"));
    let oldest = tokio::time::timeout(LONG, silent[0].read_u8()).await;
    assert!(oldest.expect("it was evicted").is_err());
}

#[tokio::test]
async fn an_oversized_header_is_rejected() {
    let server = start(ready_ops(), Limits::default()).await;
    let large = format!(
        "GET /healthz HTTP/1.1\r\nhost: x\r\nlarge: {}\r\n\r\n",
        "x".repeat(64 * 1024)
    );
    let response = raw(server.address, &large).await;
    assert!(response.is_empty() || response.contains(" 431 "), "{response}");
    let many: String = (0..100).map(|n| format!("h{n}: x\r\n")).collect();
    let response = raw(
        server.address,
        &format!("GET /healthz HTTP/1.1\r\nhost: x\r\n{many}\r\n"),
    )
    .await;
    assert!(response.contains(" 431 "), "{response}");
}

#[tokio::test]
async fn shutdown_completes_in_flight_requests() {
    let (entered, gate) = (Arc::new(Notify::new()), Arc::new(rendezvous()));
    let status = {
        let (entered, gate) = (entered.clone(), gate.clone());
        move || {
            entered.notify_one();
            gate.wait();
            json!("late")
        }
    };
    let limits = Limits {
        response_timeout: LONG,
        drain_timeout: LONG / 2,
        ..Limits::default()
    };
    let server = start(open_ops(Metrics::new(), Arc::new(|| Ok(())), status), limits).await;
    let idle = TcpStream::connect(server.address).await.expect("the server listens");
    let in_flight = tokio::spawn(get(server.address, "/status"));
    tokio::time::timeout(LONG, entered.notified())
        .await
        .expect("the request arrives");
    server.shutdown.cancel();
    gate.wait();
    assert!(in_flight.await.expect("no panic").contains("late"));
    tokio::time::timeout(LONG, server.task)
        .await
        .expect("ends in time")
        .expect("no panic");
    drop(idle);
}

fn rendezvous() -> std::sync::Barrier {
    std::sync::Barrier::new(2)
}
