//! Newer data is refused, and never taken for damage (INV-119).

use super::*;
use tidemark_proto::internal::{PingRequest, RequestHeader, internode_client::InternodeClient};

fn replace_text(bytes: &[u8], from: &str, to: &str) -> Vec<u8> {
    String::from_utf8_lossy(bytes).replacen(from, to, 1).into_bytes()
}

/// Edits the catalog's JSON, and corrects its checksum.
fn edit_catalog(file: &[u8], from: &str, to: &str) -> Vec<u8> {
    let json = file.splitn(2, |byte| *byte == b'\n').last().unwrap_or_default();
    let json = replace_text(json, from, to);
    let header = format!(
        "tidemark-catalog 1 crc32c={:08x} bytes={}\n",
        crc32c::crc32c(&json),
        json.len()
    );
    [header.into_bytes(), json].concat()
}

fn raise_segment_format(segment: &[u8]) -> Vec<u8> {
    let header = [&segment[..16], &999u32.to_le_bytes()].concat();
    [&header[..], &crc32c::crc32c(&header).to_le_bytes(), &segment[24..]].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_files_stop_the_node_and_stay_as_they_are() {
    type Edit = fn(&[u8]) -> Vec<u8>;
    let edits: [(&str, Edit); 8] = [
        ("identity.json", |_| br#"{"format": 99}"#.to_vec()),
        ("identity.json", |file| {
            replace_text(file, "\"cluster_version\": ", "\"cluster_version\": 9")
        }),
        ("identity.json", |file| replace_text(file, "{", "{\"rack\": 1,")),
        ("catalog.json", |file| replace_text(file, "catalog 1", "catalog 2")),
        ("catalog.json", |file| edit_catalog(file, "\"v\": 1", "\"v\": 2")),
        ("catalog.json", |file| {
            edit_catalog(file, "\"generation\"", "\"tier\": 1, \"generation\"")
        }),
        ("catalog.json", |file| {
            edit_catalog(file, "\"compression\": \"", "\"compression\": \"new-")
        }),
        (".seg", raise_segment_format),
    ];
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        run(&cluster, EAST, "put telemetry device m:temperature=21.5").await?;
        let node = cluster.world.regions[EAST].node(1)?;
        node.kill()?;
        let all = files(&node.data_dir())?;
        for (name, edit) in edits {
            let is_named = |path: &Path| path.to_string_lossy().ends_with(name);
            let (path, original) = all.iter().find(|(path, _)| is_named(path)).context(name)?;
            fs::write(path, edit(original))?;
            ensure_refuses(node).context(name)?;
            fs::write(path, original)?;
        }
        cluster.world.start_all().await?;
        ensure!(run(&cluster, EAST, "get telemetry device").await?.contains("21.5"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_backup_is_not_restored_and_its_base_is_not_pruned() {
    run_test(async {
        let (cluster, store) = (TestCluster::one(1, "").await?, tempfile::tempdir()?);
        cluster.create(&[]).await?;
        let url = store.path().display();
        for _ in 0..2 {
            run(&cluster, EAST, &format!("backup create telemetry --to {url}")).await?;
        }
        let (path, manifest) = files(store.path())?
            .into_iter()
            .rfind(|(path, _)| path.ends_with("manifest"))
            .context("no manifest")?;
        fs::write(path, replace_text(&manifest, "tidemark-backup ", "tidemark-backup 9"))?;
        ensure_fails(
            &cluster,
            EAST,
            &format!("backup restore --from {url} --table copy"),
            REFUSED,
        )
        .await?;
        run(&cluster, EAST, &format!("backup create telemetry --to {url} --full")).await?;
        let before = files(store.path())?;
        for command in ["verify", "prune --keep 1 --yes"] {
            ensure_fails(&cluster, EAST, &format!("backup {command} --from {url}"), REFUSED).await?;
        }
        ensure!(files(store.path())? == before, "a file has changed");
        let list = run(&cluster, EAST, &format!("backup list --from {url}")).await?;
        ensure!(list.contains("unsupported") && !list.contains("damaged"), "{list}");
        Ok(())
    })
    .await;
}

async fn restart(cluster: &mut TestCluster, region: usize, release: Release) -> Result<()> {
    let region = &mut cluster.world.regions[region];
    region.kill_all()?;
    region.nodes.iter_mut().try_for_each(|node| release.install(node))?;
    region.start_all()?;
    region.wait_ready(TIMEOUT).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_region_is_not_linked_and_an_older_node_does_not_join() {
    run_test(async {
        let mut cluster = TestCluster::start_prepared(old_world(WorldOptions::two(1))?).await?;
        cluster.create(&[]).await?;
        restart(&mut cluster, EAST, Release::New).await?;
        run(&cluster, EAST, "cluster finalize --yes").await?;
        cluster.add_peers().await?;
        ensure_fails(&cluster, EAST, "replication enable telemetry", "upgrade west").await?;
        restart(&mut cluster, WEST, Release::New).await?;
        run(&cluster, WEST, "cluster finalize --yes").await?;
        run(&cluster, EAST, "replication enable telemetry").await?;
        cluster.wait_equal().await?;

        let contact = cluster.world.regions[EAST].addresses();
        let node = cluster.world.regions[WEST].node(1)?;
        node.replace(2, contact)?;
        Release::Old.install(node)?;
        node.start()?;
        ensure_exits(node, REFUSED)
    })
    .await;
}

/// INV-97. Without the binary of release 0.2.0, the old release is this build, whose plans are safe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_that_release_0_2_has_planned_waits_for_the_upgrade() {
    const RESYNC: &str = "replication resync telemetry --peer west --yes";
    run_test(async {
        let mut cluster = TestCluster::start_prepared(old_world(WorldOptions::two(1))?).await?;
        cluster.replicate(&[]).await?;
        run(&cluster, EAST, "put telemetry both m:temperature=1 --wait-for-peer").await?;
        restart(&mut cluster, WEST, Release::New).await?;
        run(
            &cluster,
            EAST,
            "replication disable telemetry --peer west --local-only --yes",
        )
        .await?;
        run(&cluster, EAST, "put telemetry only-east m:temperature=2").await?;
        if previous_release().is_some() {
            ensure_fails(&cluster, EAST, RESYNC, "upgrade every node of east").await?;
        }

        restart(&mut cluster, EAST, Release::New).await?;
        run(&cluster, EAST, RESYNC).await?;
        cluster.wait_equal().await?;
        ensure!(
            run(&cluster, WEST, "get telemetry only-east")
                .await?
                .contains("temperature")
        );
        Ok(())
    })
    .await;
}

/// A tablet's log entry or snapshot can reach a node before the catalog has told it of the finalization.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_records_the_version_of_a_request_first_or_exits() {
    async fn ping_from_finalized_node(node: &NodeProcess) -> Result<()> {
        let version = Release::newest_version();
        let header = Some(RequestHeader {
            cluster: node.spec().region.clone(),
            region: node.spec().region_id.into(),
            from: 9,
            to: 1,
            cluster_version: version.0,
            ..RequestHeader::default()
        });
        let mut client = InternodeClient::connect(format!("http://{}", node.spec().grpc)).await?;
        Ok(client.ping(PingRequest { header }).await.map(drop)?)
    }
    run_test(async {
        let mut cluster = TestCluster::start_prepared(old_world(WorldOptions::one(1))?).await?;
        let node = cluster.world.regions[EAST].node(1)?;
        ensure!(ping_from_finalized_node(node).await.is_err());
        ensure_exits(node, REFUSED)?;
        restart(&mut cluster, EAST, Release::New).await?;
        let node = cluster.world.regions[EAST].node(1)?;
        ping_from_finalized_node(node).await?;
        node.kill()?;
        Release::Old.install(node)?;
        ensure_refuses(node)
    })
    .await;
}
