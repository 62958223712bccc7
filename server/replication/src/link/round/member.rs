//! Serves the calls of a sync round: another member's, and those to a tablet.

use super::MemberState;
use super::families::reconcile;
use super::releases::check_planner;
use crate::call::{TabletCall, call_tablet};
use crate::link::admin::LinkAdmin;
use crate::peer_check::check_peer;
use crate::protocol::{FamilyQuery, RegionIdentity};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::{
    CatalogView, Command, LinkChange, MergeMode, NewTable, RoundPlan, SharedRecord, Stamp, SyncPhase, TableFamilies,
    TableRecord,
};
use tidemark_proto::replication::{self as wire, JoinRequest, StatusRequest, TabletSync};
use tidemark_tablet::Tablet;

/// How many tablets are asked for their status at a time. Each batch costs several round trips.
const TABLET_CALLS_MAX: usize = 128;
/// How long a survey waits for the tablets.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves [`TabletCall::SyncStatus`].
///
/// A round's progress is never undone, so a stale response only delays the round.
pub(crate) async fn serve_status(tablet: &Tablet, linearizable: bool) -> Result<TabletSync> {
    if linearizable {
        tablet.read_index().await?;
    }
    let (schema, state) = (tablet.schema(), tablet.replication_state());
    let schema = schema.filter(|_| state.purge_horizon.hlc >= state.hlc_max);
    let copies = state.sync.iter().flat_map(|sync| &sync.copies);
    let done = copies.filter(|(_, progress)| progress.done);
    Ok(TabletSync {
        round: state.sync.as_ref().map_or(0, |sync| sync.round),
        had_rows: state.sync.as_ref().is_some_and(|sync| sync.had_rows),
        copied: done.map(|(region, _)| u32::from(region.0)).collect(),
        purgeable_revision: schema.map_or(0, |schema| schema.revision),
        has_rows: state.rows_applied > 0,
        has_raise: Some(tablet.has_unpurged_raise()?),
        schema_revision: state.schema_revision,
    })
}

/// True if any of a table's tablets says so, and false if all of them deny it. `answers` lacks the silent tablets.
fn any_tablet(tablets: usize, answers: impl Iterator<Item = bool>) -> Option<bool> {
    let answers: Vec<bool> = answers.collect();
    if answers.contains(&true) {
        return Some(true);
    }
    (answers.len() == tablets).then_some(false)
}

impl LinkAdmin {
    /// Handles [`crate::PeerCall::RoundStatus`].
    pub(crate) async fn on_round_status(
        &self,
        from: &RegionIdentity,
        request: StatusRequest,
    ) -> Result<wire::MemberState> {
        if request.linearizable {
            self.catalog.read_barrier().await?;
        }
        let view = self.catalog.view();
        check_peer(&view, from)?;
        if request.advance
            && let Some(table) = view.table(&request.table)
            && let Err(error) = self.advance(table.id).await
        {
            tracing::debug!(table = table.name, %error, "the sync round cannot advance yet");
        }
        if request.linearizable {
            return Ok(self.survey_here(&view, &request.table).await.into_wire());
        }
        self.respond(&request.table).await
    }

    /// This region's state for the plan of a round.
    pub(crate) async fn survey_here(&self, view: &CatalogView, table: &str) -> MemberState {
        let mut state = MemberState::of(view, table);
        let Some(table) = view.table(table) else { return state };
        let tablets: Vec<_> = view.tablets_of(table.id).map(|tablet| tablet.id).collect();
        let count = tablets.len();
        let call = |tablet| call_tablet(&*self.tablets, &self.clock, tablet, TabletCall::SyncStatus(true));
        let calls = stream::iter(tablets).map(call).buffer_unordered(TABLET_CALLS_MAX);
        let timeout = self.catalog.allow_for_delay(SURVEY_TIMEOUT);
        let results: Vec<Result<TabletSync>> = calls.take_until(tokio::time::sleep(timeout)).collect().await;
        let responses = results.iter().flatten();
        state.has_rows = any_tablet(count, responses.clone().map(|tablet| tablet.has_rows));
        // A tablet with an old schema may have a raise ahead of it.
        let current = responses.filter(|tablet| tablet.schema_revision >= table.revision);
        state.has_raise = any_tablet(count, current.filter_map(|tablet| tablet.has_raise));
        state
    }

    /// Handles [`crate::PeerCall::JoinRound`]. Returns once the tablets have frozen.
    pub(crate) async fn on_join_round(&self, from: &RegionIdentity, request: JoinRequest) -> Result<wire::MemberState> {
        self.catalog.read_barrier().await?;
        let view = self.catalog.view();
        check_peer(&view, from)?;
        let plan = RoundPlan::from_json(&request.plan)?;
        self.check_members(&view, from, &request.table, &plan).await?;
        let families = TableFamilies::decode(&request.families)?;
        if let Some(table) = view.table(&request.table)
            && !table.has_joined(request.round)?
        {
            check_planner(&plan, &view.region_name, &from.name, &table.name)?;
            self.adopt_families(&view, table, &from.name, &families, &plan).await?;
        }
        let split_at = request.split_at;
        let join = Command::JoinRound {
            table: request.table.clone(),
            round: request.round,
            plan: Box::new(plan),
            create: Some(NewTable { families, split_at }),
        };
        self.catalog.execute(join).await?;
        let table = self.catalog.view().table_or_error(&request.table)?.id;
        self.push_schema(table, self.timeout).await?;
        self.respond(&request.table).await
    }

    /// INV-65: a plan must not link the table with a region that lacks the grant. Nor may it bind a region to
    /// another cluster on the caller's word, because that expires the region's links of all tables.
    async fn check_members(
        &self,
        view: &CatalogView,
        from: &RegionIdentity,
        table: &str,
        plan: &RoundPlan,
    ) -> Result<()> {
        if !self.grants.are_enforced() {
            return Ok(());
        }
        for member in &plan.members {
            if member.name == view.region_name {
                continue;
            }
            self.grants.check(&member.name, table)?;
            let peer = view.peer_or_error(&member.name)?;
            if peer.cluster_id.as_ref() == Some(&member.cluster_id) {
                continue;
            }
            let (link, here) = (self.peers.link(peer), RegionIdentity::of(view));
            let found = if member.name == from.name {
                from.clone()
            } else {
                link.identify(here, FamilyQuery::default()).await?.region
            };
            if (found.region, &found.cluster_id) != (member.region, &member.cluster_id) {
                let (here, name) = (&view.region_name, &member.name);
                let message =
                    format!("the sync round names another cluster of {name} than the one that {here} reaches");
                return Err(
                    Error::new(ErrorKind::FailedPrecondition, Reason::PeerNotFound, message).action(format!(
                        "correct the addresses of {name} in region {here}: tidemark peer add"
                    )),
                );
            }
        }
        Ok(())
    }

    /// Merges the families of the calling region, if the round gives this one a new link with it.
    async fn adopt_families(
        &self,
        view: &CatalogView,
        table: &TableRecord,
        caller: &str,
        families: &TableFamilies,
        plan: &RoundPlan,
    ) -> Result<()> {
        let here = plan.member(&view.region_name);
        let Some(here) = here.filter(|here| !here.kept.contains_key(caller)) else {
            return Ok(());
        };
        let (ours, now) = (TableFamilies::of(table), Stamp::new(self.clock.now_ms(), view.region));
        let resync = plan.resync.then_some(now);
        let both = reconcile(&table.name, caller, families, &here.name, &ours, resync)?;
        if both.raises_retention() && !here.unlinks_first {
            let message = format!(
                "a TTL or a version limit has changed since the round was planned with {}",
                here.name
            );
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::SyncOutdated, message));
        }
        // A coordinator of release 0.2.0 makes such a plan for a copy that had no rows. With `SyncOutdated` it would
        // make the same plan for ever.
        if both.raises_retention() && plan.keeps_history {
            let message = format!(
                "{} must raise a TTL or a version limit, which needs a new history window",
                here.name
            );
            let action = format!("upgrade {caller} if it runs release 0.2.0, and repeat the resync there");
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::TableMismatch, message).action(action));
        }
        // The tombstone of a raise must stay here. Without peers it enters no feed, and the freeze purges it.
        for (peer, link) in table.live_links().filter(|_| here.unlinks_first) {
            let change = LinkChange::MarkIncomplete { link: link.link };
            self.set_link(&table.name, peer, change).await?;
        }
        let merge = Command::MergeFamilies {
            table: table.id,
            families: both.member.families,
            mode: MergeMode::Newest,
        };
        self.catalog.execute(merge).await?;
        if !here.unlinks_first {
            return Ok(());
        }
        let revision = self.catalog.view().table_or_error(&table.name)?.revision;
        self.push_schema(table.id, self.timeout).await?;
        let tablets: Vec<TabletSync> = self.tablet_syncs(view, table.id).try_collect().await?;
        if tablets.iter().all(|tablet| tablet.purgeable_revision >= revision) {
            return Ok(());
        }
        let message = format!(
            "a recent verification still holds back garbage collection in {}",
            here.name
        );
        Err(Error::unavailable(Reason::SyncPending, message, Duration::from_secs(1)))
    }

    /// The [`MemberState`] of this region.
    async fn respond(&self, table: &str) -> Result<wire::MemberState> {
        let view = self.catalog.view();
        let mut state = MemberState::of(&view, table);
        if let Some(table) = view.table(table)
            && let Some(round) = table.sync.as_ref().filter(|round| round.phase == SyncPhase::Freezing)
        {
            state.had_rows = self.had_rows(&view, table.id, round.id).await.ok().flatten();
        }
        Ok(state.into_wire())
    }

    /// Whether any tablet had rows when it froze for `round`; `None` until all have frozen.
    pub(crate) async fn had_rows(&self, view: &CatalogView, table: TableId, round: u64) -> Result<Option<bool>> {
        let all: Vec<TabletSync> = self.tablet_syncs(view, table).try_collect().await?;
        let frozen = all.iter().all(|tablet| tablet.round == round);
        Ok(frozen.then(|| all.iter().any(|tablet| tablet.had_rows)))
    }

    pub(crate) fn tablet_syncs(
        &self,
        view: &CatalogView,
        table: TableId,
    ) -> impl Stream<Item = Result<TabletSync>> + Send + use<'_> {
        let tablets: Vec<_> = view.tablets_of(table).map(|tablet| tablet.id).collect();
        let call = |tablet| call_tablet(&*self.tablets, &self.clock, tablet, TabletCall::SyncStatus(false));
        stream::iter(tablets).map(call).buffered(TABLET_CALLS_MAX)
    }
}
