//! Families that one region has first: what it writes to them waits in quarantine at the other until that one has them, too (R17).
//!
//! While it waits the other region is asked for it: a lag that leaves it out is a lie that O7 finds.

use super::pace::Pace;
use super::{Shared, TELEMETRY, Who, shown, value};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_checkers::history::{Action, Mutation};
use tidemark_client::{Client, Family, TableChange};

/// The families in their order; the regions take turns at being first. They must be known before the run, so a long one has them at
/// ever longer intervals.
pub const LATER_FAMILIES: [&str; 5] = ["later-1", "later-2", "later-3", "later-4", "later-5"];
/// Before a family there are so many times as many turns as before the one before it.
const TURNS_GROW: u32 = 3;
/// Rows written to each.
const ROWS: u64 = 6;
/// What is written arrives within this, unless the link or a region is gone for longer.
const ARRIVES_MAX: Duration = Duration::from_secs(15);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(50);

/// One family after the other, until the load ends. What was begun is finished: regions with different families never are equal.
pub(super) async fn change(shared: Arc<Shared>, clients: [Client; 2], mut pace: Pace) {
    for (round, family) in (0u32..).zip(LATER_FAMILIES) {
        for _ in 0..TURNS_GROW.pow(round) {
            if !pace.turn().await {
                return;
            }
        }
        let first = round as usize % clients.len();
        let [writer, holder] = [first, 1 - first].map(|region| Who {
            client: pace.client,
            region,
            table: TELEMETRY,
        });
        add(&clients[writer.region], family).await;
        for n in 0..ROWS {
            write(&shared, &writer, &clients[writer.region], family, n).await;
        }
        arrived(&clients[holder.region]).await;
        for n in 0..ROWS {
            look(&shared, &holder, &clients[holder.region], family, n).await;
            tokio::time::sleep(PAUSE).await;
        }
        add(&clients[holder.region], family).await;
    }
}

fn row(family: &str, n: u64) -> String {
    format!("{family}-{n}")
}

async fn write(shared: &Shared, who: &Who, client: &Client, family: &str, n: u64) {
    let (row, id) = (row(family, n), shared.recorder().next_id());
    let value = value('l', id);
    let action = Action::Write {
        mutations: vec![Mutation::put(family, "q", 1, &value)],
    };
    let table = client.table(TELEMETRY);
    let ask = table.put(&row, family, "q", 1, &value);
    shared.operate(who, row.as_bytes(), id, action, ask, |_| None).await;
}

async fn look(shared: &Shared, who: &Who, client: &Client, family: &str, n: u64) {
    let (row, id) = (row(family, n), shared.recorder().next_id());
    let action = Action::Read {
        latest: None,
        column: None,
    };
    let table = client.table(TELEMETRY);
    shared
        .operate(who, row.as_bytes(), id, action, table.get(&row), shown)
        .await;
}

/// Waits until the region says that it holds something back. If it never does, the mark of it is missing at the end.
async fn arrived(client: &Client) {
    let began = Instant::now();
    while began.elapsed() < ARRIVES_MAX {
        let links = client.admin().replication_status(Some(TELEMETRY), false).await;
        if links.is_ok_and(|links| links.iter().any(|link| link.rows_quarantined > 0)) {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Adds the family where it is missing. An answer may be lost, so what counts is what is there.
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
        // Whether it did something is seen above.
        let _ = admin.alter_table(TELEMETRY, change).await;
        tokio::time::sleep(PAUSE).await;
    }
}
