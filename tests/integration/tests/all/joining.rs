//! Adding nodes to a region: a new node registers, becomes ready, forwards requests and receives new tablets.

use anyhow::{Context, ensure};
use tidemark_client::{Client, ClientOptions, Family, TableSpec, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{NodeProcess, NodeSpec};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::nodes::ensure_excluded;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_registers_forwards_and_receives_tablets() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.create(&["m"]).await?;
        cluster
            .table(0)
            .put("a-row", FAMILY, "q", Timestamp::now(), "before")
            .await?;
        let root = cluster.world.root().to_owned();
        let east = &mut cluster.world.regions[0];
        let id = east.add_node(&root)?;
        east.start_all()?;
        east.wait_ready(TIMEOUT).await?;
        wait_for("the node to be listed as live", TIMEOUT, || async {
            let status = cluster.clients[0].admin().cluster_status(false).await?;
            let node = status.nodes.into_iter().find(|node| node.node == id);
            let node = node.context("not registered")?;
            ensure!(node.alive, "registered but not live");
            Ok(Some(()))
        })
        .await?;
        // The new node leads no existing tablet, so it must forward this read.
        let joiner = cluster.world.regions[0].node(id)?.spec().grpc.clone();
        let client = Client::connect(ClientOptions::builder().region("east", [joiner]).build()?).await?;
        let row = client.table(TABLE).get("a-row").await?.context("the row is missing")?;
        ensure!(row.cells.len() == 1, "{row:?}");
        // With two nodes, tablets have one replica each, so the new node receives one of the two.
        let spec = TableSpec::new("later", [Family::new(FAMILY)]).split_at(["m"]);
        client.admin().create_table(spec).await.context("table create")?;
        for row in ["a", "z"] {
            client
                .table("later")
                .put(row, FAMILY, "q", Timestamp::now(), "v")
                .await?;
        }
        let status = client.admin().cluster_status(true).await?;
        let tablets: Vec<_> = status.tablets.iter().filter(|tablet| tablet.table == "later").collect();
        ensure!(tablets.iter().any(|tablet| tablet.replicas == [id]), "{tablets:?}");
        Ok(())
    })
    .await;
}

/// An operator may list new nodes in `seeds`. They are then a majority of the seeds, but must not bootstrap a second
/// catalog.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_seeds_join_the_existing_catalog() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        cluster
            .table(0)
            .put("a-row", FAMILY, "q", Timestamp::now(), "before")
            .await?;
        let root = cluster.world.root().to_owned();
        let east = &mut cluster.world.regions[0];
        let new = [east.add_node(&root)?, east.add_node(&root)?];
        let specs = east.nodes.iter().map(NodeProcess::spec);
        let seeds: Vec<(u64, String)> = specs.map(|spec| (spec.id, spec.grpc.clone())).collect();
        for id in new {
            let spec = NodeSpec {
                seeds: seeds.clone(),
                ..east.node(id)?.spec().clone()
            };
            let dir = root.join(&east.name).join(format!("node-{id}"));
            *east.node(id)? = NodeProcess::new(&binary("tidemarkd")?, &dir, spec)?;
        }
        east.start_all()?;
        east.wait_ready(TIMEOUT).await?;
        for id in new {
            let address = cluster.world.regions[0].node(id)?.spec().grpc.clone();
            let client = Client::connect(ClientOptions::builder().region("east", [address]).build()?).await?;
            let row = client.table(TABLE).get("a-row").await?;
            ensure!(row.is_some(), "n{id} does not find the row");
        }
        let status = cluster.clients[0].admin().cluster_status(false).await?;
        ensure!(status.nodes.len() == 3, "{} nodes are registered", status.nodes.len());
        Ok(())
    })
    .await;
}

/// Its settings name no other node, so only their pings can tell it that its region exists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_seed_that_lost_its_disk_does_not_start_a_second_region() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.join_node('b').await?;
        let seed = cluster.world.regions[0].node(1)?;
        // Without a delay, it bootstraps first, as it would if the other node were down at that time.
        for delay in ["0s", "1h"] {
            seed.kill()?;
            seed.wipe()?;
            seed.add_environment([("TIDEMARK_NODE__BOOTSTRAP_DELAY".into(), delay.into())]);
            seed.start()?;
            ensure_excluded(seed, "must not start a new region")?;
        }
        let state = std::fs::read_to_string(seed.data_dir().join("catalog/catalog.json")).unwrap_or_default();
        ensure!(!state.contains("cluster_id"), "{state}");
        Ok(())
    })
    .await;
}
