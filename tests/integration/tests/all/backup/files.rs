//! Series blocks move as files in a restore and a copy (INV-132, INV-133), newest first (INV-134).

use super::*;
use tidemark_backup::{BackupError, Progress, RestoreOptions, Store};
use tidemark_client::{FamilyChange, Filter, Reason, TableChange};

const FLEET: i64 = 32;
const MINUTE: i64 = HOUR / 60;
const DAY: i64 = 24 * HOUR;
const DAYS: i64 = 4;
/// The values are random, so no encoding is smaller.
const SAMPLE_BYTES: u64 = (FLEET * DAYS * 24 * 60 * 8) as u64;

/// Four days of readings on two tablets, of which the oldest keep expiring. Returns their end.
async fn write_history(cluster: &TestCluster) -> Result<i64> {
    let samples = Family::typed(FAMILY, ValueType::Float64).layout(Layout::Series { block: None });
    let spec = TableSpec::new(TABLE, [samples, Family::new("state").max_versions(1)]);
    // Without a window, only the restore keeps GC from purging a tombstone.
    let spec = spec.split_at(["d16"]).history(None).if_not_exists(true);
    cluster.clients[0].admin().create_table(spec).await?;
    let end = Timestamp::now().as_micros();
    for device in 0..FLEET {
        let key = format!("d{device:02}");
        let reading = |minute: i64| {
            // At any moment, some device is about to lose a reading.
            let timestamp = Timestamp::from_micros(end - minute * MINUTE - device * MINUTE / FLEET);
            RowMutation::new(key.clone()).put(FAMILY, "v", timestamp, rand::random::<f64>())
        };
        let mut rows = Vec::from_iter((0..DAYS * 24 * 60).map(reading));
        rows.push(RowMutation::new(key.clone()).put("state", "site", Timestamp::from_micros(1), "north"));
        cluster.table(0).mutate_rows(&rows).await.into_result()?;
    }
    let ttl = FamilyChange::new(FAMILY).ttl(Duration::from_micros((DAYS * DAY) as u64));
    let change = TableChange::default().set_families([ttl]);
    cluster.clients[0].admin().alter_table(TABLE, change).await?;
    Ok(end)
}

/// The number of attached files in the Raft logs of a region, and the size of the largest log without them.
fn logs(cluster: &TestCluster, region: usize) -> Result<(usize, u64)> {
    let (mut files, mut bytes_max) = (0, 0);
    for node in &cluster.world.regions[region].nodes {
        let mut bytes = 0;
        for entry in std::fs::read_dir(node.data_dir().join("log"))? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("file-") {
                files += 1;
            } else {
                bytes += entry.metadata()?.len();
            }
        }
        bytes_max = bytes_max.max(bytes);
    }
    Ok((files, bytes_max))
}

/// Kills each node of a region in turn, once more files have arrived or `is_done`.
async fn kill_each_node(cluster: &mut TestCluster, region: usize, is_done: impl AsyncFn() -> bool) -> Result<()> {
    for node in 1..=3 {
        let (before, _) = logs(cluster, region)?;
        wait_for("more files", TIMEOUT, || async {
            Ok((logs(cluster, region)?.0 > before || is_done().await).then_some(()))
        })
        .await?;
        let region = &mut cluster.world.regions[region];
        region.node(node)?.kill()?;
        region.node(node)?.start()?;
        region.wait_ready(TIMEOUT).await?;
    }
    Ok(())
}

/// Scrubs compare the replicas, which a read of the leader would not.
async fn ensure_same(source: &Table, other: &Table, cli: &Tidemark) -> Result<()> {
    wait_for("equal digests", TIMEOUT, || async {
        let now = Some(Timestamp::from_micros(Timestamp::now().as_micros() + HOUR));
        let digests = [
            source.digest(Vec::new(), now).await?,
            other.digest(Vec::new(), now).await?,
        ];
        let [ours, theirs] = digests.map(|digest| (digest.cells, digest.commit_ts_hash));
        ensure!(ours == theirs && ours.0 > SAMPLE_BYTES / 10, "{ours:?} and {theirs:?}");
        Ok(Some(()))
    })
    .await?;
    cli.ok(&["table", "scrub", other.name()]).await.map(drop)
}

/// Stops a restore as soon as its table has the name `copy`.
async fn restore_until_open(cluster: &TestCluster, location: &Location) -> Result<()> {
    let store = Store::open(&location.url())?;
    let backups = tidemark_backup::list(&store, None).await?;
    let options = RestoreOptions {
        table: "copy".into(),
        rows: vec![RowRange::all()],
        timestamps: TimestampRange::ALL,
        without_ttl: false,
        newest_first: true,
        tablets_max: None,
        parallel: 1,
    };
    let opened = tokio::sync::Notify::new();
    let progress = |progress: Progress| {
        if progress.is_open {
            opened.notify_one();
        }
    };
    let (client, manifest) = (&cluster.clients[0], backups[0].complete()?);
    let stopped =
        tidemark_backup::restore(client, &store, manifest, &options, &progress, drop, opened.notified()).await;
    ensure!(matches!(stopped, Err(BackupError::Unfinished { .. })), "{stopped:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_table_serves_its_last_day_and_keeps_deletes_while_the_rest_loads() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        let end = write_history(&cluster).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        location.create(&cli, "full").await?;
        let (_, log_before) = logs(&cluster, 0)?;
        restore_until_open(&cluster, &location).await?;

        let (copy, admin) = (cluster.clients[0].table("copy"), cluster.clients[0].admin());
        let last_day = || ScanRequest::all().filter(Filter::new().timestamps(TimestampRange::from_micros(end - DAY..)));
        let expected: Vec<_> = table.scan(last_day()).try_collect().await?;
        let found: Vec<_> = copy.scan(last_day()).try_collect().await?;
        ensure!(found.len() == FLEET as usize && found == expected);
        let state = ScanRequest::all().filter(Filter::new().families(["state"]));
        ensure!(copy.count(state).await?.cells == FLEET as u64);
        let refused = [
            copy.get("d03").await.err(),
            copy.get_filtered("d03", Filter::new().latest(1)).await.err(),
            copy.scan(ScanRequest::all()).try_next().await.err(),
            copy.count(ScanRequest::all()).await.err(),
            copy.digest(Vec::new(), None).await.err(),
        ];
        for error in refused {
            ensure!(
                error.as_ref().is_some_and(|it| it.reason() == Reason::CopyIncomplete),
                "{error:?}"
            );
        }
        cli.rejected(
            &["backup", "create", "copy", "--to", &location.url()],
            1,
            &["being restored"],
        )
        .await?;

        let dropped = admin.alter_table("copy", TableChange::default().drop_families(["state"]));
        ensure!(
            dropped
                .await
                .is_err_and(|error| error.reason() == Reason::CopyIncomplete)
        );
        let mut stale = TableChange::default();
        stale.loaded_from = Some(Timestamp::from_micros(0));
        stale.restored_table_id = admin.get_table(TABLE).await?.id;
        let recorded = admin.alter_table("copy", stale).await;
        ensure!(recorded.is_err_and(|error| error.reason() == Reason::TableNotFound));

        // The later writes would let GC purge the tombstone before the cells that it covers are loaded.
        for table in [&table, &copy] {
            table.mutate_row(RowMutation::new("d05").delete_row(..)).await?;
            table
                .put("d06", FAMILY, "v", Timestamp::from_micros(end + 1), 1.5)
                .await?;
            table
                .put(
                    "d06",
                    FAMILY,
                    "v",
                    Timestamp::from_micros(end - 3 * DAY - 6 * MINUTE / FLEET),
                    2.5,
                )
                .await?;
        }
        admin.split_table("copy", ["d24"]).await?;
        let is_done = async || admin.get_table("copy").await.is_ok_and(|info| info.restore.is_none());
        // A kill may also interrupt the command, which is then repeated.
        let resumed = wait_for("the restore", TIMEOUT, || async {
            if !is_done().await {
                location.restore(&cli, "copy", &[]).await?;
            }
            Ok(Some(()))
        });
        tokio::try_join!(resumed, kill_each_node(&mut cluster, 0, is_done))?;

        wait_for("equal cells", TIMEOUT, || async {
            ensure_equal(&table, &copy).await.map(Some)
        })
        .await?;
        cli.ok(&["table", "scrub", "copy"]).await?;
        let (files, log_after) = logs(&cluster, 0)?;
        ensure!(
            files > 0 && log_after - log_before < SAMPLE_BYTES / 2,
            "{log_before} and {log_after} bytes"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_files_survives_kills_splits_and_deletes() {
    run_test(async {
        let mut cluster = TestCluster::two(3).await?;
        cluster.add_peers().await?;
        write_history(&cluster).await?;
        let (east, west) = (cluster.table(0), cluster.table(1));
        east.mutate_row(RowMutation::new("d02").delete_row(..)).await?;
        let peer = cluster.world.regions[1].name.clone();
        let enable = [
            "replication",
            "enable",
            TABLE,
            "--peer",
            &peer,
            "--copy-rate",
            "400KiB",
            "--no-wait",
        ];
        cluster.cli(0)?.ok(&enable).await?;

        let admins = [0, 1].map(|region| cluster.clients[region].admin());
        let is_done = async || {
            let links = admins[0].replication_status(Some(TABLE), false).await;
            links.is_ok_and(|links| links.iter().all(|link| link.sync.is_none()))
        };
        east.mutate_row(RowMutation::new("d20").delete_row(..)).await?;
        admins[0].split_table(TABLE, ["d24"]).await?;
        kill_each_node(&mut cluster, 1, is_done).await?;
        admins[1].split_table(TABLE, ["d08"]).await?;
        cluster.wait_caught_up().await?;
        ensure_same(&east, &west, &cluster.cli(1)?).await?;
        ensure!(west.get("d02").await?.is_none() && west.get("d20").await?.is_none());
        ensure!(logs(&cluster, 1)?.0 > 0, "no file was used");
        Ok(())
    })
    .await;
}
