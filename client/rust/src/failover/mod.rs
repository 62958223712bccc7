//! Region failover and failback. `state` selects the active region; the `probe` and `failback` tasks feed it events,
//! and `health` and `freshness` interpret the responses to a probe. `owner` and `weights` choose other regions for
//! single tables. `latency` adapts the timeout of the probes.

pub(crate) mod failback;
pub(crate) mod freshness;
pub(crate) mod health;
pub(crate) mod latency;
pub(crate) mod owner;
pub(crate) mod probe;
pub(crate) mod state;
#[cfg(test)]
mod state_tests;
pub(crate) mod weights;
