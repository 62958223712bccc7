//! `--keep`: leaves the regions running under light load, and tells the user how to reach them.

use crate::cluster::{DemoCluster, EAST, REGIONS, TABLE};
use crate::fleet::Fleet;
use crate::load::mutation;
use crate::options::Options;
use anyhow::{Context, Result};
use serde_json::json;
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;
use tidemark_client::{Permission, Timestamp, WriterOptions};
use tidemark_harness::ready::{https_get, wait_for};
use tidemark_harness::world::binary;
use tokio::signal::unix::{SignalKind, signal};

/// The name of the API token with which the user signs in to the console.
const TOKEN: &str = "console";
/// Devices that keep reporting. They are few, so that each gets enough readings for a plot.
const DEVICES: u32 = 100;
/// Interval between two readings.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Deadline for the token to reach every node.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until SIGINT or SIGTERM, or until the pipe on standard input closes.
pub async fn keep(cluster: &DemoCluster, options: &Options) -> Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let token = create_token(cluster).await?;
    write_files(cluster, &token)?;
    print_instructions(cluster, &token)?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        () = pipe_closed() => {}
        () = write_readings(cluster, options.seed) => {}
    }
    Ok(())
}

/// Creates a token that reads every table, and waits until all nodes accept it.
async fn create_token(cluster: &DemoCluster) -> Result<String> {
    // A grant on all tables counts in a peer region only if the peer may replicate all tables.
    for (client, peer) in cluster.region_clients.iter().zip(REGIONS.iter().rev()) {
        let principal = format!("region:{peer}");
        client.admin().grant(&principal, &[Permission::Replicate], None).await?;
    }
    let east = cluster.region_clients[EAST].admin();
    let token = east.create_token(TOKEN, None).await.context("token create")?;
    east.grant(&format!("token:{TOKEN}"), &[Permission::Read], None).await?;
    let (files, secret) = (cluster.world.certs()?.anonymous(), token.secret.expose());
    for node in cluster.world.regions.iter().flat_map(|region| &region.nodes) {
        let accepted = || async {
            let (code, _) = https_get(&files, &node.spec().admin, "/status", Some(secret)).await?;
            Ok((code == 200).then_some(()))
        };
        wait_for("a node to accept the console's token", TOKEN_TIMEOUT, accepted).await?;
    }
    Ok(secret.to_owned())
}

/// Writes the token, and `demo.json` for scripts. That file appears last and complete.
fn write_files(cluster: &DemoCluster, token: &str) -> Result<()> {
    let (root, admin) = (cluster.world.root(), cluster.world.certs()?.admin());
    let token_file = root.join("token");
    let mut private = std::fs::OpenOptions::new();
    private.write(true).create_new(true).mode(0o600);
    private.open(&token_file)?.write_all(token.as_bytes())?;
    let regions = cluster.world.regions.iter().map(|region| {
        let nodes = region
            .nodes
            .iter()
            .map(|node| json!({"grpc": node.spec().grpc, "admin": node.spec().admin, "pid": node.pid()}));
        json!({"name": region.name, "nodes": nodes.collect::<Vec<_>>()})
    });
    let description = json!({
        "ca": admin.ca,
        "admin_cert": admin.cert,
        "admin_key": admin.key,
        "token_file": token_file,
        "regions": regions.collect::<Vec<_>>(),
    });
    let partial = root.join("demo.json.partial");
    std::fs::write(&partial, format!("{description:#}\n"))?;
    Ok(std::fs::rename(partial, root.join("demo.json"))?)
}

fn print_instructions(cluster: &DemoCluster, token: &str) -> Result<()> {
    let (regions, admin) = (&cluster.world.regions, cluster.world.certs()?.admin());
    eprintln!("\nThe regions keep running; Ctrl-C stops them. Their consoles (the demo's CA is unknown to browsers):");
    for region in regions {
        // The token is only good for reading this throw-away cluster.
        eprintln!(
            "  {}  https://{}/#token={token}",
            region.name,
            region.nodes[0].spec().admin
        );
    }
    let cert = admin.cert.as_deref().context("the administrator has no certificate")?;
    eprintln!("\nTo use the CLI in another terminal:");
    eprintln!("  export TIDEMARK_ADDRESS={}", regions[EAST].addresses().join(","));
    eprintln!(
        "  export TIDEMARK_CA={} TIDEMARK_CERT={}",
        admin.ca.display(),
        cert.display()
    );
    eprintln!("  {} replication status {TABLE}", binary("tidemark")?.display());
    let pids = regions[1].nodes.iter().filter_map(|node| Some(node.pid()?.to_string()));
    let pids = pids.collect::<Vec<_>>().join(" ");
    eprintln!("\nTo watch west fail and return:\n  kill -STOP {pids}\n  kill -CONT {pids}");
    Ok(())
}

/// Completes when standard input is a pipe and its writer has gone, so that a script cannot leave the regions behind.
async fn pipe_closed() {
    if !std::fs::metadata(Path::new("/dev/stdin")).is_ok_and(|stdin| stdin.file_type().is_fifo()) {
        return std::future::pending().await;
    }
    // A plain thread, because the runtime would wait for a blocked read when it shuts down.
    let (open, closed) = tokio::sync::oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(open);
    });
    let _ = closed.await;
}

/// Writes forever. Failed writes are expected, since the user is invited to break things.
async fn write_readings(cluster: &DemoCluster, seed: u64) {
    let (writer, mut fleet) = (
        cluster.table().writer(WriterOptions::default()),
        Fleet::new(seed, DEVICES),
    );
    loop {
        tokio::time::sleep(WRITE_INTERVAL).await;
        drop(
            writer
                .write(mutation(&fleet.next_point(), Timestamp::now().as_micros()))
                .await,
        );
    }
}
