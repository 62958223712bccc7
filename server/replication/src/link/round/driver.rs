//! Advances the unfinished sync rounds of this region.
//!
//! Every node does so, because any of them may be the only one that reaches a peer. All but the catalog's leader are
//! slow about it. While no round is unfinished, nothing is polled.

use super::MemberState;
use super::consent::exceeds;
use super::progress::Standing;
use crate::call::{PeerCall, call_peer};
use crate::link::admin::{LinkAdmin, LinkOptions};
use crate::link::location::Location;
use crate::peer_check::known_peer;
use crate::protocol::RegionIdentity;
use crate::status::report::LinkStatus;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::TABLETS_AT_CREATE_MAX;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::{
    CatalogView, Command, FrozenTable, Gap, LinkChange, LinkRecord, PeerRecord, RoundStep, SharedRecord, SyncPhase,
    SyncRecord, TableFamilies, TableRecord,
};
use tidemark_proto::replication::{JoinRequest, StatusRequest};
use tidemark_runtime::{CancellationToken, Tasks};

/// The delay between two attempts starts here in each phase, and grows by half each time.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The delay on a node that does not lead the catalog.
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);

/// This node's background work on rounds.
pub(crate) struct Driver {
    admin: Arc<LinkAdmin>,
    location: Location,
    /// Why the last attempt at a table's round failed.
    failures: Mutex<BTreeMap<TableId, (u64, Error)>>,
}

impl Driver {
    /// Starts the work, which runs until `stop`.
    pub(crate) fn spawn(
        admin: Arc<LinkAdmin>,
        location: Location,
        tasks: &Tasks,
        stop: CancellationToken,
    ) -> Arc<Driver> {
        let driver = Arc::new(Driver {
            admin,
            location,
            failures: Mutex::default(),
        });
        let running = driver.clone();
        tasks.spawn("sync-rounds", async move {
            stop.run_until_cancelled(running.run()).await;
        });
        driver
    }

    async fn run(&self) {
        let mut changes = self.admin.catalog.watch();
        let (mut driven, mut drives) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            for table in self.admin.catalog.view().tables.values() {
                if table.unfinished_round().is_some() && driven.insert(table.id) {
                    drives.push(self.drive(table.id));
                }
            }
            tokio::select! {
                biased;
                Some(table) = drives.next() => {
                    driven.remove(&table);
                }
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns `table` once it has no unfinished round.
    async fn drive(&self, table: TableId) -> TableId {
        let (catalog, mut last, mut delay) = (&self.admin.catalog, None, POLL_INTERVAL_MIN);
        loop {
            let leads = catalog.group().leadership().is_leader();
            let pause = if leads { delay } else { STANDBY_INTERVAL };
            tokio::time::sleep(self.admin.rng_source.jitter(pause)).await;
            let view = catalog.view();
            let Some(round) = view.table_by_id(table).and_then(TableRecord::unfinished_round) else {
                self.failures.lock().remove(&table);
                return table;
            };
            delay = if last.replace((round.id, round.phase)) == Some((round.id, round.phase)) {
                (delay * 3 / 2).min(POLL_INTERVAL_MAX)
            } else {
                POLL_INTERVAL_MIN
            };
            if self.location.check(&view).is_err() {
                continue;
            }
            match self.admin.advance(table).await {
                Ok(false) => _ = self.failures.lock().remove(&table),
                Ok(true) => {
                    self.failures.lock().remove(&table);
                    self.admin.advance_peers(table).await;
                }
                Err(error) => {
                    tracing::debug!(%table, %error, "the sync round cannot advance");
                    self.failures.lock().insert(table, (round.id, error));
                }
            }
        }
    }

    /// Adds the warnings about the table's latest round to the status of a link.
    pub(crate) fn annotate(&self, view: &CatalogView, report: &mut LinkStatus) {
        let Some(table) = view.table(&report.table) else { return };
        if let (Some(round), Some((id, error))) = (table.unfinished_round(), self.failures.lock().get(&table.id))
            && round.id == *id
        {
            report.warn(&format!("the sync round cannot advance: {error}"));
        }
        if let Some(warning) = departure_warning(table, &report.peer) {
            report.warn(&warning);
        }
        if let Some(warning) = discard_warning(table, &view.region_name, &report.peer) {
            report.warn(&warning);
        }
    }
}

/// The advice for a region that has missed writes of `peer` although their link is intact.
fn discard_warning(table: &TableRecord, here: &str, peer: &str) -> Option<String> {
    let has_missed = table.gaps.get(peer) == Some(&Gap::Missed) && table.unfinished_round().is_none();
    if !has_missed || !table.links.get(peer)?.is_intact() {
        return None;
    }
    Some(format!(
        "this region has discarded rows of {peer} (to restore them, run in region {peer}: tidemark replication resync \
         {} --peer {here} --yes)",
        table.name
    ))
}

/// The advice for the live link with `peer` after a third region has left the table.
fn departure_warning(table: &TableRecord, peer: &str) -> Option<String> {
    table.links.get(peer).filter(|link| !link.state().is_expired())?;
    let departed: Vec<&str> = table.departed().map(String::as_str).collect();
    if departed.is_empty() || table.unfinished_round().is_some() {
        return None;
    }
    Some(format!(
        "the link with {} has ended, so this region and {peer} may have different parts of its writes (to make them \
         equal: tidemark replication resync {} --peer {peer} --yes)",
        departed.join(" and "),
        table.name
    ))
}

impl LinkAdmin {
    /// Takes the table's round through every phase whose condition holds. Returns whether it has advanced.
    pub(crate) async fn advance(&self, id: TableId) -> Result<bool> {
        let mut advanced = false;
        for _ in [SyncPhase::Freezing, SyncPhase::Copying, SyncPhase::Copied] {
            let view = self.catalog.view();
            let Some((table, round)) = view.table_by_id(id).and_then(|t| Some((t, t.unfinished_round()?))) else {
                break;
            };
            let step = match round.phase {
                SyncPhase::Freezing => self.freeze(&view, table, round).await?,
                SyncPhase::Copying => self.has_copied(&view, table, round).await?.then_some(RoundStep::Copied),
                SyncPhase::Copied | SyncPhase::Done => {
                    // INV-49: until then, entries that a purged tombstone would have covered may still arrive.
                    let peers = self.standings(&view, table, round).await?;
                    let all_copied = peers.values().all(|peer| matches!(peer, Standing::Copied(_)));
                    all_copied.then_some(RoundStep::Done)
                }
            };
            let Some(step) = step else { break };
            let (round, phase) = (round.id, round.phase.name());
            self.catalog
                .execute(Command::AdvanceRound { table: id, round, step })
                .await?;
            tracing::info!(table = table.name, round, phase, "sync round phase completed");
            advanced = true;
        }
        Ok(advanced)
    }

    /// Asks the table's peers to advance now. Returns true if none of them has an unfinished round afterwards.
    pub(crate) async fn advance_peers(&self, id: TableId) -> bool {
        let view = self.catalog.view();
        let Some(table) = view.table_by_id(id) else { return true };
        let request = StatusRequest {
            table: table.name.clone(),
            linearizable: false,
            advance: true,
        };
        let peers = table.live_links().filter_map(|(name, _)| view.peers.get(name));
        let states = join_all(peers.map(|peer| self.ask(&view, peer, PeerCall::RoundStatus(request.clone())))).await;
        let is_done = |state: MemberState| state.table.is_some_and(|table| table.unfinished_round().is_none());
        states.into_iter().all(|state| state.is_ok_and(is_done))
    }

    /// Freezes the tablets here and has the peers join. Returns the next step once all members have frozen.
    async fn freeze(&self, view: &CatalogView, table: &TableRecord, round: &SyncRecord) -> Result<Option<RoundStep>> {
        self.push_schema(table.id, self.timeout).await?;
        let peers = match self.standings(view, table, round).await {
            Err(error) if error.reason() == Reason::SyncOutdated && leads(view, table, round) => {
                tracing::info!(table = table.name, %error, "planning the sync round again");
                let Some((peer, _)) = table.live_links().next() else {
                    return Ok(None);
                };
                let options = LinkOptions {
                    force: round.plan.is_forced,
                    ..LinkOptions::default()
                };
                let proposal = self.propose(&table.name, peer, round.plan.resync, options).await?;
                if exceeds(&proposal.plan, &round.plan) {
                    proposal.check_harmless(peer)?;
                }
                return self.begin(&proposal).await.map(|()| None);
            }
            peers => peers?,
        };
        let here = self.had_rows(view, table.id, round.id).await?;
        let here = here.map(|had_rows| FrozenTable {
            table: table.id,
            had_rows,
        });
        let peers = peers.into_iter().map(|(name, standing)| (name, standing.frozen()));
        let members = peers.chain([(view.region_name.clone(), here)]);
        let frozen: Option<_> = members.map(|(name, frozen)| Some((name, frozen?))).collect();
        Ok(frozen.map(RoundStep::Copy))
    }

    /// True if every tablet has copied all its entries over every live link.
    async fn has_copied(&self, view: &CatalogView, table: &TableRecord, round: &SyncRecord) -> Result<bool> {
        let mut tablets = std::pin::pin!(self.tablet_syncs(view, table.id));
        while let Some(tablet) = tablets.try_next().await? {
            let has_copied = |(_, link): (&String, &LinkRecord)| tablet.copied.contains(&u32::from(link.peer.0));
            if tablet.round != round.id || !table.live_links().all(has_copied) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn standings(
        &self,
        view: &CatalogView,
        table: &TableRecord,
        round: &SyncRecord,
    ) -> Result<BTreeMap<String, Standing>> {
        let each = table.live_links().map(|(name, link)| async move {
            let standing = self.standing(view, table, round, name, link).await?;
            Ok((name.clone(), standing))
        });
        join_all(each).await.into_iter().collect()
    }

    /// Polls one peer, and has it join if that is this region's task. Fails if waiting for it would not help.
    async fn standing(
        &self,
        view: &CatalogView,
        table: &TableRecord,
        round: &SyncRecord,
        name: &str,
        link: &LinkRecord,
    ) -> Result<Standing> {
        let peer = known_peer(view, name)?;
        let here = &view.region_name;
        let request = StatusRequest {
            table: table.name.clone(),
            ..StatusRequest::default()
        };
        let state = self.ask(view, peer, PeerCall::RoundStatus(request)).await?;
        let mut standing = Standing::of(&state, here, round.id, link);
        if standing == Standing::Absent && leads(view, table, round) {
            let request = join_request(view, table, round);
            standing = match self.ask(view, peer, PeerCall::JoinRound(request)).await {
                Err(error) if error.reason() == Reason::Superseded => Standing::Superseded,
                state => Standing::of(&state?, here, round.id, link),
            };
        }
        let stuck = |reason, why: &str| {
            let message = format!("{name} {why}");
            let table = &table.name;
            let action = format!("run in the good region: tidemark replication resync {table} --peer NAME --yes");
            Err(Error::new(ErrorKind::FailedPrecondition, reason, message).action(action))
        };
        match standing {
            Standing::Diverged => stuck(Reason::SyncOutdated, "has started a round without this region"),
            Standing::Broken => stuck(Reason::LinkBroken, "has removed the link, or a region was rolled back"),
            Standing::Expired => {
                let change = LinkChange::MarkIncomplete { link: link.link };
                self.set_link(&table.name, name, change).await.map(|()| standing)
            }
            _ => Ok(standing),
        }
    }

    /// Makes a call that returns the peer's state.
    pub(crate) async fn ask(&self, view: &CatalogView, peer: &PeerRecord, call: PeerCall) -> Result<MemberState> {
        let state = call_peer(&*self.peers.link(peer), RegionIdentity::of(view), call).await?;
        let state = MemberState::from_wire(state)?;
        peer.check_cluster(&state.cluster_id)?;
        Ok(state)
    }
}

/// True if this region must have the others join: it is the coordinator, or the coordinator has left.
fn leads(view: &CatalogView, table: &TableRecord, round: &SyncRecord) -> bool {
    let has_left = !table.live_links().any(|(_, link)| link.peer == round.coordinator);
    round.phase == SyncPhase::Freezing && (round.coordinator == view.region || has_left)
}

fn join_request(view: &CatalogView, table: &TableRecord, round: &SyncRecord) -> JoinRequest {
    let mut plan = round.plan.clone();
    let remains = |name: &String| *name == view.region_name || table.live_links().any(|(peer, _)| peer == name);
    plan.members.retain(|member| remains(&member.name));
    // Splits may have given the table more tablets than a new one can have.
    let step = view.tablets_of(table.id).count().div_ceil(TABLETS_AT_CREATE_MAX).max(1);
    let starts = view
        .tablets_of(table.id)
        .step_by(step)
        .map(|tablet| tablet.range.start.clone());
    JoinRequest {
        table: table.name.clone(),
        round: round.id,
        plan: plan.to_json(),
        families: TableFamilies::of(table).encode(),
        split_at: starts.filter(|start| !start.is_empty()).collect(),
    }
}
