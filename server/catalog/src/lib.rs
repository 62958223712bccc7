//! The catalog: a region's metadata (nodes, tables, tablets, peers) and the placement of tablets.
//!
//! It is one replicated state machine in its own Raft group (`GroupId::CATALOG`). Must not depend on cell values,
//! tablet internals, gRPC or RocksDB.
//!
//! A [`Command`] enters at [`Catalog::execute`] on any node, is wrapped in an envelope (request id, time) and is
//! proposed by the leader. Apply changes the state deterministically. Every node then publishes a new [`CatalogView`]
//! and routes requests from it without further RPCs.
//!
//! | module | responsibility |
//! |---|---|
//! | `catalog` | the public handle and the leader's duties |
//! | `executor`, `forward` | sending a command to the leader, with retries |
//! | `bootstrap` | the initial voters; one catalog per region |
//! | `record`, `round`, `topology`, `view` | the records, and the immutable snapshot that readers use |
//! | `command`, `initial_settings`, `request_id`, `recovery` | commands, their arguments and their results |
//! | `access` | grants, tokens and revoked certificates, and their exchange with peers |
//! | `families` | the settings of families, and the merge of two regions' families |
//! | `copy` | what this region's copy of a table lacks, and its state |
//! | `link_state` | the state of a replication link |
//! | `timeline` | whether that copy still has the writes of an earlier moment |
//! | `ownership`, `failback` | the region that owns a table, its epochs, and what a failover has left to undo |
//! | `protection` | the witness and the terms of automatic failover |
//! | `state`, `operation/*` | the replicated state, and one file per command |
//! | `placement` | replica and leader placement for a new table |
//! | `machine`, `store` | the Raft state machine and its state file |
//! | `codec`, `serde_adapter` | the JSON formats |
//! | `version_gate` | the cluster version of the node's data directory |
//! | `leader_cache` | each group's last reported leader, for routing |
//! | `impairment` | why a region cannot commit a table's writes |
//! | `limits` | size limits |
//!
//! To add a command, change `command`, add a file to `operation`, a golden example to `codec` and a case to the
//! property test in `machine_tests.rs`. A new command or field needs a new cluster version.

pub mod access;
mod bootstrap;
mod catalog;
mod check;
mod codec;
mod command;
mod copy;
#[cfg(any(test, feature = "testing"))]
pub mod decoders;
mod executor;
mod failback;
mod families;
mod forward;
mod impairment;
mod initial_settings;
mod leader_cache;
pub mod limits;
mod link_state;
mod machine;
mod operation;
mod ownership;
mod placement;
mod protection;
mod record;
mod recovery;
mod request_id;
mod restore;
mod rollup;
mod round;
mod serde_adapter;
mod signing_key;
mod state;
mod store;
#[cfg(feature = "testing")]
pub mod testing;
mod timeline;
mod topology;
mod version_gate;
mod view;

pub use catalog::{Catalog, CatalogOptions};
pub use codec::SharedRecord;
pub use command::{Command, CommandOutput, LinkChange, MergeMode, NewTable, RoundStep};
pub use copy::{Gap, Membership, ServedReads};
pub use families::record::FamilyRecord;
pub use families::spec::{FamilyChange, FamilySpec};
pub use families::stamp::{Stamp, Stamps};
pub use families::{MaxRpo, MaxRpoChange, Merged, RetentionScope, SchemaChange, SchemaConflict, TableFamilies};
pub use forward::CatalogForward;
pub use impairment::{Impairment, WriteStop};
pub use initial_settings::InitialSettings;
pub use leader_cache::LeaderCache;
pub use link_state::LinkState;
pub use operation::change_node::check_may_leave;
pub use operation::register_node::check_address;
pub use ownership::{Failback, Ownership, OwnershipChange, Promotion, Switchover};
pub use placement::{Candidate, place, replica_count};
pub use protection::{
    Claim, FailoverReport, MAX_RPO_MS_DEFAULT, Phase, Protection, ProtectionChange, Witness, WitnessRecord,
};
pub use record::{BackupRecord, LinkPhase, LinkRecord, NodeRecord, PeerRecord, REJOIN_ACTION, RolledBack, TableRecord};
pub use recovery::{Recovery, TabletRecovery};
pub use request_id::RequestId;
pub use restore::{RestoreChange, RestoreRecord};
pub use rollup::{EXPIRY_MARGIN_MICROS, RollupChange, RollupTables};
pub use round::{FoundCopy, FrozenTable, MemberRole, RoundMember, RoundPlan, SyncPhase, SyncRecord};
pub use signing_key::SigningKey;
pub use store::check_format;
pub use timeline::Timeline;
pub use topology::{NodeChange, NodeLiveness, NodeState, Operation, Origin, TabletChange, TabletRecord};
pub use version_gate::VersionGate;
pub use view::CatalogView;
