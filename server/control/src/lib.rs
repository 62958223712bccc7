//! The controllers that run on every node: loops that compare observed state with desired state and correct it.
//!
//! Must not depend on gRPC, settings or the process. `tidemark-node` constructs the controllers and supplies RPCs as
//! closures that return plain types. Decisions are synchronous functions; the async loops only collect their inputs and
//! act on the results. See docs/adr/0017-control-crate.md.
//!
//! | module | responsibility |
//! |---|---|
//! | `liveness` | pings the other nodes, and feeds the results to the three modules below and to the leader cache |
//! | `clock_trust` | which nodes' clocks may assign commit timestamps (R8) |
//! | `clock_step` | whether a large step of this node's clock is accepted |
//! | `leader_balance` | when to transfer a tablet's leadership, and to which node |
//! | `region` | each node's latest response to a ping |
//! | [`planner`], `controller` | where replicas and leaders go; the loop on the catalog's leader that records it |
//! | `mover` | changes the membership of the groups that this node leads to match the catalog |
//! | [`health`] | the region's problems, and the loop that exports and logs them |
//! | [`recovery`] | unsafe recovery of the groups that have lost their majority for good |
//! | `registry` | starts, reopens and destroys this node's replicas to match the catalog |
//! | [`budgets`] | how long a node, a peer or a reader may be away; the disk's limit on the change logs |
//! | `damage` | marks damaged replicas, moves leadership off them and begins their reseeds |
//! | `scrub` | verifies files and compares replicas, in the background and on request |
//! | `erase` | erases deleted rows from the replicas and the log of this node |
//! | [`watchdog`] | whether this node's disk, replicas and routes to peers work, and when the node exits |
//! | `split` | requests splits by size and load, and carries out reserved ones |
//! | [`schema_delivery`] | proposes the catalog's schemas to the tablets that this node leads |

pub mod budgets;
mod clock_step;
mod clock_trust;
mod controller;
mod damage;
mod erase;
pub mod health;
mod leader_balance;
mod liveness;
mod mover;
pub mod planner;
pub mod recovery;
mod region;
mod registry;
pub mod schema_delivery;
mod scrub;
mod split;
pub mod watchdog;

pub use clock_step::SavedTime;
pub use controller::Controller;
pub use damage::Healer;
pub use erase::{EraseProgress, EraseStage, Eraser, Erasure};
pub use liveness::Liveness;
pub use mover::Mover;
pub use planner::PlannerSettings;
pub use region::{
    CpuPressure, ExpiringCredential, LeadingGroup, NodeHealth, NodeObservation, Observations, Pong, RegionState,
};
pub use registry::{TabletDeps, TabletRegistry};
pub use scrub::{ScrubCall, ScrubReply, ScrubSettings, ScrubTransport, Scrubber};
pub use split::{SplitSettings, Splitter};
