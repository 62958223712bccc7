//! Applies a write that depends on its row: atomically, and at most once.
//!
//! ```text
//! a plain increment or append        read_modify_write
//! a comparison, then puts, deletes   check_and_mutate
//! anything else                      until it is applied: read, resolve, mutate_if_unchanged
//! ```
//! The leader evaluates the first two, so they cannot starve. The third takes the row's lock in this gateway, and so
//! competes with one request of each other gateway, and with writes that take no lock.

use super::condition::Predicate;
use super::context::Context;
use super::encode::{self, now_ms};
use super::plain::still_expired;
use super::row_write::{Outcome, RowWrite};
use crate::catalog::MappedTable;
use crate::cell::Cell;
use crate::exception::{Class, Exception, Result};
use crate::limits::{CONFLICT_BACKOFF_MAX, CONFLICTS_MAX, EXPIRY_MARGINS_MS};
use std::sync::Arc;
use tidemark_client::{Reason, Row, RowMutation, Rule, Table, Unchanged};

/// One write, during its attempts.
struct Exact<'a> {
    context: Context<'a>,
    table: Arc<MappedTable>,
    /// Has the request ID.
    handle: Table,
    write: &'a RowWrite<'a>,
    has_nonce: bool,
}

enum Attempt {
    Done(Outcome),
    /// Another write has changed the cells that were read.
    Conflict,
    /// A put has expired on its way.
    Expired,
}

pub(super) async fn apply<'a>(
    context: Context<'a>,
    table: Arc<MappedTable>,
    write: &'a RowWrite<'a>,
) -> Result<Outcome> {
    let request_id = write.request_id(&table.name);
    let exact = Exact {
        context,
        handle: table
            .table
            .with_request_id(request_id.unwrap_or_else(rand::random).into()),
        table,
        write,
        has_nonce: request_id.is_some(),
    };
    if let Some(rules) = write.to_rules(&exact.table.families)? {
        exact.modify(rules).await
    } else if let Some(predicate) = write.to_predicate(&exact.table.families) {
        exact.check_and_mutate(predicate).await
    } else {
        exact.read_and_write().await
    }
}

impl Exact<'_> {
    async fn modify(&self, rules: Vec<Rule>) -> Result<Outcome> {
        let written = self
            .commit(Box::pin(self.handle.read_modify_write(&self.write.row, rules)))
            .await??;
        Ok(self.write.outcome(&self.to_cells(written.cells)?, None, now_ms()))
    }

    async fn check_and_mutate(&self, predicate: Predicate) -> Result<Outcome> {
        let row = &self.write.row;
        let mutation = encode::at_once(&self.table.families, row, self.write.cells(), now_ms())?.mutation;
        let (on_match, on_mismatch) = if predicate.holds_on_match {
            (mutation, RowMutation::new(row))
        } else {
            (RowMutation::new(row), mutation)
        };
        let request = self
            .handle
            .check_and_mutate(row, Some(predicate.filter), on_match, on_mismatch);
        let matched = self.commit(Box::pin(request)).await??;
        Ok(Outcome::without_result(matched == predicate.holds_on_match))
    }

    async fn read_and_write(mut self) -> Result<Outcome> {
        let (context, name) = (self.context, self.table.name.clone());
        let _lock = context
            .in_time(context.gateway.locks.lock(&name, &self.write.row))
            .await?;
        let (mut conflicts, mut expiries) = (0, 0);
        while conflicts < CONFLICTS_MAX {
            let margin_ms = EXPIRY_MARGINS_MS.get(expiries).ok_or_else(still_expired)?;
            match self.attempt(*margin_ms).await? {
                Attempt::Done(outcome) => return Ok(outcome),
                Attempt::Conflict => {
                    // Two gateways that always retried at once could keep the same order, and one would never win.
                    let share = rand::random::<f64>() * f64::from(conflicts) / f64::from(CONFLICTS_MAX);
                    tokio::time::sleep(CONFLICT_BACKOFF_MAX.mul_f64(share)).await;
                    conflicts += 1;
                }
                Attempt::Expired => {
                    self.table = context.gateway.catalog.reload(&name).await?;
                    expiries += 1;
                }
            }
        }
        let message = format!("other writes changed the row during {CONFLICTS_MAX} attempts; nothing was written");
        Err(Exception::new(Class::RegionTooBusy, message))
    }

    async fn attempt(&mut self, margin_ms: i64) -> Result<Attempt> {
        let (context, write) = (self.context, self.write);
        let filter = write.read_filter(&self.table.families)?;
        let read = context
            .in_time(self.handle.get_for_update(&write.row, filter.clone()))
            .await??;
        let cells = read.as_ref().map(|row| row.cells.clone()).unwrap_or_default();
        let is_known = |name: &str| self.table.families.iter().any(|family| family.name == name);
        if !cells.iter().all(|cell| is_known(&cell.family)) {
            self.table = context.gateway.catalog.reload(&self.table.name).await?;
        }
        let resolved = write.resolve(&self.to_cells(cells)?)?;
        // If the condition is false, the mutation is empty. It is sent all the same: this may be the retry of a write
        // that has made its own condition false, and the response then says so.
        let cells = resolved.as_deref().unwrap_or_default().iter();
        let encoded = encode::at_once(&self.table.families, &write.row, cells, now_ms() + margin_ms)?;
        let has_no_effect = resolved.is_some() && encoded.mutation.is_empty();
        let request = self.handle.mutate_if_unchanged(filter, read.as_ref(), encoded.mutation);
        Ok(match self.commit(Box::pin(request)).await? {
            Err(error) if error.reason() == Reason::CellExpired => Attempt::Expired,
            Err(error) => return Err(error.into()),
            Ok(Unchanged::Changed) => Attempt::Conflict,
            Ok(Unchanged::Applied { wrote, cells }) if wrote || has_no_effect => {
                context.gateway.metrics.expired_cells.inc_by(encoded.expired);
                Attempt::Done(write.outcome(&self.to_cells(cells)?, resolved.as_deref(), now_ms()))
            }
            Ok(Unchanged::Applied { .. }) => Attempt::Done(Outcome::without_result(false)),
        })
    }

    /// Sends a write. An inner error means that Tidemark has certainly not applied it.
    async fn commit<T>(
        &self,
        request: impl Future<Output = tidemark_client::Result<T>>,
    ) -> Result<tidemark_client::Result<T>> {
        self.context.check_time()?;
        let cause = match self.context.in_time(request).await {
            Ok(Err(error)) if error.is_unknown_outcome() => error.to_string(),
            Ok(known) => return Ok(known),
            Err(timed_out) => timed_out.message,
        };
        if self.has_nonce {
            return Err(Exception::new(Class::Io, cause));
        }
        Err(Exception::invalid(format!(
            "the outcome is unknown: the write may or may not have been applied, and without a nonce a retry could \
             apply it twice or report a wrong result; read the row to find out ({cause})"
        )))
    }

    fn to_cells(&self, mut cells: Vec<tidemark_client::Cell>) -> Result<Vec<Cell>> {
        // A read-modify-write returns its cells in the order of its rules.
        cells.sort_by(|a, b| (&a.family, &a.qualifier).cmp(&(&b.family, &b.qualifier)));
        self.table.to_cells(Row::new(self.write.row.clone(), cells))
    }
}
