//! A single node: the CLI and the client library see each other's writes, and `--dev` needs no configuration.

use anyhow::{Context, Result, ensure};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use tidemark_client::{Client, ClientOptions, Family, RowMutation, ScanRequest, TableSpec, Timestamp, ValueType};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tidemark_integration::scan;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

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

/// A `tidemarkd --dev --sample` that has printed its greeting.
struct SampleNode {
    _process: tokio::process::Child,
    greeting: String,
}

impl SampleNode {
    async fn start(dir: &Path, ip: &str) -> Result<SampleNode> {
        let stderr = dir.join("stderr");
        let process = tokio::process::Command::new(binary("tidemarkd")?)
            .args(["--dev", "--sample", "--until-stdin-closes"])
            .args(["--listen", &format!("{ip}:7311")])
            .args(["--admin-listen", &format!("{ip}:7312")])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stderr(std::fs::File::create(&stderr)?)
            .kill_on_drop(true)
            .spawn()?;
        let greeting = wait_for("the greeting", TIMEOUT, || async {
            let printed = std::fs::read_to_string(&stderr)?;
            ensure!(printed.contains("get sample pump-1\n"), "{printed}");
            Ok(Some(printed))
        })
        .await?;
        Ok(SampleNode {
            _process: process,
            greeting,
        })
    }

    /// Writes one line over HTTP, at the address in the greeting.
    async fn write_over_http(&self, line: &str) -> Result<()> {
        let before_path = self.greeting.split("/api/v2/write").next();
        let address = before_path.and_then(|text| text.rsplit("http://").next());
        let mut socket = TcpStream::connect(address.context("no address")?).await?;
        let head = "POST /api/v2/write?bucket=sample HTTP/1.1\r\nHost: node\r\nConnection: close";
        let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{line}", line.len());
        socket.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        ensure!(response.starts_with("HTTP/1.1 204"), "{response}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_server_greets_takes_http_writes_and_has_a_live_fleet_without_alarms() {
    run_test(async {
        let dir = tempfile::tempdir()?;
        let net = tidemark_harness::LoopbackNet::claim()?;
        let ip = net.ip(1);
        let _influxdb = std::net::TcpListener::bind(format!("{ip}:8086"))?;
        let node = SampleNode::start(dir.path(), &ip).await?;
        let greeting = &node.greeting;
        ensure!(greeting.contains(&format!("http://{ip}:7312/")), "{greeting}");
        // A busy machine can add warnings.
        let lines = greeting.lines().filter(|line| !line.contains(" WARN "));
        ensure!(lines.count() == 6, "{greeting}");

        let client = Client::connect(ClientOptions::single([format!("{ip}:7311")])?).await?;
        let table = client.table("sample");
        let pump = table.get("pump-4").await?.context("no pump")?;
        ensure!(pump.value("meta", "site").is_some_and(|site| site == "oslo"));
        ensure!(pump.value("meta", "model").is_some_and(|model| model == "P-200"));
        let loaded = table.count(ScanRequest::all()).await?;
        ensure!(loaded.rows == 24 && loaded.cells >= 64 * 720, "{loaded:?}");
        wait_for("new readings", TIMEOUT, || async {
            Ok((table.count(ScanRequest::all()).await?.cells > loaded.cells).then_some(()))
        })
        .await?;

        node.write_over_http("valve open=1").await?;
        ensure!(table.get("valve").await?.is_some(), "the HTTP write is missing");

        for page in ["/api/overview", "/api/backups"] {
            // A page raises an alarm while the catalog is slow to respond.
            wait_for(page, TIMEOUT, || async {
                let body = http_get(&format!("{ip}:7312"), page).await?.1;
                let answer: serde_json::Value = serde_json::from_str(&body)?;
                ensure!(answer["level"] == "excused", "{answer}");
                Ok(Some(()))
            })
            .await?;
        }

        // The fleet stays out of a user's table that has its name.
        client.admin().drop_table("sample").await?;
        let families = [
            Family::typed("m", ValueType::Float64),
            Family::typed("meta", ValueType::String),
        ];
        client.admin().create_table(TableSpec::new("sample", families)).await?;
        wait_for("the fleet's warning", TIMEOUT, || async {
            let printed = std::fs::read_to_string(dir.path().join("stderr"))?;
            Ok(printed.contains("the sample fleet cannot write").then_some(()))
        })
        .await?;
        ensure!(client.table("sample").count(ScanRequest::all()).await?.cells == 0);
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
