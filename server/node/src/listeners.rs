//! Creates the gRPC and admin listeners, with caps that leave most file descriptors to storage and Raft (INV-66).

use crate::settings::LimitsSection;
use crate::wiring::SharedDeps;
use anyhow::{Result, ensure};
use rustix::process::{Resource, getrlimit};
use std::sync::Arc;
use std::time::Duration;
use tidemark_listener::{Limits, Listener};
use tidemark_tls::Protocol;

/// The gRPC listener may use a quarter of the open file limit, and the admin listener a thirty-second. With the
/// connections that are closing, two thirds remain for RocksDB, the Raft log and outgoing connections.
const GRPC_FILES_DIVISOR: u64 = 4;
const ADMIN_FILES_DIVISOR: u64 = 32;
/// The admin listener serves a few scrapers, probes and browsers.
const ADMIN_CONNECTIONS_MAX: usize = 512;
const ADMIN_MEMORY_BYTES: usize = 128 << 20;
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

/// The limits and TLS settings of both ports.
pub(crate) struct Listeners {
    pub(crate) grpc: Listener,
    pub(crate) admin: Listener,
}

impl Listeners {
    pub(crate) fn new(settings: &LimitsSection, memory_bytes: usize, shared: &SharedDeps) -> Result<Listeners> {
        let listener = |name, protocol, connections_max: usize, divisor: u64, memory_bytes| -> Result<Listener> {
            let limits = Limits {
                // Read each time, because an operator can change the limit of a running process.
                connections: Arc::new(move || {
                    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
                    (files / divisor).clamp(1, connections_max as u64) as usize
                }),
                handshake_timeout: settings.handshake_timeout,
                idle_timeout: settings.idle_timeout,
                memory_bytes,
            };
            let tls = shared.tls.as_ref().map(|tls| tls.acceptor(protocol)).transpose()?;
            Ok(Listener::new(name, limits, tls, &shared.metrics))
        };
        Ok(Listeners {
            grpc: listener(
                "grpc",
                Protocol::Http2,
                settings.connections,
                GRPC_FILES_DIVISOR,
                memory_bytes,
            )?,
            admin: listener(
                "admin",
                Protocol::Http1,
                ADMIN_CONNECTIONS_MAX,
                ADMIN_FILES_DIVISOR,
                ADMIN_MEMORY_BYTES,
            )?,
        })
    }
}
