//! The console's queries share their surveys of the region.

use crate::world::World;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidemark_admin::console::Console;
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
