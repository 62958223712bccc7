//! Operations on the families with a version limit or a TTL (see [`crate::retention`]): puts with timestamps in any
//! order, deletes of the newest version, and backfill.

use super::Worker;
use crate::retention::{BACKFILL, BACKFILL_DAYS, EXPIRING, VERSIONS, days_ago};
use crate::time;
use rand::RngExt;
use tidemark_checkers::history::{Action, Mutation, Timestamps};
use tidemark_client::{RowMutation, Table, Timestamp};

/// The only column of [`VERSIONS`] and [`EXPIRING`].
const QUALIFIER: &str = "q";
/// Clients move to new rows this often, so that later deletes do not erase a wrong result before the audit.
const ROW_SECONDS: u64 = 2;
/// Prefixes of those rows. Some regions keep them in one tablet and others in two.
const ROW_PREFIXES: [&str; 2] = ["r-05", "r-09"];

impl Worker {
    /// One operation on the shared table.
    pub(super) async fn step_retention(&mut self, table: &Table) {
        let row = self.retention_row();
        match self.rng.random_range(0..100) {
            0..50 => self.step_versions(table, &row).await,
            50..72 => {
                let timestamp = days_ago(1 + 2 * self.rng.random_range(0..4)) + self.rng.random_range(0..3);
                self.put_cell(table, &row, EXPIRING, QUALIFIER, timestamp).await;
            }
            72..78 => self.delete_newest(table, &row, EXPIRING).await,
            _ => {
                let days = if self.rng.random_ratio(1, 4) { 1 } else { BACKFILL_DAYS };
                self.backfill(days).await;
            }
        }
    }

    /// One operation on the family [`VERSIONS`], which every table has.
    pub(super) async fn step_versions(&mut self, table: &Table, row: &str) {
        match self.rng.random_range(0..100) {
            0..65 => {
                let timestamp = self.rng.random_range(1..=6);
                self.put_cell(table, row, VERSIONS, QUALIFIER, timestamp).await;
            }
            65..92 => self.delete_newest(table, row, VERSIONS).await,
            _ => self.delete_versions(table, row, VERSIONS, None).await,
        }
    }

    /// Puts a cell of this age in a column of its own, which nothing overwrites or deletes. Returns whether it was
    /// acknowledged.
    pub(crate) async fn backfill(&mut self, days: u32) -> bool {
        let Some(table) = self.shared.clone() else { return false };
        let (row, qualifier) = (self.retention_row(), format!("b{}", self.recorder.next_id()));
        self.put_cell(&table, &row, BACKFILL, &qualifier, days_ago(days)).await
    }

    /// Usually a current row, and sometimes an earlier one, which GC may have swept.
    fn retention_row(&mut self) -> String {
        let current = time::elapsed().as_secs() / ROW_SECONDS;
        let period = if self.rng.random_ratio(1, 4) {
            self.rng.random_range(0..=current)
        } else {
            current
        };
        format!(
            "{}/{period:03}",
            ROW_PREFIXES[self.rng.random_range(0..ROW_PREFIXES.len())]
        )
    }

    /// Reads the row, and deletes the newest version that the family had.
    async fn delete_newest(&mut self, table: &Table, row: &str, family: &str) {
        let cells = self.read(table, row).await;
        if let Some(newest) = cells.iter().find(|cell| cell.family == family) {
            self.delete_versions(table, row, family, Some(newest.timestamp)).await;
        }
    }

    /// Deletes one version of the column, or all.
    async fn delete_versions(&mut self, table: &Table, row: &str, family: &str, timestamp: Option<i64>) {
        let mutation = RowMutation::new(row);
        let (mutation, timestamps) = match timestamp {
            Some(at) => (
                mutation.delete_cell(family, QUALIFIER, Timestamp::from_micros(at)),
                Timestamps { from: at, to: at },
            ),
            None => (mutation.delete_column(family, QUALIFIER), Timestamps::ALL),
        };
        let mutations = vec![Mutation::DeleteColumn {
            family: family.into(),
            qualifier: QUALIFIER.into(),
            timestamps,
        }];
        let asked = self.begin(table, row, self.recorder.next_id(), true, Action::Write { mutations });
        let response = table.mutate_row(mutation).await;
        self.end(asked, &response, |_| None);
    }
}
