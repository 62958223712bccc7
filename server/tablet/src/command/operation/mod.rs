//! The tablet's operations, one per file. Each has `encode` (called by the leader) and `apply` (run
//! deterministically by every replica). It also has `decode`, unless `apply` can take the generated message as it is.
//!
//! Apply reads no clock and no setting: times, limits and commit timestamps come from the command, and the schema from
//! the replicated state. Invalid input produces an error response. Apply itself fails only on a storage error or a
//! corrupt log.

pub(crate) mod acknowledge_feed;
pub(crate) mod clear_late;
pub(crate) mod clear_salvage;
pub(crate) mod closed_timestamp;
pub(crate) mod compare;
pub(crate) mod conditional;
pub(crate) mod discard;
pub(crate) mod import;
pub(crate) mod ingest;
pub(crate) mod load;
pub(crate) mod pin;
pub(crate) mod record_backup;
pub(crate) mod record_copy;
pub(crate) mod remote;
pub(crate) mod replay;
pub(crate) mod resend;
pub(crate) mod retire;
pub(crate) mod set_schema;
pub(crate) mod trim_changes;
pub(crate) mod write;
