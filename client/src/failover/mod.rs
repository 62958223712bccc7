//! Region failover and failback. `state` selects the active region; the `probe` and `failback` tasks feed it events.

pub(crate) mod failback;
pub(crate) mod probe;
pub(crate) mod state;
