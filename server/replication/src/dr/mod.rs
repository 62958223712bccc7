//! Disaster recovery: changes of a table's owner and mode (R20 to R22, ADR 49).
//!
//! | module | contents |
//! |---|---|
//! | `learn` | takes ownership from the responses of peers |
//! | `peer` | the calls between regions |
//! | `switchover`, `catch_up` | the planned change of owner, and its recovery after a crash |
//! | `mode`, `set_witness` | the changes of mode and of witness, which run in the owner |
//! | `owner_check` | keeps a restarted or thawed owner from writing before it has asked its peers |
//! | `settle` | finds out when no former owner can contradict a promoted region any more |
//! | `status` | whether a failover is safe |
//!
//! The catalog decides every change with a conditional command, so any number of nodes may drive the same one. A
//! failover is a single such command; see [`crate::Replicator::failover`].

pub(crate) mod catch_up;
pub(crate) mod learn;
mod mode;
mod owner_check;
pub(crate) mod peer;
mod set_witness;
mod settle;
pub(crate) mod status;
mod switchover;

pub use switchover::SwitchoverOutcome;

use crate::link::admin::LinkAdmin;
use crate::link::location::Location;
use crate::link::monitor::Monitor;
use owner_check::OwnerCheck;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::{
    CatalogView, Command, FailoverReport, Impairment, Ownership, OwnershipChange, ProtectionChange, TableRecord,
};
use tidemark_runtime::{CancellationToken, Tasks};

/// The family of type int64 that a drill adds to a table for its probes, and drops at its end.
pub const DRILL_FAMILY: &str = "_drill";

/// How long a region waits to hear of newer epochs. A dead peer must not delay it for longer.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a region's tablets may take to apply a schema. It allows for an election.
const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed call. The path without failures has no delays.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// This node's part in the ownership of tables.
pub(crate) struct Owners {
    pub(crate) admin: Arc<LinkAdmin>,
    monitor: Arc<Monitor>,
    pub(crate) location: Location,
    owner_check: OwnerCheck,
    /// See [`crate::Replicator::set_unwritable`].
    pub(crate) unwritable: Mutex<BTreeMap<TableId, Impairment>>,
    /// When this node started, in milliseconds since the Unix epoch.
    pub(crate) started_ms: u64,
}

impl Owners {
    /// Starts the background work, which runs until `stop`.
    pub(crate) fn spawn(
        admin: Arc<LinkAdmin>,
        monitor: Arc<Monitor>,
        location: Location,
        tasks: &Tasks,
        stop: CancellationToken,
    ) -> Arc<Owners> {
        let owners = Arc::new(Owners {
            owner_check: OwnerCheck::new(&admin.clock),
            unwritable: Mutex::default(),
            started_ms: admin.clock.now_ms(),
            admin,
            monitor,
            location,
        });
        let running = owners.clone();
        tasks.spawn("table-owners", async move {
            let work = futures::future::join4(
                running.tick(),
                running.run_owner_checks(),
                running.resume_switchovers(),
                running.settle_failovers(),
            );
            stop.run_until_cancelled(work).await;
        });
        owners
    }

    /// Brings this node's view of a table's ownership up to date with the catalog and with the peers that respond,
    /// and returns those peers.
    pub(crate) async fn refresh(&self, table: &str) -> Result<BTreeSet<String>> {
        self.admin.catalog.read_barrier().await?;
        let view = self.admin.catalog.view();
        let peers = owned(&view, table)?.0.links.keys().collect();
        Ok(self.monitor.ask_all(&view, peers, true, self.refresh_timeout()).await)
    }

    fn refresh_timeout(&self) -> Duration {
        self.admin.catalog.allow_for_delay(REFRESH_TIMEOUT)
    }

    /// See [`CatalogView::check_can_own`].
    pub(crate) fn check_can_own(&self, view: &CatalogView, table: &TableRecord) -> Result<()> {
        view.check_can_own(table, self.unwritable.lock().get(&table.id))
    }

    pub(crate) async fn change(&self, table: TableId, change: OwnershipChange) -> Result<()> {
        let command = Command::ChangeOwnership { table, change };
        self.admin.catalog.execute(command).await.map(|_| ())
    }

    pub(crate) async fn change_protection(&self, table: TableId, change: ProtectionChange) -> Result<()> {
        let command = Command::ChangeProtection { table, change };
        self.admin.catalog.execute(command).await.map(|_| ())
    }

    /// Returns once the table's tablets in this region have its current ownership.
    pub(crate) async fn push(&self, table: TableId) -> Result<()> {
        let timeout = self.admin.catalog.allow_for_delay(PUSH_TIMEOUT);
        let pushed = tokio::time::timeout(timeout, self.admin.push_schema(table, timeout)).await;
        pushed.unwrap_or_else(|_| {
            let message = "not all tablets of the table have a leader that commits";
            Err(Error::unavailable(Reason::NoLeader, message, RETRY_DELAY).action("check: tidemark cluster health"))
        })
    }

    /// Repeats `attempt` after transient errors, and returns the last of them after `timeout` and the delay.
    async fn retry<T, F>(&self, timeout: Duration, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (clock, mut last) = (&self.admin.clock, None);
        let timeout = self.admin.catalog.allow_for_delay(timeout);
        let deadline = clock.monotonic() + timeout;
        loop {
            let left = deadline.saturating_sub(clock.monotonic());
            match tokio::time::timeout(left, attempt()).await {
                Ok(Err(error)) if is_transient(&error) && left > RETRY_DELAY => last = Some(error),
                Ok(result) => return result,
                Err(_) => {
                    let message = format!("no response within {timeout:?}");
                    return Err(
                        last.unwrap_or_else(|| Error::unavailable(Reason::PeerUnreachable, message, RETRY_DELAY))
                    );
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// A table and its ownership. Fails with `NOT_REPLICATED` if it has none.
pub(crate) fn owned<'a>(view: &'a CatalogView, table: &str) -> Result<(&'a TableRecord, &'a Ownership)> {
    let record = view.table_or_error(table)?;
    let ownership = record.owner().ok_or_else(|| {
        let message = format!("table {table} is not replicated, so it has no owner");
        Error::new(ErrorKind::FailedPrecondition, Reason::NotReplicated, message)
            .object(format!("table {table}"))
            .action(format!("replicate it: tidemark replication enable {table} --peer NAME"))
    })?;
    Ok((record, ownership))
}

/// See `LinkStatus.round_since_failover`.
pub(crate) fn round_since_failover(table: &TableRecord) -> Option<u64> {
    let ownership = table.owner()?;
    let is_pending = |report: &&FailoverReport| report.from == ownership.failback.to && !report.drill;
    let failover = ownership.reports.iter().rfind(is_pending)?;
    let round = table.sync.as_ref().filter(|round| round.started_ms >= failover.at_ms);
    Some(round.map_or(0, |round| round.id))
}

fn is_transient(error: &Error) -> bool {
    let is_unknown = matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded);
    (error.kind().is_retryable() || is_unknown) && error.reason() != Reason::SwitchoverPending
}

/// The error of a command that another change of the ownership prevents.
pub(crate) fn conflict(table: &str, message: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message)
        .object(format!("table {table}"))
        .action(format!("check its state: tidemark dr status {table}"))
}
