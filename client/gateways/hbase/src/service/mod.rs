//! Runs a command, or serves until the process is stopped.

mod sockets;

use crate::access::{self, Access, Identity, Policy};
use crate::arguments::{Arguments, Connection, Serving};
use crate::catalog::Clients;
use crate::health::Health;
use crate::limits::{CONNECTIONS_MAX, STACK_BYTES, UPKEEP_INTERVAL};
use crate::metrics::Metrics;
use crate::rpc::registry::Registry;
use crate::{migrate, rpc, zookeeper};
use anyhow::{Result, bail, ensure};
use sockets::Sockets;
use std::process::ExitCode;
use std::sync::Arc;
use tidemark_serving::{HTTP_CONNECTIONS_MAX, Listener, Pages, stop_on_signal};
use tidemark_tls::{Protocol, Tls};
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;

/// Runs the command, or else serves until SIGTERM or SIGINT. It blocks, and panics in a Tokio task.
///
/// # Errors
///
/// Serving fails if a flag or a file is wrong, or if Tidemark rejects the credentials at the start. It waits for a
/// Tidemark that does not respond.
pub fn run(arguments: Arguments) -> Result<ExitCode> {
    let runtime = Builder::new_multi_thread()
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()?;
    let Some(command) = arguments.command else {
        runtime.block_on(serve(&arguments.serving, &arguments.connection))?;
        return Ok(ExitCode::SUCCESS);
    };
    ensure!(
        arguments.serving == Serving::default(),
        "a command takes only its own options and the connection options"
    );
    let options = arguments.connection.options()?;
    runtime.block_on(async { migrate::run(command, Clients::connect(options).await?).await })
}

async fn serve(serving: &Serving, connection: &Connection) -> Result<()> {
    let stop = stop_on_signal()?;
    let tls = serving.tls_files()?.map(Tls::load).transpose()?;
    // HBase's clients do not negotiate a protocol, so the one that is offered does not matter.
    let acceptor = tls.as_ref().map(|tls| tls.acceptor(Protocol::Http1)).transpose()?;
    let policy = policy(serving, connection, tls.as_ref())?;
    let sockets = Sockets::bind(serving).await?;
    let (metrics, health) = (Arc::new(Metrics::default()), Health::new());
    let access = Arc::new(Access {
        policy,
        server: sockets.server.clone(),
        metrics: metrics.clone(),
    });
    let listener = |name, sockets, connections_max| Listener {
        name,
        sockets,
        connections_max,
        open: metrics.connections.get_or_create(&[("listener", name)]).clone(),
        refused: metrics.refused_connections.clone(),
    };

    // It responds until the process ends, so that a probe sees the shutdown.
    let (shown_metrics, shown_health) = (metrics.clone(), health.clone());
    let pages = Arc::new(Pages {
        problem_is_unhealthy: false,
        metrics: Box::new(move || shown_metrics.encode()),
        problem: Box::new(move || shown_health.problem()),
        stop: stop.clone(),
    });
    let http = listener("metrics", sockets.metrics, HTTP_CONNECTIONS_MAX);
    tokio::spawn(http.serve(CancellationToken::new(), move |socket, _| pages.clone().serve(socket)));

    let parent = serving.zookeeper_parent.clone().unwrap_or_else(|| "/hbase".to_owned());
    let znodes = Arc::new(zookeeper::Server::new(parent, access.clone(), health.clone()));
    let zookeeper = listener("zookeeper", sockets.zookeeper, CONNECTIONS_MAX);
    tokio::spawn(zookeeper.serve(stop.clone(), move |socket, it| znodes.clone().serve(socket, it)));

    let registry = Registry {
        server: sockets.server,
        gateways: serving.gateways.iter().map(|it| sockets::server_name(it, 0)).collect(),
        health: health.clone(),
    };
    let server = Arc::new(rpc::server::Server::new(
        access.clone(),
        acceptor,
        registry,
        metrics.clone(),
    ));
    let calls = listener("rpc", sockets.rpc, CONNECTIONS_MAX);
    tokio::spawn(upkeep(access.clone(), tls));
    tokio::select! {
        () = calls.serve(stop, move |socket, it| server.clone().serve(socket, it)) => Ok(()),
        error = health.monitor(&access) => bail!("cannot connect to Tidemark: {error}"),
    }
}

fn policy(serving: &Serving, connection: &Connection, tls: Option<&Tls>) -> Result<Policy> {
    let (Some(path), Some(tls)) = (&serving.identities, tls) else {
        return Ok(Policy::Open(Box::new(Identity::new(connection.options()?))));
    };
    let identity = |(name, token_file)| Ok((name, Identity::new(connection.options_for(token_file)?)));
    let identities = access::read_token_files(path)?.into_iter().map(identity);
    Ok(Policy::Certificates {
        identities: identities.collect::<Result<_>>()?,
        cluster: tls.certificate().and_then(|it| Some(it.identity.clone()?.cluster)),
    })
}

/// Ends the leases of abandoned scanners, and picks up renewed certificates.
async fn upkeep(access: Arc<Access>, tls: Option<Tls>) {
    let mut was_unusable = false;
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        let mut scanners = 0;
        for gateway in access.identities().into_iter().filter_map(Identity::gateway) {
            gateway.scanners.expire();
            scanners += gateway.scanners.len();
        }
        access.metrics.scanners.set(scanners as i64);
        let Some(tls) = tls.clone() else { continue };
        let Ok(reloaded) = tokio::task::spawn_blocking(move || tls.reload()).await else {
            continue;
        };
        match &reloaded {
            Ok(true) => tracing::info!("reloaded the certificates"),
            Err(error) if !was_unusable => tracing::warn!(%error, "keeping the previous certificates"),
            _ => {}
        }
        was_unusable = reloaded.is_err();
    }
}
