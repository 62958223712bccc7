//! Adapters that implement openraft's type, log storage, state machine and network traits for this crate's interfaces.

pub(crate) mod commit_notice;
pub(crate) mod elections;
pub(crate) mod log_storage;
pub(crate) mod network;
pub(crate) mod state_machine;
#[cfg(test)]
mod storage_suite;
pub(crate) mod types;
