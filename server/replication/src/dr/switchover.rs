//! Moves a table's ownership without loss (R22).
//!
//! ```text
//! owner                                              target
//! check, and wait for the lag ── CheckTarget ──────> complete, its tablets commit, and it reaches the owner
//! BeginSwitchover: fenced
//! catch up ───────────────────── Ship, CheckTarget ─>
//! CommitSwitchover: the decision
//! confirm ────────────────────── SyncOwner ────────> fetches the new epoch, gives it to its tablets
//! ```
//!
//! Writes pause for the catch-up (one or two round trips), a last check (two) and the confirmation (two).

use super::peer::{catch_up_request, check_epoch};
use super::{Owners, conflict, owned};
use crate::call::PeerCall;
use crate::link::round::{MemberState, resync_action};
use futures::future::{join, try_join, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{CopyUse, Error, ErrorKind, Reason, RegionId, Result, TableId, WriteKind};
use tidemark_catalog::{LinkRecord, LinkState, Ownership, OwnershipChange, SharedRecord, Switchover, TableRecord};
use tidemark_proto::replication as wire;

const CATCH_UP_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const CATCH_UP_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// How long the target may take to respond, before the fence and after the decision.
const TARGET_TIMEOUT: Duration = Duration::from_secs(8);
/// The catalog's leader joins a switchover that has been catching up for this long, in case its driver has died.
const RESUME_DELAY: Duration = Duration::from_millis(500);

/// The result of a switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchoverOutcome {
    /// The previous owner; the new one if it owned the table already.
    pub from: String,
    /// The ownership afterwards.
    pub ownership: Ownership,
    /// The time from the fence until the new owner's confirmation; zero if another call set the fence.
    pub paused: Duration,
}

/// The catch-up timeout to use for a requested one.
pub(super) fn clamp(timeout: Duration) -> Duration {
    if timeout.is_zero() {
        CATCH_UP_TIMEOUT_DEFAULT
    } else {
        timeout.min(CATCH_UP_TIMEOUT_MAX)
    }
}

impl Owners {
    /// See [`crate::Replicator::switchover`].
    pub(crate) async fn switchover(&self, table: &str, to: &str, timeout: Duration) -> Result<SwitchoverOutcome> {
        let (responded, timeout) = (self.refresh(table).await?, clamp(timeout));
        let view = self.admin.catalog.view();
        let (record, ours) = owned(&view, table)?;
        if to != view.region_name {
            link_with(record, to)?;
        }
        let owner = &ours.owner_name;
        if ours.owner == view.region || owner == to {
            return self.switch_here(table, to, timeout).await;
        }
        if !responded.contains(owner) {
            let message = format!("the switchover did not start: the owner {owner} does not respond or is not linked");
            return Err(
                Error::new(ErrorKind::FailedPrecondition, Reason::SwitchoverAborted, message)
                    .object(format!("table {table}"))
                    .action(format!(
                        "if {owner} is lost, run in region {to}: tidemark dr failover {table}"
                    )),
            );
        }
        let request = catch_up_request(table, ours.epoch, to, timeout);
        let outcome = self.forward(owner, PeerCall::Switchover, &request, (timeout + TARGET_TIMEOUT) * 2);
        let outcome: wire::SwitchoverOutcome = outcome.await?;
        Ok(SwitchoverOutcome {
            from: outcome.from,
            ownership: Ownership::from_json(&outcome.ownership)?,
            paused: Duration::from_micros(outcome.paused_micros),
        })
    }

    /// Runs a switchover in the owner, or joins the running one, or confirms the one that was decided.
    pub(super) async fn switch_here(&self, table: &str, to: &str, timeout: Duration) -> Result<SwitchoverOutcome> {
        let before = self.admin.catalog.view();
        let (record, ours) = owned(&before, table)?;
        let mut fenced_at = None;
        let attempt = match &ours.switchover {
            Some(running) if running.to == to => self.decide(record.id, running).await,
            Some(running) => {
                return Err(conflict(
                    table,
                    format!("a switchover to {} is in progress", running.to),
                ));
            }
            None if ours.owner_name == to => Ok(()),
            None if ours.owner == before.region => self.transfer(record, ours, to, timeout, &mut fenced_at).await,
            None => return Err(conflict(table, format!("the table's owner is now {}", ours.owner_name))),
        };
        let view = self.admin.catalog.view();
        let ownership = owned(&view, table)?.1.clone();
        // Another driver may have decided, so the catalog counts and not this attempt.
        if ownership.owner_name != to {
            attempt?;
            return Err(if ownership.owner == view.region {
                aborted(table, "was rolled back", &lagging(table, to, timeout))
            } else {
                conflict(table, format!("{} has taken over the table", ownership.owner_name))
            });
        }
        let confirmed = if ownership.owner == view.region {
            let usage = CopyUse::Write(ownership.mode, WriteKind::Conditional);
            view.table_or_error(table)?.check((view.region, to), usage)?;
            self.push(record.id).await
        } else {
            self.confirm(record, &ownership).await
        };
        confirmed.map_err(|error| pending(table, to, &error))?;
        let paused = fenced_at.map_or(Duration::ZERO, |at| self.admin.clock.monotonic().saturating_sub(at));
        let from = ours.owner_name.clone();
        tracing::info!(table, from, to, ?paused, "switchover complete");
        Ok(SwitchoverOutcome {
            from,
            ownership,
            paused,
        })
    }

    /// Checks the target, fences and decides. `fenced_at` receives the monotonic time of the fence.
    async fn transfer(
        &self,
        table: &TableRecord,
        ours: &Ownership,
        to: &str,
        timeout: Duration,
        fenced_at: &mut Option<Duration>,
    ) -> Result<()> {
        let (name, epoch) = (&table.name[..], ours.epoch);
        let ready = async {
            self.check_target(table, to, epoch, TARGET_TIMEOUT).await?;
            try_join(
                self.catch_up(name, to, timeout),
                self.await_former_owners(table, ours, to, timeout),
            )
            .await?;
            self.pair_with(table, to).await
        };
        ready.await.map_err(|error| aborted(name, "did not start", &error))?;
        *fenced_at = Some(self.admin.clock.monotonic());
        let begin = OwnershipChange::BeginSwitchover {
            epoch,
            to: to.to_owned(),
            timeout_ms: timeout.as_millis() as u64,
        };
        self.change(table.id, begin).await?;
        match self.running(table.id).filter(|running| running.to == to) {
            Some(running) => self.decide(table.id, &running).await,
            None => Ok(()),
        }
    }

    /// Waits, without a fence, until `to` has what this region has written so far.
    pub(crate) async fn catch_up(&self, table: &str, to: &str, timeout: Duration) -> Result<()> {
        let view = self.admin.catalog.view();
        let record = view.table_or_error(table)?;
        let link = link_with(record, to)?;
        check_link(table, &view.region_name, to, link)?;
        if self
            .await_shipped(record.id, link.peer, record.revision, timeout)
            .await?
        {
            Ok(())
        } else {
            Err(lagging(table, to, timeout))
        }
    }

    /// Writes are never forwarded (R14), so the target must get those of earlier owners from them.
    async fn await_former_owners(
        &self,
        table: &TableRecord,
        ours: &Ownership,
        to: &str,
        timeout: Duration,
    ) -> Result<()> {
        let (name, request) = (&table.name, &catch_up_request(&table.name, ours.epoch, to, timeout));
        let mut calls = Vec::new();
        for (peer, _) in table.live_links() {
            if peer == to || !ours.former_owners.contains(peer) {
                continue;
            }
            calls.push(async move {
                let call = move || self.call::<()>(peer, PeerCall::AwaitCatchUp, request);
                self.retry(timeout + TARGET_TIMEOUT, call).await.map_err(|error| {
                    let message = format!("{to} may lack writes of the former owner {peer}: {}", error.message());
                    Error::new(error.kind(), error.reason(), message).action(format!(
                        "if {peer} is lost, run in the other regions: tidemark replication disable {name} --peer \
                         {peer} --local-only; then resync them"
                    ))
                })
            });
        }
        try_join_all(calls).await.map(|_| ())
    }

    /// Fails unless the target responds, knows `epoch`, has a complete copy and can commit in every tablet.
    async fn check_target(&self, table: &TableRecord, to: &str, epoch: u32, timeout: Duration) -> Result<()> {
        let check = || self.sync(to, PeerCall::CheckTarget, &table.name, epoch);
        let state = self.retry(timeout, check).await.map_err(|error| {
            let message = format!("{to} is not ready: {}", error.message());
            Error::new(error.kind(), error.reason(), message).action(error.next_action())
        })?;
        check_epoch(&state, &table.name, epoch)?;
        check_copy(&state, table, &self.admin.catalog.view().region_name)
    }

    /// Waits for the target to catch up, and commits or aborts. Fails with `SWITCHOVER_ABORTED` only after the abort
    /// has been applied.
    async fn decide(&self, id: TableId, running: &Switchover) -> Result<()> {
        let view = self.admin.catalog.view();
        let Some((table, ours)) = view
            .table_by_id(id)
            .and_then(|table| Some((table, table.ownership.as_ref()?)))
        else {
            return Ok(());
        };
        let (to, revision) = (&running.to[..], running.revision);
        let elapsed_ms = self.admin.clock.now_ms().saturating_sub(running.started_ms);
        let left = Duration::from_millis(running.timeout_ms.saturating_sub(elapsed_ms));
        let caught_up = async {
            let started = self.admin.clock.monotonic();
            if !self
                .await_shipped(id, link_with(table, to)?.peer, revision, left)
                .await?
            {
                return Err(lagging(&table.name, to, Duration::from_millis(running.timeout_ms)));
            }
            // An operator may have ended the catch-up by discarding the target's quarantine.
            let waited = self.admin.clock.monotonic().saturating_sub(started);
            Box::pin(self.check_target(table, to, ours.epoch, left.saturating_sub(waited))).await
        };
        // An idle table is caught up without a message, and must not be given to a region that has just died.
        let ready = try_join(caught_up, self.check_target(table, to, ours.epoch, left));
        let ready = tokio::select! {
            biased;
            () = self.until_ended(id, revision) => return Ok(()),
            ready = ready => ready,
        };
        match ready {
            Ok(_) => self.change(id, OwnershipChange::CommitSwitchover { revision }).await,
            Err(error) => {
                tracing::warn!(table = table.name, to, %error, "rolling back the switchover");
                self.change(id, OwnershipChange::AbortSwitchover { revision }).await?;
                // The background delivery of schemas reaches the tablets that this misses.
                let _ = self.push(id).await;
                Err(aborted(&table.name, "was rolled back", &error))
            }
        }
    }

    /// Returns once the tablets of the new owner have its epoch.
    async fn confirm(&self, table: &TableRecord, ours: &Ownership) -> Result<()> {
        let sync = || self.sync(&ours.owner_name, PeerCall::SyncOwner, &table.name, ours.epoch);
        // The tablets here are fenced already; the push only makes them name the new owner.
        let (confirmed, _) = join(self.retry(TARGET_TIMEOUT, sync), self.push(table.id)).await;
        confirmed.map(|_| ())
    }

    fn running(&self, table: TableId) -> Option<Switchover> {
        self.admin
            .catalog
            .view()
            .table_by_id(table)?
            .ownership
            .as_ref()?
            .switchover
            .clone()
    }

    async fn until_ended(&self, table: TableId, revision: u64) {
        let mut changes = self.admin.catalog.watch();
        while self.running(table).is_some_and(|running| running.revision == revision) {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Has the catalog's leader finish every switchover, so that no fence outlives its driver. After the decision the
    /// link monitor informs the target. Returns when the catalog stops.
    pub(super) async fn resume_switchovers(&self) {
        let mut changes = self.admin.catalog.watch();
        let (mut watched, mut resumptions) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            for table in self.admin.catalog.view().tables.values() {
                if table.ownership.as_ref().is_some_and(|ours| ours.switchover.is_some()) && watched.insert(table.id) {
                    resumptions.push(self.resume(table.id));
                }
            }
            tokio::select! {
                biased;
                Some(table) = resumptions.next() => {
                    watched.remove(&table);
                }
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn resume(&self, table: TableId) -> TableId {
        tokio::time::sleep(RESUME_DELAY).await;
        if self.admin.catalog.group().leadership().is_leader()
            && let Some(running) = self.running(table)
            && let Err(error) = self.decide(table, &running).await
        {
            tracing::info!(%table, %error, "a resumed switchover did not complete");
        }
        table
    }
}

fn link_with<'a>(table: &'a TableRecord, peer: &str) -> Result<&'a LinkRecord> {
    table.links.get(peer).ok_or_else(|| {
        let message = format!("table {} is not replicated with a region of that name", table.name);
        Error::new(ErrorKind::NotFound, Reason::NotReplicated, message)
            .object(format!("table {}", table.name))
            .action(format!("list its regions: tidemark dr status {}", table.name))
    })
}

/// Fails unless region `at` ships to `peer` over `link`.
fn check_link(table: &str, at: &str, peer: &str, link: &LinkRecord) -> Result<()> {
    let status = format!("see in region {at}: tidemark replication status {table}");
    let (what, action) = match link.state() {
        LinkState::Enabled => return Ok(()),
        LinkState::Paused => (
            "is paused",
            format!("run in region {at}: tidemark replication resume {table} --peer {peer}"),
        ),
        LinkState::Preparing => ("is not established yet", status),
        LinkState::RolledBack(_) => ("is blocked after a rollback", status),
        LinkState::Expired { .. } => ("has expired", status),
    };
    let message = format!("the link from {at} to {peer} {what}");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, message).action(action))
}

/// Fails unless the target's copy is complete and continues the history of `ours`, the table in region `here`.
fn check_copy(target: &MemberState, ours: &TableRecord, here: &str) -> Result<()> {
    let (name, table) = (&target.name, &ours.name);
    let stale = |message| Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, message);
    if let Some(theirs) = &target.table {
        theirs.check((RegionId(target.region), name), CopyUse::Promote)?;
    }
    // Writes are never forwarded (R14).
    if let Some(departed) = ours.departed().next() {
        let message = format!("{name} may lack writes that {here} has received from {departed}");
        return Err(stale(message).action(resync_action(table, here, name)));
    }
    if target.link(here).is_some_and(LinkRecord::carries_schema) {
        Ok(())
    } else {
        Err(stale(format!("the copy in {name} is incomplete"))
            .action(format!("see in region {name}: tidemark replication status {table}")))
    }
}

fn lagging(table: &str, to: &str, timeout: Duration) -> Error {
    let message = format!("{to} did not catch up within {timeout:?}");
    Error::new(ErrorKind::FailedPrecondition, Reason::SwitchoverAborted, message).action(format!(
        "find the cause of the lag (tidemark replication status {table}), or raise --catch-up-timeout"
    ))
}

fn aborted(table: &str, what: &str, cause: &Error) -> Error {
    let message = format!("the switchover {what}: {}", cause.message());
    let action = match cause.next_action() {
        "" => format!("check the regions: tidemark dr status {table}"),
        action => action.to_owned(),
    };
    Error::new(ErrorKind::FailedPrecondition, Reason::SwitchoverAborted, message)
        .object(format!("table {table}"))
        .action(action)
}

fn pending(table: &str, to: &str, cause: &Error) -> Error {
    let message = format!(
        "{to} owns the table, but has not confirmed that it takes writes: {}",
        cause.message()
    );
    Error::new(ErrorKind::UnknownOutcome, Reason::SwitchoverPending, message)
        .object(format!("table {table}"))
        .action(format!(
            "run the command again; if {to} is lost, run in another region: tidemark dr failover {table}"
        ))
}
