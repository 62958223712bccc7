//! Scaling out and in, and replacing nodes, under load. Each client knows only addresses that disappear.

use anyhow::{Context, ensure};
use tidemark_client::{Family, NodeLiveness, TableSpec, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{NodeSpec, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TIMEOUT, TestCluster, run_test};
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::nodes::ensure_excluded;
use tidemark_integration::scan;

/// One tablet for each of the load's four writers.
const SPLITS: [&str; 3] = ["k01", "k02", "k03"];

/// Up to six busy nodes share the machine, and false elections would stall the moves.
const SLOW_ELECTIONS: &str = "[consensus]\nelection_timeout_min = \"1500ms\"\nelection_timeout_max = \"2s\"\n";

/// INV-57.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_grows_from_one_node_to_five_and_shrinks_to_three_others() {
    run_test(async {
        let mut cluster = TestCluster::one(1, SLOW_ELECTIONS).await?;
        cluster.create(&SPLITS).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 100);
        load.wait_for_writes(100).await?;
        let cli = cluster.cli(0)?;
        cli.rejected(&["node", "drain", "1"], 1, &["LIMIT_REACHED", "--join"])
            .await?;
        for zone in ['b', 'c'] {
            cluster.join_node(zone).await?;
        }
        cluster.wait_settled(&[1, 2, 3]).await?;
        cli.rejected(&["node", "decommission", "2", "--yes"], 1, &["LIMIT_REACHED"])
            .await?;
        cli.rejected(&["node", "drain", "9"], 1, &["OBJECT_NOT_FOUND"]).await?;

        for zone in ['a', 'b'] {
            cluster.join_node(zone).await?;
        }
        cluster.wait_settled(&[1, 2, 3, 4, 5]).await?;
        cli.rejected(&["node", "drain", "3"], 1, &["LIMIT_REACHED", "one zone"])
            .await?;
        cli.rejected(&["node", "decommission", "2"], 2, &["--yes"]).await?;
        cli.ok(&["node", "drain", "n2"]).await?;
        let list = cluster.clients[0].admin().list_nodes().await?;
        ensure!(
            list.node(2)
                .is_some_and(|node| node.replicas == 0 && !node.catalog_voter),
            "{list:?}"
        );
        cli.ok(&["node", "activate", "2"]).await?;
        cluster.wait_settled(&[1, 2, 3, 4, 5]).await?;

        for id in [1, 2] {
            cluster.decommission(id).await?;
        }
        cluster.join_node('c').await?;
        cluster.decommission(3).await?;
        cluster.wait_settled(&[4, 5, 6]).await?;
        load.wait_for_writes(100).await?;
        let result = load.end().await?;

        // Nodes 4 and 5 joined through nodes that are gone. Of the nodes that node 1 knows, these two remain.
        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        for id in [4, 5, 6] {
            east.node(id)?.start()?;
        }
        east.wait_ready(TIMEOUT).await?;
        east.node(1)?.start()?;
        ensure_excluded(east.node(1)?, "was removed from region")?;
        cluster.cli(0)?.ok(&["node", "decommission", "1"]).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_is_replaced_without_an_operator() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "[cluster]\ndead_node_timeout = \"5s\"\nrebalance = false\n").await?;
        cluster.create(&SPLITS).await?;
        let spare = cluster.join_node('b').await?;
        let load = Load::start(&cluster.table(0), "k", 4, 100);
        load.wait_for_writes(100).await?;
        let node = cluster.world.regions[0].node(2)?;
        node.kill()?;
        node.wipe()?;
        cluster.wait_settled(&[1, 3, spare]).await?;

        let admin = cluster.clients[0].admin();
        let list = admin.list_nodes().await?;
        ensure!(
            list.node(2).is_some_and(|node| node.liveness() == NodeLiveness::Dead),
            "{list:?}"
        );
        let spec = TableSpec::new("later", [Family::new(FAMILY)])
            .split_at(["m"])
            .if_not_exists(true);
        admin.create_table(spec).await.context("table create")?;
        let tablets = admin.cluster_status(true).await?.tablets;
        ensure!(
            tablets.iter().all(|tablet| !tablet.replicas.contains(&2)),
            "{tablets:?}"
        );
        cluster.cli(0)?.ok(&["node", "decommission", "2", "--yes"]).await?;

        // Without the new replicas, a second loss would take every quorum.
        cluster.world.regions[0].node(1)?.kill()?;
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        ensure!(!admin.list_nodes().await?.nodes.iter().any(|node| node.node == 2));
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sleeping_node_and_a_peer_follow_the_replacement_of_all_seeds() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions[0].nodes = 3;
        options.extra_config = format!("{SLOW_ELECTIONS}[cluster]\nrebalance = false\n");
        let mut cluster = TestCluster::start(options).await?;
        cluster.replicate(&[]).await?;
        let load = Load::start(&cluster.table(0), "k", 1, 100);
        let sleeper = cluster.join_node('a').await?;
        cluster.world.regions[0].node(sleeper)?.kill()?;
        for (seed, zone) in [(1, 'a'), (2, 'b'), (3, 'c')] {
            let new = cluster.join_node(zone).await?;
            let address = cluster.world.regions[0].node(new)?.spec().grpc.clone();
            wait_for("the peer to learn the address", TIMEOUT, || async {
                let peers = cluster.clients[1].admin().list_peers().await?;
                Ok(peers[0].addresses.contains(&address).then_some(()))
            })
            .await?;
            cluster.decommission(seed).await?;
        }
        load.wait_for_writes(20).await?;
        let result = load.end().await?;

        let east = &mut cluster.world.regions[0];
        let join = east.running_addresses();
        east.node(sleeper)?.start()?;
        east.wait_ready(TIMEOUT).await?;
        // At a new address, it must tell the region, which it can only do through an address in its settings.
        let node = east.node(sleeper)?;
        node.kill()?;
        let grpc = node.spec().grpc.replace(":7311", ":7321");
        node.reconfigure(NodeSpec {
            grpc,
            join,
            ..node.spec().clone()
        })?;
        node.start()?;
        east.wait_ready(TIMEOUT).await?;

        cluster.table(1).put("west", FAMILY, "q", Timestamp::now(), "v").await?;
        cluster.wait_equal().await?;
        ensure!(cluster.table(0).get("west").await?.is_some());
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(1)).await?)
    })
    .await;
}
