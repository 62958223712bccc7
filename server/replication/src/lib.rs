//! # tidemark-replication: asynchronous replication between regions
//!
//! For each replicated table and peer region, this crate ships local writes to the peer and applies the writes that the
//! peer ships (R8, R13 to R17, R19 and R23 in docs/internals/rules.md). A *link* joins one table to one peer. A
//! *stream* ships the feed (change log) of one tablet over one link.
//!
//! **May not know:** RocksDB, openraft, gRPC. It reads feeds and proposes commands through the tablet layer, calls
//! other regions through [`PeerLink`], and reaches tablet leaders on other nodes through [`TabletAccess`]. Of
//! `tidemark-proto` it uses only the messages.
//!
//! ```text
//!  tablet apply ─> feed ─> feed_reader ─> batch (encode, compress) ─> stream ─> PeerLink::ship ═══ WAN ═══╗
//!                   ^                                                   │ window, retries, lag            ║
//!                   └──────── acknowledge_feed <────────────────────────┘                                 ║
//!  tablet leaders <── TabletAccess::apply_remote <── partition (by local tablet) <── receiver <═══════════╝
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`Replicator`] | the entry point |
//! | [`protocol`] | messages between regions, and the traits that the node implements |
//! | [`call`], [`tablet_call`] | calls to a peer region and to a tablet's leader |
//! | [`batch`] | encoding and compression of shipped records |
//! | [`ship`] | the sending side: one stream task per tablet and peer |
//! | [`receive`] | the receiving side: validation, partitioning by tablet, apply |
//! | [`copy`] | both sides of copying existing rows in a sync round |
//! | [`link`] | enabling, resyncing, disabling and pausing links; sync rounds, moves, rollbacks and the mesh |
//! | [`verify`] | comparing a table with a peer, and repairing it |
//! | `review` | a tablet's pages of late writes and salvaged cells |
//! | `dr` | switchover, failover and changes of mode |
//! | `witness` | automatic failover: leases, terms and the witness |
//! | `grants` | keeps a table from a peer that is not granted it |
//! | `peer_check` | rejects a region that is not a registered peer |
//! | `peer_wait` | waits until the peers have a write |
//! | `backlog` | the disk budget of each link |
//! | [`status`] | lag, RPO, causes and metrics |
//! | [`memory`] | memory budgets for batches, on both sides |
//! | [`settings`] | limits and timeouts |
//!
//! Replication cannot loop (R14): the tablet appends only locally written entries to its feed. The counters of shipped
//! rows and duplicate messages verify this (O13).
//!
//! When you change the batch format, update docs/internals/formats/ship.md and its golden test. When you add a field to
//! [`Ship`] or [`Shipped`], update region.proto and the conversion in `tidemark-services`.

mod backlog;
pub mod batch;
pub mod call;
pub mod copy;
mod dr;
mod grants;
pub mod link;
pub mod memory;
mod mutants;
mod peer_check;
mod peer_wait;
pub mod protocol;
pub mod receive;
mod replicator;
mod review;
pub mod settings;
pub mod ship;
pub mod status;
pub mod tablet_call;
pub mod verify;
mod witness;

pub use backlog::DiskSpace;
pub use call::{PeerCall, PeerReply, TabletCall, TabletReply};
pub use copy::ShipCopy;
pub use dr::status::wire_ownership;
pub use dr::{DRILL_FAMILY, SwitchoverOutcome};
pub use link::admin::{Enabled, LinkOptions, ResyncPlan};
pub use peer_wait::{PEER_WAIT_MAX, PeerPending, Receipt};
pub use protocol::{
    FamilyQuery, LinkNote, PeerConnector, PeerIdentity, PeerLink, RegionIdentity, ReleaseTable, Ship, ShipCodec,
    Shipped, TabletAccess,
};
pub use replicator::{FailoverOutcome, Replicator, ReplicatorOptions};
pub use review::{ListEntry, ListPage};
pub use settings::ReplicationSettings;
pub use status::lag::Lag;
pub use status::report::{
    BacklogReport, IncomingReport, LinkCounters, LinkStatus, NodeReport, RpoReport, StreamState, StreamStatus,
    SyncStatus,
};
pub use status::watermark::Watermark;
pub use witness::lease::Admitted;
pub use witness::store::{OpenWitness, WitnessObject, WitnessStore};
