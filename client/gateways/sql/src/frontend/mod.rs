//! The process that listens. It parses no SQL, so no statement can take it down.

mod backends;
mod login;
mod relay;

use crate::arguments::Arguments;
use crate::limits::{LOGINS_MAX, MEMORY_CHECK_INTERVAL, REFUSALS_LOGGED_MAX, UPKEEP_INTERVAL};
use anyhow::{Context, Result, ensure};
use backends::Backends;
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prometheus_client::registry::Registry;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tidemark_client::{Client, ClientOptions, ErrorKind, TlsFiles};
use tidemark_serving::{HTTP_CONNECTIONS_MAX, Listener, Pages, ensure_paths, stop_on_signal};
use tidemark_tls::{Acceptor, Protocol, Tls};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// What the connections share.
struct Frontend {
    arguments: Arguments,
    tls: Option<Acceptor>,
    backends: Backends,
    /// The logins that were refused since the last upkeep.
    refusals: AtomicUsize,
    /// Why Tidemark cannot be used.
    problem: Mutex<Option<String>>,
    connections: Gauge,
    refused_connections: Counter,
    failed_backends: Counter,
}

/// Serves until SIGTERM or SIGINT.
#[tokio::main]
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    let (stop, anonymous) = (stop_on_signal()?, arguments.client_options(None)?);
    let tls = load_certificate(&arguments)?;
    let socket = bind("--listen", &arguments.listen).await?;
    let address = socket.local_addr()?;
    ensure!(
        address.ip().is_loopback() || arguments.insecure || (tls.is_some() && arguments.needs_password()),
        "other machines can reach {address}; give --tls-cert for TLS and --ca for passwords, bind loopback, or pass \
         --insecure if the network is trusted"
    );
    let frontend = Arc::new(Frontend {
        arguments,
        tls: tls.as_ref().map(|tls| tls.acceptor(Protocol::Postgres)).transpose()?,
        backends: Backends::default(),
        refusals: AtomicUsize::new(0),
        problem: Mutex::new(Some("the first attempt to connect has not ended".to_owned())),
        connections: Gauge::default(),
        refused_connections: Counter::default(),
        failed_backends: Counter::default(),
    });
    if let Some(address) = &frontend.arguments.metrics_listen {
        let socket = bind("--metrics-listen", address).await?;
        tokio::spawn(frontend.clone().serve_pages(socket, stop.clone()));
    }
    tokio::spawn(frontend.clone().upkeep(anonymous, tls));
    tokio::spawn(frontend.clone().limit_memory());
    tracing::info!(%address, "listening");
    let listener = Listener {
        name: "sql",
        sockets: vec![socket],
        connections_max: usize::from(frontend.arguments.max_connections) + LOGINS_MAX,
        open: frontend.connections.clone(),
        refused: frontend.refused_connections.clone(),
    };
    listener
        .serve(stop, |socket, accepted| frontend.clone().serve(socket, accepted))
        .await;
    Ok(ExitCode::SUCCESS)
}

impl Frontend {
    async fn serve_pages(self: Arc<Self>, socket: TcpListener, stop: CancellationToken) {
        let mut registry = Registry::with_prefix("tidemark_sql");
        registry.register("connections", "Open connections", self.connections.clone());
        let help = "Connections that could not log in, or were evicted";
        registry.register("refused_connections", help, self.refused_connections.clone());
        let help = "Connections whose process exceeded its memory or time, or crashed";
        registry.register("failed_backends", help, self.failed_backends.clone());
        let metrics = Box::new(move || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).map(|()| text)
        });
        let problem = Box::new(move || self.problem.lock().clone());
        let pages = Arc::new(Pages {
            metrics,
            problem,
            problem_is_unhealthy: false,
            stop,
        });
        let listener = Listener {
            name: "metrics",
            sockets: vec![socket],
            connections_max: HTTP_CONNECTIONS_MAX,
            open: Gauge::default(),
            refused: Counter::default(),
        };
        listener
            .serve(CancellationToken::new(), move |socket, _| pages.clone().serve(socket))
            .await;
    }

    async fn limit_memory(self: Arc<Self>) {
        loop {
            self.backends.limit_memory(self.arguments.memory);
            tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
        }
    }

    /// Probes Tidemark, and picks up a renewed certificate. Without a token, a denial is the best possible response.
    async fn upkeep(self: Arc<Self>, anonymous: ClientOptions, tls: Option<Tls>) {
        loop {
            let error = Client::connect(anonymous.clone()).await.err();
            let problem = error.filter(|error| error.kind() != ErrorKind::Unauthenticated);
            let problem = problem.map(|error| error.message().to_owned());
            if std::mem::replace(&mut *self.problem.lock(), problem.clone()) != problem {
                match problem {
                    Some(problem) => tracing::warn!(problem, "waiting for Tidemark"),
                    None => tracing::info!("ready"),
                }
            }
            if let Some(Err(error)) = tls.as_ref().map(Tls::reload) {
                tracing::warn!(%error, "keeping the previous certificate");
            }
            if let count @ 1.. = self
                .refusals
                .swap(0, Ordering::Relaxed)
                .saturating_sub(REFUSALS_LOGGED_MAX)
            {
                tracing::warn!(count, "refused further logins");
            }
            tokio::time::sleep(UPKEEP_INTERVAL).await;
        }
    }
}

fn load_certificate(arguments: &Arguments) -> Result<Option<Tls>> {
    ensure_paths(&[&arguments.tls_cert, &arguments.tls_key])?;
    let ca = arguments.endpoints.resolve()?.ca;
    // A client's certificate grants nothing here, so it does not matter which CA it is checked against.
    let files = arguments.tls_cert.as_ref().map(|cert| TlsFiles {
        ca: ca.unwrap_or_else(|| cert.clone()),
        cert: Some(cert.clone()),
        key: arguments.tls_key.clone(),
    });
    Ok(files.map(Tls::load).transpose()?)
}

async fn bind(flag: &str, address: &str) -> Result<TcpListener> {
    let failed = || format!("cannot listen on {address}; change {flag}");
    let resolved = tokio::net::lookup_host(address).await.with_context(failed)?;
    let resolved = resolved.min_by_key(|it| it.is_ipv6()).with_context(failed)?;
    tidemark_serving::bind(resolved).with_context(failed)
}
