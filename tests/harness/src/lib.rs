//! Test harness that runs regions of real `tidemarkd` processes.
//!
//! Every node gets its own loopback address and directory. The harness stops only processes that it started, by PID,
//! and every wait has a deadline. The integration tests, the nemesis and `./x demo` use it.
//!
//! ```text
//! World::start ─> Region east ─> Node 1..3 (tidemarkd, config file, log file, data directory)
//!              └> Region west ─> Node 1..3
//! ```
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`world`] | Starts, stops and restarts regions |
//! | [`node`] | One server process with its configuration and log |
//! | [`schema`] | The families of a test table |
//! | [`certs`] | The certificates of secure regions |
//! | [`lan`] | Hosts with their own network, names and system directories |
//! | [`fake_clock`] | Offsets the wall clock of server processes |
//! | [`ready`] | Polling with a deadline, and a minimal HTTP client |
//! | [`oracle`] | Records acknowledged cells and audits a scan against them |
//! | `binaries` | Locates the workspace's binaries and rebuilds stale ones |
//! | `skip` | Reports a test that cannot run on this machine |

mod binaries;
pub mod certs;
pub mod fake_clock;
pub mod lan;
pub mod node;
pub mod oracle;
pub mod ready;
pub mod schema;
mod skip;
pub mod world;

pub use certs::Certs;
pub use node::{Launch, NodeProcess, NodeSpec};
pub use ready::https_get;
pub use skip::skip;
pub use tidemark_tls::TlsFiles;
pub use world::{LoopbackNet, RegionHandle, RegionSpec, World, WorldOptions};
