//! Backup and restore through the CLI (INV-83).

mod files;
mod resume;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_client::{
    Family, FamilyChange, Layout, RowMutation, RowRange, ScanRequest, Table, TableChange, TableSpec, Timestamp,
    TimestampRange, ValueType,
};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::expiring::{TTL, fixed_timestamp};

const DEVICES: u32 = 300;
const HOUR: i64 = 3_600_000_000;

/// A directory of backups.
struct Location(tempfile::TempDir);

impl Location {
    fn url(&self) -> String {
        format!("file://{}", self.0.path().display())
    }

    async fn create(&self, cli: &Tidemark, kind: &str) -> Result<Value> {
        let created = cli.ok(&["backup", "create", TABLE, "--to", &self.url()]).await?;
        let created: Value = serde_json::from_str(&created)?;
        ensure!(created["kind"] == kind, "{created}");
        self.ensure_private(&created)?;
        Ok(created)
    }

    async fn restore(&self, cli: &Tidemark, table: &str, flags: &[&str]) -> Result<Value> {
        let url = self.url();
        let command = [&["backup", "restore", "--from", &url, "--table", table][..], flags].concat();
        Ok(serde_json::from_str(&cli.ok(&command).await?)?)
    }

    async fn states(&self, cli: &Tidemark) -> Result<Vec<String>> {
        let mut states = Vec::new();
        for line in cli.ok(&["backup", "list", "--from", &self.url()]).await?.lines() {
            let backup: Value = serde_json::from_str(line)?;
            states.push(backup["state"].as_str().context("no state")?.to_owned());
        }
        Ok(states)
    }

    fn ensure_private(&self, created: &Value) -> Result<()> {
        let directory = self.directory(created);
        let files = std::fs::read_dir(&directory)?.map(|entry| entry?.metadata());
        for metadata in files.chain([directory.metadata()]) {
            ensure!(
                std::os::unix::fs::MetadataExt::mode(&metadata?) & 0o077 == 0,
                "others can read the backup"
            );
        }
        Ok(())
    }

    fn directory(&self, created: &Value) -> PathBuf {
        self.0.path().join(created["backup"].as_str().unwrap_or_default())
    }
}

fn bytes_in(directory: &Path) -> Result<u64> {
    let sizes = std::fs::read_dir(directory)?.map(|file| anyhow::Ok(file?.metadata()?.len()));
    sizes.sum()
}

/// The cells with their families' names, because a restore changes the IDs.
async fn contents(table: &Table) -> Result<Vec<(Bytes, String, Bytes, i64, Bytes)>> {
    let (mut rows, mut cells) = (table.scan(ScanRequest::all()), Vec::new());
    while let Some(row) = rows.try_next().await? {
        for cell in row.cells {
            cells.push((
                row.key.clone(),
                cell.family.to_string(),
                cell.qualifier,
                cell.timestamp.as_micros(),
                cell.value,
            ));
        }
    }
    Ok(cells)
}

async fn ensure_equal(source: &Table, restored: &Table) -> Result<()> {
    let (source, restored) = (contents(source).await?, contents(restored).await?);
    let difference = source.iter().zip(&restored).find(|(a, b)| a != b);
    let difference = difference.map(|(a, b)| ((&a.0, &a.1, a.3), (&b.0, &b.1, b.3)));
    let counts = (source.len(), restored.len());
    ensure!(
        !source.is_empty() && source == restored,
        "{counts:?} cells; first difference: {difference:?}"
    );
    Ok(())
}

/// Gives every device samples with values that do not compress, and a new latest state. Returns the bytes of the
/// timestamps and values.
async fn write_samples(table: &Table, start: i64, seconds: Range<i64>) -> Result<u64> {
    let mut rows = Vec::new();
    for device in 0..DEVICES {
        let mut row = RowMutation::new(format!("d{device:03}"));
        for second in seconds.clone() {
            row = row.put(
                FAMILY,
                "v",
                Timestamp::from_micros(start + second * 1_000_000),
                rand::random::<f64>(),
            );
        }
        rows.push(row.put(
            "state",
            "seen",
            Timestamp::from_micros(start + seconds.end * 1_000_000),
            seconds.end.to_string(),
        ));
    }
    table.mutate_rows(&rows).await.into_result()?;
    Ok(rows.iter().map(|row| 16 * row.len() as u64).sum())
}

async fn create_table(cluster: &TestCluster) -> Result<()> {
    let samples = Family::typed(FAMILY, ValueType::Float64)
        .layout(Layout::Series { block: None })
        .ttl(Duration::from_secs(30 * 86_400));
    let state = Family::new("state").max_versions(1);
    let spec = TableSpec::new(TABLE, [samples, state, Family::new("notes"), Family::new("blobs")])
        .precision(tidemark_client::Precision::Milliseconds)
        .split_at(["d100"])
        .if_not_exists(true);
    cluster.clients[0].admin().create_table(spec).await?;
    Ok(())
}

/// Deletes of every kind, an overwrite, a lower TTL, and a family that is dropped and created again.
async fn change_everything(cluster: &TestCluster, start: i64) -> Result<()> {
    let (table, admin) = (cluster.table(0), cluster.clients[0].admin());
    table.mutate_row(RowMutation::new("d001").delete_row(..)).await?;
    table
        .mutate_row(RowMutation::new("d002").delete_cell(FAMILY, "v", Timestamp::from_micros(start)))
        .await?;
    table
        .mutate_row(RowMutation::new("d003").put(FAMILY, "v", Timestamp::from_micros(start), 0.5))
        .await?;
    table
        .delete_range(RowRange::prefix(b"d25"), TimestampRange::from_micros(start..))
        .await?;
    let change = TableChange::default()
        .drop_families(["notes"])
        .set_families([FamilyChange::new(FAMILY).ttl(Duration::from_secs(24 * 3_600))]);
    admin.alter_table(TABLE, change).await?;
    let change = TableChange::default().add_families([Family::new("notes")]);
    admin.alter_table(TABLE, change).await?;
    table
        .mutate_row(RowMutation::new("d005").put("notes", "n", Timestamp::from_micros(2), "new"))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incremental_backups_are_small_and_restore_exactly_into_a_smaller_cluster() {
    run_test(async {
        let (mut source, target) = (TestCluster::one(3, "").await?, TestCluster::one(1, "").await?);
        create_table(&source).await?;
        let (table, cli, location) = (source.table(0), source.cli(0)?, Location(tempfile::tempdir()?));
        let start = Timestamp::now().as_micros() - 3 * HOUR;
        write_samples(&table, start, 0..100).await?;
        table
            .mutate_row(RowMutation::new("d004").put("notes", "n", Timestamp::from_micros(1), "old"))
            .await?;
        for timestamp in 0..10 {
            let blob = RowMutation::new("d150").put("blobs", "", Timestamp::from_micros(timestamp), vec![7u8; 1 << 20]);
            table.mutate_row(blob).await?;
        }
        let full = location.create(&cli, "full").await?;

        // A time block with a new cell is sent whole, so these go to other blocks.
        let mut new_bytes = write_samples(&table, start + 2 * HOUR, 100..110).await?;
        new_bytes += write_samples(&table, start - 48 * HOUR, 0..5).await?;
        source.clients[0].admin().split_table(TABLE, ["d200"]).await?;
        let leader = source.leader_of(0, b"d000").await?;
        source.world.regions[0].node(leader)?.kill()?;
        let incremental = location.create(&cli, "incremental").await?;
        let uploaded = bytes_in(&location.directory(&incremental))?;
        println!(
            "uploaded {uploaded} bytes for {new_bytes} new ones: {:.2}x",
            uploaded as f64 / new_bytes as f64
        );
        ensure!(
            incremental["cells"] == DEVICES * 16 && uploaded <= 2 * new_bytes,
            "{incremental}"
        );

        change_everything(&source, start).await?;
        location.create(&cli, "incremental").await?;
        let (target_cli, admin) = (target.cli(0)?, target.clients[0].admin());
        location.restore(&target_cli, "copy", &[]).await?;
        ensure_equal(&table, &target.clients[0].table("copy")).await?;
        let (was, is) = (
            source.clients[0].admin().get_table(TABLE).await?,
            admin.get_table("copy").await?,
        );
        ensure!(
            was.families.iter().all(|family| is.families.contains(family)),
            "{was:?} {is:?}"
        );
        ensure!(
            (&was.split_at, was.max_future, was.precision) == (&is.split_at, is.max_future, is.precision),
            "{was:?} {is:?}"
        );

        reject_damage(&location, &target, &full).await?;
        source.world.regions[0].node(leader % 3 + 1)?.kill()?;
        interrupt_and_prune(&location, &source).await
    })
    .await;
}

async fn reject_damage(location: &Location, target: &TestCluster, full: &Value) -> Result<()> {
    let (cli, url) = (target.cli(0)?, location.url());
    let restore = |table| ["backup", "restore", "--from", &url, "--table", table];
    let verify = ["backup", "verify", "--from", &url];
    cli.rejected(&restore("copy"), 1, &["table copy exists"]).await?;

    let name = "00001-00-000000.pages";
    let file = location.directory(full).join(name);
    let intact = std::fs::read(&file)?;
    std::fs::write(&file, intact.iter().map(|byte| byte ^ 1).collect::<Vec<u8>>())?;
    cli.rejected(&verify, 1, &[name, "checksum"]).await?;
    cli.rejected(&restore("second"), 1, &[name, "checksum"]).await?;
    std::fs::remove_file(&file)?;
    cli.rejected(&restore("second"), 1, &[name, "missing"]).await?;
    ensure!(location.states(&cli).await? == ["damaged"; 3]);
    let tables = target.clients[0].admin().list_tables().await?;
    ensure!(tables.len() == 1, "a failed restore left a table: {tables:?}");
    std::fs::write(&file, intact)?;
    cli.ok(&verify).await.map(drop)
}

/// The source has no quorum, so its backups wait until they are ended.
async fn interrupt_and_prune(location: &Location, source: &TestCluster) -> Result<()> {
    let (cli, url) = (source.cli(0)?, location.url());
    let address = source.world.regions[0].running_addresses().join(",");
    for (signal, count) in [("TERM", 4), ("KILL", 5)] {
        let mut backup = tokio::process::Command::new(binary("tidemark")?)
            .env_clear()
            .args(["--address", &address, "backup", "create", TABLE, "--to", &url])
            .kill_on_drop(true)
            .spawn()?;
        wait_for("the backup to start", TIMEOUT, || async {
            Ok((location.states(&cli).await?.len() == count).then_some(()))
        })
        .await?;
        let kill = format!("kill -{signal} {}", backup.id().context("the backup has ended")?);
        tokio::process::Command::new("sh").args(["-c", &kill]).status().await?;
        ensure!(!backup.wait().await?.success());
    }
    ensure!(location.states(&cli).await?[3..] == ["incomplete", "running"]);
    let prune = ["backup", "prune", "--from", &url, "--keep", "1", "--yes"];
    cli.rejected(&prune[..6], 2, &["requires confirmation"]).await?;
    cli.ok(&prune).await?;
    ensure!(location.states(&cli).await? == ["complete", "complete", "complete", "running"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incremental_backups_have_copied_and_late_rows_of_a_peer() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.create_empty(&[]).await?;
        let (east, west, cli) = (cluster.table(0), cluster.table(1), cluster.cli(0)?);
        let (west_admin, location) = (cluster.clients[1].admin(), Location(tempfile::tempdir()?));
        let put = |row: &str| RowMutation::new(row).put(FAMILY, "v", Timestamp::from_micros(fixed_timestamp()), row);
        west_admin
            .create_table(TableSpec::new(TABLE, tidemark_harness::schema::families(TTL)))
            .await?;
        west.mutate_row(put("copied")).await?;
        east.mutate_rows(&[put("deleted"), put("kept")]).await.into_result()?;
        location.create(&cli, "full").await?;

        cluster.add_peers().await?;
        cli.ok(&["replication", "enable", TABLE, "--peer", "west", "--yes"])
            .await?;
        cluster.wait_equal().await?;
        // The copy may replace all rows, or only add to them.
        cli.ok(&["backup", "create", TABLE, "--to", &location.url()]).await?;

        west_admin.pause_replication(TABLE, "east").await?;
        west.mutate_row(put("late")).await?;
        west.mutate_row(RowMutation::new("deleted").delete_row(..)).await?;
        east.mutate_row(put("newer")).await?;
        location.create(&cli, "incremental").await?;
        west_admin.resume_replication(TABLE, "east").await?;
        cluster.wait_equal().await?;
        location.create(&cli, "incremental").await?;
        ensure!(location.restore(&cli, "copy", &[]).await?["rows"] == 4);
        ensure!(cluster.clients[0].admin().get_table("copy").await?.peers.is_empty());
        ensure_equal(&east, &cluster.clients[0].table("copy")).await?;

        let rename = ["table", "rename", TABLE, "old"];
        cli.rejected(&rename, 1, &["replication disable"]).await?;
        cluster.clients[0]
            .admin()
            .disable_replication(TABLE, "west", false)
            .await?;
        cli.ok(&rename).await.map(drop)
    })
    .await;
}

/// INV-92, INV-93.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_rollback_nor_a_new_table_continues_or_displaces_a_chain() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        create_table(&cluster).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        let (start, snapshot) = (
            Timestamp::now().as_micros() - HOUR,
            cluster.world.root().join("snapshot"),
        );
        write_samples(&table, start, 0..2).await?;
        location.create(&cli, "full").await?;
        cluster.world.regions[0].stop_all(TIMEOUT)?;
        cluster.world.regions[0].node(1)?.back_up_to(&snapshot)?;
        cluster.world.start_all().await?;
        table.delete_range(RowRange::prefix(b"d05"), ..).await?;
        location.create(&cli, "incremental").await?;

        cluster.world.regions[0].stop_all(TIMEOUT)?;
        cluster.world.regions[0].node(1)?.restore_from(&snapshot)?;
        cluster.world.start_all().await?;
        for second in 2..6 {
            write_samples(&table, start, second..second + 1).await?;
        }
        let admin = cluster.clients[0].admin();
        admin.split_table(TABLE, ["d200"]).await?;
        location.create(&cli, "full").await?;
        location.create(&cli, "incremental").await?;
        location.restore(&cli, "copy", &[]).await?;
        ensure_equal(&table, &cluster.clients[0].table("copy")).await?;

        cli.ok(&["table", "rename", TABLE, "old"]).await?;
        cli.ok(&["table", "rename", "copy", TABLE]).await?;
        location.create(&cli, "full").await?;
        let url = location.url();
        let renamed = cli.ok(&["backup", "create", "old", "--to", &url]).await?;
        ensure!(renamed.contains("incremental"), "{renamed}");
        cli.ok(&["backup", "prune", "--from", &url, "--keep", "1", "--yes"])
            .await?;
        ensure!(location.states(&cli).await? == ["complete"; 6]);
        let restore = ["backup", "restore", "--from", &url, "--source", TABLE, "--table", "new"];
        cli.rejected(&restore, 1, &["several", "--backup ID"]).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_copy_is_backed_up_only_on_request_and_as_partial() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        cluster.create_empty(&[]).await?;
        for row in 0..64 {
            let value: Vec<u8> = (0..8 << 10)
                .flat_map(|_| rand::random::<u128>().to_le_bytes())
                .collect();
            let put = RowMutation::new(format!("r{row:02}")).put(
                FAMILY,
                "v",
                Timestamp::from_micros(fixed_timestamp()),
                value,
            );
            cluster.table(0).mutate_row(put).await?;
        }
        let (east, west, location) = (cluster.cli(0)?, cluster.cli(1)?, Location(tempfile::tempdir()?));
        let link = |verb, flags: &[&'static str]| [&["replication", verb, TABLE, "--peer", "west"][..], flags].concat();
        east.ok(&link("enable", &["--copy-rate", "8KiB", "--no-wait"])).await?;
        wait_for("the copy to be under way", TIMEOUT, || async {
            let is_copying = cluster.link(0).await?.sync.is_some_and(|sync| sync.bytes_sent > 0);
            Ok((is_copying && cluster.link(1).await?.incomplete).then_some(()))
        })
        .await?;

        let url = location.url();
        let create = ["backup", "create", TABLE, "--to", &url, "--allow-incomplete"];
        west.rejected(&create[..5], 1, &["COPY_INCOMPLETE", "--allow-incomplete"])
            .await?;
        west.ok(&create).await?;
        // INV-145.
        let status = ["cluster", "status", "--backups"];
        ensure!(serde_json::from_str::<Value>(&west.ok(&status).await?)?["state"] == "never");
        let restore = ["backup", "restore", "--from", &url, "--table", "copy"];
        west.rejected(&restore, 1, &["no complete backup"]).await?;

        east.ok(&link("set", &["--copy-rate", "1GiB"])).await?;
        wait_for("the copy to end", TIMEOUT, || async {
            Ok((!cluster.link(1).await?.incomplete).then_some(()))
        })
        .await?;
        ensure!(location.create(&west, "full").await?["cells"] == 64);
        let last: Value = serde_json::from_str(&east.ok(&status).await?)?;
        ensure!(last["state"] == "recent" && last["region"] == "west", "{last}");
        ensure!(location.states(&west).await? == ["partial", "complete"]);

        // The record is in west, but the commands connect to east.
        let is_lost = || async {
            Ok((serde_json::from_str::<Value>(&west.ok(&status).await?)?["state"] == "lost").then_some(()))
        };
        let id = last["backup"].as_str().unwrap_or_default();
        east.ok(&["backup", "prune", "--from", &url, "--backup", id, "--yes"])
            .await?;
        wait_for("the pruned backup to stop counting", TIMEOUT, is_lost).await?;
        location.create(&west, "full").await?;
        ensure!(is_lost().await?.is_none());
        for entry in location.0.path().read_dir()? {
            std::fs::remove_dir_all(entry?.path())?;
        }
        east.rejected(&["backup", "verify", "--from", &url], 1, &["has lost its last backup"])
            .await?;
        wait_for("the deleted backup to stop counting", TIMEOUT, is_lost).await?;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_counts_the_cells_that_have_expired_and_can_keep_them() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        create_table(&cluster).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        // A slow machine may need several attempts to finish a backup before its cell expires.
        let expiring = || async {
            let timestamp = Timestamp::from_micros(Timestamp::now().as_micros() - 30 * 24 * HOUR + 3_000_000);
            table
                .mutate_row(RowMutation::new("d").put(FAMILY, "v", timestamp, 0.5))
                .await?;
            let created = cli
                .ok(&["backup", "create", TABLE, "--to", &location.url(), "--full"])
                .await?;
            Ok((serde_json::from_str::<Value>(&created)?["cells"] == 1).then_some(()))
        };
        wait_for("a backup of the cell", TIMEOUT, expiring).await?;
        wait_for("the cell to expire", TIMEOUT, || async {
            Ok(table.get("d").await?.is_none().then_some(()))
        })
        .await?;
        for (name, flags, cells) in [("plain", &[][..], 0), ("archive", &["--no-ttl"][..], 1)] {
            let restored = location.restore(&cli, name, flags).await?;
            ensure!(restored["expired_cells"] == 1, "{restored}");
            ensure!(contents(&cluster.clients[0].table(name)).await?.len() == cells);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_is_restored_while_its_cells_expire() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        cluster.create(&["m"]).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        let expired = || Timestamp::now().as_micros() - TTL.as_micros() as i64;
        // One cell expires every 5 ms, for a minute.
        let first = wait_for("the old readings to be written", TIMEOUT, || async {
            let first = expired() + 2_000_000;
            let put =
                |row: RowMutation, n: i64| row.put(FAMILY, "level", Timestamp::from_micros(first + n * 5_000), 0.5);
            table.mutate_row((0..12_000).fold(RowMutation::new("old"), put)).await?;
            Ok(Some(first))
        })
        .await?;
        table.put("recent", FAMILY, "level", Timestamp::now(), 1.5).await?;
        location.create(&cli, "full").await?;
        wait_for("expiry to begin", TIMEOUT, || async {
            Ok((expired() > first).then_some(()))
        })
        .await?;
        location.restore(&cli, "copy", &[]).await?;

        // Cells only disappear, so the copy lies between an earlier and a later read of the source.
        let mut reads = Vec::new();
        for name in [TABLE, "copy", TABLE] {
            reads.push(BTreeSet::from_iter(contents(&cluster.clients[0].table(name)).await?));
        }
        ensure!(reads[1].is_subset(&reads[0]), "the copy shows expired cells");
        ensure!(reads[1].is_superset(&reads[2]), "the copy lacks cells");
        Ok(())
    })
    .await;
}
