//! Schema change workload: one region adds a family and writes to it, so the other quarantines those rows until it has
//! the family too (R17).
//!
//! The rows are read from the second region meanwhile. The O7 check fails if the reported lag ignores them.

use super::pacer::Pacer;
use super::{Caller, Shared, TELEMETRY, seen_row, value};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{Action, Mutation};
use tidemark_client::{Client, Family, TableChange};

/// The families to add, in order. The regions alternate at going first. The history must declare all families in
/// advance, so the list is fixed and the intervals grow.
pub const ADDED_FAMILIES: [&str; 5] = ["later-1", "later-2", "later-3", "later-4", "later-5"];
/// Growth factor of the interval between two families.
const INTERVAL_GROWTH: u32 = 3;
/// Rows written to each family.
const ROWS: u64 = 6;
/// Timeout for the rows to reach quarantine. A long link or region outage may exceed it.
const QUARANTINE_TIMEOUT: Duration = Duration::from_secs(15);
/// Retry interval.
const PAUSE: Duration = Duration::from_millis(50);

/// Adds one family after another until the load stops. A started change is always completed, because regions with
/// different families never converge.
pub(super) async fn change(shared: Arc<Shared>, clients: [Client; 2], mut pacer: Pacer) {
    for (round, family) in (0u32..).zip(ADDED_FAMILIES) {
        for _ in 0..INTERVAL_GROWTH.pow(round) {
            if !pacer.tick().await {
                return;
            }
        }
        let first = round as usize % clients.len();
        let [writer, holder] = [first, 1 - first].map(|region| Caller {
            client: pacer.client,
            region,
            table: TELEMETRY,
        });
        add(&clients[writer.region], family).await;
        for n in 0..ROWS {
            write(&shared, &writer, &clients[writer.region], family, n).await;
        }
        wait_for_quarantine(&clients[holder.region]).await;
        for n in 0..ROWS {
            read(&shared, &holder, &clients[holder.region], family, n).await;
            tokio::time::sleep(PAUSE).await;
        }
        add(&clients[holder.region], family).await;
    }
}

fn row(family: &str, n: u64) -> String {
    format!("{family}-{n}")
}

async fn write(shared: &Shared, caller: &Caller, client: &Client, family: &str, n: u64) {
    let (row, id) = (row(family, n), shared.recorder().next_id());
    let value = value('l', id);
    let action = Action::Write {
        mutations: vec![Mutation::put(family, "q", 1, &value)],
    };
    let table = client.table(TELEMETRY);
    let request = table.put(&row, family, "q", 1, &value);
    shared
        .record(caller, row.as_bytes(), id, action, request, |_| None)
        .await;
}

async fn read(shared: &Shared, caller: &Caller, client: &Client, family: &str, n: u64) {
    let (row, id) = (row(family, n), shared.recorder().next_id());
    let action = Action::Read {
        latest: None,
        column: None,
    };
    let table = client.table(TELEMETRY);
    shared
        .record(caller, row.as_bytes(), id, action, table.get(&row), seen_row)
        .await;
}

/// Waits until the region reports quarantined rows. If it never does, the run lacks that coverage mark.
async fn wait_for_quarantine(client: &Client) {
    let began = Instant::now();
    while began.elapsed() < QUARANTINE_TIMEOUT {
        let links = client.admin().replication_status(Some(TELEMETRY), false).await;
        if links.is_ok_and(|links| links.iter().any(|link| link.rows_quarantined > 0)) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Adds the family if it is missing. A response may be lost, so success is confirmed by reading the schema.
async fn add(client: &Client, family: &str) {
    let admin = client.admin();
    loop {
        if let Ok(table) = admin.get_table(TELEMETRY).await
            && table.families.iter().any(|known| known.name == family)
        {
            return;
        }
        let change = TableChange {
            add_families: vec![Family::new(family)],
            ..TableChange::default()
        };
        // The next iteration checks the result.
        let _ = admin.alter_table(TELEMETRY, change).await;
        tokio::time::sleep(PAUSE).await;
    }
}
