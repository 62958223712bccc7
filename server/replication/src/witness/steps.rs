//! Executes a [`Step`]. Each ends in one conditional write, so it may be dropped, repeated or overtaken.

use super::Protector;
use super::decide::{PeerState, Step};
use super::record::{Author, Edit};
use super::store::{Outcome, unusable};
use super::tracked::Key;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Result, TableId};
use tidemark_catalog::{CatalogView, Claim, FailoverReport, Impairment, OwnershipChange, Phase, ProtectionChange};
use tidemark_catalog::{TableRecord, WitnessRecord};
use tokio::time::timeout;

/// The longest that a step waits for the standby to catch up.
const CATCH_UP_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// How long a promotion waits for the watermark, which only the report needs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// How far this region has the writes of a peer, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The latest watermark that one of its tablets has stored; `None` while a tablet has no leader.
    pub(crate) durable_ms: Option<u64>,
    /// The best estimate, which also uses what its nodes remember; 0 if unknown.
    pub(crate) complete_through_ms: u64,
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

/// What the driver learns from a step.
pub(super) enum Done {
    /// It has tried to write the record; with the witness's error.
    Wrote(Option<String>),
    /// Whether the standby has kept its writes, if that is known.
    Marked(Outcome<Option<bool>>),
    Other,
}

impl Protector {
    pub(super) async fn execute(&self, step: Step, job: &Job, watermark: &Watermark) -> Done {
        let Some(table) = job.view.table_by_id(job.table) else {
            return Done::Other;
        };
        let is_promotion = matches!(step, Step::Promote(_));
        self.try_step(step, (job, table), watermark)
            .await
            .unwrap_or_else(|error| {
                if is_promotion {
                    tracing::warn!(table = table.name, %error, "cannot take over the table yet");
                } else {
                    tracing::debug!(table = table.name, %error, "a step of automatic failover has failed");
                }
                Done::Other
            })
    }

    async fn try_step(
        &self,
        mut step: Step,
        (job, table): (&Job, &TableRecord),
        watermark: &Watermark,
    ) -> Result<Done> {
        let owners = &self.owners;
        loop {
            match step {
                Step::Drain(next) => {
                    // INV-115: every later write follows the tablets' rule, and the standby has all earlier ones.
                    owners.push(table.id).await?;
                    let within = CATCH_UP_TIMEOUT_MAX.min(Duration::from_millis(table.rpo_limit_ms() / 2));
                    owners.catch_up(&table.name, &job.key.peer, within).await?;
                    step = *next;
                    continue;
                }
                Step::Write(edit) => return self.write(&edit, job, table).await,
                Step::Mark => return Ok(Done::Marked(self.mark(job, table, watermark).await)),
                Step::Commit(change) => owners.change_protection(table.id, change).await?,
                Step::Promote(claim) => self.promote(&claim, (job, table), watermark).await?,
                Step::Learn => {
                    if let Some(record) = &job.record {
                        self.learn(table, record).await?;
                    }
                }
            }
            return Ok(Done::Other);
        }
    }

    pub(crate) async fn learn(&self, table: &TableRecord, record: &WitnessRecord) -> Result<()> {
        let theirs = &record.ownership;
        self.owners
            .change(table.id, OwnershipChange::Merge(theirs.clone()))
            .await?;
        let (table, owner, epoch) = (&table.name, &theirs.owner_name, theirs.epoch);
        tracing::warn!(
            table,
            owner,
            epoch,
            "learned of a new owner or witness from the witness"
        );
        Ok(())
    }

    async fn write(&self, edit: &Edit, job: &Job, table: &TableRecord) -> Result<Done> {
        let admin = &self.owners.admin;
        let Some(ours) = &table.ownership else {
            return Ok(Done::Other);
        };
        // A region without a quorum must not show progress, and a node with an old view must not end the protection.
        admin.catalog.read_barrier().await?;
        let latest = admin.catalog.view();
        let state = table.protection_now();
        let is_same = |latest: &TableRecord| latest.protection.serial == state.serial && latest.phase() == state.phase;
        if !latest.table_by_id(table.id).is_some_and(is_same) {
            return Ok(Done::Other);
        }
        let author = Author {
            here: (job.view.region, &job.view.region_name),
            ours,
            state: &state,
            random: admin.rng_source.next_u64(),
            now_ms: admin.clock.now_ms(),
        };
        let Key { witness, folder, .. } = &job.key;
        let written = self
            .stores
            .change_record(witness, folder, |current| edit.apply(current, &author));
        Ok(Done::Wrote(written.await.err()))
    }

    /// INV-115: a standby that has started from old disks lacks more than the owner knows. Its mark shows that.
    async fn mark(&self, job: &Job, table: &TableRecord, watermark: &Watermark) -> Outcome<Option<bool>> {
        let Key { witness, folder, .. } = &job.key;
        let progress = watermark(table.name.clone(), job.key.peer.clone()).await;
        let durable_ms = progress.unwrap_or_default().durable_ms;
        let token = table.links.get(&job.key.peer).map_or(0, |link| link.token);
        let mark = [u64::from(job.key.epoch), token, durable_ms.unwrap_or(0)];
        let earlier = self
            .stores
            .raise_mark(
                witness,
                (folder, &job.view.region_name),
                mark,
                self.owners.admin.clock.now_ms(),
            )
            .await?;
        Ok((mark >= earlier || durable_ms.is_some()).then_some(mark >= earlier))
    }

    async fn promote(&self, claim: &Claim, (job, table): (&Job, &TableRecord), watermark: &Watermark) -> Result<()> {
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
        let peer = job.peer.clone().unwrap_or_default();
        let duration = self.leases.now().monotonic.saturating_sub(job.served_at);
        let report = FailoverReport {
            epoch: record.claimed_epoch,
            cause: table.protection.cause.clone(),
            duration_ms: is_automatic.then_some(duration.as_millis() as u64),
            complete_through_ms: progress.ok().flatten().unwrap_or_default().complete_through_ms,
            drill: is_automatic && peer.state.phase == Phase::Yielded,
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
