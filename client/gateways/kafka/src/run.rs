//! What stays the same during a run.

use crate::arguments::Arguments;
use crate::dead_letters::DeadLetters;
use crate::destination::Destination;
use crate::metrics::Metrics;
use crate::topics::TopicIds;
use rdkafka::ClientConfig;
use std::sync::Arc;
use tidemark_client::{Table, WriteTracker};
use tokio::runtime::Handle;

/// One membership in the consumer group, with one destination.
pub(crate) struct Run {
    pub(crate) arguments: Arc<Arguments>,
    pub(crate) config: ClientConfig,
    pub(crate) runtime: Handle,
    pub(crate) table: Table,
    pub(crate) destination: Destination,
    /// Covers all writes of the run.
    pub(crate) tracker: WriteTracker,
    pub(crate) dead_letters: Option<DeadLetters>,
    pub(crate) topic_ids: Arc<TopicIds>,
    pub(crate) metrics: Arc<Metrics>,
}
