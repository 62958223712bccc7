//! The admin HTTP listener: the web console, metrics, health probes and the status page (L5).
//!
//! Must not depend on the request path. The caller supplies the metrics registry, the readiness check, the status, and
//! a [`Backend`] for access decisions and the console's data.
//!
//! ```text
//! GET /          the console; its files are under /console/
//! GET /api/NAME  the console's data as JSON; see `Query`
//! GET /metrics   Prometheus text
//! GET /healthz   liveness: 200, or 503 if only a restart can recover the process
//! GET /readyz    readiness: 200 when requests will be served, or 503 with the reason
//! GET /status    the node's state as JSON
//! ```
//!
//! The probes and the console's files are open. Cells need `read` on their table, and the other pages need `monitor`.
//!
//! The listener is separate from gRPC, so scrapes still work when the data path is saturated and it can be firewalled
//! differently. [`Limits`] bounds connections, header size, and the time to read a header and to respond.

mod assets;
mod backend;
mod guard;
mod pages;
mod server;

pub use backend::{AccessRequest, Backend, Query};
pub use guard::Hosts;
pub use pages::{Ops, Readiness};
pub use server::{Limits, serve};
