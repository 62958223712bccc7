//! A wrong clock is a temporary fault: it purges nothing and blocks no link. A correct step needs no operator, and an
//! offset between regions is reported.

use super::{EAST, WEST, both_regions, expect_rows, put_rows, report_failover, row, wait_write_in};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};
use tidemark_client::{
    Client, ClientOptions, LinkStatus, Reason, RetryPolicy, RowMutation, StreamState, Timestamp, TimestampRange,
};
use tidemark_harness::fake_clock::{self, FakeClock};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{World, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};

const MONTH_MS: i64 = 30 * 24 * 3_600_000;

/// How long a clock stays wrong: several intervals of garbage collection.
const EXCURSION: Duration = Duration::from_secs(3);

/// Starts two regions whose clocks are off by `offsets_ms`, with a replicated table whose TTL is a week. Returns `None`
/// if the test must be skipped.
async fn start(test: &str, offsets_ms: [i64; 2]) -> Result<Option<(TestCluster, Vec<FakeClock>)>> {
    let Some(library) = fake_clock::library() else {
        tidemark_harness::skip(&format!("regions::clocks::{test}: needs libfaketime"))?;
        return Ok(None);
    };
    let mut world = World::prepare(WorldOptions {
        extra_config: "[storage]\ngc_interval = \"500ms\"\n".to_owned(),
        ..WorldOptions::two(1)
    })?;
    let mut clocks = Vec::new();
    for (region, offset_ms) in offsets_ms.into_iter().enumerate() {
        let clock = FakeClock::new(&library, &world.root().join(format!("clock-{region}")), 0)?;
        clock.set(offset_ms)?;
        world.regions[region].node(1)?.add_environment(clock.environment());
        clocks.push(clock);
    }
    let cluster = TestCluster::start_prepared(world).await?;
    cluster.add_peers().await?;
    let east = cluster.cli(EAST)?;
    east.ok(&["table", "create", TABLE, "--family", "m:ttl=7d"]).await?;
    east.ok(&["replication", "enable", TABLE, "--peer", "west"]).await?;
    Ok(Some((cluster, clocks)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_excursion_purges_nothing_and_blocks_no_link() {
    run_test(async {
        let Some((cluster, clocks)) = start("excursion", [0, 0]).await? else {
            return Ok(());
        };
        put_rows(&cluster.table(WEST), "meter-", 10).await?;
        cluster.wait_equal().await?;
        for offset_ms in [MONTH_MS, -MONTH_MS] {
            let table = Client::connect(both_regions(&cluster).build()?).await?.table(TABLE);
            clocks[EAST].set(offset_ms)?;
            wait_clock_skew(&cluster).await?;
            let began = Instant::now();
            let written = table.mutate_row(row("failed-over")).await?;
            ensure!(written.region == "west", "{written:?}");
            report_failover("clock not trusted", began.elapsed())?;
            while began.elapsed() < EXCURSION {
                expect_rows(&cluster.table(EAST), "meter-", 10)
                    .await
                    .context("during the excursion")?;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            // The peer still contradicts the clock, so waiting has not made it trusted.
            wait_clock_skew(&cluster).await?;
            clocks[EAST].set(0)?;
            expect_recovery(&cluster)
                .await
                .with_context(|| format!("after an offset of {offset_ms} ms"))?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_with_a_wrong_clock_and_no_peer_purges_nothing() {
    run_test(async {
        let Some((mut cluster, clocks)) = start("restart", [0, 0]).await? else {
            return Ok(());
        };
        put_rows(&cluster.table(EAST), "meter-", 10).await?;
        cluster.wait_equal().await?;
        cluster.world.regions[WEST].kill_all()?;
        cluster.world.regions[EAST].kill_all()?;
        clocks[EAST].set(MONTH_MS)?;
        cluster.world.regions[EAST].start_all()?;
        // East cannot tell this from a month of downtime, so it must take writes.
        let east = cluster.table(EAST);
        for key in (0..5).map(|n| format!("alone-{n}")) {
            wait_for("east to acknowledge a write", TIMEOUT, || async {
                let timestamp = Timestamp::from_micros(Timestamp::now().as_micros() + MONTH_MS * 1_000);
                Ok(Some(east.put(key.as_str(), FAMILY, "q", timestamp, "v").await?))
            })
            .await?;
        }
        // A write at the true time has expired by east's clock, so it could not be read back.
        wait_clock_skew(&cluster).await?;
        tokio::time::sleep(EXCURSION).await;

        clocks[EAST].set(0)?;
        cluster.world.start_all().await?;
        expect_recovery(&cluster).await?;
        expect_rows(&cluster.table(WEST), "alone-", 5).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_correct_step_of_both_regions_needs_no_operator() {
    run_test(async {
        let Some((cluster, clocks)) = start("step", [-MONTH_MS, -MONTH_MS]).await? else {
            return Ok(());
        };
        let month_ago = Timestamp::from_micros(Timestamp::now().as_micros() - MONTH_MS * 1_000);
        cluster.table(EAST).put("old", FAMILY, "q", month_ago, "v").await?;
        cluster.wait_caught_up().await?;
        expect_rows(&cluster.table(WEST), "old", 1).await?;

        let began = Instant::now();
        clocks.iter().try_for_each(|clock| clock.set(0))?;
        // These writes are too far in the future for a region that is still on the old time.
        wait_write_in(&cluster.table(EAST), "east").await?;
        wait_write_in(&cluster.table(WEST), "west").await?;
        println!(
            "both regions took writes {} ms after the step",
            began.elapsed().as_millis()
        );
        put_rows(&cluster.table(EAST), "meter-", 10).await?;
        expect_recovery(&cluster).await?;
        expect_rows(&cluster.table(EAST), "old", 0).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_offset_between_regions_is_reported_until_it_is_corrected() {
    run_test(async {
        let Some((cluster, clocks)) = start("offset", [8_000, 0]).await? else {
            return Ok(());
        };
        wait_offset(&cluster, EAST, -8_000).await?;
        wait_offset(&cluster, WEST, 8_000).await?;
        // A link tolerates this offset.
        put_rows(&cluster.table(EAST), "meter-", 10).await?;
        cluster.wait_caught_up().await?;
        expect_rows(&cluster.table(WEST), "meter-", 10).await?;

        clocks[WEST].set(8_000)?;
        wait_offset(&cluster, EAST, 0).await?;
        wait_offset(&cluster, WEST, 0).await
    })
    .await;
}

/// INV-43.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrected_clock_leaves_no_watermark_past_a_missing_write() {
    run_test(async {
        let Some((mut cluster, clocks)) = start("watermark", [8_000, 0]).await? else {
            return Ok(());
        };
        let began = Timestamp::now().as_micros();
        wait_for("west's watermark to advance", TIMEOUT, || async {
            let link = cluster.link(WEST).await?;
            Ok((link.rpo_exact && link.complete_through_micros > began).then_some(()))
        })
        .await?;
        // On a loaded machine, the write below may come after the eight seconds have passed.
        expect_watermarks_before(&cluster, None).await?;

        clocks[EAST].set(0)?;
        let east = cluster.cli(EAST)?;
        east.ok(&["replication", "pause", TABLE, "--peer", "west"]).await?;
        wait_for("the stream to pause", TIMEOUT, || async {
            let links = cluster.clients[EAST]
                .admin()
                .replication_status(Some(TABLE), true)
                .await?;
            let is_paused = |link: &LinkStatus| link.streams.iter().all(|stream| stream.state() == StreamState::Paused);
            Ok(links.iter().all(is_paused).then_some(()))
        })
        .await?;
        wait_write_in(&cluster.table(EAST), "east").await?;
        let written = Some(Timestamp::now().as_micros());
        cluster.world.regions[EAST].kill_all()?;
        expect_rows(&cluster.table(WEST), "probe", 0).await?;
        expect_watermarks_before(&cluster, written).await?;

        cluster.world.regions[WEST].kill_all()?;
        cluster.world.regions[WEST].start_all()?;
        expect_watermarks_before(&cluster, written)
            .await
            .context("after a restart")
    })
    .await;
}

/// Waits until west's watermarks are known, and checks that they are not after `micros`, or else the present.
async fn expect_watermarks_before(cluster: &TestCluster, micros: Option<i64>) -> Result<()> {
    let link = wait_for("west's watermarks", TIMEOUT, || async {
        Ok(Some(cluster.link(WEST).await?).filter(|link| link.complete_through_micros > 0))
    })
    .await?;
    let ahead_micros = link.applied_through_micros.max(link.complete_through_micros)
        - micros.unwrap_or_else(|| Timestamp::now().as_micros());
    ensure!(
        ahead_micros <= 0,
        "a watermark is {ahead_micros} microseconds too late: {link:?}"
    );
    Ok(())
}

/// Waits until `replication status` shows about this offset, with a warning unless it is zero.
async fn wait_offset(cluster: &TestCluster, region: usize, expected_ms: i64) -> Result<()> {
    wait_for(&format!("a clock offset of {expected_ms} ms"), TIMEOUT, || async {
        let status = cluster.cli(region)?.ok(&["replication", "status", TABLE]).await?;
        let link: serde_json::Value = serde_json::from_str(&status)?;
        let is_near = link["clock_offset_ms"]
            .as_i64()
            .is_some_and(|ms| ms.abs_diff(expected_ms) < 500);
        let warns = link["warning"].as_str().is_some_and(|text| text.contains("clock"));
        ensure!(is_near && warns == (expected_ms != 0), "{link}");
        Ok(Some(()))
    })
    .await
}

/// Waits until east rejects a write because of its clock.
async fn wait_clock_skew(cluster: &TestCluster) -> Result<()> {
    // The client retries this error until its deadline.
    let retry = RetryPolicy::default().deadline(Duration::from_millis(500));
    let options = ClientOptions::builder().region("east", cluster.world.regions[EAST].addresses());
    let table = Client::connect(options.retry(retry).build()?).await?.table(TABLE);
    wait_for("a write to fail with CLOCK_SKEW", TIMEOUT, || async {
        match table.mutate_row(row("probe")).await {
            Ok(_) => Ok(None),
            Err(error) if error.reason() == Reason::ClockSkew => Ok(Some(())),
            Err(error) => Err(error.into()),
        }
    })
    .await
}

/// Checks that both regions take writes and have the ten meters, and that no timestamp is left in the future.
async fn expect_recovery(cluster: &TestCluster) -> Result<()> {
    let (east, west) = (cluster.table(EAST), cluster.table(WEST));
    wait_write_in(&east, "east").await?;
    wait_write_in(&west, "west").await?;
    let timestamp = Timestamp::now();
    for key in ["overwritten", "deleted"] {
        east.put(key, FAMILY, "q", timestamp, "older").await?;
    }
    cluster.wait_equal().await?;
    west.put("overwritten", FAMILY, "q", timestamp, "newer").await?;
    west.mutate_row(RowMutation::new("deleted").delete_row(TimestampRange::ALL))
        .await?;
    cluster.wait_equal().await?;

    let found = east.get("overwritten").await?.context("the row is missing")?;
    ensure!(
        found.value(FAMILY, "q").is_some_and(|value| value == "newer"),
        "{found:?}"
    );
    expect_rows(&east, "deleted", 0).await?;
    expect_rows(&east, "meter-", 10).await?;
    for region in [EAST, WEST] {
        let link = cluster.link(region).await?;
        let ahead_micros =
            link.complete_through_micros.max(link.acknowledged_through_micros) - Timestamp::now().as_micros();
        ensure!(ahead_micros < 10_000_000, "a watermark is in the future: {link:?}");
    }
    Ok(())
}
