//! The failover demo behind `./x demo`.
//!
//! Starts two regions of three servers each, with TLS and access control, and writes a simulated fleet's readings
//! through the Rust client.
//! Enables replication of the loaded table. Kills a tablet leader, then two zones of a region, then the whole region,
//! and restarts them each time. Compares both regions with each other and with every acknowledged write. Finally
//! destroys that region's disks, rebuilds it from the other, and compares again.
//!
//! ```text
//! options ─> run ─┬─ cluster  processes, clients, table setup
//!                 ├─ load     fleet writer and probers          fleet: generated readings
//!                 ├─ ledger   every write and its outcome       probes: gaps in availability
//!                 ├─ sensors  CSV files, with --csv
//!                 ├─ audit    scans compared with the ledger
//!                 ├─ keep     running regions, with --keep
//!                 └─ report   text, JSON, summary line          progress: standard error
//! ```
//!
//! **Must not depend on** server internals: the demo sees only what an application and an operator see.
//!
//! When you change what is written, update [`audit`] too. A cell that it does not recognize fails the demo.

pub mod audit;
pub mod cluster;
pub mod fleet;
pub mod keep;
pub mod ledger;
pub mod load;
pub mod options;
pub mod probes;
pub mod progress;
pub mod report;
pub mod run;
pub mod sensors;
mod witness;
