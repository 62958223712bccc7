//! Splits, leader changes and outages during a stream.

use crate::cluster::{Cluster, Reader, TIMEOUT, descriptor, get, status, tickets};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use tidemark_client::{RowMutation, Timestamp};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;

const ROWS: usize = 512;

fn key(n: usize) -> String {
    format!("d{n:03}")
}

/// Creates table `t` with 32 MiB in one tablet, which is more than the buffers of a stream hold.
pub async fn write_large_rows(cluster: &Cluster) -> Result<()> {
    cluster.create("t", &[]).await?;
    let note = "x".repeat(64 << 10);
    let row = |n| RowMutation::new(key(n)).put("m", "note", Timestamp::from_micros(1), note.as_str());
    for rows in (0..ROWS).map(row).collect::<Vec<_>>().chunks(32) {
        cluster.client.table("t").mutate_rows(rows).await.into_result()?;
    }
    Ok(())
}

fn keys(records: &[Value]) -> Vec<&str> {
    records.iter().filter_map(|record| record[0].as_str()).collect()
}

/// The index of the node that leads the last tablet of `t`.
async fn last_leader(cluster: &Cluster) -> Result<usize> {
    wait_for("a leader", TIMEOUT, || async {
        let tablets = cluster.client.admin().cluster_status(true).await?.tablets;
        let last = tablets
            .iter()
            .find(|tablet| tablet.table == "t" && tablet.end.is_none());
        Ok((last.context("no tablet")?.leader as usize).checked_sub(1))
    })
    .await
}

#[tokio::test]
async fn a_stream_and_its_ticket_survive_a_split_and_the_loss_of_the_leader() -> Result<()> {
    let mut cluster = Cluster::start(WorldOptions::one(3).secure()).await?;
    write_large_rows(&cluster).await?;
    let leader = last_leader(&cluster).await?;
    let serving = (leader + 1) % 3;
    let mut flight = cluster.flight(serving)?;
    let mut ticket = tickets(&flight.get_flight_info(descriptor(&json!({"table": "t"}))).await?)?.remove(0);
    let mut reader = Reader::open(&mut flight, &ticket).await?;
    let (mut records, position) = reader.next_records().await?;
    let first = records.len();

    cluster.client.admin().split_table("t", [key(400)]).await?;
    records.extend(reader.next_records().await?.0);
    cluster.world.regions[0].nodes[leader].kill()?;
    // The stream has this row only if it reads the last tablet after the split and the election.
    let late = RowMutation::new(key(ROWS)).put("m", "note", Timestamp::from_micros(1), "late");
    cluster.client.table("t").mutate_row(late).await?;
    records.extend(reader.rest().await?);
    let expected: Vec<String> = (0..=ROWS).map(key).collect();
    assert_eq!(keys(&records), expected);

    ticket["after"] = position;
    let other = (leader + 2) % 3;
    assert_eq!(
        keys(&get(&mut cluster.flight(other)?, &ticket).await?),
        expected[first..]
    );

    // Without a quorum there are keepalives that repeat the position, and then an error instead of a short result.
    cluster.world.regions[0].nodes[other].kill()?;
    let mut reader = Reader::open(&mut flight, &ticket).await?;
    assert_eq!(reader.next().await?, Some((Vec::new(), ticket["after"].clone())));
    status(reader.rest().await)?;
    status(get(&mut flight, &json!({"table": "t", "aggregate": {}})).await)?;
    status(flight.get_flight_info(descriptor(&json!({"table": "t"}))).await)?;
    Ok(())
}
