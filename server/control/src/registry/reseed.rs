//! The registry's part in healing: keeps the damage marks, and discards a replica for its reseed (INV-60).
//!
//! ```text
//! 1. the note says `discarding`    from here on, a restart repeats steps 2 and 3
//! 2. the log becomes a tombstone   the replica will abstain, and is reported as catching up (INV-55)
//! 3. the files are set aside       the note goes with them, so the replica starts empty
//! 4. the files are deleted         once the replica has caught up
//! ```

use super::{TABLET_TIMEOUT, TabletDeps, TabletRegistry};
use crate::damage::{Marks, Stage};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{GroupId, TabletId};
use tidemark_runtime::metrics::Counter;
use tidemark_tablet::{Note, ReplicaFiles, Tablet};
use tracing::{info, warn};

const DISCARD_FAILED: &str = "the damaged replica cannot be discarded";

/// The registry's state for damaged replicas.
pub(super) struct Damage {
    marks: Mutex<Marks>,
    /// Held while a note is written, and while its directory is moved.
    saving: tokio::sync::Mutex<()>,
    /// The tablets that may have files set aside.
    replaced: Mutex<BTreeSet<TabletId>>,
    corruptions: Counter,
    reseeds: Counter,
}

impl Damage {
    /// Reads the notes before any replica starts, so that the node never reports a damaged one as intact.
    pub(super) fn load(deps: &TabletDeps) -> Damage {
        let groups = deps
            .host
            .log()
            .groups()
            .into_iter()
            .filter(|group| *group != GroupId::CATALOG);
        let tablets: BTreeSet<TabletId> = groups.map(|group| TabletId(group.0)).collect();
        let mut marks = Marks::default();
        for id in &tablets {
            let read = ReplicaFiles(&*deps.factory).read_note(*id, Note::Damage);
            if let Some(note) = read.unwrap_or_else(Some) {
                warn!(tablet = %id, mark = note.trim_end(), "the replica was marked as damaged before the restart");
                marks.load(*id, &note);
            }
        }
        let counter = |name, help| deps.metrics.counter(name, help, &[]).unlabelled();
        Damage {
            marks: Mutex::new(marks),
            saving: tokio::sync::Mutex::default(),
            replaced: Mutex::new(tablets),
            corruptions: counter(
                "tidemark_replica_corruptions",
                "Replicas of this node that were marked as damaged.",
            ),
            reseeds: counter(
                "tidemark_replica_reseeds",
                "Damaged replicas that this node discarded, to fetch them from their leaders.",
            ),
        }
    }
}

impl TabletRegistry {
    /// The replicas that are marked as damaged, with the causes.
    pub fn damaged(&self) -> BTreeMap<TabletId, String> {
        self.marks().causes()
    }

    /// True if the replica is marked as damaged.
    pub fn is_damaged(&self, id: TabletId) -> bool {
        self.damage_stage(id).is_some()
    }

    pub(crate) fn damage_stage(&self, id: TabletId) -> Option<Stage> {
        self.marks().stage(id)
    }

    pub(crate) fn marks(&self) -> MutexGuard<'_, Marks> {
        self.damage.marks.lock()
    }

    /// Marks the replica if its engine has met a damaged file.
    pub(crate) fn collect_corruption(&self, tablet: &Tablet) {
        if let Some(cause) = tablet.take_corruption() {
            self.suspect(tablet.descriptor().tablet, &cause);
        }
    }

    /// Marks the replica if a file of its log is damaged. That needs no verification, which would not read the log.
    pub(super) fn collect_log_damage(&self, id: TabletId) {
        if let Some(cause) = self.deps.host.log().take_damage(id.group()) {
            self.mark(id, Stage::Confirmed, &cause);
        }
    }

    /// Records a failed read of the replica's files.
    pub(crate) fn suspect(&self, id: TabletId, cause: &str) {
        let stage = self.marks().stage_after_failure(id, self.deps.clock.monotonic());
        self.mark(id, stage, cause);
    }

    pub(crate) fn mark(&self, id: TabletId, stage: Stage, cause: &str) {
        let mut marks = self.marks();
        if marks.stage(id).is_none() {
            self.damage.corruptions.inc();
        }
        if marks.raise(id, stage, cause, self.deps.clock.monotonic()) {
            let next = match stage {
                Stage::Suspected => "verifying its files",
                _ => "it is reseeded once an intact replica leads a majority; check this node's disk",
            };
            warn!(tablet = %id, cause, "a replica is damaged: {next}");
        }
    }

    /// Makes the next round discard a damaged replica.
    pub(crate) fn begin_reseed(&self, id: TabletId) {
        let mut marks = self.marks();
        if let Some(cause) = marks.causes().get(&id) {
            marks.raise(id, Stage::Discarding, cause, self.deps.clock.monotonic());
        }
    }

    /// Writes the notes that are out of date. Returns the replicas for which that failed; the next call retries.
    pub(crate) async fn save_marks(&self) -> Vec<TabletId> {
        let _saving = self.damage.saving.lock().await;
        let (unsaved, mut failed) = (self.marks().unsaved(), Vec::new());
        for id in unsaved {
            let note = self.marks().note(id);
            let text = note.clone();
            let write = move |files: ReplicaFiles<'_>| files.write_note(id, Note::Damage, text.as_deref());
            match self.with_files(write).await {
                Ok(()) => self.marks().saved(id, &note),
                Err(error) => {
                    tracing::debug!(tablet = %id, %error, "cannot save the damage mark");
                    failed.push(id);
                }
            }
        }
        failed
    }

    /// Runs steps 1 to 3. A later round repeats them after a failure, and starts the empty replica after a success.
    pub(super) async fn discard(&self, id: TabletId) {
        if !self.may_retry_discard(id) {
            return;
        }
        match self.try_discard(id).await {
            Ok(()) => {
                self.failures.write().remove(&id);
                self.damage.replaced.lock().insert(id);
                self.damage.reseeds.inc();
                warn!(tablet = %id, "discarded a damaged replica; fetching it from its leader");
            }
            Err(error) => {
                warn!(tablet = %id, %error, "cannot discard a damaged replica yet; will retry");
                self.record_failure(id, format!("{DISCARD_FAILED}: {error}"));
            }
        }
    }

    /// The backoff after a failed start does not delay the first attempt.
    fn may_retry_discard(&self, id: TabletId) -> bool {
        let has_failed = |(message, _): &(String, u64)| message.starts_with(DISCARD_FAILED);
        let has_failed = self.failures.read().get(&id).is_some_and(has_failed);
        !has_failed || self.may_retry(id)
    }

    async fn try_discard(&self, id: TabletId) -> Result<(), String> {
        if self.save_marks().await.contains(&id) {
            return Err("its mark cannot be written".to_owned());
        }
        self.stop(id).await;
        let reset = tokio::time::timeout(TABLET_TIMEOUT, self.deps.host.reset_group(id.group())).await;
        let reset = reset.map_err(|_| "the Raft log is waiting for its disk".to_owned())?;
        reset.map_err(|error| error.to_string())?;
        let _saving = self.damage.saving.lock().await;
        self.with_files(move |files| files.set_aside(id)).await?;
        self.marks().retain(|other| *other != id);
        Ok(())
    }

    /// Runs step 4.
    pub(crate) async fn delete_replaced_files(&self) {
        let has_caught_up = |id: &TabletId| {
            let is_voting = |tablet: Tablet| !tablet.group().is_abstaining() && tablet.schema().is_some();
            self.get(*id).is_some_and(is_voting) && !self.is_damaged(*id)
        };
        let mut done: Vec<TabletId> = Vec::from_iter(self.damage.replaced.lock().iter().copied());
        done.retain(has_caught_up);
        if done.is_empty() {
            return;
        }
        self.damage.replaced.lock().retain(|id| done.binary_search(id).is_err());
        let delete = move |files: ReplicaFiles<'_>| done.iter().try_for_each(|id| files.delete_set_aside(*id));
        if let Err(error) = self.with_files(delete).await {
            info!(%error, "cannot delete the files of a reseeded replica until the next restart");
        }
    }

    /// Forgets the replicas that have been removed from this node.
    pub(super) fn forget_damage(&self, id: TabletId) {
        self.marks().retain(|other| *other != id);
        self.damage.replaced.lock().remove(&id);
    }

    /// Calls the engine factory on a blocking thread.
    pub(crate) async fn with_files<T: Send + 'static>(
        &self,
        call: impl FnOnce(ReplicaFiles<'_>) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let factory = self.deps.factory.clone();
        let called = tidemark_runtime::spawn_blocking(move || call(ReplicaFiles(&*factory))).await;
        called.unwrap_or_else(|error| Err(error.to_string()))
    }
}
