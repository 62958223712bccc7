//! Recovery after crashes and restarts, snapshot catch-up, and the flushes that bound log replay.

use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tidemark_client::{ScanRequest, Timestamp};
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::expiring::gone_micros;
use tidemark_integration::load::{Load, ensure_nothing_lost};
use tidemark_integration::scan;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_killed_lose_nothing_acknowledged() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&["k1-", "k2-"]).await?;
        let load = Load::start(&cluster.table(0), "k", 4, 300);
        load.wait_for_writes(100).await?;
        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        east.start_all()?;
        east.wait_ready(TIMEOUT).await?;
        load.wait_for_writes(100).await?;
        let result = load.end().await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)?;
        // Repeat without writes in flight.
        let before = cluster
            .table(0)
            .digest(Vec::new(), Some(Timestamp::from_micros(gone_micros())))
            .await?;
        let east = &mut cluster.world.regions[0];
        east.kill_all()?;
        east.start_all()?;
        east.wait_ready(TIMEOUT).await?;
        let after = cluster
            .table(0)
            .digest(Vec::new(), Some(Timestamp::from_micros(gone_micros())))
            .await?;
        ensure!(before == after, "a restart changed the digest: {before:?}, {after:?}");
        Ok(())
    })
    .await;
}

/// Small log segments and memtables, so that a few seconds of writes purge the log.
const SMALL: &str = "[storage]\nlog_segment = \"1MiB\"\nmemtables = \"8MiB\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_a_purged_log_catches_up_by_snapshot() {
    run_test(async {
        let mut cluster = TestCluster::one(3, &format!("{SMALL}[consensus]\nlog_retention = 0\n")).await?;
        cluster.create(&[]).await?;
        cluster
            .table(0)
            .put("a-row", FAMILY, "q", Timestamp::now(), "before")
            .await?;
        let leader = cluster.leader_of(0, b"k").await?;
        let follower = leader % 3 + 1;
        // The follower may not have started its replica yet.
        let known = wait_for("the follower's replica", TIMEOUT, || async {
            position(&cluster, follower, "last").await.map(Some)
        })
        .await?;
        cluster.world.regions[0].node(follower)?.kill()?;
        let load = Load::start(&cluster.table(0), "k", 8, 16 << 10);
        // Once the leader has purged the follower's next entry, only a snapshot can catch it up.
        let purged = wait_for("the leader to purge its log", 3 * TIMEOUT, || async {
            let purged = position(&cluster, leader, "purged").await?;
            ensure!(
                purged > known + 1_000,
                "purged up to {purged}, the follower has {known}"
            );
            Ok(Some(purged))
        })
        .await?;
        let result = load.end().await?;
        let east = &mut cluster.world.regions[0];
        east.node(follower)?.start()?;
        east.wait_ready(TIMEOUT).await?;
        let end = position(&cluster, leader, "applied").await?;
        wait_for("the follower to catch up", TIMEOUT, || async {
            let applied = position(&cluster, follower, "applied").await?;
            ensure!(
                applied >= end,
                "applied {applied} of {end}, the leader had purged {purged}"
            );
            Ok(Some(()))
        })
        .await?;
        // Without the old leader, the quorum needs the follower. Nothing may be missing.
        cluster.world.regions[0].node(leader)?.kill()?;
        ensure!(cluster.table(0).count(ScanRequest::prefix("a-")).await?.rows == 1);
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)
    })
    .await;
}

/// The bytes of snapshots that these nodes have sent.
async fn sent_snapshot_bytes(cluster: &TestCluster, nodes: [u64; 2]) -> Result<u64> {
    let mut bytes = 0;
    for node in nodes {
        let spec = cluster.world.regions[0].nodes[usize::try_from(node)? - 1].spec();
        let (_, page) = http_get(&spec.admin, "/metrics").await?;
        let series = "tidemark_snapshot_bytes_total{direction=\"sent\"} ";
        let value = page.lines().find_map(|line| line.strip_prefix(series));
        bytes += value.context("the metric is missing")?.parse::<u64>()?;
    }
    Ok(bytes)
}

/// INV-155, INV-156.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_continues_after_elections_and_after_pauses_and_kills_of_its_receiver() {
    const VALUE_BYTES: usize = 1 << 20;
    // The transfer goes on during an election, so the tablet must be large enough to outlast all nine faults.
    const TABLET_BYTES: u64 = 64 << 20;
    const BYTES_BETWEEN_FAULTS: u64 = 2 << 20;
    run_test(async {
        let settings = format!("{SMALL}[consensus]\nlog_retention = 0\n[cluster]\nsnapshot_rate = \"2MiB\"\n");
        let mut cluster = TestCluster::one(3, &settings).await?;
        cluster.create_empty(&[]).await?;
        let table = cluster.table(0);
        let receiver = cluster.leader_of(0, b"k").await? % 3 + 1;
        let senders = [receiver % 3 + 1, (receiver + 1) % 3 + 1];
        cluster.world.regions[0].node(receiver)?.kill()?;
        let mut random = ChaCha8Rng::seed_from_u64(1);
        for row in 0..TABLET_BYTES / VALUE_BYTES as u64 {
            let mut value = vec![0; VALUE_BYTES];
            random.fill_bytes(&mut value);
            table
                .put(format!("k{row}"), FAMILY, "q", Timestamp::now(), value)
                .await?;
        }
        for node in senders {
            wait_for("a purge", TIMEOUT, || async {
                // Zeros lengthen the log, but take next to no space in the snapshot.
                let zeros = vec![0; VALUE_BYTES];
                table.put("filler", FAMILY, "q", Timestamp::now(), zeros).await?;
                Ok((position(&cluster, node, "purged").await? > 10).then_some(()))
            })
            .await?;
        }

        cluster.world.regions[0].node(receiver)?.start()?;
        for step in 0..9 {
            let before = sent_snapshot_bytes(&cluster, senders).await?;
            wait_for("the next part of the snapshot", TIMEOUT, || async {
                let sent = sent_snapshot_bytes(&cluster, senders).await?;
                ensure!(
                    sent >= before + BYTES_BETWEEN_FAULTS,
                    "{sent} bytes before fault {step}"
                );
                Ok(Some(()))
            })
            .await?;
            match step % 3 {
                0 => force_election(&mut cluster, senders).await?,
                1 => {
                    cluster.world.regions[0].node(receiver)?.freeze()?;
                    let is_down =
                        || async { Ok((!cluster.clients[0].admin().health().await?.is_healthy()).then_some(())) };
                    wait_for("the pause to be noticed", TIMEOUT, is_down).await?;
                    cluster.world.regions[0].node(receiver)?.thaw()?;
                }
                _ => {
                    cluster.world.regions[0].node(receiver)?.kill()?;
                    cluster.world.regions[0].node(receiver)?.start()?;
                }
            }
        }
        let end = position(&cluster, senders[0], "applied").await?;
        let has_caught_up = || async { Ok((position(&cluster, receiver, "applied").await? >= end).then_some(())) };
        wait_for("the receiver to catch up", TIMEOUT, has_caught_up).await?;
        let sent = sent_snapshot_bytes(&cluster, senders).await?;
        eprintln!("sent {sent} bytes for a tablet of {TABLET_BYTES}");
        let expected = TABLET_BYTES..TABLET_BYTES * 12 / 10;
        ensure!(expected.contains(&sent), "sent {sent} bytes");
        Ok(())
    })
    .await;
}

/// Freezes the leader until the other of the two `candidates` has begun a later term.
async fn force_election(cluster: &mut TestCluster, candidates: [u64; 2]) -> Result<()> {
    let leader = cluster.leader_of(0, b"k").await?;
    let other = if leader == candidates[0] {
        candidates[1]
    } else {
        candidates[0]
    };
    let term = position(cluster, other, "term").await?;
    cluster.world.regions[0].node(leader)?.freeze()?;
    let has_campaigned = || async { Ok((position(cluster, other, "term").await? > term).then_some(())) };
    wait_for("an election", TIMEOUT, has_campaigned).await?;
    cluster.world.regions[0].node(leader)?.thaw()
}

/// The node misses far more than the tail that is always kept, and the leader that saw it leave is restarted meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_need_no_snapshot_and_log_no_error_nor_does_a_table_drop() {
    run_test(async {
        let mut cluster = TestCluster::one(3, SMALL).await?;
        cluster.create(&["l", "m"]).await?;
        let leader = cluster.leader_of(0, b"k").await?;
        let (absent, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let load = Load::start(&cluster.table(0), "k", 8, 16 << 10);
        // A new leader of a tablet that has never purged retains nothing: its snapshot is no larger than its log.
        for node in 1..=3 {
            let has_purged = || async { Ok((position(&cluster, node, "purged").await? > 1).then_some(())) };
            wait_for("the first purge", 3 * TIMEOUT, has_purged).await?;
        }
        let applied = position(&cluster, leader, "applied").await?;
        wait_applied(&cluster, absent, applied).await?;
        cluster.world.regions[0].node(absent)?.kill()?;
        for node in [leader, other] {
            let admin = cluster.world.regions[0].node(node)?.spec().admin.clone();
            wait_for("the log to be retained", 3 * TIMEOUT, || async {
                let (_, page) = http_get(&admin, "/metrics").await?;
                let line = page.lines().find(|l| l.starts_with("tidemark_raft_log_retained_bytes"));
                let bytes: f64 = line.and_then(|l| l.rsplit(' ').next()).context("no metric")?.parse()?;
                Ok((bytes > 4e6).then_some(()))
            })
            .await?;
        }
        let result = load.end().await?;
        let applied = position(&cluster, leader, "applied").await?;
        cluster.world.regions[0].node(leader)?.stop(TIMEOUT)?;
        cluster.world.regions[0].start_all()?;
        wait_applied(&cluster, absent, applied).await?;
        ensure_nothing_lost(&result.acknowledged, scan::cells(&cluster.table(0)).await?)?;

        let load = Load::start(&cluster.table(0), "l", 4, 300);
        for node in 1..=3 {
            let east = &mut cluster.world.regions[0];
            east.wait_ready(TIMEOUT).await?;
            load.wait_for_writes(20).await?;
            east.node(node)?.stop(TIMEOUT)?;
            east.node(node)?.start()?;
        }
        cluster.world.regions[0].wait_ready(TIMEOUT).await?;
        load.end().await?;
        cluster.clients[0].admin().drop_table(TABLE).await?;
        for node in 1..=3 {
            let dir = cluster.world.regions[0].node(node)?.data_dir().join("tablets");
            let is_empty = || async { Ok(std::fs::read_dir(&dir)?.next().is_none().then_some(())) };
            wait_for("the tablets to be deleted", TIMEOUT, is_empty).await?;
        }
        cluster.world.regions[0].stop_all(TIMEOUT)?;
        for node in &cluster.world.regions[0].nodes {
            let log = node.log_tail(usize::MAX);
            let unwanted = |line: &&str| line.contains(" ERROR ") || line.contains("snapshot installed");
            let found: Vec<&str> = log.lines().filter(unwanted).collect();
            ensure!(found.is_empty(), "node {}: {found:#?}", node.spec().id);
        }
        Ok(())
    })
    .await;
}

async fn wait_applied(cluster: &TestCluster, node: u64, index: u64) -> Result<()> {
    wait_for("a replica to catch up", TIMEOUT, || async {
        let applied = position(cluster, node, "applied").await?;
        ensure!(applied >= index, "node {node} has applied {applied} of {index}");
        Ok(Some(()))
    })
    .await
}

/// Otherwise the idle tablet would hold the shared memtable budget and force the busy tablet to flush repeatedly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_tablet_is_flushed_under_memtable_pressure() {
    run_test(async {
        let cluster = TestCluster::one(1, SMALL).await?;
        cluster.create(&["m"]).await?;
        let value = vec![7; 16 << 10];
        let fill = async |from: &str, rows: usize| {
            for row in 0..rows {
                let row = format!("{from}{row:03}");
                cluster
                    .table(0)
                    .put(&row, FAMILY, "q", Timestamp::now(), &value)
                    .await?;
            }
            anyhow::Ok(())
        };
        fill("a", 250).await?;
        let applied = position(&cluster, 1, "applied").await?;
        ensure!(
            position(&cluster, 1, "durable").await? < applied,
            "the tablet was flushed too early"
        );
        fill("z", 100).await?;
        wait_for("the idle tablet to be flushed", TIMEOUT, || async {
            let durable = position(&cluster, 1, "durable").await?;
            ensure!(
                durable >= applied,
                "durable index {durable} is below applied index {applied}"
            );
            Ok(Some(()))
        })
        .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_leaves_nothing_to_replay() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        for row in 0..100 {
            let row = format!("k{row:03}");
            cluster.table(0).put(&row, FAMILY, "q", Timestamp::now(), "v").await?;
        }
        let applied = position(&cluster, 1, "applied").await?;
        ensure!(
            position(&cluster, 1, "durable").await? < applied,
            "the tablet was flushed too early"
        );
        let east = &mut cluster.world.regions[0];
        east.node(1)?.stop(TIMEOUT)?;
        east.node(1)?.start()?;
        east.wait_ready(TIMEOUT).await?;
        let durable = position(&cluster, 1, "durable").await?;
        ensure!(
            durable >= applied,
            "durable index {durable} is below applied index {applied}"
        );
        ensure!(scan::cells(&cluster.table(0)).await?.len() == 100);
        Ok(())
    })
    .await;
}

/// Reads a Raft log index of the test tablet from a node's `/status` page; 0 if it is not set.
async fn position(cluster: &TestCluster, node: u64, name: &str) -> Result<u64> {
    let spec = cluster.world.regions[0].nodes[usize::try_from(node)? - 1].spec();
    let get = || async { http_get(&spec.admin, "/status").await.map(Some) };
    let (_, page) = wait_for("the status page", TIMEOUT, get).await?;
    let page: serde_json::Value = serde_json::from_str(&page)?;
    let tablets = page["tablets"].as_array().context("the status page lists no tablets")?;
    let tablet = tablets
        .iter()
        .find(|t| t["table"] == TABLE)
        .context("the tablet is not on this node")?;
    Ok(tablet[name].as_u64().unwrap_or(0))
}
