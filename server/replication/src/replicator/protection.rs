//! The operator's commands on a table's automatic failover (R27).

use super::{Inner, Replicator};
use crate::dr::owned;
use crate::dr::status::report::link_facts;
use crate::witness::driver::Driver;
use futures::FutureExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId};
use tidemark_catalog::{OwnershipChange, TermChange, TermPhase, Witness};
use tidemark_proto::v1::SetWitnessRequest;
use tidemark_runtime::Tasks;

const LAG_MAX_MS_DEFAULT: u64 = 30_000;

impl Replicator {
    /// Tests a witness and gives it to a table, or removes the table's witness. The other regions follow on contact.
    ///
    /// Errors: WITNESS_UNUSABLE, NOT_REPLICATED, REQUEST_INVALID.
    pub async fn set_witness(&self, request: &SetWitnessRequest) -> Result<()> {
        self.check_address()?;
        let (inner, table) = (&self.inner, &request.table);
        inner.owners.refresh(table).await?;
        let view = inner.catalog.view();
        let (record, ours) = owned(&view, table)?;
        if request.url.is_empty() {
            return inner.owners.change(record.id, OwnershipChange::SetWitness(None)).await;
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
        let mut regions = [ours.owner_name.clone(), standby.to_owned()];
        regions.sort();
        let witness = Witness {
            store_id: inner
                .protector
                .stores
                .set_up(&request.url, inner.admin.rng_source.next_u64())
                .await?,
            url: request.url.clone(),
            regions,
            lag_max_ms: Some(request.max_lag_ms)
                .filter(|ms| *ms > 0)
                .unwrap_or(LAG_MAX_MS_DEFAULT),
        };
        inner
            .owners
            .change(record.id, OwnershipChange::SetWitness(Some(witness)))
            .await
    }

    /// For a drill: makes this region, the owner of a protected table, ship everything and act as if it had failed.
    pub async fn yield_table(&self, table: &str) -> Result<()> {
        let view = self.inner.catalog.view();
        let record = view.table_or_error(table)?;
        let may_yield = |phase| matches!(phase, TermPhase::Open | TermPhase::Yielding | TermPhase::Yielded);
        let term = record.term().filter(|term| may_yield(term.phase)).ok_or_else(|| {
            let message = format!("table {table} is not protected by automatic failover now");
            Error::new(ErrorKind::FailedPrecondition, Reason::OperationOutdated, message)
                .action(format!("see: tidemark dr status {table}"))
        })?;
        let change = TermChange::Advance(term.id, TermPhase::Yielding, "a drill is in progress".to_owned());
        self.inner.owners.change_term(record.id, change).await
    }

    /// Records which tables this region cannot write, as far as this node sees, and why. A standby takes them over.
    pub fn set_unwritable(&self, tables: BTreeMap<TableId, String>) {
        *self.inner.protector.unwritable.lock() = tables;
    }

    /// The time before which this region has all writes of `peer`.
    async fn complete_through_ms(&self, table: &str, peer: &str) -> Option<u64> {
        let started_ms = self.inner.clock.now_ms();
        let links = self.status(Some(table), false).await.ok()?;
        let link = links.iter().find(|link| link.peer == peer)?;
        Some(link_facts("", link, started_ms).complete_through_ms)
    }
}

/// Starts the task that renews leases and moves terms on.
pub(super) fn spawn(inner: &Arc<Inner>, tasks: &Tasks) {
    let (protector, weak, stop) = (inner.protector.clone(), Arc::downgrade(inner), inner.stop.clone());
    let watermark = move |table: String, peer: String| {
        let weak = weak.clone();
        async move {
            Replicator { inner: weak.upgrade()? }
                .complete_through_ms(&table, &peer)
                .await
        }
        .boxed()
    };
    tasks.spawn("automatic-failover", async move {
        stop.run_until_cancelled(Driver::new(&protector, &watermark).run())
            .await;
    });
}
