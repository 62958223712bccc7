//! DDL through several gateways, and the state that they keep in Tidemark.

use super::faults::replicated;
use super::gateway::Gateway;
use super::jvm::Java;
use super::tidemark;
use anyhow::{Result, ensure};
use tidemark_integration::cluster::{TABLE, TestCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_gateway_sees_the_ddl_of_the_other() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "Administration").await?;
    let (cluster, first) = super::start().await?;
    let second = Gateway::start(&cluster, &[]).await?;
    java.run(&[&first.quorum(), &second.quorum()]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreplicated_tables_do_not_prevent_a_failover() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "StateTable").await?;
    let mut cluster = replicated(1, "active-active").await?;
    // The gateway would replicate the tables if it created them.
    tidemark(&cluster, "table create scratch --family d:max-versions=1").await?;
    let families = "--family state:max-versions=1 --family record:max-versions=1";
    tidemark(&cluster, &format!("table create hb.hbase.state {families}")).await?;
    let gateway = Gateway::start(&cluster, &[]).await?;
    let mut program = java.spawn(&[&gateway.quorum(), TABLE])?;
    program.expect("ready").await?;
    cluster.world.regions[0].kill_all()?;
    program.send("").await?;
    program.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_with_two_regions_keeps_its_tables_in_both() -> Result<()> {
    let java = Java::compile(&["client-2.6.4"], "ReplicatedTables").await?;
    let mut cluster = TestCluster::two(1).await?;
    cluster.add_peers().await?;
    let gateway = Gateway::start(&cluster, &[]).await?;
    let mut program = java.spawn(&[&gateway.quorum()])?;
    program.expect("deleted").await?;
    for client in &cluster.clients {
        let tables = client.admin().list_tables().await?;
        ensure!(tables.len() == 1 && tables[0].name == "hb.hbase.state", "{tables:?}");
    }
    program.send("").await?;
    program.expect("ready").await?;
    tidemark(&cluster, "replication wait created").await?;
    tidemark(&cluster, "replication wait hb.hbase.state").await?;
    cluster.world.regions[0].kill_all()?;
    program.send("").await?;
    program.finish().await.map(drop)
}
