//! Synchronous tests of apply: each feeds a list of log entries to a replica on the in-memory engine.

mod batch_request_ids;
mod changes;
mod conditional;
mod dropped;
mod epochs;
mod golden;
mod late;
mod late_guard;
mod limits;
mod lineage;
mod links;
mod operations;
mod properties;
mod remote;
mod remote_support;
mod resend;
mod shipped_request_ids;
mod split;
mod support;
mod sync;
mod unchanged;
