//! Secure regions: replacing certificates and the CA under writes, and nodes with the wrong certificate (INV-62).

use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tidemark_client::{Client, ClientOptions, Peer, Permission, Reason, RetryPolicy, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{Certs, NodeProcess, NodeSpec, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_tls::{Authority, Certificate};

const RELOADED: &str = "reloaded the TLS files";

async fn wait_for_log(node: &NodeProcess, text: &str, count: usize) -> Result<()> {
    wait_for(&format!("{text:?} in the log"), TIMEOUT, || async {
        let found = fs::read_to_string(node.log_path())?.matches(text).count();
        ensure!(found >= count, "{}", node.log_tail(5));
        Ok(Some(()))
    })
    .await
}

/// Replaces a CA file atomically, so that no reload sees a bundle with only its first CA.
fn trust(file: &Path, pem: &str) -> Result<()> {
    let temporary = file.with_extension("new");
    fs::write(&temporary, pem)?;
    Ok(fs::rename(temporary, file)?)
}

/// Applies `change` to one node after the other, and waits for its reload and for a further write.
async fn on_each_node(
    cluster: &TestCluster,
    written: &AtomicU64,
    change: impl Fn(&NodeProcess) -> Result<()>,
) -> Result<()> {
    for node in cluster.world.regions.iter().flat_map(|region| &region.nodes) {
        let reloads = fs::read_to_string(node.log_path())?.matches(RELOADED).count();
        change(node)?;
        wait_for_log(node, RELOADED, reloads + 1).await?;
        let before = written.load(Ordering::Relaxed);
        let has_written = || async { Ok((written.load(Ordering::Relaxed) > before + 1).then_some(())) };
        wait_for("a write", TIMEOUT, has_written).await?;
    }
    Ok(())
}

/// The three steps of docs/operations/security.md#rotate-the-ca. All clients read the files of `world.certs()`.
async fn rotate_ca(cluster: &TestCluster, written: &AtomicU64) -> Result<()> {
    let old = cluster.world.certs()?;
    let new = Certs::create(cluster.world.root().join("new-ca"), old.cluster())?;
    let new_pem = fs::read_to_string(new.ca())?;
    let both = fs::read_to_string(old.ca())? + &new_pem;
    trust(&old.ca(), &both)?;
    on_each_node(cluster, written, |node| trust(&node.dir().join("ca.crt"), &both)).await?;

    let admin = old.admin().cert.context("no certificate")?;
    let identity = Certificate::read(&admin)?.identity.context("no identity")?;
    let stem = admin.file_stem().context("no name")?.to_string_lossy();
    Authority::load(new.dir())?
        .issue(&identity, &[], 30)?
        .save(old.dir(), &stem)?;
    on_each_node(cluster, written, |node| new.install(node)).await?;

    trust(&old.ca(), &new_pem)?;
    on_each_node(cluster, written, |node| trust(&node.dir().join("ca.crt"), &new_pem)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_the_ca_rotate_under_replicated_writes() {
    run_test(async {
        let mut options = WorldOptions::two(3).secure();
        options.regions[1].nodes = 1;
        let cluster = TestCluster::start(options).await?;
        for (client, peer) in cluster.clients.iter().zip(["region:west", "region:east"]) {
            client
                .admin()
                .grant(peer, &[Permission::Replicate], Some(TABLE))
                .await?;
        }
        cluster.replicate(&[]).await?;
        cluster.wait_caught_up().await?;
        // A busy machine may cause an election, so the writer retries. The logs show whether a handshake has failed.
        let retry = RetryPolicy::default().deadline(TIMEOUT);
        let options = ClientOptions::builder().region("east", cluster.world.regions[0].addresses());
        let writer = Client::connect(options.tls(cluster.world.certs()?.admin()).retry(retry).build()?).await?;
        let (table, written, is_done) = (writer.table(TABLE), AtomicU64::new(0), AtomicBool::new(false));
        let writing = async {
            while !is_done.load(Ordering::Relaxed) {
                let row = format!("row-{}", written.load(Ordering::Relaxed));
                table.put(row.as_str(), FAMILY, "q", Timestamp::now(), "v").await?;
                written.fetch_add(1, Ordering::Relaxed);
            }
            anyhow::Ok(())
        };
        let rotating = async {
            rotate_ca(&cluster, &written).await?;
            is_done.store(true, Ordering::Relaxed);
            anyhow::Ok(())
        };
        tokio::try_join!(writing, rotating)?;
        let digest = cluster.wait_equal().await?;
        ensure!(digest.rows == written.into_inner(), "{digest:?}");
        for node in cluster.world.regions.iter().flat_map(|region| &region.nodes) {
            let log = fs::read_to_string(node.log_path())?;
            let failure = log.lines().find(|line| line.contains("TLS_FAILED"));
            ensure!(failure.is_none(), "{failure:?}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_the_wrong_certificate_cannot_join_or_pass_for_a_peer() {
    run_test(async {
        let mut cluster = TestCluster::start(WorldOptions::one(1).secure()).await?;
        let (root, ca) = (
            cluster.world.root().to_owned(),
            Authority::load(cluster.world.certs()?.dir())?,
        );
        let east = &mut cluster.world.regions[0];
        let (addresses, id) = (east.addresses(), east.add_node(&root)?);
        let node = east.node(id)?;
        let spec = NodeSpec {
            seeds: Vec::new(),
            join: addresses.clone(),
            ..node.spec().clone()
        };
        for (identity, error) in [
            (
                Some("tidemark://other/node/east"),
                "expected a node of region east in cluster other",
            ),
            (
                Some("tidemark://test/node/west"),
                "expected a node of region west in cluster test",
            ),
            (Some("tidemark://test/admin/east"), "but a node needs"),
            (None, "TLS failed: the server requires TLS"),
        ] {
            match identity {
                Some(identity) => ca.issue(&identity.parse()?, &[], 30)?.save(node.dir(), "node")?,
                None => fs::remove_file(node.dir().join("node.crt"))?,
            }
            node.reconfigure(spec.clone())?;
            node.start()?;
            wait_for_log(node, error, 1).await?;
            node.kill()?;
        }
        let admin = cluster.clients[0].admin();
        ensure!(admin.cluster_status(false).await?.nodes.len() == 1, "a node has joined");
        let west = Peer::new("west", 0, addresses);
        let error = admin.add_peer(west).await.err().context("east passed for west")?;
        ensure!(error.reason() == Reason::TlsFailed, "{error}");
        ensure!(error.message().contains("names tidemark://test/node/east"), "{error}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plaintext_region_moves_to_tls_and_then_grows() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        cluster
            .table(0)
            .put("a-row", FAMILY, "q", Timestamp::now(), "v")
            .await?;
        let root = cluster.world.root().to_owned();
        let (certs, east) = (Certs::create(root.join("ca"), "prod")?, &mut cluster.world.regions[0]);
        east.kill_all()?;
        let (join, id) = (east.addresses(), east.add_node(&root)?);
        let spec = NodeSpec {
            seeds: Vec::new(),
            join,
            ..east.node(id)?.spec().clone()
        };
        east.node(id)?.reconfigure(spec.clone())?;
        east.nodes.iter().try_for_each(|node| certs.install(node))?;
        east.start_all()?;
        east.wait_ready(TIMEOUT).await?;
        let options = ClientOptions::builder().region("east", [spec.grpc]).tls(certs.admin());
        let client = Client::connect(options.cluster("prod").build()?).await?;
        ensure!(client.table(TABLE).get("a-row").await?.is_some(), "the row is missing");
        Ok(())
    })
    .await;
}
