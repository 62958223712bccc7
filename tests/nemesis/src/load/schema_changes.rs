//! Schema change workload: one region adds a family and writes to it, so the other quarantines those rows until it has
//! the family too (R17). The family would arrive within milliseconds, so the other region first fills its table with
//! spare families. It follows once it has dropped them (INV-53).
//!
//! The rows are read from the second region meanwhile. The O7 check fails if the reported lag ignores them.

use super::pacer::Pacer;
use super::{Caller, Shared, TELEMETRY, seen_row, value};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{Action, Mutation};
use tidemark_client::{Client, Family, TableChange, Timestamp};

/// The families to add, in order. The regions alternate at going first. The history must declare all families in
/// advance, so the list is fixed and the intervals grow.
pub const ADDED_FAMILIES: [&str; 5] = ["later-1", "later-2", "later-3", "later-4", "later-5"];
/// Growth factor of the interval between two families.
const INTERVAL_GROWTH: u32 = 3;
/// Rows written to each family.
const ROWS: u64 = 6;
/// Timeout for the rows to reach quarantine. A long link or region outage may exceed it.
const QUARANTINE_TIMEOUT: Duration = Duration::from_secs(15);
/// The most families that a table can have.
const FAMILIES_MAX: usize = 64;
/// The prefix of the families that only take up room.
const SPARE: &str = "spare-";
/// Retry interval.
const PAUSE: Duration = Duration::from_millis(50);

/// Adds one family after another until the load stops. A started change is always completed, because the regions cannot
/// converge while one is full.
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
        let holding = &clients[holder.region];
        set_paused(holding, true).await;
        alter_until(holding, add_spares).await;
        let add = |names: &[String]| {
            drop_spares(names).add_families((!names.iter().any(|name| name == family)).then(|| Family::new(family)))
        };
        alter_until(&clients[writer.region], add).await;
        set_paused(holding, false).await;
        for n in 0..ROWS {
            // If a fault has interrupted the change, the tablets get the family later than the catalog.
            let began = Instant::now();
            while !write(&shared, &writer, &clients[writer.region], family, n).await
                && n == 0
                && began.elapsed() < QUARANTINE_TIMEOUT
            {
                tokio::time::sleep(5 * PAUSE).await;
            }
        }
        wait_for_quarantine(&clients[holder.region]).await;
        for n in 0..ROWS {
            read(&shared, &holder, &clients[holder.region], family, n).await;
            tokio::time::sleep(PAUSE).await;
        }
        alter_until(holding, drop_spares).await;
        // An interrupted drop does not finish by itself (INV-97).
        alter_until(&clients[writer.region], drop_spares).await;
    }
}

fn row(family: &str, n: u64) -> String {
    format!("{family}-{n}")
}

/// Returns true if the write was acknowledged.
async fn write(shared: &Shared, caller: &Caller, client: &Client, family: &str, n: u64) -> bool {
    let (row, id) = (row(family, n), shared.recorder().next_id());
    let value = value('l', id);
    let action = Action::Write {
        mutations: vec![Mutation::put(family, "q", 1, &value)],
    };
    let table = client.table(TELEMETRY);
    let mut is_written = false;
    let request = async {
        table
            .put(&row, family, "q", Timestamp::from_micros(1), &value)
            .await
            .inspect(|_| is_written = true)
    };
    shared
        .record(caller, row.as_bytes(), id, action, request, |_| None)
        .await;
    is_written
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

/// A paused link holds back the region's schema changes.
async fn set_paused(client: &Client, paused: bool) {
    let admin = client.admin();
    loop {
        if let Ok(table) = admin.get_table(TELEMETRY).await
            && let Some(peer) = table.peers.first()
        {
            let result = if paused {
                admin.pause_replication(TELEMETRY, peer).await
            } else {
                admin.resume_replication(TELEMETRY, peer).await
            };
            if result.is_ok() {
                return;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn add_spares(names: &[String]) -> TableChange {
    let unused = (0..FAMILIES_MAX)
        .map(|n| format!("{SPARE}{n}"))
        .filter(|name| !names.contains(name));
    TableChange::default().add_families(unused.take(FAMILIES_MAX - names.len()).map(Family::new))
}

fn drop_spares(names: &[String]) -> TableChange {
    TableChange::default().drop_families(names.iter().filter(|name| name.starts_with(SPARE)).cloned())
}

/// Alters the table until `plan`, given the names of its families, has nothing left to change. A response may be lost,
/// so success is confirmed by reading the schema.
async fn alter_until(client: &Client, plan: impl Fn(&[String]) -> TableChange) {
    let admin = client.admin();
    loop {
        if let Ok(table) = admin.get_table(TELEMETRY).await {
            let names: Vec<String> = table.families.into_iter().map(|family| family.name).collect();
            let change = plan(&names);
            if change == TableChange::default() {
                return;
            }
            // The next iteration checks the result.
            let _ = admin.alter_table(TELEMETRY, change).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
