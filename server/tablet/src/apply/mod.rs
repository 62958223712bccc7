//! The apply path: the deterministic state machine that every replica runs on committed Raft entries.

pub(crate) mod arrivals;
pub(crate) mod batch_request_ids;
mod check;
pub(crate) mod context;
pub(crate) mod disk_full;
pub(crate) mod epochs;
pub(crate) mod fingerprint;
pub(crate) mod idempotency;
pub(crate) mod inherit;
pub(crate) mod log_clock;
pub(crate) mod machine;
pub(crate) mod since_backup;
pub(crate) mod state;
pub(crate) mod window;
