//! The health check of a table, `dr status`, and a switchover through an address that follows the owner.

use super::{EAST, WEST, active_passive, eventually};
use anyhow::{Result, ensure};
use serde_json::Value;
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

fn admin(cluster: &TestCluster, region: usize) -> String {
    cluster.world.regions[region].nodes[0].spec().admin.clone()
}

async fn wait_check(cluster: &TestCluster, region: usize, query: &str, status: u16, text: &str) -> Result<()> {
    let (address, path) = (admin(cluster, region), format!("/tables/{TABLE}/writable{query}"));
    wait_for(&format!("{path} to give {status} {text}"), TIMEOUT, || async {
        let response = http_get(&address, &path).await?;
        ensure!(response.0 == status && response.1.contains(text), "{response:?}");
        Ok(Some(()))
    })
    .await
}

/// Forwards a connection to the owner. One to east is closed before the first byte that east sends after it has given
/// up the table, so the response to a switchover never arrives.
async fn forward(client: TcpStream, east_admin: String, regions: [String; 2]) -> Result<()> {
    let path = format!("/tables/{TABLE}/writable");
    let has_moved = || async { anyhow::Ok(http_get(&east_admin, &path).await?.1.contains("NOT_PRIMARY")) };
    let is_west = has_moved().await?;
    let server = TcpStream::connect(&regions[usize::from(is_west)]).await?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.into_split(), server.into_split());
    let responses = async {
        let mut buffer = vec![0; 16 << 10];
        loop {
            let length = from_server.read(&mut buffer).await?;
            if length == 0 || (!is_west && has_moved().await?) {
                return anyhow::Ok(());
            }
            to_client.write_all(&buffer[..length]).await?;
        }
    };
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_server) => Ok(()),
        ended = responses => ended,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_health_check_and_the_switchover_command_follow_the_owner() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        wait_check(&cluster, EAST, "", 200, "writable").await?;
        wait_check(&cluster, WEST, "?writes=plain", 503, "the owner is east").await?;
        let unknown = http_get(&admin(&cluster, EAST), "/tables/nothing/writable").await?;
        ensure!(unknown.0 == 404, "{unknown:?}");
        eventually(&cluster.cli(EAST)?, &["dr", "status"]).await?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let balanced = Tidemark::new(&[listener.local_addr()?.to_string()])?;
        let regions = [EAST, WEST].map(|region| cluster.world.regions[region].addresses().remove(0));
        let east_admin = admin(&cluster, EAST);
        let balancer = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, east_admin.clone(), regions.clone()));
            }
        });
        let switched = balanced.ok(&["dr", "switchover", TABLE, "--to", "west", "--yes"]).await;
        balancer.abort();
        switched?;
        wait_check(&cluster, WEST, "", 200, "writable").await?;
        wait_check(&cluster, EAST, "", 503, "the owner is west").await?;

        eventually(&cluster.cli(WEST)?, &["dr", "mode", TABLE, "active-active"]).await?;
        wait_check(&cluster, EAST, "", 503, "the owner is west").await?;
        wait_check(&cluster, EAST, "?writes=plain", 200, "writable").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_is_safe_only_for_a_region_that_responds() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        let (east, west) = (cluster.cli(EAST)?, cluster.cli(WEST)?);
        let status = ["dr", "status", TABLE];
        for cli in [&east, &west] {
            let safe: Value = serde_json::from_str(&eventually(cli, &status).await?)?;
            ensure!(
                safe["owner"] == "east" && safe["candidate"] == "west" && safe["safe"] == true,
                "{safe}"
            );
        }
        let (_, console) = http_get(&admin(&cluster, WEST), "/api/dr").await?;
        let console: Value = serde_json::from_str(&console)?;
        ensure!(console["tables"][0]["candidates"][0]["region"] == "west", "{console}");

        let [primary, standby] = [EAST, WEST].map(|region| &cluster.world.regions[region].nodes[0]);
        standby.freeze()?;
        let output = east.run(&status).await?;
        ensure!(
            output.code == 1 && output.stdout.contains("west did not respond"),
            "{output:?}"
        );
        standby.thaw()?;
        eventually(&west, &status).await?;

        primary.freeze()?;
        let lost: Value = serde_json::from_str(&west.run(&status).await?.stdout)?;
        let is_dated = lost["rpo_ms"].as_u64() > Some(0) && lost["complete_through"].is_string();
        ensure!(lost["owner_reachable"] == false && is_dated, "{lost}");
        let unconfirmed = ["promoting region west", "may be missing", "requires confirmation"];
        west.rejected(&["dr", "failover", TABLE], 2, &unconfirmed).await?;
        primary.thaw()
    })
    .await;
}
