//! Creates the listeners, with caps that leave most file descriptors to storage and Raft (INV-66).

use crate::env::{self, Network};
use crate::settings::{LimitsSection, Settings};
use crate::shared_deps::SharedDeps;
use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, getrlimit};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidemark_listener::{Limits, Listener};
use tidemark_tls::Protocol;
use tokio::net::TcpListener;

/// The gRPC listener may use a quarter of the open file limit, and the admin listener a thirty-second. With the
/// connections that are closing, two thirds remain for RocksDB, the Raft log and outgoing connections.
const GRPC_FILES_DIVISOR: u64 = 4;
const ADMIN_FILES_DIVISOR: u64 = 32;
/// The line protocol listener, if it is enabled, may use another eighth.
const INFLUX_FILES_DIVISOR: u64 = 8;
/// The admin listener serves a few scrapers, probes and browsers.
const ADMIN_CONNECTIONS_MAX: usize = 512;
/// Below this, the nodes of a small region would evict each other.
const CONNECTIONS_MIN: usize = 64;

/// Validates the settings of the listeners.
pub(crate) fn check(limits: &LimitsSection) -> Result<()> {
    ensure!(
        limits.connections >= CONNECTIONS_MIN,
        "limits.connections must be at least {CONNECTIONS_MIN}"
    );
    for (name, timeout) in [("handshake", limits.handshake_timeout), ("idle", limits.idle_timeout)] {
        ensure!(
            timeout >= Duration::from_secs(1),
            "limits.{name}_timeout is {timeout:?}; it must be at least 1s"
        );
    }
    Ok(())
}

/// The bound ports.
pub(crate) struct Sockets {
    pub(crate) grpc: env::Listener,
    pub(crate) admin: Option<TcpListener>,
    pub(crate) influx: Option<TcpListener>,
}

impl Sockets {
    /// Binds the ports, and records in `settings` the address that the line protocol listener has got.
    pub(crate) async fn bind(settings: &mut Settings, network: &dyn Network) -> Result<Sockets> {
        let failed = |address| move || format!("cannot listen on {address}");
        let grpc = network.listen(settings.grpc).await;
        let grpc = grpc.with_context(failed(settings.grpc))?;
        let admin = network.listen_http(settings.admin).await;
        let admin = admin.with_context(failed(settings.admin))?;
        let mut influx = None;
        if let Some(address) = settings.influx {
            let mut bound = network.listen_http(address).await;
            // `--dev` has chosen this port, and must also start beside InfluxDB or another node.
            if bound.is_err() && settings.is_default("influx.listen") {
                bound = network.listen_http(SocketAddr::new(address.ip(), 0)).await;
            }
            influx = bound.with_context(failed(address))?;
        }
        if let Some(socket) = &influx {
            settings.influx = Some(socket.local_addr()?);
        }
        Ok(Sockets { grpc, admin, influx })
    }
}

/// The limits and TLS settings of each port.
pub(crate) struct Listeners {
    pub(crate) grpc: Listener,
    pub(crate) admin: Listener,
    pub(crate) influx: Option<Listener>,
}

impl Listeners {
    pub(crate) fn new(settings: &Settings, shared: &SharedDeps) -> Result<Listeners> {
        let configured = &settings.raw.limits;
        let listener = |name, protocol, connections_max: usize, divisor: u64, memory_bytes| -> Result<Listener> {
            let limits = Limits {
                // Read each time, because an operator can change the limit of a running process.
                connections: Arc::new(move || {
                    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
                    (files / divisor).clamp(1, connections_max as u64) as usize
                }),
                handshake_timeout: configured.handshake_timeout,
                idle_timeout: configured.idle_timeout,
                memory_bytes,
            };
            let tls = shared.tls.as_ref().map(|tls| tls.acceptor(protocol)).transpose()?;
            Ok(Listener::new(name, limits, tls, &shared.metrics))
        };
        let influx = |_| {
            listener(
                "influx",
                Protocol::Http1,
                configured.connections,
                INFLUX_FILES_DIVISOR,
                settings.memory.line_protocol as usize,
            )
        };
        Ok(Listeners {
            influx: settings.influx.map(influx).transpose()?,
            grpc: listener(
                "grpc",
                Protocol::Http2,
                configured.connections,
                GRPC_FILES_DIVISOR,
                settings.memory.connections as usize,
            )?,
            admin: listener(
                "admin",
                Protocol::Http1,
                ADMIN_CONNECTIONS_MAX,
                ADMIN_FILES_DIVISOR,
                settings.memory.admin_pages as usize,
            )?,
        })
    }
}
