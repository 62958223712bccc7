//! Splits: `execute` carries out those that the catalog has reserved, and `auto` requests them for tablets that are
//! large or, according to `load`, busy (ADR 35).

mod auto;
mod execute;
mod load;

use crate::registry::TabletRegistry;
use std::sync::Arc;
use tidemark_catalog::Catalog;
use tidemark_runtime::{CancellationToken, SharedClock};

/// When tablets split by themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SplitSettings {
    /// The size at which a tablet splits; 0 for never.
    pub size_bytes: u64,
    /// The sustained rows per second at which a tablet splits; 0 for never.
    pub load_rows_per_second: u64,
    /// Load splits a table only until it has this many tablets per active node.
    pub load_tablets_per_node: usize,
}

/// This node's part in splits.
pub struct Splitter {
    /// The catalog.
    pub catalog: Catalog,
    /// The local replicas.
    pub tablets: Arc<TabletRegistry>,
    /// Monotonic time.
    pub clock: SharedClock,
    /// The thresholds.
    pub settings: SplitSettings,
}

impl Splitter {
    /// Runs until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let both = futures::future::join(self.execute_splits(), self.request_splits());
        shutdown.run_until_cancelled(both).await;
    }
}
