//! Partial failures of a region: clients leave it, and it does not damage its peer. This module has the shared helpers.

mod backlog;
mod canary;
mod changes;
mod clocks;
mod credentials;
mod drill;
mod erase;
mod failback;
mod failover;
mod first_link;
mod freeze;
mod identity;
mod lifecycle;
mod one_address;
mod outages;
mod promotion;
mod recovery;
mod resend;
mod rollups;
mod rpo;
mod schema;
mod slow_link;
mod splits;
mod stale_reads;
mod status;
mod switchover;
mod undo;
mod verify;
mod witness;

use anyhow::{Result, ensure};
use std::time::Duration;
use tidemark_client::{
    ClientOptions, ClientOptionsBuilder, Filter, RowMutation, ScanRequest, StreamState, Table, Timestamp,
};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, is_soak};
use tidemark_integration::command::Tidemark;
use tidemark_integration::expiring;

const EAST: usize = 0;
const WEST: usize = 1;

/// The promised time for a failover with default settings.
const FAILOVER_LIMIT: Duration = Duration::from_secs(5);

/// Default options for a client that prefers east and fails over to west.
fn both_regions(cluster: &TestCluster) -> ClientOptionsBuilder {
    let regions = cluster.world.regions.iter();
    regions.fold(ClientOptions::builder(), |options, region| {
        options.region(&region.name, region.addresses())
    })
}

/// Checks the duration of a failover. Only a soak run has the machine to itself, and can hold it to the promise.
fn report_failover(what: &str, took: Duration) -> Result<()> {
    println!("{what}: failed over in {} ms", took.as_millis());
    ensure!(
        took <= FAILOVER_LIMIT * if is_soak() { 1 } else { 4 },
        "{what}: the failover took {took:?}"
    );
    Ok(())
}

/// Starts two regions and replicates the test table with east as its primary.
async fn active_passive(options: WorldOptions) -> Result<TestCluster> {
    let cluster = TestCluster::start(options).await?;
    cluster.add_peers().await?;
    cluster.create(&["m"]).await?;
    let enable = [
        "replication",
        "enable",
        TABLE,
        "--peer",
        "west",
        "--mode",
        "active-passive",
    ];
    cluster.cli(EAST)?.ok(&enable).await?;
    cluster.wait_caught_up().await?;
    Ok(cluster)
}

/// Waits until the region names `owner` as the table's owner, with no switchover in progress.
async fn wait_owner(cluster: &TestCluster, region: usize, owner: &str) -> Result<()> {
    wait_for(&format!("{owner} to own the table"), TIMEOUT, || async {
        let ownership = cluster.clients[region].admin().get_table(TABLE).await?.ownership;
        Ok(ownership
            .filter(|now| now.owner == owner && now.switching_to.is_none())
            .map(drop))
    })
    .await
}

/// Repeats a command until it succeeds, for those that a busy machine may make roll back or time out.
async fn eventually(cli: &Tidemark, command: &[&str]) -> Result<String> {
    wait_for(&command.join(" "), TIMEOUT, || async {
        cli.ok(command).await.map(Some)
    })
    .await
}

fn row(key: &str) -> RowMutation {
    RowMutation::new(key).put(FAMILY, "q", Timestamp::now(), "v")
}

/// Writes rows with separate requests, so that each is a record of the feed.
async fn put_rows(table: &Table, prefix: &str, rows: u64) -> Result<()> {
    for n in 0..rows {
        table.mutate_row(row(&format!("{prefix}{n:04}"))).await?;
    }
    Ok(())
}

async fn expect_rows(table: &Table, prefix: &str, expected: u64) -> Result<()> {
    let own = Filter::new().row_regex(expiring::OTHER_ROWS);
    let rows = table.count(ScanRequest::prefix(prefix).filter(own)).await?.rows;
    ensure!(rows == expected, "{rows} rows start with {prefix:?}, not {expected}");
    Ok(())
}

/// Repeats a write until `region` acknowledges it.
async fn wait_write_in(table: &Table, region: &str) -> Result<()> {
    wait_for(&format!("{region} to acknowledge a write"), TIMEOUT, || async {
        Ok((table.mutate_row(row("probe")).await?.region == region).then_some(()))
    })
    .await
}

/// Waits until a region's link is BLOCKED with a cause that contains `cause`.
async fn wait_blocked(cluster: &TestCluster, region: usize, cause: &str) -> Result<()> {
    let what = format!(
        "the link of {} to be blocked by {cause:?}",
        cluster.world.regions[region].name
    );
    wait_for(&what, TIMEOUT, || async {
        let link = cluster.link(region).await?;
        ensure!(
            link.state() == StreamState::Blocked && link.cause.contains(cause),
            "{link:?}"
        );
        Ok(Some(()))
    })
    .await
}

/// Fails if `replication wait` claims that the region's peer has caught up.
async fn expect_wait_fails(cluster: &TestCluster, region: usize) -> Result<()> {
    let wait = ["replication", "wait", TABLE, "--max-lag", "0ms", "--timeout", "1s"];
    let output = cluster.cli(region)?.run(&wait).await?;
    ensure!(matches!(output.code, 1 | 3), "replication wait: {output:?}");
    Ok(())
}
