//! The admin HTTP listener: metrics, health probes and the status page (L5).
//!
//! Must not depend on the request path. The caller supplies the metrics registry, the readiness check and the status.
//!
//! ```text
//! GET /metrics   Prometheus text
//! GET /healthz   liveness: 200, or 503 if only a restart can recover the process
//! GET /readyz    readiness: 200 when requests will be served, or 503 with the reason
//! GET /status    the node's state as JSON
//! ```
//!
//! The listener is separate from gRPC, so scrapes still work when the data path is saturated and it can be firewalled
//! differently. [`Limits`] bounds connections, header size, and the time to read a header and to respond.

mod pages;
mod server;

pub use pages::{Ops, Readiness};
pub use server::{Limits, serve};
