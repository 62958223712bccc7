//! The mover: makes the membership of each Raft group that this node leads match the catalog.
//!
//! ```text
//! per group, concurrently, until there is nothing to do:
//!     read the membership -> catalog barrier -> read the record -> make one change, if the membership is unchanged
//!     the membership is the move's target: confirm that with a quorum, then record the end of the move
//! ```
//!
//! The barrier makes the record at least as recent as the membership, so a stale view cannot undo a later move. The
//! mover keeps no state: after a crash or a leader transfer, the next leader continues from what it finds.

use crate::planner;
use crate::region::{Observations, RegionState};
use crate::registry::TabletRegistry;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::{Catalog, CatalogView, Command, Operation, TabletChange, TabletRecord};
use tidemark_consensus::{Group, MemberChange, MemberStep, MemberTarget, Members};
use tidemark_runtime::{CancellationToken, next_tick};
use tracing::{debug, info};

/// Interval between searches for work when the catalog does not change.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The first pause of a group that waits. It doubles, because a snapshot may take minutes.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// How long a leader that leaves waits for a successor that has applied its log. Under overload there may be none.
const SUCCESSOR_WAIT_MAX: Duration = Duration::from_secs(30);

/// The mover and its dependencies.
pub struct Mover {
    /// This node.
    pub node: NodeId,
    /// The catalog.
    pub catalog: Catalog,
    /// This node's tablets.
    pub tablets: Arc<TabletRegistry>,
    /// The latest ping responses.
    pub region: RegionState,
}

/// The result of one step.
enum Progress {
    Changed,
    Waiting,
    Idle,
}

impl Mover {
    /// Runs until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let searching = async {
            let mut changes = self.catalog.watch();
            let (mut active, mut running) = (BTreeSet::new(), FuturesUnordered::new());
            loop {
                for id in self.groups_with_work().into_iter().filter(|id| active.insert(*id)) {
                    running.push(self.drive(id));
                }
                let next = next_tick(self.tablets.clock(), SEARCH_INTERVAL);
                tokio::pin!(next);
                loop {
                    tokio::select! {
                        biased;
                        Some(id) = running.next() => drop(active.remove(&id)),
                        changed = changes.changed() => if changed.is_err() { return } else { break },
                        () = &mut next => break,
                    }
                }
            }
        };
        shutdown.run_until_cancelled(searching).await;
    }

    /// The catalog's group if this node leads it, the tablets that are moving, and the led ones with stray members.
    fn groups_with_work(&self) -> Vec<GroupId> {
        let view = self.catalog.view();
        let has_work = |record: &&TabletRecord| {
            let is_astray = |group: &Group| group.leadership().ready && !group.consists_of(&record.replicas);
            is_moving(record) || self.tablets.get(record.id).is_some_and(|t| is_astray(t.group()))
        };
        let tablets = view
            .tablets_on(self.node)
            .filter(has_work)
            .map(|record| record.id.group());
        let catalog = self.catalog.group().leadership().ready.then_some(GroupId::CATALOG);
        tablets.chain(catalog).collect()
    }

    /// Steps one group until this node has nothing to do for it.
    async fn drive(&self, id: GroupId) -> GroupId {
        let (mut pause, mut waited) = (PAUSE_MIN, Duration::ZERO);
        loop {
            let group = match id {
                GroupId::CATALOG => Some(self.catalog.group().clone()),
                _ => self.tablets.get(TabletId(id.0)).map(|tablet| tablet.group().clone()),
            };
            let led = group.as_ref().and_then(|group| Some((group, group.members()?)));
            let progress = match led {
                Some((group, mut members)) => {
                    if !members.learners.is_subset(&members.caught_up) {
                        waited = Duration::ZERO;
                    } else if waited > SUCCESSOR_WAIT_MAX {
                        members.behind.clear();
                    }
                    self.step(group, &members).await
                }
                // Every host of a moving tablet stands by, so that a new leader continues at once.
                None if self.is_moving_here(id) => {
                    waited = Duration::ZERO;
                    if let Some(group) = &group {
                        let _ = group.wait_leader_ready(PAUSE_MAX).await;
                        pause = PAUSE_MIN;
                    }
                    Progress::Waiting
                }
                None => Progress::Idle,
            };
            match progress {
                Progress::Idle => return id,
                Progress::Changed => (pause, waited) = (PAUSE_MIN, Duration::ZERO),
                Progress::Waiting => pause = (pause * 2).min(PAUSE_MAX),
            }
            tokio::time::sleep(pause).await;
            waited += pause;
        }
    }

    fn is_moving_here(&self, id: GroupId) -> bool {
        let view = self.catalog.view();
        let record = view.tablets.get(&TabletId(id.0));
        record.is_some_and(|record| is_moving(record) && record.is_on(self.node))
    }

    async fn step(&self, group: &Group, members: &Members) -> Progress {
        let id = group.id();
        let plan = || plan(&self.catalog.view(), &self.region.get(), id, members);
        match plan() {
            Plan::Nothing => return Progress::Idle,
            Plan::Wait => {
                // A quiescent leader does not know which members respond.
                if group.is_quiescent() {
                    let _ = group.confirm_members(members).await;
                }
                return Progress::Waiting;
            }
            Plan::Change(_) | Plan::Finish(_) => {}
        }
        let outcome = async {
            self.catalog.read_barrier().await.map_err(|e| e.to_string())?;
            match plan() {
                Plan::Nothing | Plan::Wait => {}
                Plan::Change(change) => {
                    group
                        .change_members(members, &change)
                        .await
                        .map_err(|e| e.to_string())?;
                    info!(group = %id, ?change, "membership changed");
                }
                Plan::Finish(revision) => {
                    // A deposed leader may see the membership of an earlier target that equals this one.
                    group.confirm_members(members).await.map_err(|e| e.to_string())?;
                    let (tablet, change) = (TabletId(id.0), TabletChange::Finish);
                    let finish = Command::ChangeTablet {
                        tablet,
                        revision,
                        change,
                    };
                    self.catalog.execute(finish).await.map_err(|e| e.to_string())?;
                    info!(%tablet, replicas = ?members.voters, "move finished");
                }
            }
            Ok::<(), String>(())
        };
        match outcome.await {
            Ok(()) => Progress::Changed,
            Err(error) => {
                debug!(group = %id, %error, "membership not changed; will retry");
                Progress::Waiting
            }
        }
    }
}

/// What the leader of a group does next.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    Nothing,
    Wait,
    Change(MemberChange),
    /// Records the end of the move that has this revision.
    Finish(u64),
}

fn is_moving(record: &TabletRecord) -> bool {
    matches!(record.operation, Some(Operation::Move { .. }))
}

fn plan(view: &CatalogView, observed: &Observations, id: GroupId, members: &Members) -> Plan {
    let record = view.tablets.get(&TabletId(id.0));
    let target = match record {
        _ if id == GroupId::CATALOG => catalog_target(view, observed, members),
        // The children of a split inherit the voters at the retirement.
        Some(record) if !matches!(record.operation, Some(Operation::Split { .. })) => tablet_target(record, observed),
        _ => return Plan::Nothing,
    };
    match members.next_step(&target) {
        MemberStep::Wait => Plan::Wait,
        MemberStep::Change(change) => Plan::Change(change),
        MemberStep::Done => {
            let moving = record.filter(|record| is_moving(record));
            moving.map_or(Plan::Nothing, |record| Plan::Finish(record.revision))
        }
    }
}

/// The preferred leader is the first successor, unless it has a problem.
fn tablet_target(record: &TabletRecord, observed: &Observations) -> MemberTarget {
    let has_error = |node: NodeId| observed.pong(node).is_none_or(|pong| !pong.error.is_empty());
    let mut successors = record.target().to_vec();
    successors.sort_by_key(|node| (!observed.is_intact(*node, record.id), has_error(*node)));
    MemberTarget {
        voters: successors.iter().copied().collect(),
        learners: BTreeSet::new(),
        successors,
    }
}

/// Every other node of the region stays a learner.
fn catalog_target(view: &CatalogView, observed: &Observations, members: &Members) -> MemberTarget {
    let current: Vec<NodeId> = members.voters.iter().copied().collect();
    let voters: BTreeSet<NodeId> = planner::catalog_voters(view, observed, &current).into_iter().collect();
    // The target is not recorded, but derived from the voters. Promoting a successor first would enlarge it for good.
    let staying = &voters & &members.voters;
    let successors = if staying.is_empty() { &voters } else { &staying };
    MemberTarget {
        successors: successors.iter().copied().collect(),
        learners: view.nodes.keys().copied().collect(),
        voters,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{RegionId, RowRange, TableId};

    const ID: TabletId = TabletId(2);

    fn nodes<C: FromIterator<NodeId>>(ids: &[u64]) -> C {
        ids.iter().copied().map(NodeId).collect()
    }

    /// The plan for a tablet that the catalog has on nodes 1, 2 and 3, and whose leader is node 1.
    fn planned(operation: Option<Operation>, voters: &[u64], learners: &[u64]) -> Plan {
        let mut view = CatalogView::empty("east", RegionId(1));
        let record = TabletRecord {
            operation,
            revision: 7,
            ..TabletRecord::new(ID, TableId(1), RowRange::all(), nodes(&[1, 2, 3]))
        };
        view.tablets.insert(ID, record);
        let members = Members {
            leader: NodeId(1),
            is_committed: true,
            voters: nodes(voters),
            learners: nodes(learners),
            ..Members::default()
        };
        plan(&view, &Observations::default(), ID.group(), &members)
    }

    #[test]
    fn a_move_finishes_only_with_exactly_its_target() {
        let moving = || {
            let (target, abandoned) = (nodes(&[1, 2, 4]), Vec::new());
            Some(Operation::Move { target, abandoned })
        };
        assert_eq!(planned(moving(), &[1, 2, 3], &[4]), Plan::Wait);
        let removal = Plan::Change(MemberChange::RemoveLearners(nodes(&[3])));
        assert_eq!(planned(moving(), &[1, 2, 4], &[3]), removal);
        assert_eq!(planned(moving(), &[1, 2, 4], &[]), Plan::Finish(7));
    }

    #[test]
    fn other_operations_are_not_finished_and_a_split_keeps_its_members() {
        let reseed = Some(Operation::Reseed { node: NodeId(3) });
        assert_eq!(planned(reseed, &[1, 2, 3], &[]), Plan::Nothing);
        let removal = Plan::Change(MemberChange::RemoveLearners(nodes(&[4])));
        assert_eq!(planned(None, &[1, 2, 3], &[4]), removal);
        let (at, left, right) = ("m".into(), TabletId(3), TabletId(4));
        let split = Some(Operation::Split { at, left, right });
        assert_eq!(planned(split, &[1, 2, 3], &[4]), Plan::Nothing);
    }
}
