//! Switches over behind server/deploy/haproxy, under a generated gRPC client that knows only HAProxy's address.

use anyhow::{Context, Result, ensure};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{LoopbackNet, World, WorldOptions};
use tidemark_proto::v1;
use tidemark_proto::v1::data_client::DataClient;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The table that the shipped configuration names.
const TABLE: &str = "telemetry";

struct Haproxy(Child);

impl Haproxy {
    /// Runs the shipped configuration with only its addresses replaced.
    fn start(world: &World, address: &str) -> Result<Haproxy> {
        let shipped = include_str!("../../../../server/deploy/haproxy/haproxy.cfg");
        let mut config = shipped.replace("bind :7311", &format!("bind {address}"));
        for region in &world.regions {
            for (index, node) in region.nodes.iter().enumerate() {
                let (spec, example) = (node.spec(), format!("{}-{}.example.com:7311", region.name, index + 1));
                ensure!(config.contains(&example), "the configuration lacks {example}");
                let admin: SocketAddr = spec.admin.parse()?;
                config = config.replace(&example, &format!("{} port {}", spec.grpc, admin.port()));
            }
        }
        let path = world.root().join("haproxy.cfg");
        std::fs::write(&path, config)?;
        let mut command = Command::new("/usr/sbin/haproxy");
        command.env_clear().args(["-db", "-f"]).arg(path).stdin(Stdio::null());
        Ok(Haproxy(command.spawn().context("haproxy")?))
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Repeats an idempotent command until it succeeds.
async fn tidemark(address: &str, arguments: &str) -> Result<()> {
    let program = binary("tidemark")?;
    wait_for(arguments, TIMEOUT, || async {
        let mut command = tokio::process::Command::new(&program);
        command
            .env_clear()
            .args(["--address", address])
            .args(arguments.split(' '));
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(Some(()))
    })
    .await
}

async fn replicate(world: &World) -> Result<()> {
    let [east, west] = [0, 1].map(|region| world.regions[region].addresses().join(","));
    tidemark(&east, &format!("peer add west --addresses {west}")).await?;
    tidemark(&west, &format!("peer add east --addresses {east}")).await?;
    tidemark(
        &east,
        &format!("table create {TABLE} --family m:type=int64 --if-not-exists"),
    )
    .await?;
    tidemark(
        &east,
        &format!("replication enable {TABLE} --peer west --mode active-passive"),
    )
    .await
}

/// Increments a counter over one channel until `stop`. Each result must be one more than the last.
async fn count(address: &str, acknowledged: &AtomicI64, stop: &AtomicBool) -> Result<()> {
    let client = wait_for("a connection", TIMEOUT, || async {
        Ok(Some(DataClient::connect(format!("http://{address}")).await?))
    })
    .await?;
    while !stop.load(Ordering::SeqCst) {
        let next = acknowledged.load(Ordering::SeqCst) + 1;
        let request = v1::ReadModifyWriteRequest {
            table: TABLE.into(),
            row: b"counter".to_vec().into(),
            rules: vec![v1::ReadModifyWriteRule {
                family: "m".into(),
                qualifier: b"n".to_vec().into(),
                rule: Some(v1::read_modify_write_rule::Rule::Increment(1)),
            }],
            request_id: i128::from(next).to_be_bytes().to_vec().into(),
            ..v1::ReadModifyWriteRequest::default()
        };
        let response = wait_for("an increment", TIMEOUT, || async {
            Ok(Some(
                client.clone().read_modify_write(request.clone()).await?.into_inner(),
            ))
        })
        .await?;
        let value = response.row.and_then(|mut row| row.cells.pop()?.data);
        ensure!(
            value == Some(v1::cell::Data::Int64Value(next)),
            "increment {next} gave {value:?}"
        );
        acknowledged.store(next, Ordering::SeqCst);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_client_follows_switchovers_and_counts_exactly() -> Result<()> {
    let (world, net) = (World::start(WorldOptions::two(3)).await?, LoopbackNet::claim()?);
    replicate(&world).await?;
    let address = format!("{}:7311", net.ip(1));
    let _haproxy = Haproxy::start(&world, &address)?;
    let (acknowledged, stop) = (AtomicI64::new(0), AtomicBool::new(false));
    let progress = || async {
        let target = acknowledged.load(Ordering::SeqCst) + 20;
        let has_counted = || std::future::ready(Ok((acknowledged.load(Ordering::SeqCst) >= target).then_some(())));
        wait_for("more increments", TIMEOUT, has_counted).await
    };
    let operator = async {
        for to in ["west", "east", "west"] {
            progress().await?;
            tidemark(&address, &format!("dr switchover {TABLE} --to {to} --yes")).await?;
        }
        progress().await?;
        stop.store(true, Ordering::SeqCst);
        anyhow::Ok(())
    };
    tokio::try_join!(count(&address, &acknowledged, &stop), operator).map(drop)
}
