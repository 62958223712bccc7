//! Both regions split under load, during a throttled bootstrap and while they are partitioned (INV-59).

use super::{EAST, WEST, expect_wait_fails};
use anyhow::ensure;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::proxy::Proxy;
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_regions_split_during_a_bootstrap_and_a_partition() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        let mut proxies = Vec::new();
        for (local, remote) in [(EAST, WEST), (WEST, EAST)] {
            let address = cluster.world.regions[remote].addresses().remove(0);
            let proxy = Proxy::start(&address, u32::MAX).await?;
            cluster.add_peer(local, remote, vec![proxy.address()]).await?;
            proxies.push((proxy, address));
        }
        cluster.create(&[]).await?;
        let old = Load::start(&cluster.table(EAST), "old-", 16, 4 << 10);
        old.wait_for_writes(500).await?;
        let mut acknowledged = old.end().await?.acknowledged;

        let east = cluster.cli(EAST)?;
        let replication =
            |verb, more: &[&'static str]| [&["replication", verb, TABLE, "--peer", "west"], more].concat();
        east.ok(&replication("enable", &["--copy-rate", "8KiB", "--no-wait"]))
            .await?;
        wait_for("the copy to be under way", TIMEOUT, || async {
            Ok(cluster.link(EAST).await?.sync.filter(|sync| sync.bytes_sent > 0))
        })
        .await?;
        let loads =
            [(EAST, "e-"), (WEST, "w-")].map(|(region, prefix)| Load::start(&cluster.table(region), prefix, 4, 16));
        let split = async |east: [&str; 2], west: [&str; 2]| {
            for (region, keys) in [(EAST, east), (WEST, west)] {
                loads[region].wait_for_writes(50).await?;
                cluster.clients[region].admin().split_table(TABLE, keys).await?;
                loads[region].wait_for_writes(50).await?;
            }
            anyhow::Ok(())
        };
        split(["e-02", "old-08"], ["old-05", "w-02"]).await?;
        proxies.iter().for_each(|(proxy, _)| proxy.redirect("127.0.0.1:1"));
        split(["e-01", "w-01"], ["e-03", "w-03"]).await?;
        ensure!(cluster.link(WEST).await?.sync.is_some(), "the copy has ended too early");
        expect_wait_fails(&cluster, EAST).await?;

        proxies.iter().for_each(|(proxy, address)| proxy.redirect(address));
        east.ok(&replication("set", &["--copy-rate", "1GiB"])).await?;
        for load in loads {
            let result = load.end().await?;
            ensure!(result.failed.is_empty(), "writes failed: {:?}", result.failed);
            acknowledged.merge(result.acknowledged);
        }
        cluster.wait_equal().await?;
        east.ok(&replication("verify", &[])).await?;
        ensure_nothing_lost(&acknowledged, scan::cells(&cluster.table(WEST)).await?)
    })
    .await;
}
