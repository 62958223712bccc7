//! Operations on the table whose owner changes (see [`crate::dr`]).
//!
//! ```text
//! r-0n/period     a client of each region puts, deletes and reads, also in a standby, and never retries
//! count/x/period  clients of all regions follow the owner and increment, with retries
//! lock/n          they also run a check-and-mutate, which must find the row empty exactly once
//! ```
//!
//! Clients move on to new rows, so that later writes do not erase a wrong result, and so that a forced failover excuses
//! only some counters.

use super::{ADMIN_HOST, FAMILY, REQUEST_TIMEOUT, Worker, connect_once};
use crate::site::{NODES, REGIONS, address};
use crate::{dr, network, time};
use rand::RngExt;
use std::time::Duration;
use tidemark_client::{Client, ClientError, ClientOptions, RetryPolicy, Table};

/// How long clients use a row.
const PERIOD_SECONDS: u64 = 3;
/// How long a lock is contended.
const LOCK_MS: u128 = 700;

impl Worker {
    /// One operation in the client's region, and a pause. Returns whether a put was acknowledged.
    pub(crate) async fn step_owned(&mut self) -> bool {
        let mut is_acknowledged = false;
        match self.story_table.clone() {
            Some(table) => is_acknowledged = self.use_owned(&table).await,
            None => {
                let client = connect_once(ADMIN_HOST, self.region, REQUEST_TIMEOUT).await;
                self.story_table = client.ok().map(|client| client.table(dr::TABLE));
            }
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(10..70))).await;
        is_acknowledged
    }

    async fn use_owned(&mut self, table: &Table) -> bool {
        let current = time::elapsed().as_secs() / PERIOD_SECONDS;
        let period = current.saturating_sub(u64::from(self.rng.random_ratio(1, 4)));
        let row = format!("r-0{}/{period:03}", 1 + 2 * self.rng.random_range(0..3));
        match self.rng.random_range(0..100) {
            0..30 => return self.put_cell(table, &row, FAMILY, "q0", 1).await,
            30..45 => self.put(table, &row).await,
            45..60 => self.step_versions(table, &row).await,
            60..67 => self.delete_column(table, &row).await,
            67..74 => self.delete_row(table, &row).await,
            _ => drop(self.read(table, &row).await),
        }
        false
    }

    /// One conditional write in whichever region owns the table, and a pause. Returns whether an increment was
    /// acknowledged.
    pub(crate) async fn step_following(&mut self, regions: usize) -> bool {
        let (now, mut is_acknowledged) = (time::elapsed(), false);
        match self.story_table.clone() {
            Some(table) if self.rng.random_ratio(1, 5) => {
                let row = format!("lock/{:03}", now.as_millis() / LOCK_MS);
                self.compare(&table, &row).await;
            }
            Some(table) => {
                let name = if self.rng.random_bool(0.5) { "a" } else { "b" };
                let row = format!("count/{name}/{:03}", now.as_secs() / PERIOD_SECONDS);
                is_acknowledged = self.increment(&table, &row).await;
            }
            None => {
                let client = connect_everywhere(self.region, regions).await;
                self.story_table = client.ok().map(|client| client.table(dr::TABLE));
            }
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(10..110))).await;
        is_acknowledged
    }
}

async fn connect_everywhere(preferred: usize, regions: usize) -> Result<Client, ClientError> {
    let retry = RetryPolicy::default().deadline(3 * REQUEST_TIMEOUT);
    let mut options = ClientOptions::builder()
        .request_timeout(REQUEST_TIMEOUT)
        .retry(retry)
        .dialer(network::dialer(ADMIN_HOST));
    for region in (0..regions).map(|n| (preferred + n) % regions) {
        options = options.region(REGIONS[region], (1..=NODES).map(|node| address(region, node)));
    }
    Client::connect(options.build()?).await
}
