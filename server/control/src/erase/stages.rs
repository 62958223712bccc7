//! The worker of an erasure: takes some of the node's replicas up to a stage.

use super::{EraseStage, Job};
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tidemark_tablet::{Note, ReplicaFiles, Rewritten, Tablet};

type Result<T> = std::result::Result<T, String>;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Allows for replaying a full journal.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(300);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Allows for copying all the log that a node retains.
const LOG_TIMEOUT: Duration = Duration::from_secs(1_800);

impl Job {
    pub(super) async fn work(self: Arc<Self>, replicas: Vec<Tablet>, stage: EraseStage) {
        let result = self.run_stages(&replicas, stage).await;
        let mut state = self.state.lock();
        state.failure = result.err();
        state.activity = None;
    }

    async fn run_stages(self: &Arc<Self>, replicas: &[Tablet], stage: EraseStage) -> Result<()> {
        let rows = &self.erasure.rows;
        let before = |stage| {
            let state = self.state.lock();
            Vec::from_iter(replicas.iter().filter(|tablet| state.stage_of(tablet) < Some(stage)))
        };
        // Again before a rewrite: another region's check has waited until this one had its writes (INV-152).
        self.begin("checking the replicas".to_owned())?;
        try_join_all(
            before(stage.min(EraseStage::Rewrite))
                .into_iter()
                .map(|tablet| self.check(tablet)),
        )
        .await?;
        if stage == EraseStage::Check {
            return Ok(());
        }
        // All at once, because they expire only while the leader waits too.
        self.begin("waiting for request IDs to expire, which takes 2 to 12 min after a write".to_owned())?;
        let waits = before(EraseStage::Rewrite).into_iter();
        try_join_all(waits.map(|tablet| self.step(tablet, tablet.wait_for_request_ids(rows.clone())))).await?;
        for tablet in before(EraseStage::Rewrite) {
            self.begin(format!("rewriting {}", tablet.descriptor().tablet))?;
            let rewritten = self.step(tablet, tablet.rewrite_without(rows.clone())).await?;
            self.record(tablet, EraseStage::Rewrite, rewritten);
        }
        if stage == EraseStage::Rewrite {
            return Ok(());
        }
        for tablet in before(EraseStage::Reopen) {
            self.begin(format!("reopening {}", tablet.descriptor().tablet))?;
            self.state.lock().is_log_clean = false;
            let Some(rewritten) = self.rewritten(tablet) else {
                continue;
            };
            let reopened = self.step(tablet, self.reopen(tablet, rewritten)).await?;
            self.record(tablet, EraseStage::Reopen, reopened);
        }
        let job = self.clone();
        let is_log_due = tidemark_runtime::spawn_blocking(move || job.is_log_due()).await;
        if is_log_due.map_err(|error| error.to_string())?? {
            self.begin("rewriting the Raft log".to_owned())?;
            let rewritten = tokio::time::timeout(LOG_TIMEOUT, self.tablets.deps().host.rewrite_log()).await;
            let rewritten = rewritten.map_err(|_| "the Raft log keeps old files; see the node's log".to_owned())?;
            rewritten.map_err(|error| format!("the Raft log was not rewritten: {error}"))?;
            self.state.lock().is_log_clean = true;
        }
        if stage == EraseStage::Reopen {
            return Ok(());
        }
        // The handles of the replicas that were reopened above are stale. The next poll brings the new ones.
        for tablet in replicas {
            self.begin(format!("confirming {}", tablet.descriptor().tablet))?;
            let is_reopened = self.state.lock().stage_of(tablet) == Some(EraseStage::Reopen);
            if is_reopened && let Some(rewritten) = self.rewritten(tablet) {
                let confirmed = self
                    .step(tablet, tablet.confirm_erased(rows.clone(), rewritten))
                    .await?;
                self.record(tablet, EraseStage::Confirm, confirmed);
            }
        }
        Ok(())
    }

    fn begin(&self, activity: String) -> Result<()> {
        if self.is_abandoned() {
            return Err("the node has abandoned the erasure after a minute without a call; try again".to_owned());
        }
        self.state.lock().activity = Some(activity);
        Ok(())
    }

    /// `None` if the step failed because the replica has split or moved away. Its successors start over.
    async fn step<T>(&self, tablet: &Tablet, step: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        let id = tablet.descriptor().tablet;
        match step.await {
            Ok(result) => Ok(Some(result)),
            Err(error) if self.is_placed(tablet) => Err(format!("{id}: {error}")),
            Err(_) => {
                self.state.lock().finished.remove(&id);
                // It is about to stop; do not spin until then.
                tokio::time::sleep(POLL_INTERVAL).await;
                Ok(None)
            }
        }
    }

    fn is_placed(&self, tablet: &Tablet) -> bool {
        let view = self.tablets.view();
        let record = view.tablets.get(&tablet.descriptor().tablet);
        record.is_some_and(|record| record.is_on(self.tablets.deps().node))
    }

    fn record(&self, tablet: &Tablet, stage: EraseStage, rewritten: Option<Rewritten>) {
        if rewritten.is_some() {
            let id = tablet.descriptor().tablet;
            self.state.lock().finished.insert(id, (stage, rewritten));
        }
    }

    fn rewritten(&self, tablet: &Tablet) -> Option<Rewritten> {
        let state = self.state.lock();
        let (_, rewritten) = state.finished.get(&tablet.descriptor().tablet)?;
        rewritten.clone().filter(|rewritten| rewritten.is_of(tablet))
    }

    async fn check(&self, tablet: &Tablet) -> Result<()> {
        let checked = tablet.check_erasable(self.erasure.rows.clone()).await;
        // Unlike in later steps, a failure is final: the rewrite must not follow without this.
        let id = tablet.descriptor().tablet;
        let remains = checked.map_err(|error| format!("{id}: {error}"))?;
        let mut state = self.state.lock();
        state.remains.extend(remains);
        state.finished.insert(id, (EraseStage::Check, None));
        Ok(())
    }

    async fn reopen(&self, tablet: &Tablet, rewritten: Rewritten) -> Result<Rewritten> {
        let (id, deps) = (tablet.descriptor().tablet, self.tablets.deps());
        tablet.purge_applied_log().await?;
        tablet.group().release_checkpoint();
        let factory = deps.factory.clone();
        let forget_scrub = move || {
            let files = ReplicaFiles(&*factory);
            match files.read_note(id, Note::Scrub)? {
                Some(note) if crate::scrub::may_name_row(&note) => files.write_note(id, Note::Scrub, None),
                _ => Ok(()),
            }
        };
        let forgotten = tidemark_runtime::spawn_blocking(forget_scrub).await;
        forgotten.map_err(|error| error.to_string())??;
        let successor = tablet
            .group()
            .status()
            .voters
            .into_iter()
            .find(|node| *node != deps.node);
        if tablet.is_leader()
            && let Some(successor) = successor
        {
            // This only spares the writers an election.
            let _ = tokio::time::timeout(TRANSFER_TIMEOUT, tablet.group().transfer_leader(successor)).await;
        }
        self.tablets.request_restart(id);
        let deadline = deps.clock.monotonic() + REOPEN_TIMEOUT;
        loop {
            let is_new = |found: &Tablet| found.engine().is_ok() && !rewritten.is_of(found);
            if let Some(reopened) = self.tablets.get(id).filter(is_new) {
                return reopened.confirm_erased(self.erasure.rows.clone(), rewritten).await;
            }
            if deps.clock.monotonic() >= deadline || !self.is_placed(tablet) {
                return Err("it did not reopen; check `tidemark cluster health`".to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
