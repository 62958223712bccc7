//! [`SharedDeps`]: what the node creates before its layers.

use crate::env::{LayerSettings, Storage};
use crate::health::probe::Probe;
use std::sync::Arc;
use tidemark_proto::Dialer;
use tidemark_runtime::{CancellationToken, ClockVerdict, Metrics, RngSource, SharedClock, Tasks};

/// The dependencies that all layers share.
pub(crate) struct SharedDeps {
    pub(crate) clock: SharedClock,
    pub(crate) clock_verdict: Arc<ClockVerdict>,
    pub(crate) rng_source: RngSource,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) probe: Arc<Probe>,
    pub(crate) layer_settings: LayerSettings,
    pub(crate) dialer: Dialer,
    pub(crate) witnesses: tidemark_replication::OpenWitness,
    /// The environment's clock, without the verdict's corrections.
    pub(crate) system_clock: SharedClock,
    /// The certificates of a secure node.
    pub(crate) tls: Option<tidemark_tls::Tls>,
    pub(crate) metrics: Metrics,
    pub(crate) tasks: Tasks,
    pub(crate) shutdown: CancellationToken,
}
