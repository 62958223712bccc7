//! The first start of a split's child on this node: from a clone of its parent, or empty (ADR 35).

use super::TabletRegistry;
use super::decide::record;
use std::time::Duration;
use tidemark_base::{Reason, Result};
use tidemark_catalog::{CatalogView, Origin, TabletRecord};
use tidemark_tablet::Tablet;
use tracing::warn;

/// The other replicas start at about the same time, and can vote only then. The interval grows by this much, because a
/// new attempt abandons the last one.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(10);
/// After this many attempts, the election timeout takes over.
const CAMPAIGNS_MAX: u32 = 15;

/// What this node has of a child's parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Parent {
    /// No replica, or one that is empty or cannot be opened.
    Useless,
    /// A replica that is starting, perhaps from a clone of its own parent.
    Starting,
    /// A replica that has not applied the retirement yet.
    Behind {
        has_leader: bool,
    },
    Retired,
}

/// How a child without any local state starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Clone,
    /// The child starts empty, and needs a snapshot.
    Empty,
    NotYet,
}

/// A replica that starts empty never clones. If all did, no replica of the child would have its rows, so time alone
/// never ends the wait. `has_moved` proves that the child has a majority, which its parent may have lost.
fn source(parent: Parent, has_moved: bool) -> Source {
    match parent {
        Parent::Retired => Source::Clone,
        Parent::Useless => Source::Empty,
        Parent::Behind { has_leader: false } if has_moved => Source::Empty,
        Parent::Starting | Parent::Behind { .. } => Source::NotYet,
    }
}

impl TabletRegistry {
    /// Clones the tablet from its parent if that is due. Returns false if the tablet must not start yet.
    pub(super) async fn prepare_child(&self, view: &CatalogView, child: &TabletRecord) -> Result<bool> {
        let Some(parent) = parent_of(view, child).filter(|parent| parent.is_on(self.deps.node)) else {
            return Ok(true);
        };
        // A clone would take a replica back in time, behind its votes and acknowledgements.
        if self.deps.host.has_state(child.id.group()) || self.deps.factory.has_engine(child.id) {
            return Ok(true);
        }
        let replica = self.get(parent.id);
        let is_running = replica.as_ref().is_some_and(|replica| replica.error().is_none());
        let state = match &replica {
            Some(replica) if replica.is_retired() => Parent::Retired,
            _ if self.is_damaged(parent.id) && !is_running => Parent::Useless,
            // Not from the group's status, which is blank for a moment after a start.
            Some(_) if self.deps.host.log().state(parent.id.group()).last.is_none() => Parent::Useless,
            Some(replica) => Parent::Behind {
                has_leader: replica.group().leader().is_some(),
            },
            None => Parent::Starting,
        };
        let has_moved = child.replicas.iter().any(|node| !parent.replicas.contains(node));
        match (source(state, has_moved), replica) {
            (Source::Clone, Some(replica)) => match replica.clone_child(child.id).await {
                Err(error) if error.reason() == Reason::ReplicaDamaged => {
                    warn!(tablet = %child.id, %error, "cannot clone a damaged parent; waiting for a snapshot");
                    Ok(true)
                }
                cloned => cloned.map(|()| true),
            },
            (source, _) => Ok(source == Source::Empty),
        }
    }

    /// The parent's leader campaigns at once, because the rows are unavailable until the child has a leader.
    pub(super) fn campaign_for_child(&self, view: &CatalogView, record: &TabletRecord, child: &Tablet) {
        let parent = parent_of(view, record).and_then(|parent| self.get(parent.id));
        if !parent.is_some_and(|parent| parent.is_leader()) {
            return;
        }
        let group = child.group().clone();
        let term = self.deps.host.log().state(group.id()).vote.map_or(0, |vote| vote.term);
        self.deps.tasks.spawn(format!("campaign {}", record.id), async move {
            for attempt in 1..=CAMPAIGNS_MAX {
                // A new term means that a pre-vote has succeeded. Another one would only disturb that election.
                let status = group.status();
                if status.leader.is_some() || status.term > term || group.campaign().await.is_err() {
                    return;
                }
                tokio::time::sleep(CAMPAIGN_INTERVAL * attempt).await;
            }
        });
    }
}

fn parent_of<'a>(view: &'a CatalogView, child: &TabletRecord) -> Option<&'a TabletRecord> {
    match child.origin {
        Origin::Split(parent) => record(view, parent),
        Origin::Founded | Origin::Moved => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_starts_empty_only_if_waiting_cannot_help() {
        let behind = |has_leader| Parent::Behind { has_leader };
        for has_moved in [false, true] {
            assert_eq!(source(Parent::Retired, has_moved), Source::Clone);
            assert_eq!(source(Parent::Useless, has_moved), Source::Empty);
            assert_eq!(source(Parent::Starting, has_moved), Source::NotYet);
            assert_eq!(source(behind(true), has_moved), Source::NotYet);
        }
        assert_eq!(source(behind(false), false), Source::NotYet);
        assert_eq!(source(behind(false), true), Source::Empty);
    }
}
