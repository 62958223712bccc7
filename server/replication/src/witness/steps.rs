//! Executes a [`Step`]. Each ends in one conditional write, so it may be dropped, repeated or overtaken.

use super::decide::{EarlierWrites, PeerState, Step, Wait};
use super::lease::protection_begins_at;
use super::record::{Author, Edit, Region};
use super::store::{Mark, Outcome, unusable};
use super::tracked::Key;
use super::{POLL_INTERVAL, Protector};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Result, TableId};
use tidemark_catalog::{CatalogView, Claim, FailoverReport, Impairment, OwnershipChange, Phase, ProtectionChange};
use tidemark_catalog::{Ownership, TableRecord, WitnessRecord};
use tidemark_runtime::mutant;
use tokio::time::timeout;

/// The longest that a step waits for the standby to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// An owner that the standby cannot reach yields a table that has had no write for this long.
const NO_WRITES_MIN: Duration = Duration::from_secs(10);
const NO_WRITES_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a promotion waits for the watermark, which only the report needs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// How far this region has the writes of a peer, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The latest watermark that one of its tablets has stored; `None` while a tablet has no leader.
    pub(crate) durable_ms: Option<u64>,
    /// The best estimate, which also uses what its nodes remember; 0 if unknown.
    pub(crate) complete_through_ms: u64,
    /// The rows that this region's nodes have shipped to the peer, which is the other direction; `None` while the peer
    /// may lack any.
    pub(crate) rows_shipped: Option<u64>,
}

/// Finds the [`Progress`] of a table and a peer.
pub(crate) type Watermark = dyn Fn(String, String) -> BoxFuture<'static, Option<Progress>> + Send + Sync;

/// What a step was decided on.
pub(super) struct Job {
    pub(super) view: Arc<CatalogView>,
    pub(super) table: TableId,
    pub(super) key: Key,
    pub(super) record: Option<WitnessRecord>,
    pub(super) peer: Option<PeerState>,
    /// When the owner was last known to serve, on the monotonic clock.
    pub(super) served_at: Duration,
}

impl Job {
    fn table(&self) -> &TableRecord {
        let table = self.view.table_by_id(self.table);
        table.expect("a job is created from a table of its view")
    }
}

/// What the driver learns from a step.
pub(super) enum Done {
    /// The step has tried to write the record. It holds the witness's error, if there was one.
    Wrote(Option<String>),
    /// Whether the standby has kept its writes, if that is known.
    Marked(Outcome<Option<EarlierWrites>>),
    Other,
}

impl Protector {
    pub(super) async fn execute(&self, step: &Step, job: &Job, watermark: &Watermark) -> Done {
        let error = match self.try_step(step, job, watermark).await {
            Ok(done) => return done,
            Err(error) => error,
        };
        let table = &job.table().name;
        if matches!(step, Step::Promote(_)) {
            tracing::warn!(table, %error, "cannot take over the table yet");
        } else {
            tracing::debug!(table, %error, "a step of automatic failover has failed");
        }
        Done::Other
    }

    async fn try_step(&self, step: &Step, job: &Job, watermark: &Watermark) -> Result<Done> {
        match step {
            Step::After(wait, next) => {
                if self.wait_for(*wait, job, watermark).await? {
                    return Box::pin(self.try_step(next, job, watermark)).await;
                }
            }
            Step::Release(change) => self.release(change, job).await?,
            Step::Write(edit) => return self.write(edit, job).await,
            Step::Mark => return Ok(Done::Marked(self.mark(job, watermark).await)),
            Step::Commit(change) => self.owners.change_protection(job.table, change.clone()).await?,
            Step::Promote(claim) => self.promote(claim, job, watermark).await?,
            Step::Learn => {
                if let Some(record) = &job.record {
                    self.learn(job.table(), record).await?;
                }
            }
        }
        Ok(Done::Other)
    }

    /// Returns false if the condition is not met yet.
    async fn wait_for(&self, wait: Wait, job: &Job, watermark: &Watermark) -> Result<bool> {
        match wait {
            Wait::Drained => self.drain(job).await?,
            Wait::LowLag => return self.await_low_lag(job).await,
            Wait::NoWrites => await_no_writes(job, watermark).await,
        }
        Ok(true)
    }

    /// Afterwards, the tablets of a yielding owner are fenced, and the standby has all their writes.
    async fn drain(&self, job: &Job) -> Result<()> {
        self.owners.push(job.table).await?;
        let table = &job.table().name;
        self.owners.catch_up(table, &job.key.peer, CATCH_UP_TIMEOUT).await
    }

    /// INV-115: after `true`, every later write follows the tablets' rule, and the earlier writes that the standby
    /// lacks are within `max-rpo`.
    async fn await_low_lag(&self, job: &Job) -> Result<bool> {
        let table = job.table();
        let Some(link) = table.links.get(&job.key.peer) else {
            return Ok(false);
        };
        self.owners.push(table.id).await?;
        let lag_max = protection_begins_at(Duration::from_millis(table.rpo_limit_ms()));
        let low_lag = self
            .owners
            .await_lag_within(table, link.peer, lag_max, CATCH_UP_TIMEOUT);
        low_lag.await
    }

    /// INV-162: raises the table's witness version, and commits `change` once the standby has stored that version.
    ///
    /// The standby claims by itself only through a protected record that has the standby's own witness version. No such
    /// record can exist for the new version. `Edit::Install` creates the record with the present serial, and
    /// `Edit::Protect` needs a later serial, which only the next `Bounded` phase has.
    async fn release(&self, change: &ProtectionChange, job: &Job) -> Result<()> {
        let Some(ours) = self.confirmed_ownership(job).await? else {
            return Ok(());
        };
        let witness_version = ours.witness_version + 1;
        if !mutant!(StandbyNotReleased) {
            // A merge is a command that 0.2.0 knows, and that has no effect after a later change of the witness.
            let raised = Ownership {
                witness_version,
                ..ours.shared()
            };
            self.owners.change(job.table, OwnershipChange::Merge(raised)).await?;
            // The driver cancels this wait when the standby stops responding, or when the lag has gone.
            while self.witness_version_of_peer(job).await < Some(witness_version) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        self.owners.change_protection(job.table, change.clone()).await
    }

    async fn witness_version_of_peer(&self, job: &Job) -> Option<u64> {
        let Key { peer, epoch, .. } = &job.key;
        let response = self.poll(&job.view, peer, self.poll_timeout(peer)).await?;
        let of_table = |theirs| self.peer_state(theirs, peer, job.table(), *epoch);
        let state = response.tables.iter().find_map(of_table)?;
        Some(state.protection.witness_version)
    }

    /// The table's latest ownership, if a quorum confirms that the table is still in the phase of `job`.
    async fn confirmed_ownership(&self, job: &Job) -> Result<Option<Ownership>> {
        let catalog = &self.owners.admin.catalog;
        catalog.read_barrier().await?;
        let view = catalog.view();
        let then = job.table();
        let is_same =
            |now: &&TableRecord| now.protection.serial == then.protection.serial && now.phase() == then.phase();
        let table = view.table_by_id(job.table).filter(is_same);
        Ok(table.and_then(|table| table.ownership.clone()))
    }

    pub(crate) async fn learn(&self, table: &TableRecord, record: &WitnessRecord) -> Result<()> {
        let theirs = &record.ownership;
        self.owners
            .change(table.id, OwnershipChange::Merge(theirs.clone()))
            .await?;
        tracing::warn!(
            table = table.name,
            owner = theirs.owner_name,
            epoch = theirs.epoch,
            "learned of a new owner or witness from the witness"
        );
        Ok(())
    }

    async fn write(&self, edit: &Edit, job: &Job) -> Result<Done> {
        let table = job.table();
        let admin = &self.owners.admin;
        let Some(ours) = &table.ownership else {
            return Ok(Done::Other);
        };
        // A region without a quorum must not show progress, and a node with an old view must not end the protection.
        if self.confirmed_ownership(job).await?.is_none() {
            return Ok(Done::Other);
        }
        let author = Author {
            here: Region::of(&job.view),
            ownership: ours,
            protection: &table.protection_now(),
            random: admin.rng_source.next_u64(),
            now_ms: admin.clock.now_ms(),
        };
        let Key { witness, folder, .. } = &job.key;
        let written = self
            .stores
            .change_record(witness, folder, |current| edit.apply(current, &author));
        Ok(Done::Wrote(written.await.err()))
    }

    /// INV-115: a standby that has started from old disks lacks more than the owner knows. The mark reveals only a
    /// snapshot that was taken before the mark. So the standby must also receive the owner's writes up to the time at
    /// which this node started.
    async fn mark(&self, job: &Job, watermark: &Watermark) -> Outcome<Option<EarlierWrites>> {
        let table = job.table();
        let Key { witness, folder, .. } = &job.key;
        let progress = watermark(table.name.clone(), job.key.peer.clone()).await;
        let progress = progress.unwrap_or_default();
        let mark = Mark {
            epoch: u64::from(job.key.epoch),
            token: table.links.get(&job.key.peer).map_or(0, |link| link.token),
            watermark_ms: progress.durable_ms.unwrap_or(0),
        };
        let now_ms = self.owners.admin.clock.now_ms();
        let raised = self
            .stores
            .raise_mark(witness, folder, &job.view.region_name, mark, now_ms);
        if mark < raised.await? {
            // While a tablet has no leader, a low mark proves nothing.
            return Ok(progress.durable_ms.map(|_| EarlierWrites::Lost));
        }
        Ok(Some(self.judge_watermark(progress.complete_through_ms)))
    }

    fn judge_watermark(&self, complete_through_ms: u64) -> EarlierWrites {
        let now_ms = self.owners.admin.clock.now_ms();
        // A watermark in the future, after the clock was set back, bounds nothing.
        let missing_for = Duration::from_millis(now_ms.checked_sub(complete_through_ms).unwrap_or(now_ms));
        if missing_for <= self.leases.now().monotonic.saturating_sub(self.started_at) {
            EarlierWrites::Kept
        } else {
            EarlierWrites::Unproven { missing_for }
        }
    }

    async fn promote(&self, claim: &Claim, job: &Job, watermark: &Watermark) -> Result<()> {
        let table = job.table();
        let progress = timeout(REPORT_TIMEOUT, watermark(table.name.clone(), job.key.peer.clone())).await;
        // The promotion would give no lease if another claim had replaced this one, but it would mislead clients.
        let record = self.stores.record(&job.key.witness, &job.key.folder).await;
        let Some(record) = record
            .map_err(unusable)?
            .filter(|now| now.claim.as_ref() == Some(claim))
        else {
            return Ok(());
        };
        let is_automatic = table.phase() == Phase::Claiming { manual: false } && !job.key.is_owner;
        // An owner also yields when it cannot be reached. That is a real failover, which needs an alert and a failback.
        let is_drill = table.owner().is_some_and(|ours| ours.failback.drill);
        let peer = job.peer.clone().unwrap_or_default();
        let duration = self.leases.now().monotonic.saturating_sub(job.served_at);
        let report = FailoverReport {
            epoch: record.claimed_epoch,
            cause: table.protection.cause.clone(),
            duration_ms: is_automatic.then_some(duration.as_millis() as u64),
            complete_through_ms: progress.ok().flatten().unwrap_or_default().complete_through_ms,
            drill: is_automatic && is_drill && peer.protection.phase == Phase::Yielded,
            slow: is_automatic && matches!(peer.impairment, Some(Impairment::Slow(_))),
            ..FailoverReport::default()
        };
        if is_automatic {
            tracing::warn!(
                table = table.name,
                from = job.key.peer,
                cause = report.cause,
                duration_ms = report.duration_ms,
                complete_through_ms = report.complete_through_ms,
                "the witness has chosen this region, which takes over"
            );
        }
        self.owners
            .change_protection(table.id, ProtectionChange::Promote(claim.serial, report))
            .await
    }
}

/// Returns once the standby has had every write for [`NO_WRITES_MIN`], and no row was shipped meanwhile. The driver
/// cancels the wait when the standby reaches the owner again.
async fn await_no_writes(job: &Job, watermark: &Watermark) {
    let mut earlier = None;
    let mut idle = Duration::ZERO;
    while idle < NO_WRITES_MIN {
        tokio::time::sleep(NO_WRITES_CHECK_INTERVAL).await;
        let progress = watermark(job.table().name.clone(), job.key.peer.clone()).await;
        let rows_shipped = progress.and_then(|progress| progress.rows_shipped);
        if rows_shipped.is_some() && rows_shipped == earlier {
            idle += NO_WRITES_CHECK_INTERVAL;
        } else {
            idle = Duration::ZERO;
        }
        earlier = rows_shipped;
    }
}
