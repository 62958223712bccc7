//! Another cluster at a known address takes no writes (INV-67), whether it is there from the start or comes later.

use anyhow::{Context, Result, ensure};
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, Family, Reason, TableSpec, Timestamp};
use tidemark_harness::NodeSpec;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;

/// Connects to whatever is at these addresses. It waits for all of them, however slow the machine is.
async fn unnamed(addresses: Vec<String>) -> tidemark_client::Result<Client> {
    let options = ClientOptions::builder().unnamed_region(addresses);
    let patient = Duration::from_secs(60);
    let options = options.probe_timeout(patient).connect_timeout(patient);
    Client::connect(options.startup_timeout(TIMEOUT).build()?).await
}

async fn create_table(client: &Client) -> Result<()> {
    let spec = TableSpec::new(TABLE, [Family::new(FAMILY)]).if_not_exists(true);
    client.admin().create_table(spec).await?;
    Ok(())
}

/// Starts an empty cluster with this name and the same table at east's address, and returns a client of it.
async fn take_over(cluster: &mut TestCluster, name: &str) -> Result<Client> {
    let region = &mut cluster.world.regions[0];
    let node = region.node(1)?;
    node.kill()?;
    node.wipe()?;
    node.reconfigure(NodeSpec {
        region: name.to_owned(),
        ..node.spec().clone()
    })?;
    node.start()?;
    region.wait_ready(TIMEOUT).await?;
    let client = unnamed(region.addresses()).await?;
    create_table(&client).await?;
    Ok(client)
}

async fn ensure_rejected(client: &Client, owner: &Client) -> Result<()> {
    let table = client.table(TABLE);
    // The read goes first, because a write on the old connection would have an unknown outcome.
    let read = table.get("stray").await.err();
    let written = table.put("stray", FAMILY, "q", Timestamp::now(), "v").await.err();
    for error in [read, written] {
        let error = error.context("the wrong cluster served a request")?;
        ensure!(
            error.reason() == Reason::WrongCluster && error.region() == "east",
            "{error}"
        );
    }
    ensure!(owner.table(TABLE).get("stray").await?.is_none());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_at_a_known_address_takes_no_writes() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        for client in &cluster.clients {
            create_table(client).await?;
        }
        let [east, west] = [0, 1].map(|region| cluster.world.regions[region].addresses());
        let seeds = [vec!["127.0.0.1:1".to_owned()], west.clone(), east.clone()].concat();
        let error = unnamed(seeds.clone()).await.err().context("the client guessed")?;
        ensure!(error.reason() == Reason::WrongCluster, "{error}");

        let put = ["put", TABLE, "row", "m:q=1", "--expect-region", "east"];
        let expected = ["WRONG_CLUSTER", "this is region west"];
        Tidemark::new(&west)?.rejected(&put, 1, &expected).await?;
        let options = ClientOptions::builder().region("east", seeds);
        let named = Client::connect(options.probe_timeout(Duration::from_secs(60)).build()?).await?;
        named
            .table(TABLE)
            .put("row", FAMILY, "q", Timestamp::now(), "v")
            .await?;
        ensure!(cluster.table(0).get("row").await?.is_some() && cluster.table(1).get("row").await?.is_none());
        let (get, expected) = (["get", "missing", "row"], ["where: region west"]);
        Tidemark::new(&west)?.rejected(&get, 1, &expected).await?;

        // Only the ID tells a rebuilt east from the old one, and only a client without names minds.
        let running = unnamed(east).await?;
        running.table(TABLE).get("row").await?;
        let rebuilt = take_over(&mut cluster, "east").await?;
        ensure_rejected(&running, &rebuilt).await?;
        cluster
            .table(0)
            .put("later", FAMILY, "q", Timestamp::now(), "v")
            .await?;

        let north = take_over(&mut cluster, "north").await?;
        ensure_rejected(&cluster.clients[0], &north).await
    })
    .await;
}
