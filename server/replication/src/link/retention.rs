//! Drops a family, or changes a TTL or a version limit, in all regions of a table at once (INV-97, ADR 63).
//!
//! ```text
//! east                                           every linked region
//! check ─────── SyncRetention, empty scope ────> calls back, and reaches all its tablets
//! commit
//! complete ──── SyncRetention, the scope ──────> calls back, commits, and gives the schema to its tablets
//! ```
//!
//! Only the running command makes the second call. If it fails, the regions differ until an operator decides, because
//! a region that applied the change later could delete what has been written or kept meanwhile.

use crate::call::PeerCall;
use crate::dr::DRILL_FAMILY;
use crate::link::admin::LinkAdmin;
use crate::link::drift::sends_schema;
use crate::link::round::MemberState;
use crate::peer_check::{check_peer, known_peer};
use crate::protocol::RegionIdentity;
use futures::future::{join, join_all, try_join, try_join_all};
use std::time::Duration;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result};
use tidemark_catalog::{
    CatalogView, Command, CommandOutput, FamilyChange, FamilyRecord, MergeMode, RetentionScope, SchemaChange, Stamp,
    TableFamilies, TableRecord,
};
use tidemark_proto::replication::{self as wire, RetentionRequest, StatusRequest};

/// How long after one region another may still raise a TTL. Its tombstone deletes what expired in between (R10).
pub(crate) const RAISE_DELAY_MS_MAX: u64 = 60_000;
/// How long the regions may take to pass the check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// How long they may take to apply a change. Both timeouts together stay below a client's default deadline.
const APPLY_TIMEOUT: Duration = Duration::from_secs(12);
/// Delay between two attempts to apply a change.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A region of release 0.3.0 would report the probes of a drill as a gap to the readers of its change stream.
fn check_drop_of_probes(table: &TableRecord, drop: &[String]) -> Result<()> {
    let may_have_old_readers = table.changes_micros > 0 && table.versions.shared < ClusterVersion::SAFE_DEFAULTS;
    if !may_have_old_readers || !drop.iter().any(|family| family == DRILL_FAMILY) {
        return Ok(());
    }
    let message = format!("dropping {DRILL_FAMILY} during the upgrade would cause a gap in the change stream");
    Err(refusal(Reason::InUse, message).action("first run in every region: tidemark cluster finalize"))
}

impl LinkAdmin {
    /// See [`crate::Replicator::alter_table`]. `address_check` says whether this node may call the peers.
    pub(crate) async fn alter_table(&self, command: Command, address_check: Result<()>) -> Result<CommandOutput> {
        let Command::AlterTable { name, set, drop, .. } = &command else {
            return Err(Error::internal("the command does not alter a table"));
        };
        let scope = RetentionScope::of(set, drop);
        if !scope.is_empty() {
            self.catalog.read_barrier().await?;
        }
        let view = self.catalog.view();
        if let Some(table) = view.table(name) {
            table.check_keeps_versions(set)?;
            check_drop_of_probes(table, drop)?;
        }
        let needs_peers = |table: &&TableRecord| !scope.is_empty() && table.live_links().next().is_some();
        let Some(table) = view.table(name).filter(needs_peers) else {
            return self.catalog.execute(command).await;
        };
        table.check_keeps_history(set, drop)?;
        address_check?;
        let check = RetentionRequest {
            table: table.name.clone(),
            epoch: epoch_of(table),
            ..RetentionRequest::default()
        };
        self.check_regions(&view, table, set, drop, &check).await?;
        let output = self.catalog.execute(command).await?;
        let apply = RetentionRequest {
            drop: scope.drop.clone(),
            ttl: scope.ttl.clone(),
            max_versions: scope.max_versions.clone(),
            ..check
        };
        let peers = table.live_links().map(|(peer, _)| self.apply_in(peer, &apply, &scope));
        let here = within(APPLY_TIMEOUT, self.push_schema(table.id, APPLY_TIMEOUT));
        let (here, peers) = join(here, join_all(peers)).await;
        let regions = table.live_links().map(|(peer, _)| peer).zip(peers);
        for (region, result) in regions.chain([(&view.region_name, here)]) {
            result.map_err(|error| unfinished(&table.name, &view.region_name, region, &error))?;
        }
        Ok(output)
    }

    /// Fails unless every region can apply a change now, and `set` deletes nothing that one of them has kept.
    async fn check_regions(
        &self,
        view: &CatalogView,
        table: &TableRecord,
        set: &[FamilyChange],
        drop: &[String],
        request: &RetentionRequest,
    ) -> Result<()> {
        let name = &table.name;
        if let Some((peer, _)) = table.live_links().find(|(_, link)| link.paused) {
            let message = format!("this change needs all regions of table {name}, and the link with {peer} is paused");
            let action = format!("resume it first: tidemark replication resume {name} --peer {peer}");
            return Err(refusal(Reason::PeerUnreachable, message).action(action));
        }
        let peers = table.live_links().map(|(peer, link)| async move {
            let state = if link.carries_schema() {
                within(self.check_timeout(), self.sync_retention(peer, request)).await
            } else {
                Err(refusal(Reason::LinkBroken, "the link is not established".to_owned()))
            };
            state.map_err(|error| absent(name, peer, &error))
        });
        let here = within(self.check_timeout(), self.push_schema(table.id, self.check_timeout()));
        let ((), mut regions) = try_join(here, try_join_all(peers)).await?;
        regions.push(MemberState::of(view, name));
        // Another region may just have turned the history on.
        let tables = regions.iter().filter_map(|region| region.table.as_ref());
        let newest = tables.max_by_key(|table| table.history_stamp).unwrap_or(table);
        newest.check_keeps_history(set, drop)?;
        newest.check_keeps_versions(set)?;
        set.iter()
            .try_for_each(|change| check_raise(name, change, &regions, self.clock.now_ms()))
    }

    /// Returns once `peer` and its tablets have this region's values within `scope`.
    async fn apply_in(&self, peer: &str, request: &RetentionRequest, scope: &RetentionScope) -> Result<()> {
        let attempts = async {
            loop {
                match self.sync_retention(peer, request).await {
                    Err(error) if error.kind() != ErrorKind::FailedPrecondition => {
                        tracing::debug!(table = request.table, peer, %error, "cannot change the retention yet");
                    }
                    result => return result,
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let theirs = families_of(&within(APPLY_TIMEOUT, attempts).await?)?;
        let ours = TableFamilies::of(self.catalog.view().table_or_error(&request.table)?);
        let lacking = ours.retention_lacking_in(&theirs);
        if lacking.iter().any(|change| scope.covers(change)) {
            Err(refusal(
                Reason::TableMismatch,
                "another command has changed the same setting".to_owned(),
            ))
        } else {
            Ok(())
        }
    }

    fn check_timeout(&self) -> Duration {
        self.catalog.allow_for_delay(CHECK_TIMEOUT)
    }

    async fn sync_retention(&self, peer: &str, request: &RetentionRequest) -> Result<MemberState> {
        let view = self.catalog.view();
        let call = PeerCall::SyncRetention(request.clone());
        self.ask(&view, known_peer(&view, peer)?, call).await
    }

    /// What `peer` has in its catalog now.
    pub(crate) async fn current_state(&self, peer: &str, table: &str) -> Result<MemberState> {
        let request = StatusRequest {
            table: table.to_owned(),
            linearizable: true,
            advance: false,
        };
        let view = self.catalog.view();
        let ask = self.ask(&view, known_peer(&view, peer)?, PeerCall::RoundStatus(request));
        within(self.check_timeout(), ask).await
    }

    /// Handles [`PeerCall::SyncRetention`].
    pub(crate) async fn on_sync_retention(
        &self,
        from: &RegionIdentity,
        request: RetentionRequest,
    ) -> Result<wire::MemberState> {
        check_peer(&self.catalog.view(), from)?;
        let (name, peer) = (&request.table, &from.name);
        let caller = self.current_state(peer, name).await.map_err(|error| {
            let message = format!("it cannot call {peer} back: {}", error.message());
            Error::unavailable(Reason::PeerUnreachable, message, RETRY_DELAY)
        })?;
        self.catalog.read_barrier().await?;
        let view = self.catalog.view();
        let table = view.table_or_error(name)?;
        let theirs = caller.link(&view.region_name).filter(|link| sends_schema(link));
        let link = table.links.get(peer).filter(|link| link.carries_schema());
        let Some(link) = link.filter(|link| theirs.is_some_and(|theirs| theirs.token == link.token)) else {
            return Err(refusal(
                Reason::LinkBroken,
                format!("it has no working link with {peer}"),
            ));
        };
        // A request that was delayed beyond a failover must not reach the new owner's writes.
        if epoch_of(table) > request.epoch {
            let message = "the table's owner has changed meanwhile".to_owned();
            return Err(refusal(Reason::OperationOutdated, message));
        }
        let scope = RetentionScope {
            drop: request.drop,
            ttl: request.ttl,
            max_versions: request.max_versions,
        };
        if !scope.is_empty() {
            let merge = Command::MergeFamilies {
                table: table.id,
                families: families_of(&caller)?,
                mode: MergeMode::OverLink {
                    peer: peer.clone(),
                    link: link.link,
                    scope,
                },
            };
            self.catalog.execute(merge).await?;
        }
        // The state is taken first, so that the tablets have at least what the response says.
        let state = MemberState::of(&self.catalog.view(), name);
        self.push_schema(table.id, self.check_timeout() / 2).await?;
        Ok(state.into_wire())
    }
}

/// Rejects a raise in a region that has been stricter than another. The tombstone or the limit entries of the stricter
/// setting would delete the cells that the other region has kept (R10, R11).
fn check_raise(table: &str, change: &FamilyChange, regions: &[MemberState], now_ms: u64) -> Result<()> {
    let all = regions.iter();
    let all: Vec<(&str, &FamilyRecord)> = all
        .filter_map(|region| Some((&region.name[..], region.table.as_ref()?.family(&change.name)?)))
        .collect();
    let ttl = |ttl: Option<i64>| ttl.unwrap_or(i64::MAX);
    let limit = |max: Option<u32>| max.unwrap_or(u32::MAX);
    // Finishing a raise is harmless: that of a limit at any time, that of a TTL only soon.
    let is_recent = |stamp: Stamp| now_ms.saturating_sub(stamp.ms) <= RAISE_DELAY_MS_MAX;
    for ((strict, low), (keeping, high)) in all.iter().flat_map(|one| all.iter().map(move |other| (one, other))) {
        let (family, lower, higher) = (change.name.clone(), &low.settings, &high.settings);
        let lowering = if let Some(new) = change.ttl_micros
            && ttl(lower.ttl_micros) < ttl(new).min(ttl(higher.ttl_micros))
            && !(high.stamps.ttl > low.stamps.ttl && is_recent(high.stamps.ttl))
        {
            let (from, to) = (higher.ttl_micros, lower.ttl_micros);
            SchemaChange::Ttl { family, from, to }
        } else if let Some(new) = change.max_versions
            && limit(lower.max_versions) < limit(new).min(limit(higher.max_versions))
            && high.stamps.max_versions <= low.stamps.max_versions
        {
            let (from, to) = (higher.max_versions, lower.max_versions);
            SchemaChange::MaxVersions { family, from, to }
        } else {
            continue;
        };
        let message = format!(
            "{strict} has already deleted cells of family {} that {keeping} has kept, and a raise would delete them \
             in {keeping} too",
            change.name
        );
        let action = format!(
            "to keep them, run in region {keeping}: tidemark replication resync {table} --peer {strict} --yes; to \
             delete them: tidemark table alter {table} --{lowering}; then repeat this command"
        );
        return Err(refusal(Reason::TableMismatch, message).action(action));
    }
    Ok(())
}

/// The families in another region's state, validated.
pub(crate) fn families_of(state: &MemberState) -> Result<TableFamilies> {
    let missing = || refusal(Reason::LinkMissing, format!("{} has no such table", state.name));
    TableFamilies::decode(&TableFamilies::of(state.table.as_ref().ok_or_else(missing)?).encode())
}

fn epoch_of(table: &TableRecord) -> u32 {
    table.owner().map_or(0, |ownership| ownership.epoch)
}

async fn within<T>(timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
        let message = format!("the region or one of its tablets did not respond within {timeout:?}");
        Err(Error::unavailable(Reason::PeerUnreachable, message, RETRY_DELAY))
    })
}

fn refusal(reason: Reason, message: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, reason, message)
}

fn absent(table: &str, peer: &str, error: &Error) -> Error {
    let message = format!(
        "dropping a family or changing a TTL or a version limit needs all regions of table {table}, and {peer} cannot \
         take part: {}; nothing was changed",
        error.message()
    );
    refusal(Reason::PeerUnreachable, message)
        .object(format!("peer {peer}"))
        .action(format!(
            "run it again when the link is healthy (see: tidemark replication status {table}); or continue without \
             {peer}: tidemark replication disable {table} --peer {peer} --local-only, repeat this command, and when \
             {peer} is back: tidemark replication resync {table} --peer {peer}"
        ))
}

fn unfinished(table: &str, here: &str, region: &str, error: &Error) -> Error {
    let message = format!(
        "table {table} was altered in {here}, but {region} has not confirmed the change: {}",
        error.message()
    );
    Error::new(ErrorKind::UnknownOutcome, Reason::TableMismatch, message)
        .object(format!("table {table}"))
        .action(format!(
            "see how to finish or undo it, once {region} responds: tidemark replication status {table}"
        ))
}
