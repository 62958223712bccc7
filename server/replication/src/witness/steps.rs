//! Executes a [`Step`]. Each ends in one conditional catalog command, so it may be dropped, repeated or overtaken.

use super::decide::Step;
use super::{CLAIM_WAIT, Protector};
use futures::future::{BoxFuture, join};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Result, TableId};
use tidemark_catalog::{CatalogView, FailoverReport, TableRecord, Term, TermChange, TermPhase};
use tidemark_runtime::mutant;

/// How long a step waits for the standby to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before an owner that has lost asks the witness again. The answer cannot change.
const LOST_DELAY: Duration = Duration::from_secs(10);

/// Given a table and a peer, finds the time before which this region has all the peer's writes.
pub(crate) type Watermark = dyn Fn(String, String) -> BoxFuture<'static, Option<u64>> + Send + Sync;

/// A step, and what it was decided on. Times are monotonic.
pub(super) struct Job {
    pub(super) step: Step,
    pub(super) view: Arc<CatalogView>,
    pub(super) table: TableId,
    pub(super) peer: String,
    /// When this node first saw the term in its phase, which is after that was committed.
    pub(super) phase_since: Duration,
    /// When the owner was last known to serve.
    pub(super) served_at: Duration,
    pub(super) is_drill: bool,
}

impl Protector {
    pub(super) async fn execute(&self, job: Job, watermark: &Watermark) -> Result<()> {
        let (owners, Some(table)) = (&self.owners, job.view.table_by_id(job.table)) else {
            return Ok(());
        };
        let advance = |term: &Term, to| TermChange::Advance(term.id, to, table.protection.cause.clone());
        let change = match (&job.step, table.term()) {
            (Step::Commit(change), _) => change.clone(),
            (Step::Open, _) => {
                // Otherwise a standby that stays behind would have terms open and close for ever.
                let lag_max = Duration::from_millis(table.witness().map_or(0, |witness| witness.lag_max_ms));
                owners.catch_up(&table.name, &job.peer, lag_max).await?;
                TermChange::Open(table.revision)
            }
            (Step::Drain(to), Some(term)) => {
                // INV-113 and INV-115: no write without a lease follows, and the standby has all that were made.
                owners.push(table.id).await?;
                let lag_max = Duration::from_millis(term.witness.lag_max_ms);
                owners
                    .catch_up(&table.name, &job.peer, lag_max.max(CATCH_UP_TIMEOUT))
                    .await?;
                advance(term, *to)
            }
            (Step::Close, Some(term)) => {
                if !mutant!(TermClosedAlone) && !self.contend(&job.view, table, term).await? {
                    tracing::warn!(
                        table = table.name,
                        standby = job.peer,
                        "the witness has chosen the standby; writes are fenced"
                    );
                    tokio::time::sleep(LOST_DELAY).await;
                    return Ok(());
                }
                advance(term, TermPhase::Closed)
            }
            (Step::TakeOver, Some(term)) => return self.take_over(&job, (table, term), watermark).await,
            (_, None) => return Ok(()),
        };
        owners.change_term(table.id, change).await
    }

    async fn contend(&self, view: &CatalogView, table: &TableRecord, term: &Term) -> Result<bool> {
        let here = view.cluster_id.as_deref().unwrap_or_default();
        self.stores.contend(&table.history, term, here).await
    }

    async fn take_over(&self, job: &Job, (table, term): (&TableRecord, &Term), watermark: &Watermark) -> Result<()> {
        let now = || self.leases.now().monotonic;
        // INV-113: every lease was requested before the claim was committed.
        let wait = mutant!(ClaimSkipsWait => Duration::ZERO, else (job.phase_since + CLAIM_WAIT).saturating_sub(now()));
        let watermark = tokio::time::timeout(CLAIM_WAIT, watermark(table.name.clone(), job.peer.clone()));
        let (watermark, ()) = join(watermark, tokio::time::sleep(wait)).await;
        if !self.contend(&job.view, table, term).await? {
            let release = TermChange::Advance(term.id, TermPhase::Closed, String::new());
            return self.owners.change_term(table.id, release).await;
        }
        let report = FailoverReport {
            cause: table.protection.cause.clone(),
            duration_ms: Some(now().saturating_sub(job.served_at).as_millis() as u64),
            complete_through_ms: watermark.ok().flatten().unwrap_or(0),
            drill: job.is_drill,
            ..FailoverReport::default()
        };
        tracing::warn!(
            table = table.name,
            from = job.peer,
            cause = report.cause,
            duration_ms = report.duration_ms,
            complete_through_ms = report.complete_through_ms,
            "the witness has chosen this region, which takes over"
        );
        self.owners
            .change_term(table.id, TermChange::Promote(term.id, report))
            .await
    }
}
