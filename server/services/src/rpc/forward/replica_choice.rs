//! [`ReplicaChoice`]: the replicas that may serve a request, and the check that a local one must pass.

use crate::context::ServiceContext;
use tidemark_base::{ReadFilter, Result};
use tidemark_tablet::Tablet;

/// Which replicas may serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaChoice {
    /// Only the leader may serve the request.
    Leader,
    /// Any replica may serve the request as in `Any`, but only if its staleness is within the bound (INV-130).
    Fresh,
    /// Any replica that has the tablet's data, preferring an undamaged one, then the local one.
    Any,
}

impl ReplicaChoice {
    /// The choice for a read with this filter. Only the leader can tell that a read as of a time is exact (R26).
    pub(crate) fn for_filter(self, filter: &ReadFilter) -> ReplicaChoice {
        if self == ReplicaChoice::Fresh && filter.as_of.is_some() {
            ReplicaChoice::Leader
        } else {
            self
        }
    }

    /// Fails if a local replica may not serve the request. A request for the leader makes its own check.
    pub(super) async fn check(self, context: &ServiceContext, replica: &Tablet) -> Result<()> {
        // Boxed to keep the future of every request small.
        match self {
            ReplicaChoice::Leader => Ok(()),
            ReplicaChoice::Fresh => Box::pin(context.read_index_waiters.confirm_fresh(replica)).await,
            ReplicaChoice::Any => Box::pin(replica.check_local_read()).await,
        }
    }
}
