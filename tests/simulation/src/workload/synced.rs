//! Operations on the table that is not always linked (see [`crate::sync`]).
//!
//! ```text
//! kept/n         every region puts, and none deletes: the result is exact
//! own-REGION/n   one region puts and deletes: the result is exact
//! mixed/n        every region puts, deletes, and deletes ranges of rows
//! ```

use super::{FAMILY, Worker, connect_once};
use crate::retention::{EXPIRING, days_ago};
use crate::site::REGIONS;
use crate::{sync, time};
use rand::RngExt;
use std::time::Duration;
use tidemark_base::RowRange;
use tidemark_checkers::history::{Action, Outcome, Timestamps};
use tidemark_client::{Table, TimestampRange};

/// The most rows of each kind. More come into use during the run, so that later writes do not erase a wrong result.
const ROWS_MAX: u64 = 16;

impl Worker {
    /// One operation and a pause.
    pub(crate) async fn step_synced(&mut self) {
        match self.story_table.clone() {
            Some(table) => self.use_synced(&table).await,
            None => {
                let client = connect_once(super::ADMIN_HOST, self.region, Duration::from_secs(2)).await;
                self.story_table = client.ok().map(|client| client.table(sync::TABLE));
            }
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(10..70))).await;
    }

    async fn use_synced(&mut self, table: &Table) {
        let n = self.rng.random_range(0..time::elapsed().as_secs().clamp(4, ROWS_MAX));
        let (kept, mixed) = (format!("kept/{n:02}"), format!("mixed/{n:02}"));
        let own = format!("own-{}/{n:02}", REGIONS[self.region]);
        let deletable = if self.rng.random_ratio(1, 3) { &own } else { &mixed };
        match self.rng.random_range(0..100) {
            0..12 => self.put(table, &kept).await,
            12..55 => self.put(table, deletable).await,
            55..60 => drop(self.put_cell(table, deletable, EXPIRING, "q", days_ago(1)).await),
            60..72 => self.step_versions(table, &format!("mixed/{:02}", n % 3)).await,
            72..89 => {
                // The read proves which cells the region had, and those must never return.
                self.read(table, deletable).await;
                match self.rng.random_range(0..3) {
                    0 => self.delete_row(table, deletable).await,
                    _ => self.delete_column(table, deletable).await,
                }
            }
            89 => self.delete_rows(table, &mixed, &format!("mixed/{:02}", n + 3)).await,
            // This timestamp is in another block of a series.
            90..94 => drop(self.put_cell(table, deletable, FAMILY, "q0", 5_000_000).await),
            _ => self.scan(table).await,
        }
    }

    /// Deletes some timestamps of a range of rows.
    async fn delete_rows(&mut self, table: &Table, start: &str, end: &str) {
        let (id, from) = (self.recorder.next_id(), self.rng.random_range(1..=3));
        let action = Action::DeleteRange {
            end: Some(end.into()),
            timestamps: Timestamps { from, to: from + 1 },
        };
        self.begin(table, start, id, true, action);
        let range = RowRange {
            start: start.to_owned().into(),
            end: Some(end.to_owned().into()),
        };
        let response = table
            .delete_range(range, TimestampRange::from_micros(from..from + 2))
            .await;
        // A range delete that fails may have reached some tablets.
        let outcome = if response.is_ok() {
            Outcome::Ok
        } else {
            Outcome::Unknown
        };
        let error = response.err().map(|error| error.to_string());
        self.recorder.end(id, time::nanos(), outcome, None, error);
    }
}
