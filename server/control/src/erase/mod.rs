//! A node's part in an erasure: removes deleted rows from all that it has of a table, and confirms it (ADR 101).
//!
//! The client polls with the stage that it wants. Each poll compares the node's replicas with what has been done, and
//! starts a worker (`stages`) for the rest. A replica that arrives meanwhile, or whose engine is replaced, therefore
//! goes through all stages itself. Nothing is persisted: after a restart, the next poll starts over.

mod stages;

use crate::registry::TabletRegistry;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{GroupId, TableId, TabletId};
use tidemark_tablet::{ReplicaFiles, Rewritten, RowSet, Tablet};

/// An erasure stops after its current step if nobody has polled it for this long.
const ABANDON_AFTER: Duration = Duration::from_secs(60);

/// The stages, in order. They are described in proto/tidemark/v1/erase.proto.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EraseStage {
    /// The rows can be erased.
    Check,
    /// The files are rewritten.
    Rewrite,
    /// The replicas are reopened, and the log is rewritten.
    Reopen,
    /// Nothing is left.
    Confirm,
}

/// What a poll asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Erasure {
    /// Chosen by the client.
    pub id: u64,
    /// The table.
    pub table: TableId,
    /// The rows.
    pub rows: Arc<RowSet>,
}

/// How far a node has come with a stage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EraseProgress {
    /// The node has finished it.
    pub is_done: bool,
    /// The replicas that have.
    pub tablets_done: Vec<TabletId>,
    /// The size of all its replicas of the table.
    pub bytes: u64,
    /// What it is doing or waiting for.
    pub waiting: Option<String>,
    /// Why this erasure cannot succeed.
    pub failure: Option<String>,
    /// The keys that stay.
    pub remains: BTreeSet<String>,
}

/// Runs the erasures of this node, one at a time.
pub struct Eraser {
    tablets: Arc<TabletRegistry>,
    current: Mutex<Option<Arc<Job>>>,
}

struct Job {
    erasure: Erasure,
    tablets: Arc<TabletRegistry>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    polled_at: Duration,
    /// What the worker is doing; `None` if there is no worker.
    activity: Option<String>,
    /// The last stage that each replica has finished, and from the rewrite on its result.
    finished: BTreeMap<TabletId, (EraseStage, Option<Rewritten>)>,
    /// The log has been rewritten since the node last had entries of the rows in any group.
    is_log_clean: bool,
    failure: Option<String>,
    remains: BTreeSet<String>,
}

impl Eraser {
    /// Creates the eraser of the node that `tablets` belongs to.
    pub fn new(tablets: Arc<TabletRegistry>) -> Eraser {
        let current = Mutex::default();
        Eraser { tablets, current }
    }

    /// Reports the progress of a stage, and sees to it that the work goes on.
    pub async fn poll(&self, erasure: Erasure, stage: EraseStage) -> EraseProgress {
        let Some(job) = self.job_for(erasure) else {
            let waiting = Some("waiting for another erasure to end".to_owned());
            return EraseProgress {
                waiting,
                ..EraseProgress::default()
            };
        };
        let polled = tidemark_runtime::spawn_blocking(move || job.poll(stage)).await;
        polled.unwrap_or_else(|error| EraseProgress {
            failure: Some(error.to_string()),
            ..EraseProgress::default()
        })
    }

    /// Another erasure takes over while no worker runs. The first then starts over with its next poll.
    fn job_for(&self, erasure: Erasure) -> Option<Arc<Job>> {
        let mut current = self.current.lock();
        match &*current {
            Some(job) if job.erasure == erasure => {}
            Some(job) if job.is_in_use() => return None,
            _ => {
                let (tablets, state) = (self.tablets.clone(), Mutex::default());
                *current = Some(Arc::new(Job {
                    erasure,
                    tablets,
                    state,
                }));
            }
        }
        current.clone()
    }
}

impl Job {
    /// True while it works, or has rewritten files that it has yet to confirm.
    fn is_in_use(&self) -> bool {
        let is_abandoned = self.is_abandoned();
        let state = self.state.lock();
        let is_midway = |(stage, _): &(EraseStage, _)| matches!(stage, EraseStage::Rewrite | EraseStage::Reopen);
        let has_work_to_lose = state.failure.is_none() && state.finished.values().any(is_midway);
        state.activity.is_some() || has_work_to_lose && !is_abandoned
    }

    fn is_abandoned(&self) -> bool {
        self.tablets.clock().monotonic() > self.state.lock().polled_at + ABANDON_AFTER
    }

    /// Blocks.
    fn poll(self: Arc<Self>, stage: EraseStage) -> EraseProgress {
        let replicas = self.replicas();
        // Before the engines are compared, because a snapshot is a copy first and an engine afterwards.
        let obstacle = self.obstacle(&replicas, stage).unwrap_or_else(Some);
        let bytes = replicas.iter().map(Tablet::disk_bytes).sum();
        let mut state = self.state.lock();
        state.polled_at = self.tablets.clock().monotonic();
        let (done, left): (Vec<Tablet>, Vec<Tablet>) =
            (replicas.into_iter()).partition(|tablet| state.stage_of(tablet) >= Some(stage));
        if obstacle.is_some()
            || left
                .iter()
                .any(|tablet| state.stage_of(tablet) < Some(EraseStage::Reopen))
        {
            state.is_log_clean = false;
        }
        let needs_log = stage >= EraseStage::Reopen && !state.is_log_clean;
        let has_work = !left.is_empty() || needs_log && obstacle.is_none();
        if has_work && state.activity.is_none() && state.failure.is_none() {
            state.activity = Some("starting".to_owned());
            let work = self.clone().work(left, stage);
            self.tablets.deps().tasks.spawn("erasure", work);
        }
        let waiting = state.activity.clone().or(obstacle);
        EraseProgress {
            is_done: !has_work && waiting.is_none() && state.failure.is_none(),
            tablets_done: done.iter().map(|tablet| tablet.descriptor().tablet).collect(),
            bytes,
            waiting,
            failure: state.failure.clone(),
            remains: state.remains.clone(),
        }
    }

    fn replicas(&self) -> Vec<Tablet> {
        let mut replicas = self.tablets.all();
        replicas.retain(|tablet| tablet.descriptor().table == self.erasure.table && !tablet.is_retired());
        replicas
    }

    /// True if the log needs a rewrite, and no group has live entries of the rows, which that would keep. Blocks.
    fn is_log_due(&self) -> Result<bool, String> {
        let replicas = self.replicas();
        let is_clear = self.obstacle(&replicas, EraseStage::Reopen)?.is_none();
        let state = self.state.lock();
        let is_purged = |tablet| state.stage_of(tablet) >= Some(EraseStage::Reopen);
        Ok(is_clear && !state.is_log_clean && replicas.iter().all(is_purged))
    }

    /// Names something else on this node that may hold the rows. All of it goes away by itself.
    fn obstacle(&self, replicas: &[Tablet], stage: EraseStage) -> Result<Option<String>, String> {
        let (deps, view) = (self.tablets.deps(), self.tablets.view());
        let (files, log) = (ReplicaFiles(&*deps.factory), deps.host.log());
        let mut present = files.stored()?;
        let groups = log.groups().into_iter();
        let with_entries = groups.filter(|group| *group != GroupId::CATALOG && log.state(*group).bytes > 0);
        present.extend(with_entries.map(|group| TabletId(group.0)));
        let with_snapshots = deps
            .host
            .groups_with_snapshot_files()
            .map_err(|error| error.to_string())?;
        let with_snapshots = with_snapshots.into_iter().filter(|group| *group != GroupId::CATALOG);
        let with_snapshots = BTreeSet::from_iter(with_snapshots.map(|group| TabletId(group.0)));
        for id in present.union(&with_snapshots) {
            // A tablet that the catalog has forgotten may have been of this table.
            let record = view.tablets.get(id).or_else(|| view.retired.get(id));
            if record.is_some_and(|record| record.table != self.erasure.table) {
                continue;
            }
            if self.tablets.is_damaged(*id) {
                return Ok(Some(format!("waiting for the damaged replica of {id} to be replaced")));
            }
            if !replicas.iter().any(|tablet| tablet.descriptor().tablet == *id) {
                return Ok(Some(format!(
                    "waiting for the replica of {id} to start or to be removed"
                )));
            }
            if stage >= EraseStage::Reopen && (with_snapshots.contains(id) || files.has_other_copy(*id)?) {
                return Ok(Some(format!(
                    "waiting for a snapshot or an old copy of {id} to be removed"
                )));
            }
        }
        Ok(None)
    }
}

impl State {
    fn stage_of(&self, tablet: &Tablet) -> Option<EraseStage> {
        let (stage, rewritten) = self.finished.get(&tablet.descriptor().tablet)?;
        let is_current = rewritten.as_ref().is_none_or(|rewritten| rewritten.is_of(tablet));
        is_current.then_some(*stage)
    }
}
