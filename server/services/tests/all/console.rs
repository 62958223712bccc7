//! The console's queries share their surveys of the region, which count each request once and know the last backups.

use crate::world::World;
use crate::world::request::*;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidemark_admin::console::Console;
use tidemark_base::TabletId;
use tidemark_proto::v1;
use tidemark_services::{NodeInfo, Pong};

struct CountedPings {
    node: Arc<dyn NodeInfo>,
    count: AtomicU64,
}

impl NodeInfo for CountedPings {
    fn pong(&self) -> Pong {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.node.pong()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_consoles_cause_no_more_pings_than_one() {
    let world = World::start(1).await;
    let mut context = world.nodes[0].context.clone();
    let pings = Arc::new(CountedPings {
        node: context.node_info.clone(),
        count: AtomicU64::new(0),
    });
    context.node_info = pings.clone();
    let (console, started) = (Console::new(context), Instant::now());
    for _ in 0..2 {
        for overview in join_all((0..200).map(|_| console.overview())).await {
            assert_eq!(overview.unwrap()["nodes"][0]["alive"], true);
        }
    }
    // A survey starts at most every 2 s, and repeats its ping at most 6 times while a problem may be transient.
    let pings_max = 7 * (1 + started.elapsed().as_secs() / 2);
    let count = pings.count.load(Ordering::Relaxed);
    assert!((1..=pings_max).contains(&count), "{count} pings");
}

async fn status(world: &World, node: usize) -> v1::ClusterStatusResponse {
    let request = v1::ClusterStatusRequest {
        tablets: false,
        load: true,
        backups: true,
    };
    let mut client = v1::cluster_client::ClusterClient::new(world.nodes[node].channel());
    client.cluster_status(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_request_counts_once_on_the_node_that_received_it() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &["m"])).await.unwrap();
    world.leader(TabletId(2)).await;
    let is_follower = |at: &usize| {
        let replica = world.nodes[*at].context.tablets.get(TabletId(2));
        replica.is_some_and(|replica| !replica.is_leader())
    };
    let follower = (0..3).find(is_follower).unwrap();
    let mut data = world.nodes[follower].data();
    data.write(write("t", vec![put("a", "m", "q", 1, "1")])).await.unwrap();
    data.read(read("t", &["a"])).await.unwrap();

    let load = status(&world, (follower + 1) % 3).await.load.unwrap();
    for (at, node) in load.nodes.iter().enumerate() {
        let latencies = node.latencies.unwrap();
        let measured = [latencies.writes, latencies.reads].map(|latency| latency.unwrap().p99_ms.is_some());
        assert_eq!(measured, [at == follower; 2], "{node:?}");
    }
    let [busiest] = &load.busiest_tablets[..] else {
        panic!("{load:?}")
    };
    assert!(busiest.tablet == 2 && busiest.rows_written_per_second > 0.0 && busiest.reads_per_second > 0.0);
}

/// INV-145.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backup_with_the_newest_data_counts_and_only_for_its_history() {
    let world = World::start(1).await;
    let (node, mut tables) = (&world.nodes[0], world.nodes[0].tables());
    let history = tables
        .create_table(create("t", &[]))
        .await
        .unwrap()
        .into_inner()
        .history;
    let report = |backup: &str, hours: u64, lost: bool| {
        let request = v1::RecordBackupRequest {
            table: "t".into(),
            history: history.clone(),
            backup: backup.into(),
            location: "az://backups".into(),
            age_ms: hours * 3_600_000,
            lost,
        };
        async move { node.data().record_backup(request).await }
    };
    let last = async || {
        let table = status(&world, 0).await.backups.unwrap().tables.remove(0);
        format!("{} {}", table.state, table.backup)
    };
    assert_eq!(last().await, "never ");
    for (backup, hours, lost, expected) in [
        ("a", 40, false, "overdue a"),
        ("b", 1, false, "recent b"),
        ("c", 5, false, "recent b"),
        ("a", 0, true, "recent b"),
        ("b", 0, true, "lost b"),
        ("c", 5, false, "recent c"),
    ] {
        report(backup, hours, lost).await.unwrap();
        assert_eq!(last().await, expected);
    }
    tables
        .drop_table(v1::DropTableRequest { name: "t".into() })
        .await
        .unwrap();
    tables.create_table(create("t", &[])).await.unwrap();
    assert_eq!(report("d", 0, false).await.unwrap_err().code(), tonic::Code::NotFound);
    assert_eq!(last().await, "never ");
}
