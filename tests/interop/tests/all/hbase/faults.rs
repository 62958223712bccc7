//! Applications keep exact results while responses, gateways and regions are lost.

use super::balancer::Balancer;
use super::gateway::Gateway;
use super::jvm::{Java, Program};
use super::{create_table, tidemark};
use crate::report;
use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tidemark_integration::cluster::{TABLE, TestCluster};

/// The longest pause of a topology after the loss of a region.
const PAUSE_MS_MAX: u64 = 5_000;

/// Two regions that replicate the test table.
pub async fn replicated(nodes: u64, mode: &str) -> Result<TestCluster> {
    let cluster = TestCluster::two(nodes).await?;
    cluster.add_peers().await?;
    create_table(&cluster).await?;
    tidemark(&cluster, &format!("replication enable {TABLE} --mode {mode}")).await?;
    cluster.wait_caught_up().await?;
    Ok(cluster)
}

async fn two_gateways(cluster: &TestCluster, arguments: &[&str]) -> Result<([Gateway; 2], String)> {
    let gateways = [
        Gateway::start(cluster, arguments).await?,
        Gateway::start(cluster, arguments).await?,
    ];
    let quorum = gateways.each_ref().map(Gateway::quorum).join(",");
    Ok((gateways, quorum))
}

async fn ask(program: &mut Program, line: &str, answer: &str) -> Result<String> {
    program.send(line).await?;
    program.expect(answer).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_and_conditions_are_exact() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "Counters").await?;
    let (cluster, mut balancer) = (replicated(1, "active-passive").await?, Balancer::new()?);
    let (mut gateways, quorum) = two_gateways(&cluster, &["--advertise", &balancer.address()]).await?;
    balancer.serve(gateways.iter().map(Gateway::rpc).collect()).await?;
    let mut counters = java.spawn(&[&quorum, TABLE])?;
    ask(&mut counters, "", "progress").await?;
    for (gateway, region) in gateways.iter_mut().zip(["west", "east"]) {
        gateway.kill().await?;
        ask(&mut counters, "", "progress").await?;
        gateway.restart().await?;
        tidemark(&cluster, &format!("dr switchover {TABLE} --to {region} --yes")).await?;
        ask(&mut counters, "", "progress").await?;
    }
    let (summary, lost) = (counters.finish().await?, balancer.lost_responses());
    ensure!(lost >= 20, "only {lost} responses were lost");
    report(&format!(
        "  {summary} after {lost} lost responses, 2 kills and 2 switchovers"
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_survive_a_split_and_the_loss_of_their_gateway() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "InterruptedScans").await?;
    let cluster = TestCluster::one(1, "").await?;
    let (mut gateways, quorum) = two_gateways(&cluster, &[]).await?;
    let mut scans = java.spawn(&[&quorum, TABLE])?;
    scans.expect("served by").await?;
    // Behind and ahead of both scanners, at both stops.
    let keys = "row-1000 row-3000 row-5000";
    tidemark(&cluster, &format!("table split {TABLE} --at {keys}")).await?;
    let serving = ask(&mut scans, "", "served by").await?;
    let gateway = gateways.iter_mut().find(|gateway| gateway.rpc() == serving);
    gateway
        .with_context(|| format!("{serving} is no gateway"))?
        .kill()
        .await?;
    scans.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_overtake_the_increments_that_wait_for_a_failover() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "Backlog").await?;
    let mut cluster = replicated(1, "active-active").await?;
    let gateway = Gateway::start(&cluster, &[]).await?;
    let mut writer = java.spawn(&[&gateway.quorum(), TABLE])?;
    writer.expect("running").await?;
    cluster.world.regions[0].kill_all()?;
    let pause: u64 = ask(&mut writer, "", "pause").await?.parse()?;
    ensure!(pause <= PAUSE_MS_MAX, "the put waited for {pause} ms");
    cluster.cli(1)?.ok(&["dr", "failover", TABLE, "--yes"]).await?;
    writer.finish().await?;
    report(&format!("  the put waited for {pause} ms"))
}

/// INV-112
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thawed_gateway_does_not_undo_a_later_write() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "Overwrites").await?;
    let cluster = TestCluster::one(1, "").await?;
    let (gateways, quorum) = two_gateways(&cluster, &[]).await?;
    let mut writer = java.spawn(&[&quorum, TABLE])?;
    let serving = writer.expect("served by").await?;
    let gateway = gateways.iter().find(|gateway| gateway.rpc() == serving);
    let gateway = gateway.with_context(|| format!("{serving} is no gateway"))?;
    gateway.signal(Signal::STOP)?;
    ask(&mut writer, "", "overwritten").await?;
    gateway.signal(Signal::CONT)?;
    writer.send(&gateway.quorum()).await?;
    writer.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bolt_loses_nothing_with_one_of_two_gateways() -> Result<()> {
    let java = Java::compile(&["storm"], "Bolt").await?;
    let cluster = TestCluster::one(1, "").await?;
    create_table(&cluster).await?;
    let (mut gateways, quorum) = two_gateways(&cluster, &[]).await?;
    let mut bolt = java.spawn(&[&quorum, TABLE, "counters"])?;
    bolt.expect("running").await?;
    // The bolt uses one of them.
    for gateway in &mut gateways {
        ask(&mut bolt, "mark", "done mark").await?;
        gateway.kill().await?;
        let pause = ask(&mut bolt, "measure", "pause").await?;
        report(&format!("  killed a gateway; the longest pause was {pause} ms"))?;
        gateway.restart().await?;
    }
    let output = bolt.finish().await?;
    report(&format!("  {}", output.lines().last().unwrap_or_default()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_bolt_resumes_after_the_loss_of_a_region() -> Result<()> {
    let java = Java::compile(&["storm"], "Bolt").await?;
    let mut cluster = replicated(3, "active-active").await?;
    let gateway = Gateway::start(&cluster, &[]).await?;
    let mut bolt = java.spawn(&[&gateway.quorum(), TABLE])?;
    bolt.expect("running").await?;
    ask(&mut bolt, "mark", "done mark").await?;
    cluster.world.regions[0].kill_all()?;
    ask(&mut bolt, "lose", "done lose").await?;
    let pause: u64 = ask(&mut bolt, "measure", "pause").await?.parse()?;
    report(&format!("  killed east; the longest pause was {pause} ms"))?;
    // The audit opens a new connection, which has to find the table without east.
    bolt.finish().await?;
    ensure!(pause <= PAUSE_MS_MAX, "the bolt paused for {pause} ms");
    Ok(())
}
