//! Backs up to the S3 API of SeaweedFS, and restores from it; exports Parquet to it, and imports that.

mod witness;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{LoopbackNet, World, WorldOptions};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_secs(120);
const SECRET: &str = "test-secret";
const URL: &str = "s3://backups/tidemark/east";

/// Requests a path from SeaweedFS, and reads only the status line. On a busy machine, SeaweedFS 4.18 often keeps the
/// connection open despite `Connection: close`, so a client that waits for the end of the stream never finishes.
async fn get_succeeds(address: &str, path: &str) -> Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status_line = String::new();
    BufReader::new(stream).read_line(&mut status_line).await?;
    Ok(status_line.starts_with("HTTP/1.1 200 "))
}

/// Starts a SeaweedFS process in a new directory, and waits until its S3 API responds.
async fn spawn_seaweedfs(dir: &Path, ip: &str) -> Result<Child> {
    std::fs::create_dir(dir)?;
    let credentials = serde_json::json!([{"accessKey": "test-key", "secretKey": SECRET}]);
    let identity = serde_json::json!({"name": "backup", "credentials": credentials, "actions": ["Admin"]});
    std::fs::write(
        dir.join("s3.json"),
        serde_json::json!({"identities": [identity]}).to_string(),
    )?;
    let mut server = Command::new("weed")
        .args([
            "server",
            "-dir=.",
            &format!("-ip={ip}"),
            "-filer.localSocket=filer.sock",
        ])
        .args([
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
        ])
        .args([
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
            "-volume.minFreeSpace=1MiB",
        ])
        .current_dir(dir)
        .env("NO_PROXY", "*")
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(dir.join("log"))?)
        .kill_on_drop(true)
        .spawn()
        .context("weed")?;
    let address = format!("{ip}:8333");
    let ready = || async { Ok(get_succeeds(&address, "/healthz").await?.then_some(())) };
    let log = || std::fs::read_to_string(dir.join("log")).unwrap_or_default();
    if let Err(error) = wait_for("SeaweedFS to start", TIMEOUT, ready).await {
        server.kill().await?;
        return Err(error.context(log()));
    }
    Ok(server)
}

/// Starts SeaweedFS, and waits until its bucket `backups` takes writes. Dropping the child kills SeaweedFS.
async fn start_seaweedfs(dir: &Path, ip: &str) -> Result<Child> {
    let server = spawn_seaweedfs(&dir.join("seaweedfs"), ip).await?;
    let script = format!("echo s3.bucket.create -name backups | weed shell -master={ip}:9333");
    let mut shell = Command::new("sh");
    let created = shell
        .args(["-c", &script])
        .env("NO_PROXY", "*")
        .kill_on_drop(true)
        .output();
    let created = tokio::time::timeout(TIMEOUT, created).await??;
    ensure!(created.status.success(), "{created:?}");
    // For about 15 s after its start, SeaweedFS reports good health, but delays the allocation of volumes. Writes to a
    // new bucket would wait for that allocation, and Tidemark's requests would time out.
    let master = format!("{ip}:9333");
    let allocation = get_succeeds(&master, "/vol/grow?collection=backups&count=7");
    let is_allocated = tokio::time::timeout(TIMEOUT, allocation).await??;
    ensure!(is_allocated, "SeaweedFS has not allocated the bucket's volumes");
    Ok(server)
}

struct Cli {
    address: String,
    endpoint: String,
}

impl Cli {
    async fn run(&self, line: &str, secret: &str) -> Result<Output> {
        let mut command = Command::new(binary("tidemark")?);
        command
            .args(line.split(' '))
            .env_clear()
            .env("TIDEMARK_ADDRESS", &self.address)
            .env("AWS_ENDPOINT", &self.endpoint)
            .env("AWS_ALLOW_HTTP", "true")
            .env("AWS_ACCESS_KEY_ID", "test-key")
            .env("AWS_SECRET_ACCESS_KEY", secret)
            .kill_on_drop(true);
        Ok(tokio::time::timeout(TIMEOUT, command.output()).await??)
    }

    /// The records that a successful command prints.
    async fn ok(&self, line: &str) -> Result<Vec<Value>> {
        let output = self.run(line, SECRET).await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        let text = String::from_utf8(output.stdout)?;
        Ok(text
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_created_verified_restored_and_pruned() -> Result<()> {
    let (dir, net) = (tempfile::tempdir()?, LoopbackNet::claim()?);
    let _server = start_seaweedfs(dir.path(), &net.ip(1)).await?;
    let world = World::start(WorldOptions::one(1)).await?;
    let cli = Cli {
        address: world.regions[0].addresses().join(","),
        endpoint: format!("http://{}:8333", net.ip(1)),
    };
    let (create, list) = (
        format!("backup create t --to {URL}"),
        format!("backup list --from {URL}"),
    );
    for line in ["table create t --family m", "put t a m:v=1", "put t b m:v=2"] {
        cli.ok(line).await?;
    }
    ensure!(cli.ok(&create).await?[0]["kind"] == "full");
    cli.ok("delete t a").await?;
    cli.ok("put t c m:v=3").await?;
    let incremental = cli.ok(&create).await?.remove(0);
    ensure!(
        incremental["kind"] == "incremental" && incremental["cells"] == 1,
        "{incremental}"
    );
    ensure!(cli.ok(&format!("backup verify --from {URL}")).await?.len() == 2);
    cli.ok(&format!("backup restore --from {URL} --table copy")).await?;
    let restored = cli.ok("scan copy").await?;
    ensure!(
        restored.len() == 2 && restored == cli.ok("scan t").await?,
        "{restored:?}"
    );

    // Wrong credentials must not look like an empty or damaged location.
    let denied = cli.run(&list, "wrong").await?;
    ensure!(denied.status.code() == Some(3), "{denied:?}");

    let full = cli.ok(&format!("{create} --full")).await?.remove(0);
    ensure!(
        cli.ok(&format!("backup prune --from {URL} --keep 1 --yes"))
            .await?
            .len()
            == 2
    );
    let left = cli.ok(&list).await?;
    ensure!(left.len() == 1 && left[0]["backup"] == full["backup"], "{left:?}");
    parquet_round_trips(&cli).await
}

/// Shares the server of the backup test, which takes long to start.
async fn parquet_round_trips(cli: &Cli) -> Result<()> {
    let cells = cli.ok("scan t").await?;
    for (copy, url, flags) in [
        ("file", "s3://backups/lake/t.parquet", ""),
        ("days", "s3://backups/lake/t", " --wide --partition-by day"),
    ] {
        let exported = cli.ok(&format!("export t --to {url}{flags}")).await?;
        ensure!(exported[0]["cells"] == 2, "{exported:?}");
        cli.ok(&format!("import {url} --table {copy} --create")).await?;
        let imported = cli.ok(&format!("scan {copy}")).await?;
        ensure!(imported == cells, "{imported:?}");
        let denied = cli.run(&format!("import {url} --dry-run"), "wrong").await?;
        ensure!(denied.status.code() == Some(3), "{denied:?}");
    }
    let again = cli.run("export t --to s3://backups/lake/t/", SECRET).await?;
    ensure!(
        String::from_utf8_lossy(&again.stderr).contains("not empty"),
        "{again:?}"
    );
    Ok(())
}
