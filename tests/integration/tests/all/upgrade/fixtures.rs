//! Opens the data directories and the backup that each release has left in tests/integration/fixtures.
//!
//! A fixture has two regions of one node after `kill -9`: sealed blocks, a split, unflushed log entries, a backlog and
//! a quarantine. From 0.2.0 on, it also has a change log and a reader's token. It is never regenerated. `UPDATE=1`
//! records that of a new release.

use super::*;
use std::process::Command;
use std::time::Duration;
use tidemark_base::limits::FAMILIES_MAX;
use tidemark_client::{RowMutation, TableSpec, Timestamp};
use tidemark_harness::fake_clock::{self, FakeClock};
use tidemark_harness::schema::{self, FAMILY};
use tidemark_integration::cluster::TABLE;

const DAY: Duration = Duration::from_secs(86_400);
/// 2024-01-01.
const READINGS_FROM_MICROS: i64 = 1_704_067_200_000_000;
const CHECKPOINT: &str = "checkpoint";
const DIGEST: &str = "digest telemetry --now 2070-01-01T00:00:00Z --allow-stale";

fn tar(arguments: &[&str], archive: &Path, dir: &Path) -> Result<()> {
    let status = Command::new("tar")
        .arg("--file")
        .arg(archive)
        .args(arguments)
        .current_dir(dir)
        .status()?;
    ensure!(status.success(), "tar: {status}");
    Ok(())
}

async fn write_readings(cluster: &TestCluster, points: std::ops::Range<i64>) -> Result<()> {
    for device in 0..10 {
        let mut row = RowMutation::new(format!("device-{device}"));
        for point in points.clone() {
            let at = Timestamp::from_micros(READINGS_FROM_MICROS + point * 2_000);
            row = row.put(FAMILY, "temperature", at, 20.0 + (point % 17 * device) as f64 / 10.0);
        }
        cluster.table(EAST).mutate_row(row).await?;
    }
    Ok(())
}

fn read_changes(dir: &Path) -> String {
    let checkpoint = dir.join(CHECKPOINT);
    format!(
        "changes telemetry --no-follow --heal-gaps --checkpoint {}",
        checkpoint.display()
    )
}

/// Gives the table a history. Its last steps are only in the logs.
async fn play(cluster: &TestCluster, dir: &Path) -> Result<()> {
    let east = |command: &'static str| run(cluster, EAST, command);
    let spec = TableSpec::new(TABLE, schema::families(DAY * 365 * 50));
    cluster.clients[EAST].admin().create_table(spec).await?;
    east("table alter telemetry --changes 6h").await?;
    run(cluster, EAST, &read_changes(dir)).await?;
    write_readings(cluster, 0..100).await?;
    cluster.add_peers().await?;
    east("replication enable telemetry").await?;
    let admin = &cluster.world.regions[EAST].nodes[0].spec().admin;
    wait_for("a seal", TIMEOUT, || async {
        let (_, metrics) = http_get(admin, "/metrics").await?;
        let has_sealed = |line: &str| line.starts_with("tidemark_series_seals_total") && !line.ends_with(" 0");
        Ok(metrics.lines().any(has_sealed).then_some(()))
    })
    .await?;
    let backups = dir.join("backups");
    let backup = format!("backup create telemetry --to {}", backups.display());
    east("table split telemetry --at device-5").await?;
    run(cluster, EAST, &backup).await?;
    east("dr switchover telemetry --to west --yes").await?;
    east("dr switchover telemetry --to east --yes").await?;
    east("delete telemetry --prefix device-3 --yes").await?;
    east("put telemetry device-1 meta:firmware=1.4 --timestamp 2024-01-01").await?;
    east("replication verify telemetry").await?;
    run(cluster, EAST, &backup).await?;
    fs::write(dir.join("backup.csv"), east("export telemetry --output csv").await?)?;
    run(
        cluster,
        EAST,
        &format!("backup restore --from {} --table loaded", backups.display()),
    )
    .await?;
    east("table scrub telemetry").await?;

    // West has no room for the family `extra`, so it quarantines its rows.
    let spares: String = (2..FAMILIES_MAX).map(|n| format!(" --add-family=spare{n}")).collect();
    run(cluster, WEST, "replication pause telemetry").await?;
    run(cluster, WEST, &format!("table alter telemetry{spares}")).await?;
    east("table alter telemetry --add-family extra").await?;
    run(cluster, WEST, "replication resume telemetry").await?;
    run(
        cluster,
        WEST,
        "put telemetry device-2 meta:site=west --timestamp 2024-01-01 --wait-for-peer",
    )
    .await?;
    east("put telemetry device-7 extra:note=quarantined --timestamp 2024-01-01").await?;
    wait_for("the quarantine", TIMEOUT, || async {
        Ok((cluster.link(WEST).await?.rows_quarantined == 1).then_some(()))
    })
    .await?;
    east("replication pause telemetry").await?;
    write_readings(cluster, 90..110).await?;
    east("increment telemetry device-4 m:n 7").await?;
    east("check-put telemetry device-4 --if-absent meta:owner meta:owner=alice").await?;
    east("delete telemetry device-8 m:temperature").await.map(drop)
}

async fn record(archive: &Path) -> Result<()> {
    let (mut world, dir) = (World::prepare(WorldOptions::two(1))?, tempfile::tempdir()?);
    // The fixture is old from its first day, so its age cannot break the test later.
    let library = fake_clock::library().context("libfaketime is missing")?;
    let clock = FakeClock::new(&library, &world.root().join("clock"), -400 * DAY.as_millis() as i64)?;
    world
        .regions
        .iter_mut()
        .for_each(|region| region.nodes[0].add_environment(clock.environment()));
    let mut cluster = TestCluster::start_prepared(world).await?;
    play(&cluster, dir.path()).await?;
    for region in [EAST, WEST] {
        fs::write(
            dir.path().join(format!("digest-{region}.json")),
            run(&cluster, region, DIGEST).await?,
        )?;
    }
    for region in &mut cluster.world.regions {
        region.kill_all()?;
        region.nodes[0].back_up_to(&dir.path().join(&region.name))?;
    }
    tar(
        &["--create", "--gzip", "--exclude=LOG*", "--owner=0", "--group=0", "."],
        archive,
        dir.path(),
    )
}

async fn check(archive: &Path) -> Result<()> {
    let (world, dir) = (World::prepare(WorldOptions::two(1))?, tempfile::tempdir()?);
    tar(&["--extract"], archive, dir.path())?;
    for region in &world.regions {
        region.nodes[0].restore_from(&dir.path().join(&region.name))?;
    }
    let cluster = TestCluster::start_prepared(world).await?;
    let recorded = |name: &str| fs::read_to_string(dir.path().join(name));
    for region in [EAST, WEST] {
        let digest = run(&cluster, region, DIGEST).await?;
        ensure!(
            digest == recorded(&format!("digest-{region}.json"))?,
            "region {region}: {digest}"
        );
    }
    let backups = dir.path().join("backups");
    run(
        &cluster,
        EAST,
        &format!("backup restore --from {} --table restored", backups.display()),
    )
    .await?;
    for table in ["loaded", "restored"] {
        let cells = run(&cluster, EAST, &format!("export {table} --output csv")).await?;
        ensure!(
            cells == recorded("backup.csv")?,
            "table {table} differs from its backup"
        );
    }

    // The backlog and the quarantine must still drain.
    run(&cluster, EAST, "cluster confirm-move --yes").await?;
    run(&cluster, WEST, "cluster confirm-move --yes").await?;
    cluster.add_peers().await?;
    run(&cluster, EAST, "replication resume telemetry").await?;
    run(&cluster, WEST, "table alter telemetry --drop-family spare2 --yes").await?;
    wait_for("west to have all that east had", TIMEOUT, || async {
        let digest = run(&cluster, WEST, DIGEST).await?;
        ensure!(
            digest == recorded("digest-0.json")?,
            "{digest}; {:?}",
            cluster.link(EAST).await?
        );
        Ok(Some(()))
    })
    .await?;
    run(&cluster, EAST, "put telemetry device-1 m:temperature=1 --wait-for-peer").await?;
    if dir.path().join(CHECKPOINT).exists() {
        let changes = run(&cluster, WEST, &read_changes(dir.path())).await?;
        ensure!(changes.contains("device-9"), "the token has skipped changes");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_and_the_backups_of_every_release_open() {
    run_test(async {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
        let own = dir.join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz"));
        if env!("CARGO_PKG_VERSION_PRE").is_empty() && !own.exists() {
            ensure!(
                std::env::var_os("UPDATE").is_some(),
                "this release has no fixture; run the test with UPDATE=1"
            );
            record(&own).await?;
        }
        for archive in files(&dir)?.keys() {
            check(archive).await.with_context(|| archive.display().to_string())?;
        }
        Ok(())
    })
    .await;
}

/// INV-172: the regions of the fixture have not finalized, so their tablets keep no record of their writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollup_from_before_the_finalization_is_complete_only_after_a_refresh() {
    run_test(async {
        let world = World::prepare(WorldOptions::two(1))?;
        let dir = tempfile::tempdir()?;
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/0.2.0.tar.gz");
        tar(&["--extract"], &archive, dir.path())?;
        for region in &world.regions {
            region.nodes[0].restore_from(&dir.path().join(&region.name))?;
        }
        let cluster = TestCluster::start_prepared(world).await?;
        let cli = cluster.cli(EAST)?;
        let east = async |command: &str| run(&cluster, EAST, command).await;
        for region in [EAST, WEST] {
            run(&cluster, region, "cluster confirm-move --yes").await?;
        }
        cluster.add_peers().await?;
        east("table create fleet --family m:type=float64").await?;
        east("put fleet a m:heat=1 --timestamp 2024-01-01").await?;
        east("put fleet b m:heat=2 --timestamp 2024-01-01").await?;
        for name in ["refreshed", "accepted"] {
            east(&format!("rollup create {name} --from fleet --every 1h --by-prefix 1")).await?;
        }

        // The swap leaves the totals unchanged, so the nodes cannot notice it.
        east("put fleet a m:heat=2 --timestamp 2024-01-01").await?;
        east("put fleet b m:heat=1 --timestamp 2024-01-01").await?;
        east("cluster finalize --yes").await?;
        for command in ["wait", "accept"] {
            cli.rejected(&["rollup", command, "accepted"], 5, &["cluster finalize"])
                .await?;
        }

        run(&cluster, WEST, "cluster finalize --yes").await?;
        for name in ["refreshed", "accepted"] {
            let rollup = cluster.clients[EAST].table(name);
            wait_for("the record to begin", TIMEOUT, || async {
                Ok(rollup.rollup_status().await?.has_record.then_some(()))
            })
            .await?;
            cli.rejected(&["rollup", "wait", name], 5, &["rollup accept", "rollup refresh"])
                .await?;
        }
        east("rollup accept accepted").await?;
        let status = east("rollup wait accepted").await?;
        ensure!(status.contains(r#""state":"unverified""#), "{status}");

        east("rollup refresh refreshed --yes").await?;
        let status = east("rollup wait refreshed").await?;
        ensure!(status.contains(r#""state":"complete""#), "{status}");
        let row = cluster.clients[EAST].table("refreshed").get("a").await?;
        let sum = row.and_then(|row| row.float64("m", "heat_sum"));
        ensure!(sum == Some(2.0), "{sum:?}");
        Ok(())
    })
    .await;
}
