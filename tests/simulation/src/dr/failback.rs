//! Runs the procedure of `tidemark dr failback` after a forced failover, while the table's clients write.

use super::TABLE;
use super::late::read_entries;
use super::ledger::Ledger;
use super::operator::ensure_explicable;
use crate::control::Control;
use crate::site::{NODES, REGIONS, address};
use crate::sync;
use futures::future::LocalBoxFuture;
use tidemark_client::failback::{Event, Operator, Procedure, Route};
use tidemark_client::{Client, ProcedureError, ProcedureErrorKind, RegionEndpoints, ReviewList};

pub(crate) const FAILED_BACK: &str = "table returned by a failback";

pub(super) struct Failback<'a> {
    pub(super) links: &'a sync::Operator,
    pub(super) ledger: &'a Ledger,
    pub(super) control: &'a Control,
}

impl Failback<'_> {
    /// Repeats the failback until the table has no record of a failover. Returns whether it has moved the table: a
    /// switchover of the story may have removed the record before.
    pub(super) async fn run(&self) -> turmoil::Result<bool> {
        loop {
            let error = match self.attempt().await {
                Ok(has_moved) => {
                    self.control.mark(FAILED_BACK, has_moved);
                    return Ok(has_moved);
                }
                Err(error) => error,
            };
            tracing::info!(%error, "the failback failed");
            if error.kind == ProcedureErrorKind::RegionsDiffer {
                return Err(format!("INV-52: the failback reports: {error}").into());
            }
            self.links.pause(format!("the failback fails: {error}")).await;
            if let Some(request) = error.request {
                ensure_explicable(request)?;
            }
        }
    }

    async fn attempt(&self) -> Result<bool, ProcedureError> {
        let endpoints = |region: usize| {
            let addresses = (1..=NODES).map(|node| address(region, node));
            RegionEndpoints::new(Some(REGIONS[region].to_owned()), addresses)
        };
        let regions = (0..self.ledger.regions).map(endpoints);
        let procedure = Procedure::new(self, regions.collect());
        let mut selection = procedure.select(&[TABLE.to_owned()], false).await?;
        if let Some(doubt) = selection.doubts.pop() {
            return Err(ProcedureError::new(ProcedureErrorKind::Unavailable, doubt));
        }
        selection.tasks.retain(|task| task.record.is_some());
        let Some((task, outcome)) = procedure.execute(&selection.tasks, None).await.pop() else {
            return Ok(false);
        };
        let outcome = outcome?;
        tracing::info!(?outcome, "operator");
        Ok(task.to != task.owner)
    }
}

impl Operator for Failback<'_> {
    fn connect(&self, route: Route) -> LocalBoxFuture<'_, Result<Client, ProcedureError>> {
        let name = match route {
            Route::Configured(region) => region.name.unwrap_or_default(),
            Route::Registered(peer) => peer.name,
        };
        let region = REGIONS.iter().position(|known| *known == name);
        let client = self.links.clients[region.expect("all regions of a run have names")].clone();
        Box::pin(std::future::ready(Ok(client)))
    }

    fn save_late_writes<'a>(
        &'a self,
        _table: &'a str,
        region: &'a str,
        list: ReviewList,
    ) -> LocalBoxFuture<'a, Result<String, ProcedureError>> {
        Box::pin(async move {
            let writes = read_entries(list).await.map_err(ProcedureError::from);
            writes.map(|writes| {
                self.ledger.save_late_writes(region, writes);
                "the ledger".to_owned()
            })
        })
    }

    fn report(&self, table: &str, event: Event<'_>) {
        tracing::info!(table, ?event, "failback");
        self.control.awaits(format!("the failback of {table}: {event:?}"));
    }
}
