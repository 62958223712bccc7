//! Enables, disables, pauses and resumes replication of a table on an operator's request.
//!
//! Every step of enabling is idempotent, so the operator simply reruns the command after a crash:
//!
//! ```text
//! this region                                       peer region
//! 0  peer registered? ───────── identify ─────────> is the caller registered, and not bound to another cluster?
//! 1  no link yet ────────────── dry run ──────────> validates and compares families; changes nothing
//! 2  link PREPARING: the schema names the peer.
//!    Each tablet accepts it only while empty,
//!    checked at apply, so no write can race it.
//!    From now on the feed is written.
//! 3  ────────────────────────── prepare ──────────> steps 1 and 2 there, then ENABLED with our table ID
//! 4  add families that only the peer has
//! 5  link ENABLED with the peer's table ID; streams start
//! ```
//! If step 2 or 3 is rejected, the call that created the link rolls it back, and the peer rolls back its own side. An
//! unknown outcome is not rolled back, because the peer may already be enabled: the link stays PREPARING until the
//! operator retries or disables it. A rejected retry is not rolled back either, because the feed may hold writes by
//! then.

use crate::link::prepare::plan_local_families;
use crate::link::schema_sync::push_schema;
use crate::protocol::{
    FamilyQuery, PeerConnector, PeerFamily, PeerLink, PrepareTable, Prepared, RegionIdentity, ReleaseTable,
    TabletAccess,
};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::{Catalog, CatalogView, Command, FamilyRecord, LinkChange, LinkState, PeerRecord, TableRecord};
use tidemark_runtime::{RngSource, SharedClock};

/// The result of enabling replication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Enabled {
    /// The table was created at the peer.
    pub created_at_peer: bool,
    /// Families that were added at the peer.
    pub families_added: Vec<String>,
    /// Families that were added here, because the peer has them.
    pub families_added_here: Vec<String>,
    /// The links that the table's mesh still lacks, each with the command that adds it.
    pub warnings: Vec<String>,
}

/// Dependencies of the link operations, on both the calling and the called side.
pub(crate) struct LinkAdmin {
    pub(crate) catalog: Catalog,
    pub(crate) tablets: Arc<dyn TabletAccess>,
    pub(crate) peers: Arc<dyn PeerConnector>,
    pub(crate) clock: SharedClock,
    pub(crate) rng_source: RngSource,
    pub(crate) timeout: Duration,
}

impl LinkAdmin {
    /// Enables replication of `table` with `peer` by the steps in the module documentation.
    pub(crate) async fn enable(&self, table: &str, peer: &str) -> Result<Enabled> {
        let view = self.catalog.view();
        let record = view.table_or_error(table)?;
        let peer = known_peer(&view, peer)?;
        let cluster_id = check_identity(&view, peer, &*self.peers.link(peer)).await?;
        let peer = &self.bind(peer, &cluster_id).await?;
        let link = self.peers.link(peer);
        let prepare = |dry_run| prepare_request(&view, record, dry_run);
        let state = record.links.get(&peer.name).map(|link| link.state);
        let mut result = Prepared::default();
        match state {
            None => {
                self.check_empty(record, &peer.name)?;
                result = match link.prepare_table(prepare(true)).await {
                    // The peer enabled the link from its side concurrently.
                    Err(error) if error.reason() == Reason::LinkStale && self.is_linked(table, &peer.name) => {
                        return Box::pin(self.enable(table, &peer.name)).await;
                    }
                    response => response?,
                };
                plan_local_families(&view, record, &peer.name, peer.region, &result)?;
            }
            // The link is enabled here, so it must be enabled at the peer too, which then fails the dry run with
            // LINK_STALE.
            Some(LinkState::Enabled) => match link.prepare_table(prepare(true)).await {
                Err(error) if error.reason() == Reason::LinkStale => {}
                Err(error) if error.reason() != Reason::TableNotEmpty => return Err(error),
                // The peer has the table but no enabled link; it may still be PREPARING. Its own enable either finishes
                // or reports the next step. Removing the link here would discard a feed that the peer needs.
                Ok(found) if found.table_id.is_some() => {
                    let (local, remote) = (&view.region_name, &peer.name);
                    let action = format!("run in region {remote}: tidemark replication enable {table} --peer {local}");
                    return Err(stale(table, local, remote).action(action));
                }
                _ => return Err(stale(table, &view.region_name, &peer.name)),
            },
            Some(LinkState::Preparing) => {}
        }
        if state != Some(LinkState::Enabled) {
            self.prepare_link(table, record.id, &peer.name, state).await?;
        }
        match link.prepare_table(prepare(false)).await {
            Ok(prepared) => result = merge(result, prepared),
            Err(error) => return Err(self.on_prepare_failed(record, peer, state, error).await),
        }
        let families_added_here = self.finish(table, peer, &result).await?;
        tracing::info!(table, peer = peer.name, "replication enabled");
        Ok(Enabled {
            created_at_peer: result.created,
            families_added: result.families_added,
            families_added_here,
            warnings: Vec::new(),
        })
    }

    /// INV-45: binds the peer to its cluster before the first link is created. Returns the bound record.
    pub(crate) async fn bind(&self, peer: &PeerRecord, cluster_id: &str) -> Result<PeerRecord> {
        if peer.cluster_id.is_none() {
            let (name, cluster_id) = (peer.name.clone(), cluster_id.to_owned());
            self.catalog.execute(Command::BindPeer { name, cluster_id }).await?;
        }
        let cluster_id = Some(cluster_id.to_owned());
        Ok(PeerRecord {
            cluster_id,
            ..peer.clone()
        })
    }

    fn is_linked(&self, table: &str, peer: &str) -> bool {
        let view = self.catalog.view();
        view.table(table).is_some_and(|table| table.links.contains_key(peer))
    }

    /// Runs steps 4 and 5. Returns the families that were added here.
    async fn finish(&self, table: &str, peer: &PeerRecord, result: &Prepared) -> Result<Vec<String>> {
        let peer_table = result
            .table_id
            .ok_or_else(|| Error::internal("the peer prepared the table but returned no table ID"))?;
        let view = self.catalog.view();
        let record = view.table_or_error(table)?;
        let request = plan_local_families(&view, record, &peer.name, peer.region, result)?;
        let added: Vec<String> = request.families.iter().map(|family| family.name.clone()).collect();
        if !added.is_empty() {
            self.add_families(&request.table, &request.families).await?;
            // Push the schema first: rows of these families would be quarantined at a tablet that lacks them.
            if let Err(error) = self.push(record.id).await {
                tracing::info!(table, %error, "the peer's families have not reached every tablet yet");
            }
        }
        self.merge_generations(table, &result.next_generations, &result.dropped_typed)
            .await?;
        self.set_link(table, &peer.name, LinkChange::Enable { peer_table })
            .await?;
        Ok(added)
    }

    async fn on_prepare_failed(
        &self,
        table: &TableRecord,
        peer: &PeerRecord,
        state: Option<LinkState>,
        error: Error,
    ) -> Error {
        if is_rejection(&error) && state.is_none() {
            self.roll_back(table.id, &table.name, &peer.name).await;
            return error;
        }
        with_retry_action(&table.name, &peer.name, error)
    }

    /// Sets the link to PREPARING and pushes the schema that names the peer to every tablet.
    ///
    /// If a tablet rejects it, the link is rolled back, but only if this call created it (`state` is `None`). The feed
    /// of an earlier call may already hold writes.
    pub(crate) async fn prepare_link(
        &self,
        table: &str,
        id: TableId,
        peer: &str,
        state: Option<LinkState>,
    ) -> Result<()> {
        self.set_link(table, peer, LinkChange::Prepare).await?;
        let Err(error) = self.push(id).await else {
            return Ok(());
        };
        let rolled_back = is_rejection(&error) && state.is_none();
        if rolled_back {
            self.roll_back(id, table, peer).await;
        }
        Err(match error.reason() {
            Reason::TableNotEmpty => not_empty(table, &self.catalog.view().region_name),
            _ if rolled_back => error,
            _ => with_retry_action(table, peer, error),
        })
    }

    /// Removes a link, best effort. Background schema sync updates the tablets that are not reached now.
    pub(crate) async fn roll_back(&self, id: TableId, table: &str, peer: &str) {
        if let Err(error) = self.set_link(table, peer, LinkChange::Remove).await {
            tracing::warn!(table, peer, %error, "link rollback failed; disable replication manually");
            return;
        }
        let short = self.timeout.min(Duration::from_secs(2));
        if let Err(error) = self.push_with_timeout(id, short).await {
            tracing::info!(table, peer, %error, "link removal has not reached every tablet yet");
        }
    }

    async fn push(&self, table: TableId) -> Result<usize> {
        self.push_with_timeout(table, self.timeout).await
    }

    /// Pushes the current schema to the table's tablets.
    ///
    /// Every push requires empty tablets, even one that only removes a link. The schema may name a link that a
    /// concurrent call has just created. If a non-empty tablet accepted it, that call would assume the tablet was
    /// empty, and its rows would never be shipped. The check does not apply to links that a tablet already has.
    async fn push_with_timeout(&self, table: TableId, timeout: Duration) -> Result<usize> {
        push_schema(
            &self.catalog,
            &self.tablets,
            &self.clock,
            &self.rng_source,
            table,
            timeout,
        )
        .await
    }

    pub(crate) async fn set_link(&self, table: &str, peer: &str, change: LinkChange) -> Result<()> {
        let (table, peer) = (table.to_owned(), peer.to_owned());
        self.catalog
            .execute(Command::SetLink { table, peer, change })
            .await
            .map(|_| ())
    }

    /// Fails early if a local replica has rows. The authoritative check is the tablet's, at apply.
    pub(crate) fn check_empty(&self, table: &TableRecord, peer: &str) -> Result<()> {
        let view = self.catalog.view();
        let rows = self
            .tablets
            .local()
            .into_iter()
            .any(|tablet| tablet.descriptor().table == table.id && tablet.replication_state().rows_applied > 0);
        match rows && !table.links.contains_key(peer) {
            true => Err(not_empty(&table.name, &view.region_name)),
            false => Ok(()),
        }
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
        self.release(record, &peer.name).await
    }

    /// Removes the link in this region and pushes the schema to the tablets.
    pub(crate) async fn release(&self, table: &TableRecord, peer: &str) -> Result<()> {
        self.set_link(&table.name, peer, LinkChange::Remove).await?;
        if let Err(error) = self
            .push_with_timeout(table.id, self.timeout.min(Duration::from_secs(5)))
            .await
        {
            tracing::info!(table = table.name, peer, %error, "link removal has not reached every tablet yet");
        }
        tracing::info!(table = table.name, peer, "replication disabled");
        Ok(())
    }
}

fn known_peer<'a>(view: &'a CatalogView, peer: &str) -> Result<&'a PeerRecord> {
    view.peers.get(peer).ok_or_else(|| {
        Error::new(
            ErrorKind::FailedPrecondition,
            Reason::PeerNotFound,
            format!("region {} has no peer of that name", view.region_name),
        )
        .object(format!("peer {peer}"))
        .action(format!(
            "register it: tidemark peer add {peer} --region-id ID --addresses HOST:PORT"
        ))
    })
}

/// Checks that the peer is the registered one, and that it has registered this region. Returns its cluster ID.
async fn check_identity(view: &CatalogView, peer: &PeerRecord, link: &dyn PeerLink) -> Result<String> {
    let us = RegionIdentity::of(view);
    let response = link.identify(us.clone(), FamilyQuery::default()).await?;
    let reject = |reason: Reason, why: String, action: String| {
        Err(Error::new(ErrorKind::FailedPrecondition, reason, why)
            .object(format!("peer {}", peer.name))
            .action(action))
    };
    if response.region.name != peer.name || response.region.region != peer.region {
        let why = format!(
            "{} belongs to region {} (ID {}), but is registered here as {} (ID {})",
            peer.addresses.join(","),
            response.region.name,
            response.region.region.0,
            peer.name,
            peer.region.0
        );
        let action = format!(
            "correct the peer: tidemark peer remove {}, then tidemark peer add {} --region-id {} --addresses {}",
            peer.name,
            response.region.name,
            response.region.region.0,
            peer.addresses.join(",")
        );
        return reject(Reason::PeerMismatch, why, action);
    }
    peer.check_cluster(&response.region.cluster_id)?;
    if !response.knows_caller {
        let addresses: Vec<&str> = view.nodes.values().map(|node| node.address.as_str()).collect();
        let addresses = match addresses.is_empty() {
            true => "HOST:PORT".to_owned(),
            false => addresses.join(","),
        };
        let why = format!(
            "{} has not registered region {} (ID {}), or knows another cluster by that name",
            peer.name, us.name, us.region.0
        );
        let action = format!(
            "run in region {}: tidemark peer add {} --region-id {} --addresses {addresses}",
            peer.name, us.name, us.region.0
        );
        return reject(Reason::NotRegisteredAtPeer, why, action);
    }
    Ok(response.region.cluster_id)
}

fn prepare_request(view: &CatalogView, table: &TableRecord, dry_run: bool) -> PrepareTable {
    let families = table.families.iter().map(peer_family);
    PrepareTable {
        from: RegionIdentity::of(view),
        table: table.name.clone(),
        table_id: table.id,
        families: families.collect(),
        split_at: view
            .tablets_of(table.id)
            .map(|tablet| tablet.range.start.clone())
            .filter(|start| !start.is_empty())
            .collect(),
        max_future_micros: table.max_future_micros,
        dry_run,
        next_generations: table.next_generations.clone(),
        dropped_typed: table.dropped_typed.clone(),
    }
}

/// Describes a family for a peer.
pub(crate) fn peer_family(family: &FamilyRecord) -> PeerFamily {
    PeerFamily {
        types: family.settings.types.clone(),
        name: family.settings.name.clone(),
        id: family.settings.id,
        generation: family.generation,
        ttl_micros: family.settings.ttl_micros,
        max_versions: family.settings.max_versions,
        compression: family.settings.compression,
        layout: family.settings.layout,
    }
}

/// True for a definite rejection. After any other error the step may have succeeded, or may still succeed.
/// `AlreadyExists` is not definite: a concurrent call won the race, and a retry will see its result.
fn is_rejection(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::FailedPrecondition | ErrorKind::InvalidArgument | ErrorKind::NotFound | ErrorKind::Unsupported
    )
}

/// Adds the retry instruction to an error that left the link PREPARING.
fn with_retry_action(table: &str, peer: &str, error: Error) -> Error {
    let retry = format!("retry (no writes are lost meanwhile): tidemark replication enable {table} --peer {peer}");
    let action = match (error.reason(), error.next_action()) {
        (_, "") => retry,
        // Rows at the peer block a link that already exists here, so the usual advice (use a new table) does not apply.
        (Reason::TableNotEmpty, _) => {
            format!("drop the table in the peer region (tidemark export {table} saves its rows); then {retry}")
        }
        (_, action) => format!("{action}; then {retry}"),
    };
    error.action(action)
}

/// Combines the results of the dry run and the real call, which may be a retry that had nothing left to do.
fn merge(planned: Prepared, done: Prepared) -> Prepared {
    let mut families_added = done.families_added;
    for family in planned.families_added {
        if !families_added.contains(&family) {
            families_added.push(family);
        }
    }
    Prepared {
        created: planned.created || done.created,
        families_added,
        // The real call has the current values.
        families_missing: done.families_missing,
        table_id: done.table_id,
        next_generations: done.next_generations,
        dropped_typed: done.dropped_typed,
    }
}

/// The error when `local` has an enabled link and `other` has none. The link is left over from an earlier table of that
/// name, and its watermarks describe rows that `other` may no longer have.
pub(crate) fn stale(table: &str, local: &str, other: &str) -> Error {
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::LinkStale,
        format!("region {local} replicates table {table} with {other}, but {other} has no enabled link for it"),
    )
    .object(format!("table {table}"))
    .action(format!(
        "run in region {local}: tidemark replication disable {table} --peer {other} --local-only"
    ))
}

/// The error for enabling replication on a non-empty table.
pub(crate) fn not_empty(table: &str, region: &str) -> Error {
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::TableNotEmpty,
        format!("table {table} in region {region} has rows or tombstones; only an empty table can be replicated"),
    )
    .object(format!("table {table}"))
    // Do not advise "export, drop, create, import" under the same name: writes between the export and the drop would be
    // lost, and a table in use would have rows again before replication is enabled.
    .action(format!(
        "create a table with another name, enable replication while it is empty, and move the writers to it; \
         then copy the rows you need (tidemark export {table}, tidemark import) and drop this table"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rolling back the link on this error would discard the writes in its feed.
    #[test]
    fn already_exists_is_not_a_definite_rejection() {
        assert!(!is_rejection(&Error::new(
            ErrorKind::AlreadyExists,
            Reason::FamilyExists,
            "m"
        )));
        assert!(is_rejection(&Error::new(
            ErrorKind::FailedPrecondition,
            Reason::FamilyMismatch,
            "m"
        )));
    }
}
