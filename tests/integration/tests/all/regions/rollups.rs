//! A rollup equals the statistics of its source, whatever happens to either (INV-135 to INV-137).

use super::{EAST, WEST, eventually};
use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_client::{Filter, RollupStatus, RowMutation, ScanRequest, Table, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};

const SECOND: i64 = 1_000_000;
const HOUR: i64 = 3_600 * SECOND;
const DEVICES: i64 = 12;
const CREATE_SOURCE: &str = "table create fleet --family m:type=float64,ttl=30d --family meta:type=string";

/// Values by row, qualifier and timestamp.
type Cells = BTreeMap<(String, String, i64), f64>;

async fn run(cluster: &TestCluster, region: usize, line: &str) -> Result<String> {
    eventually(&cluster.cli(region)?, &line.split(' ').collect::<Vec<_>>()).await
}

fn device(number: i64) -> String {
    format!("t{}/d{number:02}", number % 2)
}

/// Writes a reading of every device. Quarters add up exactly, in any order.
async fn write(table: &Table, times: impl Iterator<Item = i64> + Clone) -> Result<()> {
    for number in 0..DEVICES {
        let row = times.clone().fold(RowMutation::new(device(number)), |row, micros| {
            let (at, value) = (
                Timestamp::from_micros(micros),
                ((micros / 1_000 + number * 37) % 401) as f64,
            );
            row.put("m", "heat", at, value / 4.0 - 20.0)
                .put("m", "heat_min", at, value)
        });
        table.mutate_row(row).await?;
    }
    Ok(())
}

/// The last device has no site.
async fn write_sites(table: &Table) -> Result<()> {
    for number in 0..DEVICES - 1 {
        let row = RowMutation::new(device(number)).put("meta", "site", Timestamp::now(), format!("s{}", number % 3));
        table.mutate_row(row).await?;
    }
    Ok(())
}

async fn cells(table: &Table) -> Result<Cells> {
    let mut rows = table.scan(ScanRequest::all().filter(Filter::new().families(["m"])));
    let mut all = Cells::new();
    while let Some(row) = rows.try_next().await? {
        for cell in &row.cells {
            let [key, qualifier] = [&row.key, &cell.qualifier].map(|name| String::from_utf8_lossy(name).into_owned());
            let value = f64::from_be_bytes(cell.value[..].try_into()?);
            all.insert((key, qualifier, cell.timestamp.as_micros()), value);
        }
    }
    Ok(all)
}

/// Adds up the scanned readings, without the servers' aggregates.
async fn expected(source: &Table, bucket: i64, group: impl AsyncFn(&str) -> Result<String>) -> Result<Cells> {
    let (mut groups, mut totals) = (BTreeMap::new(), Cells::new());
    let mut readings = Vec::from_iter(cells(source).await?);
    readings.sort_by(|one, other| one.0.2.cmp(&other.0.2).then(one.1.total_cmp(&other.1)));
    for ((row, column, micros), value) in readings {
        if !groups.contains_key(&row) {
            groups.insert(row.clone(), group(&row).await?);
        }
        let mut add = |suffix: &str, value: f64, merge: fn(f64, f64) -> f64| {
            let key = (
                groups[&row].clone(),
                format!("{column}{suffix}"),
                micros / bucket * bucket,
            );
            totals
                .entry(key)
                .and_modify(|it| *it = merge(*it, value))
                .or_insert(value);
        };
        add("_count", 1.0, |a, b| a + b);
        add("_sum", value, |a, b| a + b);
        add("_min", value, f64::min);
        add("_max", value, f64::max);
        add("_first", value, |first, _| first);
        add("_last", value, |_, last| last);
    }
    Ok(totals)
}

async fn by_site(source: &Table, bucket: i64) -> Result<Cells> {
    let site = async |row: &str| {
        let found = source.get_filtered(row, Filter::new().families(["meta"])).await?;
        Ok(found
            .as_ref()
            .and_then(|it| it.string("meta", "site"))
            .unwrap_or("(none)")
            .to_owned())
    };
    expected(source, bucket, site).await
}

fn within(mut cells: Cells, times: &Range<i64>) -> Cells {
    cells.retain(|(_, _, micros), _| times.contains(micros));
    cells
}

fn same(found: &Cells, wanted: &Cells) -> Result<()> {
    ensure!(!wanted.is_empty(), "nothing is compared");
    let differing = wanted
        .keys()
        .chain(found.keys())
        .find(|key| found.get(key) != wanted.get(key));
    ensure!(
        differing.is_none(),
        "{differing:?} is {:?}, not {:?}",
        differing.and_then(|key| found.get(key)),
        differing.and_then(|key| wanted.get(key)),
    );
    Ok(())
}

/// Once `rollup wait` has returned, the hourly rollup must be right without further waiting.
async fn expect_equal(cluster: &TestCluster, region: usize, after: &str) -> Result<()> {
    run(cluster, region, "rollup wait sites").await?;
    let [source, rollup] = ["fleet", "sites"].map(|name| cluster.clients[region].table(name));
    same(&cells(&rollup).await?, &by_site(&source, HOUR).await?).with_context(|| format!("after {after}"))
}

async fn wait_status(table: &Table, what: &str, holds: impl Fn(&RollupStatus) -> bool) -> Result<RollupStatus> {
    wait_for(what, TIMEOUT, || async {
        let status = table.rollup_status().await?;
        ensure!(holds(&status), "{status:?}");
        Ok(Some(status))
    })
    .await
}

async fn wait_for_hole(cluster: &TestCluster, is_reported: bool) -> Result<()> {
    wait_for("health to follow the rollup", TIMEOUT, || async {
        let problems = cluster.clients[EAST].admin().health().await?.problems;
        Ok((problems.iter().any(|it| it.kind == "ROLLUP_INCOMPLETE") == is_reported).then_some(()))
    })
    .await
}

/// The start of the hour, so many hours ago.
fn hours_ago(hours: i64) -> i64 {
    (Timestamp::now().as_micros() / HOUR - hours) * HOUR
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollup_follows_late_readings_deletes_and_moves_through_splits_and_a_kill() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        run(&cluster, EAST, &format!("{CREATE_SOURCE} --if-not-exists")).await?;
        let [source, rollup] = ["fleet", "sites"].map(|name| cluster.clients[EAST].table(name));
        write(&source, (hours_ago(60)..hours_ago(2)).step_by(1_300 * SECOND as usize)).await?;
        write_sites(&source).await?;
        run(
            &cluster,
            EAST,
            "rollup create sites --from fleet --every 1h --by meta:site",
        )
        .await?;
        expect_equal(&cluster, EAST, "the backfill").await?;

        write(&source, [hours_ago(9) + 7, hours_ago(3)].into_iter()).await?;
        let recent = Timestamp::from_micros(hours_ago(12))..;
        source
            .mutate_row(RowMutation::new(device(11)).delete_family("m", recent))
            .await?;
        source
            .delete_all_rows(Timestamp::from_micros(hours_ago(7))..Timestamp::from_micros(hours_ago(5)))
            .await?;
        expect_equal(&cluster, EAST, "late readings and deletes").await?;

        run(&cluster, EAST, "table split fleet --at t1").await?;
        run(&cluster, EAST, "table split sites --at s1").await?;
        write(&source, [hours_ago(6) + 1].into_iter()).await?;
        expect_equal(&cluster, EAST, "splits").await?;

        let tablets = cluster.clients[EAST].admin().cluster_status(true).await?.tablets;
        let first = tablets.iter().find(|it| it.table == "sites").context("no tablet")?;
        write(&source, [hours_ago(4) + 2].into_iter()).await?;
        cluster.world.regions[EAST].node(first.leader.max(1))?.kill()?;
        write(&source, [hours_ago(8) + 3].into_iter()).await?;
        expect_equal(&cluster, EAST, "a kill").await?;

        // Beyond the window, a bucket takes in new readings, and an undo takes them out again.
        run(&cluster, EAST, "table alter fleet --history 1h").await?;
        let from = Timestamp::now().as_millis() + 1_000;
        wait_status(&rollup, "the history", |it| it.updated_at > from * 1_000).await?;
        let old = hours_ago(50);
        write(&source, [old + 4].into_iter()).await?;
        expect_equal(&cluster, EAST, "readings beyond the window").await?;
        run(&cluster, EAST, &format!("undo fleet --writes --from {from}ms --yes")).await?;
        expect_equal(&cluster, EAST, "an undo").await?;
        let before = within(cells(&rollup).await?, &(old..old + HOUR));

        source
            .mutate_row(RowMutation::new(device(0)).put("meta", "site", Timestamp::now(), "s9"))
            .await?;
        run(&cluster, EAST, "rollup wait sites").await?;
        let open = hours_ago(20)..i64::MAX;
        same(
            &within(cells(&rollup).await?, &open),
            &within(by_site(&source, HOUR).await?, &open),
        )?;

        // INV-166: the moved device's former site would lose readings.
        write(&source, [old + 5].into_iter()).await?;
        let status = wait_status(&rollup, "the report", |it| it.outdated.is_some()).await?;
        ensure!(status.outdated == Some(old..old + HOUR), "{status:?}");
        same(&within(cells(&rollup).await?, &(old..old + HOUR)), &before)?;
        wait_for_hole(&cluster, true).await?;
        let cli = cluster.cli(EAST)?;
        cli.rejected(&["rollup", "wait", "sites"], 5, &["rollup refresh"])
            .await?;
        run(&cluster, EAST, "rollup refresh sites --yes").await?;
        expect_equal(&cluster, EAST, "a move and a refresh").await?;
        ensure!(rollup.rollup_status().await?.outdated.is_none());
        Ok(())
    })
    .await;
}

/// INV-167
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hole_stays_in_health_after_its_readings_have_expired() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, EAST, CREATE_SOURCE).await?;
        let [source, rollup] = ["fleet", "sites"].map(|name| cluster.clients[EAST].table(name));
        let old = hours_ago(50);
        write(&source, [old].into_iter()).await?;
        run(&cluster, EAST, "rollup create sites --from fleet --every 1h").await?;
        source
            .put(device(0), "m", "heat", Timestamp::from_micros(old), 1e6)
            .await?;
        wait_status(&rollup, "the correction", |it| it.outdated.is_some()).await?;

        run(&cluster, EAST, "table alter fleet --set-family m:ttl=40h --yes").await?;
        let status = wait_status(&rollup, "the loss", |it| it.lost.is_some()).await?;
        ensure!(
            status.lost == Some(old..old + HOUR) && status.outdated.is_none(),
            "{status:?}"
        );
        let cli = cluster.cli(EAST)?;
        cli.rejected(&["rollup", "wait", "sites"], 5, &["rollup accept"])
            .await?;
        wait_for_hole(&cluster, true).await?;
        ensure!(run(&cluster, EAST, "rollup accept sites").await?.contains("incomplete"));
        wait_for_hole(&cluster, false).await
    })
    .await;
}

/// INV-172
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_late_reading_for_the_expiring_bucket_is_a_hole() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, EAST, CREATE_SOURCE).await?;
        let [source, rollup] = ["fleet", "sites"].map(|name| cluster.clients[EAST].table(name));
        let bucket = hours_ago(50);
        write(&source, [bucket].into_iter()).await?;
        let written_at = Timestamp::now().as_micros();
        run(&cluster, EAST, "rollup create sites --from fleet --every 1h").await?;
        wait_status(&rollup, "the writes", |it| it.accounted_until > written_at + SECOND).await?;

        // The first readings expire, so the bucket's count stays below the rollup's when a further reading arrives.
        let minutes = (Timestamp::now().as_micros() - bucket) / (60 * SECOND) - 10;
        let alter = format!("table alter fleet --set-family m:ttl={minutes}m --yes");
        run(&cluster, EAST, &alter).await?;
        let state = run(&cluster, EAST, "rollup wait sites").await?;
        ensure!(state.contains("\"complete\""), "{state}");

        let late = Timestamp::from_micros(bucket + HOUR - SECOND);
        source.put(device(0), "m", "heat", late, 0.0).await?;
        let cli = cluster.cli(EAST)?;
        cli.rejected(&["rollup", "wait", "sites"], 5, &["rollup accept"])
            .await?;
        let status = rollup.rollup_status().await?;
        ensure!(status.lost == Some(bucket..bucket + HOUR), "{status:?}");
        Ok(())
    })
    .await;
}

/// Swaps the readings of two devices at different sites, which leaves the totals over all sites unchanged.
async fn swap(source: &Table, micros: i64) -> Result<()> {
    let readings = cells(source).await?;
    for (from, to) in [(0, 1), (1, 0)] {
        let value = readings[&(device(from), "heat".to_owned(), micros)];
        source
            .put(device(to), "m", "heat", Timestamp::from_micros(micros), value)
            .await?;
    }
    Ok(())
}

/// INV-172
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_correction_that_leaves_the_totals_unchanged_is_noticed_also_after_a_restart() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        run(&cluster, EAST, CREATE_SOURCE).await?;
        let [source, rollup] = ["fleet", "sites"].map(|name| cluster.clients[EAST].table(name));
        let [swapped, repeated, open] = [50, 40, 5].map(hours_ago);
        write(&source, [swapped, repeated, open].into_iter()).await?;
        write_sites(&source).await?;
        let create = "rollup create sites --from fleet --every 1h --by meta:site";
        run(&cluster, EAST, create).await?;

        swap(&source, open).await?;
        write(&source, [repeated].into_iter()).await?;
        expect_equal(&cluster, EAST, "a swap in the window, and duplicates beyond it").await?;

        // The first restart comes before the worker has seen the swap, and the second comes after the report.
        run(&cluster, EAST, "rollup stop sites").await?;
        swap(&source, swapped).await?;
        run(&cluster, EAST, &format!("{create} --no-wait")).await?;
        for restarts in [true, false] {
            let cli = cluster.cli(EAST)?;
            cli.rejected(&["rollup", "wait", "sites"], 5, &["rollup refresh"])
                .await?;
            let status = rollup.rollup_status().await?;
            ensure!(status.outdated == Some(swapped..swapped + HOUR), "{status:?}");
            if restarts {
                cluster.world.regions[EAST].kill_all()?;
                cluster.world.regions[EAST].start_all()?;
                cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
            }
        }
        run(&cluster, EAST, "rollup refresh sites --yes").await?;
        expect_equal(&cluster, EAST, "a swap beyond the window, and a refresh").await
    })
    .await;
}

/// INV-135
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_lowers_no_bucket_even_if_the_ttl_is_raised_or_the_source_replaced() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, EAST, &format!("{CREATE_SOURCE} --if-not-exists")).await?;
        let [source, rollup] = ["fleet", "tenants"].map(|name| cluster.clients[EAST].table(name));
        write(&source, (hours_ago(20)..hours_ago(2)).step_by(60 * SECOND as usize)).await?;
        let create = "rollup create tenants --from fleet --every 1h --by-prefix 1 --separator /";
        run(&cluster, EAST, create).await?;
        let wanted = expected(&source, HOUR, async |row| Ok(row[..3].to_owned())).await?;
        same(&cells(&rollup).await?, &wanted)?;

        // The worker cannot see the short TTL, which ends in the middle of a bucket.
        run(&cluster, EAST, "rollup stop tenants").await?;
        let minutes = (Timestamp::now().as_micros() - hours_ago(10)) / (60 * SECOND) + 30;
        run(
            &cluster,
            EAST,
            &format!("table alter fleet --set-family m:ttl={minutes}m --yes"),
        )
        .await?;
        run(&cluster, EAST, "table alter fleet --set-family m:ttl=30d --yes").await?;
        ensure!(cells(&source).await?.keys().all(|key| key.2 > hours_ago(12)));
        run(&cluster, EAST, create).await?;
        run(&cluster, EAST, "rollup refresh tenants --yes").await?;
        same(&cells(&rollup).await?, &wanted)?;
        let cli = cluster.cli(EAST)?;
        cli.rejected(&["rollup", "refresh", "tenants", "--until", "-15h"], 1, &["expired"])
            .await?;
        let other = ["rollup", "create", "tenants", "--from", "fleet", "--every", "2h"];
        cli.rejected(&other, 1, &["another rollup"]).await?;

        // A restored table does not know what had expired.
        let backups = cluster.world.root().join("backups").display().to_string();
        cli.ok(&["backup", "create", "fleet", "--to", &backups]).await?;
        cli.ok(&["table", "drop", "fleet", "--yes"]).await?;
        cli.ok(&["backup", "restore", "--from", &backups, "--table", "fleet"])
            .await?;
        wait_status(&rollup, "the error", |it| it.error.contains("has been replaced")).await?;
        let health = cli.run(&["cluster", "health"]).await?;
        ensure!(
            health.code != 0 && health.stdout.contains("ROLLUP_BLOCKED"),
            "{health:?}"
        );
        run(&cluster, EAST, create).await?;
        run(&cluster, EAST, "rollup refresh tenants --yes").await?;
        run(&cluster, EAST, "table alter fleet --set-family m:ttl=30m --yes").await?;
        wait_status(&rollup, "the error", |it| it.error.contains("TTL of fleet")).await?;
        same(&cells(&rollup).await?, &wanted)
    })
    .await;
}

/// INV-136
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollup_continues_after_a_failover_and_takes_in_what_the_lost_region_had() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        run(&cluster, EAST, &format!("{CREATE_SOURCE} --if-not-exists")).await?;
        run(&cluster, EAST, "replication enable fleet --mode active-passive").await?;
        let [east, west] = [EAST, WEST].map(|region| cluster.clients[region].table("fleet"));
        let in_west = cluster.clients[WEST].table("sites");
        let started = Timestamp::now().as_micros();
        write(&east, (started - 300 * SECOND..started).step_by(7 * SECOND as usize)).await?;
        write_sites(&east).await?;
        run(
            &cluster,
            EAST,
            "rollup create sites --from fleet --every 2s --by meta:site --window 2s",
        )
        .await?;
        wait_status(&in_west, "the backfill in west", |it| it.replicated_until > started).await?;

        // East gets readings that west does not, and their window passes while it is lost.
        run(&cluster, EAST, "replication pause fleet").await?;
        let lost_at = Timestamp::now().as_micros() + 20 * SECOND;
        write(&east, [lost_at].into_iter()).await?;
        cluster.world.regions[EAST].kill_all()?;
        run(&cluster, WEST, "dr failover fleet --force --yes").await?;
        let continued_at = Timestamp::now().as_micros().max(lost_at) + 4 * SECOND;
        write(&west, [continued_at].into_iter()).await?;
        let is_past = |it: &RollupStatus| it.region == "west" && it.complete_until > continued_at + 4 * SECOND;
        let status = wait_status(&in_west, "west to continue", is_past).await?;
        ensure!(status.final_until <= lost_at, "{status:?}");
        same(&cells(&in_west).await?, &by_site(&west, 2 * SECOND).await?)?;

        cluster.world.regions[EAST].start_all()?;
        cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
        run(&cluster, EAST, "replication resume fleet").await?;
        let late = cluster.world.root().join("late").display().to_string();
        run(&cluster, WEST, &format!("dr failback fleet --late-writes {late} --yes")).await?;
        let in_east = cluster.clients[EAST].table("sites");
        let is_final = |it: &RollupStatus| it.region == "east" && it.replicated_until > continued_at + 2 * SECOND;
        wait_status(&in_east, "east to take over", is_final).await?;
        let wanted = by_site(&east, 2 * SECOND).await?;
        ensure!(wanted.keys().any(|key| key.2 == lost_at / (2 * SECOND) * 2 * SECOND));
        same(&cells(&in_east).await?, &wanted)?;
        same(&cells(&in_west).await?, &wanted)?;

        // Neither region may compute it from its own copy of the source.
        run(&cluster, EAST, "replication disable fleet --yes").await?;
        wait_status(&in_west, "the error", |it| it.error.contains("no longer is")).await?;
        run(&cluster, EAST, "dr mode sites active-passive --yes").await?;
        wait_status(&in_west, "east to continue", |it| it.error.is_empty())
            .await
            .map(drop)
    })
    .await;
}

/// INV-138
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_owner_lowers_no_bucket_whose_readings_were_deleted_after_its_window() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        run(&cluster, EAST, &format!("{CREATE_SOURCE} --if-not-exists")).await?;
        run(&cluster, EAST, "replication enable fleet --mode active-passive").await?;
        let source = cluster.clients[EAST].table("fleet");
        let [in_east, in_west] = [EAST, WEST].map(|region| cluster.clients[region].table("sites"));
        write_sites(&source).await?;
        let create = "rollup create sites --from fleet --every 2s --by meta:site --window 2s";
        run(&cluster, EAST, create).await?;
        wait_status(&in_west, "the status in west", |it| it.replicated_until > 0).await?;

        // West gets the readings and their delete, but not their bucket.
        run(&cluster, EAST, "replication pause sites").await?;
        let at = Timestamp::now().as_micros() + 20 * SECOND;
        write(&source, [at].into_iter()).await?;
        wait_status(&in_east, "a final bucket", |it| it.final_until > at).await?;
        let wanted = by_site(&source, 2 * SECOND).await?;
        run(&cluster, EAST, &format!("delete fleet {} m", device(0))).await?;
        run(&cluster, EAST, "dr switchover fleet --to west --yes").await?;
        wait_status(&in_west, "west to wait", |it| it.error.contains("not all arrived")).await?;

        run(&cluster, EAST, "replication resume sites").await?;
        let has_continued = |it: &RollupStatus| it.region == "west" && it.purged.is_some() && it.final_until > at;
        wait_status(&in_west, "west to continue", has_continued).await?;
        same(&cells(&in_west).await?, &wanted)?;
        run(&cluster, WEST, "rollup refresh sites --yes").await?;
        let source = cluster.clients[WEST].table("fleet");
        same(&cells(&in_west).await?, &by_site(&source, 2 * SECOND).await?)
    })
    .await;
}
