//! # tidemark-nemesis: fault injection against real servers
//!
//! Runs two regions of three `tidemarkd` processes in network namespaces, injects faults from a seeded plan, and
//! records the clients' operations, in the style of Jepsen. At the end the regions must converge and the history must
//! pass `tidemark-checkers`. Run it with `./x nemesis --profile P --seed S`.
//!
//! ```text
//! options ─> plan ─> run ─┬─ cluster    the servers            network, wan, tun, disk, shim, cgroup
//!                         ├─ operator   setup, final states    link_counts
//!                         ├─ load       clients, history
//!                         ├─ fault      fault injection        monitor: polls the status pages
//!                         ├─ expect     minimum work, required coverage, allowed errors
//!                         └─ report     results and the checkers' verdict
//! capability, orphans, host: prerequisites, cleanup after killed runs, host commands
//! ```
//! The profiles `operator` and `longevity` each have a plan, a load and checks of their own, in [`incident`] and
//! [`longevity`].
//!
//! The second binary, `tidemark-link` (`./x link`), injects no faults. It runs any `tidemark` command against two
//! regions joined by a WAN link with a given round-trip time.
//!
//! **May not know:** server internals. It observes only what an application, an operator and the operating system can.
//!
//! A new fault must return evidence of its effect, or the run fails, and must be healed before it returns.

pub mod capability;
pub mod cgroup;
pub mod cluster;
pub mod disk;
pub mod expect;
pub mod fault;
pub mod host;
pub mod incident;
pub mod link_counts;
pub mod load;
pub mod longevity;
pub mod monitor;
pub mod network;
pub mod operator;
pub mod options;
pub mod orphans;
pub mod plan;
pub mod progress;
pub mod report;
pub mod run;
pub mod shim;
pub mod tun;
pub mod wan;
