//! DDL through several gateways, and the state that they keep in Tidemark.

use super::faults::replicated;
use super::gateway::Gateway;
use super::jvm::Java;
use anyhow::Result;
use tidemark_integration::cluster::TABLE;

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
    let gateway = Gateway::start(&cluster, &[]).await?;
    let mut program = java.spawn(&[&gateway.quorum(), TABLE])?;
    program.expect("ready").await?;
    cluster.world.regions[0].kill_all()?;
    program.send("").await?;
    program.finish().await?;
    Ok(())
}
