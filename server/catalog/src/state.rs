//! The replicated catalog state. Commands change it through `operation::dispatch`.

use crate::command::{CommandOutput, Response};
use crate::record::{Identity, TableRecord};
use crate::request_id::RequestId;
use crate::view::CatalogView;
use std::collections::VecDeque;
use tidemark_base::{NodeId, Result};

/// Everything that is replicated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CatalogState {
    pub(crate) view: CatalogView,
    /// The cluster name: from this node's settings until bootstrap, then from the bootstrap command.
    pub(crate) cluster: String,
    pub(crate) seeds: Vec<NodeId>,
    pub(crate) next_table: u64,
    /// Responses to the latest state-changing requests, oldest first; at most `limits::REQUESTS_MAX`.
    pub(crate) requests: VecDeque<(RequestId, Response)>,
}

/// The effect of a command: whether records changed, and its output.
pub(crate) struct Outcome {
    pub(crate) changed: bool,
    pub(crate) output: CommandOutput,
}

impl Outcome {
    pub(crate) fn changed(output: CommandOutput) -> Outcome {
        Outcome { changed: true, output }
    }

    pub(crate) fn unchanged(output: CommandOutput) -> Outcome {
        Outcome { changed: false, output }
    }
}

impl CatalogState {
    /// The state before the first command.
    pub(crate) fn new(identity: &Identity) -> CatalogState {
        CatalogState {
            view: CatalogView::empty(&identity.region_name, identity.region),
            cluster: identity.cluster.clone(),
            seeds: Vec::new(),
            next_table: 1,
            requests: VecDeque::new(),
        }
    }

    /// Which cluster the state belongs to, or is configured for before bootstrap.
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            cluster: self.cluster.clone(),
            region_name: self.view.region_name.clone(),
            region: self.view.region,
        }
    }
}

/// A mutable table by name, or `TABLE_NOT_FOUND`.
pub(crate) fn table_mut<'a>(state: &'a mut CatalogState, name: &str) -> Result<&'a mut TableRecord> {
    let id = state.view.table_or_error(name)?.id;
    Ok(state
        .view
        .tables
        .get_mut(&id)
        .expect("the name index refers only to existing tables"))
}
