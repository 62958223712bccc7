//! Canary routing divides a table's rows between regions, and keeps each row's order when the weights change.

use super::{EAST, WEST, both_regions};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_client::{Client, Filter, RowMutation, Timestamp, WriteTicket, Writer, WriterOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TestCluster, run_test};
use tidemark_integration::expiring::fixed_timestamp;

const ROWS: usize = 200;

fn key(n: usize) -> String {
    format!("device-{n:03}")
}

/// Queues a write of every row. All rounds write the same cell, so only the commit order decides which one stays.
async fn write_round(writer: &Writer, round: u32) -> Result<Vec<WriteTicket>> {
    let mut tickets = Vec::new();
    for n in 0..ROWS {
        let put = RowMutation::new(key(n)).put(
            FAMILY,
            "q",
            Timestamp::from_micros(fixed_timestamp()),
            round.to_string(),
        );
        tickets.push(writer.write(put).await?);
    }
    Ok(tickets)
}

async fn rows_in_west(tickets: Vec<WriteTicket>) -> Result<BTreeSet<usize>> {
    let mut rows = BTreeSet::new();
    for (n, ticket) in tickets.into_iter().enumerate() {
        if ticket.await?.region == "west" {
            rows.insert(n);
        }
    }
    Ok(rows)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canary_grows_under_load_and_its_rows_fall_back_when_it_is_lost() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&["device-100"]).await?;
        cluster.wait_caught_up().await?;
        // A busy machine must not look like a lost region.
        let options = both_regions(&cluster).probe_timeout(Duration::from_secs(20));
        let table = Client::connect(options.build()?).await?.table(TABLE);
        let writer = table.writer(WriterOptions::default());

        table.set_region_weights(&[("east", 90), ("west", 10)])?;
        let few = rows_in_west(write_round(&writer, 0).await?).await?;
        table.set_region_weights(&[("east", 50), ("west", 50)])?;
        let half = rows_in_west(write_round(&writer, 1).await?).await?;
        ensure!(
            (5..40).contains(&few.len()) && (70..130).contains(&half.len()),
            "{few:?}, {half:?}"
        );
        ensure!(few.is_subset(&half), "a row left the region that gained weight");

        // Every row changes its region between rounds, also while its previous write is in flight.
        let mut earlier = Vec::new();
        for round in 2..8 {
            table.set_region_weights(&[("east", round % 2), ("west", 1 - round % 2)])?;
            let tickets = write_round(&writer, round).await?;
            rows_in_west(std::mem::replace(&mut earlier, tickets)).await?;
        }
        writer.flush().await?;
        cluster.wait_equal().await?;
        let rows = cluster.table(EAST).read_rows((0..ROWS).map(key), Filter::new()).await?;
        let is_last = |row: &tidemark_client::Row| row.value(FAMILY, "q").is_some_and(|value| value[..] == *b"7");
        ensure!(
            rows.len() == ROWS && rows.iter().all(is_last),
            "an earlier write won: {rows:?}"
        );

        table.set_region_weights(&[("east", 50), ("west", 50)])?;
        cluster.world.regions[WEST].nodes[0].kill()?;
        let left = rows_in_west(write_round(&writer, 8).await?).await?;
        ensure!(left.is_empty(), "west is down, but acknowledged {left:?}");
        Ok(())
    })
    .await;
}
