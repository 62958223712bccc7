//! Invalid input produces a clear error end to end and writes nothing.

use anyhow::{Context, ensure};
use tidemark_base::limits::{MAX_FUTURE_MICROS_OF_READINGS, QUALIFIER_BYTES_MAX, ROW_BYTES_MAX};
use tidemark_client::{ErrorKind, Filter, RowMutation, ScanRequest, Timestamp};
use tidemark_integration::cluster::{FAMILY, TABLE, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_explains_invalid_input() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let long = "k".repeat(ROW_BYTES_MAX + 1);
        let cases: &[(&[&str], i32, &[&str])] = &[
            (&["put", "nowhere", "r", "m:q=v"], 1, &["nowhere", "table list"]),
            (&["scan", "nowhere"], 1, &["nowhere"]),
            (&["put", TABLE, "r", "x:q=v"], 1, &["x", "add-family"]),
            (&["put", TABLE, &long, "m:q=v"], 1, &["4096"]),
            (
                &["put", TABLE, "r", "m:q=v", "--timestamp", "2999-01-01T00:00:00Z"],
                1,
                &["ahead"],
            ),
            (&["put", TABLE, "r", "no-column"], 2, &["no-column"]),
            (
                &["table", "create", "white space", "--family", "m"],
                1,
                &["white space"],
            ),
            (&["table", "create", TABLE, "--family", "m"], 1, &[TABLE, "exist"]),
            (
                &["replication", "enable", TABLE, "--peer", "south"],
                1,
                &["south", "peer add"],
            ),
            (
                &[
                    "replication",
                    "disable",
                    TABLE,
                    "--peer",
                    "south",
                    "--local-only",
                    "--yes",
                ],
                1,
                &["south"],
            ),
            (&["get", TABLE, "not-there"], 1, &["not-there"]),
            (&["frobnicate"], 2, &["frobnicate"]),
        ];
        for (arguments, code, fragments) in cases {
            tidemark.rejected(arguments, *code, fragments).await?;
        }
        let unreachable = Tidemark::new(&["127.0.0.1:1".to_owned()])?;
        unreachable
            .rejected(&["--timeout", "2s", "scan", TABLE], 3, &["127.0.0.1:1"])
            .await?;
        ensure!(
            scan::cells(&cluster.table(0)).await?.is_empty(),
            "something was written"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands_do_not_fail_over() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        let reachable = cluster.world.regions[0].addresses().join(",");
        let lost = Tidemark::new(&["127.0.0.1:1".to_owned()])?;
        let other = ["--timeout", "2s", "--region-addresses", &reachable];
        lost.rejected(
            &[&other[..], &["table", "drop", TABLE, "--yes"]].concat(),
            3,
            &["127.0.0.1:1"],
        )
        .await?;
        // Region-specific queries must not fail over: the peer's digest would falsely show that the regions are equal.
        for command in [&["digest", TABLE][..], &["replication", "status"]] {
            lost.rejected(&[&other[..], command].concat(), 3, &["127.0.0.1:1"])
                .await?;
        }
        // Ordinary reads do fail over.
        lost.ok(&[&other[..], &["table", "describe", TABLE]].concat()).await?;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_export_preserves_the_existing_file() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("kept.csv");
        std::fs::write(&path, "kept")?;
        let to = path.to_str().context("the path is not UTF-8")?;
        tidemark
            .rejected(&["export", "nowhere", "--to", to], 1, &["nowhere"])
            .await?;
        // Here the server rejects the request only after the export has started.
        cluster.create(&[]).await?;
        tidemark
            .rejected(&["export", TABLE, "--column", "typo", "--to", to], 1, &["typo"])
            .await?;
        ensure!(std::fs::read_to_string(&path)? == "kept");
        ensure!(
            std::fs::read_dir(dir.path())?.count() == 1,
            "a temporary file was left behind"
        );
        // A wide export takes its columns from the selected rows, not from the table's first rows.
        for (row, qualifier) in [("a", "x"), ("b", "y")] {
            cluster
                .table(0)
                .put(row, FAMILY, qualifier, Timestamp::now(), 1.0)
                .await?;
        }
        let wide = [
            "export",
            TABLE,
            "--wide",
            "--row-regex",
            "b",
            "--limit",
            "1",
            "--to",
            to,
        ];
        tidemark.ok(&wide).await?;
        let exported = std::fs::read_to_string(&path)?;
        ensure!(
            exported.contains(&format!("{FAMILY}:y")) && exported.lines().count() == 2,
            "{exported}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_are_enforced_at_the_boundary() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        let table = cluster.table(0);
        let put = |row: &str, qualifier: &str| RowMutation::new(row).put(FAMILY, qualifier, Timestamp::now(), 1.0);
        table.mutate_row(put(&"k".repeat(ROW_BYTES_MAX), "x")).await?;
        table.mutate_row(put("r", &"q".repeat(QUALIFIER_BYTES_MAX))).await?;
        let max_future = MAX_FUTURE_MICROS_OF_READINGS;
        table
            .put(
                "r",
                FAMILY,
                "q",
                Timestamp::from_micros(Timestamp::now().as_micros() + max_future - 60_000_000),
                "v",
            )
            .await?;
        let rejected = [
            table.mutate_row(put(&"k".repeat(ROW_BYTES_MAX + 1), "x")).await,
            table.mutate_row(put("r", &"q".repeat(QUALIFIER_BYTES_MAX + 1))).await,
            table.mutate_row(put("", "x")).await,
            table
                .mutate_row(RowMutation::new("r").put("none", "q", Timestamp::from_micros(1), "v"))
                .await,
            table
                .mutate_row(RowMutation::new("r").put(
                    FAMILY,
                    "q",
                    Timestamp::from_micros(Timestamp::now().as_micros() + max_future + 60_000_000),
                    "v",
                ))
                .await,
        ];
        for (case, outcome) in rejected.into_iter().enumerate() {
            let error = outcome.err().with_context(|| format!("case {case} was accepted"))?;
            ensure!(error.kind() == ErrorKind::InvalidArgument, "case {case}: {error:?}");
        }
        let broken = Filter::new().row_regex("(");
        let error = scan::cells_matching(&table, ScanRequest::all().filter(broken))
            .await
            .err()
            .context("an invalid regex was accepted")?;
        ensure!(error.to_string().contains("regex"), "{error:?}");
        ensure!(scan::cells(&table).await?.len() == 3);
        Ok(())
    })
    .await;
}
