//! A tablet's side of cross-region replication: the outgoing feed, incoming batches, stream cursors and the quarantine.

pub mod batch;
pub(crate) mod cursor;
pub mod feed;
pub(crate) mod history;
pub(crate) mod inherit;
pub(crate) mod late;
pub(crate) mod late_list;
pub(crate) mod lineage;
pub(crate) mod progress;
pub mod quarantine;
pub(crate) mod reports;
pub mod retention;
pub(crate) mod status;
pub(crate) mod write_request_id;
