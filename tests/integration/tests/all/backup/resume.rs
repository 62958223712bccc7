//! Large objects, restores of ranges, and resuming after an interruption.

use super::*;
use tidemark_backup::{BackupError, Progress, RestoreOptions, Store};
use tidemark_client::{Filter, Timestamp, TimestampRange};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_few_objects_and_resumes_without_losing_freshness() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        create_table(&cluster).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        let start = Timestamp::now().as_micros() - HOUR;
        write_samples(&table, start, 0..20).await?;
        for row in 0..40 {
            let value: Vec<u8> = (0..64 << 10)
                .flat_map(|_| rand::random::<u128>().to_le_bytes())
                .collect();
            table
                .put(format!("e{row:02}"), "blobs", "", Timestamp::from_micros(1), value)
                .await?;
        }
        let stopped = location.directory(&location.create(&cli, "full").await?);
        // The lease and its renewal, the manifest, two indexes, one object for the first tablet and two for the second.
        ensure!(std::fs::read_dir(&stopped)?.count() == 8);

        // As if it had been killed before it finished the first tablet.
        for name in ["manifest", "00000.index"] {
            std::fs::remove_file(stopped.join(name))?;
        }
        write_samples(&table, start, 20..30).await?;
        table.mutate_row(RowMutation::new("d150").delete_row(..)).await?;
        cluster.clients[0].admin().split_table(TABLE, ["d200"]).await?;
        let resumed = location.directory(&location.create(&cli, "full").await?);
        let links = std::os::unix::fs::MetadataExt::nlink(&resumed.join("00001-00-000000.pages").metadata()?);
        ensure!(links == 2, "the object was not adopted");
        ensure!(bytes_in(&resumed)? < bytes_in(&stopped)? + (4 << 20));

        std::fs::remove_dir_all(stopped)?;
        cli.ok(&["backup", "verify", "--from", &location.url()]).await?;
        write_samples(&table, start, 30..31).await?;
        location.create(&cli, "incremental").await?;
        location.restore(&cli, "copy", &[]).await?;
        ensure_equal(&table, &cluster.clients[0].table("copy")).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_takes_a_key_range_and_a_time_range() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        create_table(&cluster).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        let start = Timestamp::now().as_micros() - HOUR;
        write_samples(&table, start, 0..20).await?;
        location.create(&cli, "full").await?;
        write_samples(&table, start, 20..40).await?;
        location.create(&cli, "incremental").await?;

        let times = start + 5_000_000..start + 15_000_000;
        let (since, until) = (format!("{}us", times.start), format!("{}us", times.end));
        let flags = ["--prefix", "d12", "--since", &since, "--until", &until];
        let restored = location.restore(&cli, "some", &flags).await?;
        ensure!(restored["rows"] == 10 && restored["cells"] == 100, "{restored}");
        let wanted = ScanRequest::prefix("d12").filter(Filter::new().timestamps(TimestampRange::from_micros(times)));
        let wanted: Vec<_> = table.scan(wanted).try_collect().await?;
        let found: Vec<_> = cluster.clients[0]
            .table("some")
            .scan(ScanRequest::all())
            .try_collect()
            .await?;
        ensure!(found == wanted);
        ensure!(cluster.clients[0].admin().get_table("some").await?.split_at.is_empty());

        // A version that a cell after the range has evicted does not come back from an earlier backup.
        cli.ok(&["table", "alter", TABLE, "--add-family", "meta:max-versions=1"])
            .await?;
        for (row, timestamp) in [("kept", 10), ("evicted", 10), ("evicted", 30)] {
            table
                .put(row, "meta", "firmware", Timestamp::from_micros(timestamp), "1.4")
                .await?;
            cli.ok(&["backup", "create", TABLE, "--to", &location.url()]).await?;
        }
        let restored = location.restore(&cli, "early", &["--until", "@20us"]).await?;
        let meta = ScanRequest::all().filter(Filter::new().families(["meta"]));
        let found: Vec<_> = cluster.clients[0].table("early").scan(meta).try_collect().await?;
        ensure!(found.len() == 1 && found[0].key == "kept", "{found:?}");
        ensure!(restored["cells"] == 1, "{restored}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_restore_continues_with_the_same_command() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        create_table(&cluster).await?;
        let (table, cli, location) = (cluster.table(0), cluster.cli(0)?, Location(tempfile::tempdir()?));
        write_samples(&table, Timestamp::now().as_micros() - HOUR, 0..20).await?;
        location.create(&cli, "full").await?;

        let (client, store) = (&cluster.clients[0], Store::open(&location.url())?);
        let backups = tidemark_backup::list(&store, None).await?;
        let options = RestoreOptions {
            table: "copy".into(),
            rows: vec![RowRange::all()],
            timestamps: TimestampRange::ALL,
            without_ttl: false,
            newest_first: false,
            tablets_max: None,
            parallel: 1,
        };
        let loaded = tokio::sync::Notify::new();
        let (manifest, progress) = (backups[0].complete()?, |_: Progress| loaded.notify_one());
        let stopped = tidemark_backup::restore(client, &store, manifest, &options, &progress, drop, loaded.notified());
        let stopped = stopped.await;
        ensure!(matches!(stopped, Err(BackupError::Unfinished { .. })), "{stopped:?}");
        let tables = client.admin().list_tables().await?;
        let temporary = tables
            .iter()
            .find(|table| table.name != TABLE)
            .context("no temporary table")?;

        // The second time, it is as if the command had been killed between setting the TTLs and the rename.
        for _ in 0..2 {
            ensure!(location.restore(&cli, "copy", &[]).await?["rows"] == DEVICES);
            ensure!(client.admin().get_table("copy").await?.id == temporary.id);
            ensure_equal(&table, &client.table("copy")).await?;
            client.admin().rename_table(temporary.id, &temporary.name).await?;
        }
        Ok(())
    })
    .await;
}
