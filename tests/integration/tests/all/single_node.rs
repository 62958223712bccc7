//! A single node: the CLI and the client library see each other's writes, and `--dev` needs no configuration.

use anyhow::{Context, Result, ensure};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use tidemark_client::{Client, ClientOptions, Family, RowMutation, ScanRequest, TableSpec, Timestamp};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_and_the_client_see_each_others_writes() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        tidemark.ok(&["table", "create", TABLE, "--family", FAMILY]).await?;
        tidemark
            .ok(&["put", TABLE, "device-17", "m:temperature=21.5", "m:humidity=40"])
            .await?;
        let row = cluster
            .table(0)
            .get("device-17")
            .await?
            .context("the row written by the CLI is missing")?;
        ensure!(row.cells.len() == 2, "{row:?}");
        ensure!(row.value(FAMILY, "temperature").is_some_and(|v| v == "21.5"), "{row:?}");

        let timestamp = Timestamp::now();
        cluster
            .table(0)
            .mutate_row(RowMutation::new("device-18").put(FAMILY, "temperature", timestamp, "-3"))
            .await?;
        let listed = tidemark
            .ok(&["--output", "jsonl", "scan", TABLE, "--prefix", "device-"])
            .await?;
        ensure!(
            listed.contains("device-17") && listed.contains("device-18") && listed.contains("-3"),
            "{listed}"
        );
        let one = tidemark.ok(&["--output", "jsonl", "get", TABLE, "device-18"]).await?;
        ensure!(one.contains("device-18") && !one.contains("device-17"), "{one}");
        ensure!(scan::cells(&cluster.table(0)).await?.len() == 3);

        tidemark.ok(&["delete", TABLE, "device-17"]).await?;
        ensure!(
            scan::cells(&cluster.table(0)).await?.len() == 1,
            "the deleted row is still visible"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_mode_serves_without_configuration() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        // The default addresses may be in use on this machine.
        let net = tidemark_harness::LoopbackNet::claim()?;
        let ip = net.ip(1);
        let (grpc, admin) = (format!("{ip}:7311"), format!("{ip}:7312"));
        let mut server = Command::new(binary("tidemarkd")?)
            .args([
                "--dev",
                "--until-stdin-closes",
                "--listen",
                &grpc,
                "--admin-listen",
                &admin,
            ])
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let checked = async {
            wait_for("the server to be ready", TIMEOUT, || async {
                Ok((http_get(&admin, "/readyz").await?.0 == 200).then_some(()))
            })
            .await?;
            let client = Client::connect(ClientOptions::single([grpc.clone()])?).await?;
            client
                .admin()
                .create_table(TableSpec::new(TABLE, [Family::new(FAMILY)]))
                .await?;
            client
                .table(TABLE)
                .put("row", FAMILY, "q", Timestamp::now(), "v")
                .await?;
            ensure!(client.table(TABLE).count(ScanRequest::all()).await?.cells == 1);
            ensure!(
                http_get(&admin, "/metrics").await?.1.contains("tidemark_"),
                "no metrics"
            );
            ensure_private(&dir.path().join("tidemark-dev"))
        }
        .await;
        // Closing standard input stops the server.
        drop(server.stdin.take());
        let ended = wait_for("the server to exit", TIMEOUT, || {
            std::future::ready(Ok(server.try_wait().ok().flatten()))
        })
        .await;
        if ended.is_err() {
            server.kill()?;
        }
        checked?;
        ensure!(ended?.success(), "the server did not exit cleanly");
        Ok(())
    })
    .await;
}

/// Checks that only the owner can access the data: files have mode 0600 and directories 0700.
fn ensure_private(path: &Path) -> Result<()> {
    let metadata = std::fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode() & 0o777;
    let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
    ensure!(
        mode == expected,
        "{} has mode {mode:o}, not {expected:o}",
        path.display()
    );
    if metadata.is_dir() {
        for entry in std::fs::read_dir(path)? {
            ensure_private(&entry?.path())?;
        }
    }
    Ok(())
}
