//! The operator's commands on a table's automatic failover (R27).

use super::{Inner, Replicator};
use crate::dr::owned;
use crate::dr::status::report::link_facts;
use crate::witness::Progress;
use crate::witness::driver::Driver;
use futures::FutureExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::shell::quote;
use tidemark_base::{Error, ErrorKind, Hlc, Reason, Result, TableId};
use tidemark_catalog::{Impairment, Phase, Witness, WriteStop};
use tidemark_proto::v1::SetWitnessRequest;
use tidemark_runtime::Tasks;

impl Replicator {
    /// Tests a witness and gives it to a table, or removes the table's witness. The owner must respond.
    ///
    /// Errors: WITNESS_UNUSABLE, NOT_REPLICATED, PEER_UNREACHABLE, REQUEST_INVALID.
    pub async fn set_witness(&self, request: &SetWitnessRequest) -> Result<()> {
        self.check_address()?;
        let (inner, table) = (&self.inner, &request.table);
        inner.owners.refresh(table).await?;
        let view = inner.catalog.view();
        let (record, ours) = owned(&view, table)?;
        if request.url.is_empty() {
            return inner.owners.set_witness(table, None).await;
        }
        let regions = record.links.keys().chain([&view.region_name]).map(String::as_str);
        let others: Vec<&str> = regions.filter(|region| *region != ours.owner_name).collect();
        let standby = match (&request.standby[..], &others[..]) {
            (named, _) if others.contains(&named) => named,
            // The roles swap, so the same command works after a change of owner, and for tables with different owners.
            (named, [only]) if named.is_empty() || named == ours.owner_name => only,
            _ => {
                let message = format!(
                    "{} owns table {table}, so the standby must be one of: {}",
                    ours.owner_name,
                    others.join(", ")
                );
                return Err(Error::invalid(Reason::RequestInvalid, message).action("name it with --standby"));
            }
        };
        let random = inner.admin.rng_source.next_u64();
        let store = Witness {
            url: request.url.clone(),
            store_id: inner.protector.stores.set_up(&request.url, random).await?,
            regions: Default::default(),
        };
        let witness = store.between(&ours.owner_name, standby);
        inner.owners.set_witness(table, Some(witness)).await
    }

    /// Gives a table without a witness the one that this region and `peer` have most recently been given.
    pub(super) async fn inherit_witness(&self, table: &str, peer: &str) -> Result<()> {
        let view = self.inner.catalog.view();
        let (record, ours) = owned(&view, table)?;
        let pair = [&view.region_name[..], peer];
        let others = view.tables.values().filter_map(|other| {
            let theirs = other.owner()?;
            let witness = theirs.witness.as_ref()?;
            let is_of_pair = pair.iter().all(|region| witness.partner(region).is_some());
            is_of_pair.then_some((theirs.witness_version, witness))
        });
        match others.max() {
            Some((_, witness)) if record.witness().is_none() && witness.partner(&ours.owner_name).is_some() => {
                let inherited = self.inner.owners.set_witness(table, Some(witness.clone())).await;
                inherited.map_err(|error| {
                    let message = format!("the table is replicated, but has no witness: {}", error.message());
                    Error::new(error.kind(), error.reason(), message)
                        .action(format!("tidemark dr witness {table} --at {}", quote(&witness.url)))
                })
            }
            _ => Ok(()),
        }
    }

    /// For a drill: makes this region, the owner of a protected table, ship everything and act as if it had failed.
    pub async fn yield_table(&self, table: &str) -> Result<()> {
        let view = self.inner.catalog.view();
        let record = view.table_or_error(table)?;
        match record.phase() {
            Phase::Yielding | Phase::Yielded => Ok(()),
            Phase::Bounded => {
                let change = record.protection_now().enter(Phase::Yielding, "a drill is in progress");
                self.inner.owners.change_protection(record.id, change).await
            }
            _ => {
                let message = format!("table {table} is not protected by automatic failover now");
                Err(
                    Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message)
                        .action(format!("see: tidemark dr status {table}")),
                )
            }
        }
    }

    /// Records which tables this region cannot write, as far as this node sees, and why. A standby takes them over.
    pub fn set_unwritable(&self, tables: BTreeMap<TableId, Impairment>) {
        *self.inner.owners.unwritable.lock() = tables;
    }

    /// The tables with a witness whose writes have stopped until an operator acts, as far as this node sees.
    pub fn stopped_writes(&self) -> Vec<WriteStop> {
        self.inner.protector.stopped_writes.lock().clone()
    }

    async fn progress(&self, table: &str, peer: &str) -> Option<Progress> {
        let started_ms = self.inner.clock.now_ms();
        let (links, reports) = tokio::join!(self.status(Some(table), false), self.inner.reports());
        let link = links.ok()?.into_iter().find(|link| link.peer == peer)?;
        // Not the link's watermark: that also uses what the nodes remember, so it goes back when they restart.
        let mut stored: BTreeMap<u64, u64> = BTreeMap::new();
        for tablet in reports.iter().flat_map(|report| &report.incoming) {
            if tablet.peer == peer {
                let hlc = stored.entry(tablet.tablet).or_default();
                *hlc = tablet.complete_hlc.max(*hlc);
            }
        }
        let view = self.inner.catalog.view();
        let tablets = view.tablets_of(view.table(table)?.id);
        let stored: Option<Vec<u64>> = tablets.map(|tablet| stored.get(&tablet.id.0).copied()).collect();
        Some(Progress {
            durable_ms: stored.and_then(|stored| latest_ms(&stored)),
            complete_through_ms: link_facts("", &link, started_ms).complete_through_ms,
            rows_shipped: (link.lag_exact && link.lag_ms == 0).then_some(link.rows_shipped),
        })
    }
}

/// Returns the latest of the watermarks, in milliseconds. The least would not do: the watermark of an idle tablet
/// stands still, and would hide what the other tablets have lost.
fn latest_ms(watermarks: &[u64]) -> Option<u64> {
    watermarks.iter().map(|hlc| Hlc(*hlc).ms()).max()
}

/// Starts the task that renews leases and takes over.
pub(super) fn spawn(inner: &Arc<Inner>, tasks: &Tasks) {
    let (protector, weak, stop) = (inner.protector.clone(), Arc::downgrade(inner), inner.stop.clone());
    let watermark = move |table: String, peer: String| {
        let weak = weak.clone();
        async move { Replicator { inner: weak.upgrade()? }.progress(&table, &peer).await }.boxed()
    };
    tasks.spawn("automatic-failover", async move {
        stop.run_until_cancelled(Driver::new(&protector, &watermark).run())
            .await;
    });
}
