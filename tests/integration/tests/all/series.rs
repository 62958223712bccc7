//! A series family returns the same results as a cell family, across crashes and in both regions.
//!
//! Two tables receive the same writes. Their families share a name and therefore an ID, so their digests are
//! comparable.

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use std::time::Duration;
use tidemark_client::{
    AggregateRequest, Family, Filter, Layout, NumberForm, RowMutation, ScanRequest, Table, TableSpec, Timestamp,
    TimestampRange, WriterOptions,
};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::scan;

/// The reference table, with the cell layout. [`TABLE`] uses the series layout.
const CELLS: &str = "cells";
const DEVICES: i64 = 20;
const POINTS: i64 = 300;
/// Ten seconds, so that a device's points span several five-minute blocks.
const PERIOD_MICROS: i64 = 10_000_000;

/// The other tests rely on this: their table is sealed and expires while they run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_test_table_drops_sealed_partitions_in_both_regions() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.replicate(&[]).await?;
        for node in cluster.world.regions.iter().flat_map(|region| &region.nodes) {
            wait_for("a partition to be dropped", TIMEOUT, || async {
                let (_, page) = http_get(&node.spec().admin, "/status").await?;
                let status: serde_json::Value = serde_json::from_str(&page)?;
                Ok(status["marks"]["partition dropped"].as_u64().filter(|n| *n > 0))
            })
            .await?;
        }
        cluster.wait_equal().await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_series_family_matches_a_cell_family() {
    run_test(async {
        let mut cluster = TestCluster::two(3).await?;
        cluster.add_peers().await?;
        create(&cluster).await?;
        let west = &cluster.world.regions[1].name;
        cluster.clients[0].admin().enable_replication(TABLE, west).await?;
        let peer_table = cluster.clients[1].admin().get_table(TABLE).await?;
        ensure!(
            peer_table.families[0].layout == Some(series()),
            "the peer created the table as {peer_table:?}"
        );
        let began = (Timestamp::now().as_micros() / PERIOD_MICROS - POINTS) * PERIOD_MICROS;
        write(&cluster, began, 0..POINTS * 2 / 3).await?;
        ensure_same(&cluster).await?;
        // Unflushed data is replayed from the Raft log. Blocks and unpacked points exist both before and after the
        // crash.
        cluster.world.regions[0].kill_all()?;
        cluster.world.regions[0].start_all()?;
        cluster.world.regions[0].wait_ready(TIMEOUT).await?;
        write(&cluster, began, POINTS / 2..POINTS).await?;
        delete(&cluster, began).await?;
        ensure_same(&cluster).await?;
        let digest = cluster.wait_equal().await?;
        ensure!(digest.rows == DEVICES as u64 - 1, "{digest:?}");
        aggregates(&cluster, began).await?;
        commands(&cluster).await
    })
    .await;
}

fn series() -> Layout {
    Layout::Series {
        block: Some(Duration::from_secs(300)),
    }
}

async fn create(cluster: &TestCluster) -> Result<()> {
    for (name, layout) in [(TABLE, Some(series())), (CELLS, None)] {
        let family = Family::new(FAMILY).layout(layout);
        let spec = TableSpec::new(name, [family]).split_at(["d-10"]);
        cluster.clients[0].admin().create_table(spec).await?;
    }
    Ok(())
}

fn tables(cluster: &TestCluster) -> [Table; 2] {
    [TABLE, CELLS].map(|name| cluster.clients[0].table(name))
}

/// Writes a range of points for all devices. Values depend on the range, so overlapping calls overwrite points.
async fn write(cluster: &TestCluster, began: i64, points: std::ops::Range<i64>) -> Result<()> {
    for table in tables(cluster) {
        let writer = table.writer(WriterOptions::default());
        let mut tickets = Vec::new();
        for point in points.clone() {
            for device in 0..DEVICES {
                let number = |metric: i64| ((points.start + point * 7 + device * 3 + metric) % 500) as f64 / 10.0;
                let at = Timestamp::from_micros(began + point * PERIOD_MICROS + device);
                let row = RowMutation::new(format!("d-{device:02}"));
                let row = (0..4).fold(row, |row, metric| {
                    row.put(FAMILY, format!("m{metric}"), at, number(metric).to_be_bytes())
                });
                tickets.push(writer.write(row).await?);
            }
        }
        for ticket in tickets {
            ticket.await?;
        }
    }
    Ok(())
}

async fn delete(cluster: &TestCluster, began: i64) -> Result<()> {
    let some = TimestampRange::from_micros(began + 40 * PERIOD_MICROS..=began + 90 * PERIOD_MICROS);
    for table in tables(cluster) {
        table
            .mutate_row(RowMutation::new("d-03").delete_column(FAMILY, "m1"))
            .await?;
        let one =
            RowMutation::new("d-04").delete_cell(FAMILY, "m2", Timestamp::from_micros(began + 50 * PERIOD_MICROS + 4));
        table.mutate_row(one).await?;
        table
            .mutate_row(RowMutation::new("d-11").delete_family(FAMILY, some))
            .await?;
        table
            .mutate_row(RowMutation::new("d-12").delete_row(TimestampRange::ALL))
            .await?;
    }
    Ok(())
}

/// Compares the two tables cell by cell and by digest.
async fn ensure_same(cluster: &TestCluster) -> Result<()> {
    let [series, cells] = tables(cluster);
    let (here, there) = (scan::cells(&series).await?, scan::cells(&cells).await?);
    ensure!(
        !here.is_empty() && here == there,
        "{} and {} cells",
        here.len(),
        there.len()
    );
    let narrow = || {
        let filter = Filter::new().qualifiers(["m1", "m3"]).latest(2);
        ScanRequest::prefix("d-0").filter(filter).reverse(true)
    };
    let (few, same) = (
        scan::cells_matching(&series, narrow()).await?,
        scan::cells_matching(&cells, narrow()).await?,
    );
    ensure!(!few.is_empty() && few == same, "{few:?}\n{same:?}");
    let now = Some(Timestamp::now().as_micros());
    let (here, there) = (
        series.digest(Vec::new(), now.map(Timestamp::from_micros)).await?,
        cells.digest(Vec::new(), now.map(Timestamp::from_micros)).await?,
    );
    ensure!(here.content_hash == there.content_hash, "{here:?} {there:?}");
    Ok(())
}

async fn aggregates(cluster: &TestCluster, began: i64) -> Result<()> {
    let [series, cells] = tables(cluster);
    let part = TimestampRange::from_micros(began + 13 * PERIOD_MICROS..=began + 222 * PERIOD_MICROS);
    for (at, select) in [
        ScanRequest::all(),
        ScanRequest::prefix("d-0"),
        ScanRequest::all().filter(Filter::new().timestamps(part)),
        ScanRequest::all().filter(Filter::new().qualifier_prefix("m1").latest(3)),
    ]
    .into_iter()
    .enumerate()
    {
        let request = AggregateRequest::of(select)
            .numbers(NumberForm::Float)
            .every(Duration::from_secs(700));
        for request in [request.clone(), request.by_row()] {
            let here: Vec<_> = series.aggregate(request.clone()).try_collect().await?;
            let there: Vec<_> = cells.aggregate(request).try_collect().await?;
            ensure!(
                !here.is_empty() && here.len() == there.len(),
                "{at}: {here:?}\n{there:?}"
            );
            for (here, there) in here.iter().zip(&there) {
                let sums = here
                    .stats
                    .mean()
                    .zip(there.stats.mean())
                    .is_some_and(|(a, b)| (a - b).abs() < 1e-9);
                let mut like = there.clone();
                like.stats.sum = here.stats.sum;
                ensure!(sums && *here == like, "{at}: {here:?} {there:?}");
            }
        }
    }
    let texts = AggregateRequest::of(ScanRequest::all()).numbers(NumberForm::Text);
    let found: Vec<_> = series.aggregate(texts).try_collect().await?;
    ensure!(
        found
            .iter()
            .all(|group| group.stats.count == 0 && group.stats.non_numeric > 0),
        "{found:?}"
    );
    // The peer region returns the same count once it has caught up.
    let here = series.count(ScanRequest::all()).await?;
    let west = cluster.table(1);
    wait_for("the other region's count", TIMEOUT, || async {
        let there = west.count(ScanRequest::all()).await?;
        Ok((here == there).then_some(()))
    })
    .await
}

/// Checks the CLI commands that handle series families.
async fn commands(cluster: &TestCluster) -> Result<()> {
    let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
    let output = tidemark.ok(&["table", "describe", TABLE]).await?;
    ensure!(output.contains("layout=series,block=5m"), "{output}");
    let output = tidemark
        .ok(&[
            "aggregate",
            TABLE,
            "--column",
            "m:m0",
            "--numbers",
            "float",
            "--by-row",
            "--prefix",
            "d-07",
        ])
        .await?;
    let group: serde_json::Value = serde_json::from_str(output.trim()).context("expected one line of JSON")?;
    ensure!(
        group["row"] == "d-07" && group["count"] == POINTS && group["non_numeric"] == 0,
        "{output}"
    );
    let set = ["table", "alter", CELLS, "--set-family", "m:layout=series"];
    tidemark.rejected(&set, 1, &["layout", "add another family"]).await
}
