//! The operator's commands on a table's links. `enable` and `resync` start a sync round (see [`super::round`]).

use crate::grants::Grants;
use crate::link::round::start::Proposal;
use crate::peer_check::{check_peer, known_peer};
use crate::protocol::{PeerConnector, RegionIdentity, ReleaseTable, TabletAccess};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, Result, TableId};
use tidemark_catalog::{Catalog, Command, LinkChange, SyncPhase, TableRecord};
use tidemark_runtime::{RngSource, SharedClock};

/// How often a command plans its round if concurrent commands keep changing the links.
const PLAN_ATTEMPTS_MAX: usize = 5;
/// Delay between two attempts to advance a round that an operator waits for.
const WAIT_INTERVAL: Duration = Duration::from_millis(40);
/// How long `disable` waits for the tablets. The background delivery of schemas reaches the rest.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub use tidemark_proto::v1::EnableReplicationResponse as Enabled;

/// What a resync does, or would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResyncPlan {
    /// The peer is not the cluster that was known under its name: it was rebuilt.
    pub new_cluster: bool,
    /// The table is created at the peer.
    pub creates_table: bool,
    /// The link with the peer is replaced by a new one.
    pub replaces_link: bool,
    /// The regions that take part, this one first.
    pub members: Vec<String>,
    /// Other tables whose links with the rebuilt peer expire.
    pub expiring_tables: Vec<String>,
    /// Further consequences, for the operator.
    pub notes: Vec<String>,
}

/// Changes of a link's settings in this region. `None` leaves a value unchanged, and 0 selects its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkOptions {
    /// The backlog budget in bytes.
    pub backlog_budget: Option<u64>,
    /// The copy rate in bytes per second.
    pub copy_rate: Option<u64>,
    /// The table's mode, for `enable` only. Active-passive makes this region the primary of a table without
    /// links, and otherwise requires that it is the owner.
    pub mode: Option<ReplicationMode>,
    /// For `enable` only: merges separated copies, although that may undo their conditional writes (INV-99).
    /// It implies `confirmed`.
    pub force: bool,
    /// For `enable` only: the operator accepts that copies with rows are merged, or that a history window ends.
    pub confirmed: bool,
}

/// Dependencies of the link operations, on both the calling and the called side.
pub(crate) struct LinkAdmin {
    pub(crate) catalog: Catalog,
    pub(crate) tablets: Arc<dyn TabletAccess>,
    pub(crate) peers: Arc<dyn PeerConnector>,
    pub(crate) grants: Grants,
    pub(crate) clock: SharedClock,
    pub(crate) rng_source: RngSource,
    pub(crate) timeout: Duration,
}

impl LinkAdmin {
    /// Links the table with `peer` and with all regions that either is linked with, unless those links exist.
    pub(crate) async fn enable(&self, table: &str, peer: &str, options: LinkOptions) -> Result<Enabled> {
        let proposal = self.start(table, peer, false, None, options).await?;
        self.set_options(table, peer, options).await?;
        let is_done = self.await_round(table, peer).await?;
        let mut enabled = proposal.enabled;
        if proposal.survey.is_full_mesh() && !is_done {
            let advice = format!("an earlier copy is still running (see: tidemark replication status {table})");
            enabled.warnings.push(advice);
        }
        Ok(enabled)
    }

    /// Copies the entries of all regions of the table to each other, and replaces the links that are not healthy.
    pub(crate) async fn resync(
        &self,
        table: &str,
        peer: &str,
        dry_run: bool,
        request: Option<u64>,
        options: LinkOptions,
    ) -> Result<ResyncPlan> {
        let view = self.catalog.view();
        let mut plan = if dry_run {
            self.propose(table, peer, true, LinkOptions::default()).await?.resync
        } else {
            self.start(table, peer, true, request, LinkOptions::default())
                .await?
                .resync
        };
        let is_linked = |other: &&TableRecord| other.name != table && other.links.contains_key(peer);
        if plan.new_cluster {
            let others = view.tables.values().filter(is_linked);
            plan.expiring_tables = others.map(|other| other.name.clone()).collect();
        }
        if !dry_run {
            self.set_options(table, peer, options).await?;
            self.await_round(table, peer).await?;
        }
        Ok(plan)
    }

    /// Plans a round and joins it, unless `enable` has nothing to do or `request` has already started one.
    async fn start(
        &self,
        table: &str,
        peer: &str,
        resync: bool,
        request: Option<u64>,
        options: LinkOptions,
    ) -> Result<Proposal> {
        let mut attempts = 0;
        loop {
            let mut proposal = self.propose(table, peer, resync, options).await?;
            if options.mode == Some(ReplicationMode::ActivePassive) {
                proposal.check_owner(table)?;
            }
            let latest = proposal
                .survey
                .coordinator()
                .table
                .as_ref()
                .and_then(|table| table.sync.as_ref());
            let is_retry = request.is_some() && latest.is_some_and(|round| round.plan.request == request);
            if is_retry || !resync && proposal.survey.is_full_mesh() {
                return Ok(proposal);
            }
            if !options.confirmed && !options.force {
                proposal.check_harmless(peer)?;
            }
            proposal.plan.request = request;
            attempts += 1;
            let lost_race = |error: &Error| matches!(error.reason(), Reason::SyncOutdated | Reason::Superseded);
            match self.begin(&proposal).await {
                Err(error) if lost_race(&error) && attempts < PLAN_ATTEMPTS_MAX => {}
                begun => return begun.map(|()| proposal),
            }
        }
    }

    /// Drives the table's round, or one that supersedes it, until its copies run. Then waits a little longer, so that
    /// the round of a small table has ended in all regions on return. Returns whether it has.
    async fn await_round(&self, table: &str, peer: &str) -> Result<bool> {
        let id = self.catalog.view().table_or_error(table)?.id;
        self.await_copying(id, table, peer).await?;
        let done = async {
            loop {
                // The background driver reports errors from here on.
                let _ = self.advance(id).await;
                if self.advance_peers(id).await && self.phase(id, peer) == Some(SyncPhase::Done) {
                    return;
                }
                tokio::time::sleep(WAIT_INTERVAL).await;
            }
        };
        Ok(tokio::time::timeout(self.timeout / 5, done).await.is_ok())
    }

    async fn await_copying(&self, id: TableId, table: &str, peer: &str) -> Result<()> {
        let (deadline, mut last) = (self.clock.monotonic() + self.timeout, Ok(false));
        loop {
            match self.phase(id, peer) {
                Some(SyncPhase::Freezing) => {}
                Some(_) => return Ok(()),
                None => {
                    let message = format!("the link with {peer} was removed or has expired meanwhile");
                    let error = Error::new(ErrorKind::FailedPrecondition, Reason::LinkMissing, message);
                    return Err(error.action("run the command again"));
                }
            }
            if last.as_ref().is_err_and(is_rejection) || self.clock.monotonic() >= deadline {
                return Err(unfinished(table, peer, last.err()));
            }
            last = self.advance(id).await;
            if last != Ok(true) {
                tokio::time::sleep(WAIT_INTERVAL).await;
            }
        }
    }

    /// The phase of the table's latest round; `None` without a live link with `peer`.
    fn phase(&self, table: TableId, peer: &str) -> Option<SyncPhase> {
        let view = self.catalog.view();
        let table = view.table_by_id(table)?;
        table.links.get(peer).filter(|link| !link.state().is_expired())?;
        Some(table.sync.as_ref()?.phase)
    }

    pub(crate) async fn set_options(&self, table: &str, peer: &str, options: LinkOptions) -> Result<()> {
        let stored = |value: u64| (value > 0).then_some(value);
        let budget = options.backlog_budget.map(stored).map(LinkChange::SetBacklogBudget);
        let rate = options.copy_rate.map(stored).map(LinkChange::SetCopyRate);
        for change in budget.into_iter().chain(rate) {
            self.set_link(table, peer, change).await?;
        }
        Ok(())
    }

    pub(crate) async fn set_link(&self, table: &str, peer: &str, change: LinkChange) -> Result<()> {
        let (table, peer) = (table.to_owned(), peer.to_owned());
        let command = Command::SetLink { table, peer, change };
        self.catalog.execute(command).await.map(|_| ())
    }

    /// Disables replication at the peer (unless `local_only`), then here. If the peer is unreachable, nothing changes.
    pub(crate) async fn disable(&self, table: &str, peer: &str, local_only: bool) -> Result<()> {
        let view = self.catalog.view();
        let record = view.table_or_error(table)?;
        let peer = known_peer(&view, peer)?;
        if !local_only {
            let from = RegionIdentity::of(&view);
            let request = ReleaseTable {
                from,
                table: table.to_owned(),
            };
            self.peers.link(peer).release_table(request).await.map_err(|error| {
                let action = format!(
                    "to disable it in this region only: tidemark replication disable {table} --peer {} --local-only",
                    peer.name
                );
                error.action(action)
            })?;
        }
        let change = if local_only {
            LinkChange::Abandon
        } else {
            LinkChange::Remove
        };
        self.release(record, &peer.name, change).await
    }

    /// Disables replication of a table with the calling region. Idempotent.
    pub(crate) async fn on_release_table(&self, request: ReleaseTable) -> Result<()> {
        let view = self.catalog.view();
        check_peer(&view, &request.from)?;
        match view.table(&request.table) {
            Some(table) if table.known_regions().any(|known| *known == request.from.name) => {
                self.release(table, &request.from.name, LinkChange::Remove).await
            }
            _ => Ok(()),
        }
    }

    /// Removes the link in this region and pushes the schema to the tablets.
    async fn release(&self, table: &TableRecord, peer: &str, change: LinkChange) -> Result<()> {
        self.set_link(&table.name, peer, change).await?;
        if let Err(error) = self.push_schema(table.id, self.timeout.min(RELEASE_TIMEOUT)).await {
            tracing::info!(table = table.name, peer, %error, "link removal has not reached every tablet yet");
        }
        tracing::info!(table = table.name, peer, "replication disabled");
        Ok(())
    }
}

/// True for an error that waiting does not clear. A round that has lost a race is planned again.
fn is_rejection(error: &Error) -> bool {
    let is_definite = matches!(
        error.kind(),
        ErrorKind::FailedPrecondition
            | ErrorKind::InvalidArgument
            | ErrorKind::NotFound
            | ErrorKind::Unsupported
            | ErrorKind::PermissionDenied
    );
    is_definite && !matches!(error.reason(), Reason::SyncOutdated | Reason::Superseded)
}

/// The error of a command whose round is still freezing.
fn unfinished(table: &str, peer: &str, error: Option<Error>) -> Error {
    let message = "not all regions of the table have joined the sync round yet";
    let error = error.unwrap_or_else(|| Error::unavailable(Reason::SyncPending, message, Duration::from_secs(1)));
    let advice = format!(
        "the round continues by itself (see: tidemark replication status {table}); to cancel it: tidemark replication \
         disable {table} --peer {peer}"
    );
    let action = match error.next_action() {
        "" => advice,
        action => format!("{action}; {advice}"),
    };
    error.action(action)
}
