//! The demo's last phase: a counter, which only the table's owner may change, outlives its region without an operator.

use crate::cluster::{DemoCluster, REGIONS, TABLE, WEST};
use crate::load::{FAMILY, PROBE_QUALIFIER};
use crate::progress::Progress;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};
use tidemark_client::{Client, ClientOptions, Ownership, Table, Witness};
use tidemark_harness::ready::wait_for;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the time from killing the owner until the next increment. Both regions run afterwards, with the same owner
/// as before.
pub(crate) async fn fail_over(cluster: &mut DemoCluster, progress: &Progress) -> Result<Duration> {
    progress.phase("turning automatic failover on, with a directory as the witness");
    let (admin, table) = (cluster.region_clients[WEST].admin(), connect(cluster).await?);
    let url = format!("file://{}/witness", cluster.world.root().canonicalize()?.display());
    admin.set_witness(TABLE, Some(Witness::at(url))).await?;
    let status = async || admin.dr_status(&[TABLE]).await?.tables.pop().context("no status");
    let increment = |table: Table| async move { table.increment("counter", FAMILY, PROBE_QUALIFIER, 1).await };
    let confirmed = table.wait_for_peer(TIMEOUT, increment).await?;
    confirmed.peer?;
    let protected = || async {
        let status = status().await?;
        ensure!(
            status.protection.as_ref().is_some_and(|state| state.protected),
            "{:?}",
            status.protection
        );
        Ok(Some(Ownership::of(&status).owner))
    };
    let owner = wait_for("the table to be protected", TIMEOUT, protected).await?;

    progress.phase(&format!(
        "killing all nodes in {owner} (kill -9), the only region that may change counters"
    ));
    let began = Instant::now();
    cluster.world.region(&owner)?.kill_all()?;
    let count = wait_for("an increment", TIMEOUT, || async {
        Ok(Some(increment(table.clone()).await?))
    })
    .await?;
    let took = began.elapsed();
    ensure!(count > confirmed.value, "a confirmed increment is lost");
    progress.log(&format!(
        "the other region took over by itself, and counted to {count} after {} ms",
        took.as_millis()
    ));

    progress.phase(&format!("restarting {owner}, and giving the table back"));
    cluster.world.start_all().await?;
    let switch_back = || async { Ok(Some(admin.switchover(TABLE, &owner, None).await?)) };
    wait_for("the switchover", TIMEOUT, switch_back).await?;
    wait_for("the table to be protected again", TIMEOUT, protected).await?;
    Ok(took)
}

/// The application's client may not read, which an increment does.
async fn connect(cluster: &DemoCluster) -> Result<Table> {
    let certs = cluster.world.certs()?;
    let mut options = ClientOptions::builder().cluster(certs.cluster()).tls(certs.admin());
    for (name, region) in REGIONS.into_iter().zip(&cluster.world.regions) {
        options = options.region(name, region.addresses());
    }
    Ok(Client::connect(options.build()?).await?.table(TABLE))
}
