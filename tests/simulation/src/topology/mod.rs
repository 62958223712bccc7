//! Changes of a region's nodes and tablets, which an operator makes or suffers while the faults run.
//!
//! ```text
//! story       lost disks, joins, drains, removals, damaged replicas and splits, from the seed
//! operator    executes the steps of one region
//! settled     the state in which every region must end
//! ```

mod operator;
mod settled;
mod story;

pub(crate) use settled::{await_healthy, await_settled, newest_view};
pub(crate) use story::{DAMAGED_REPLICAS, DEAD_NODE, DECOMMISSION, DISK_LOSS, SCALE_OUT, Split};
pub use story::{NAMES, Topology};

use crate::audit::{PAUSE, connect_all};
use crate::control::{Control, Stage};
use crate::site::Site;
use crate::time;
use futures::future::{join, join_all};
use operator::Operator;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_catalog::Origin;
use tidemark_client::Client;

pub(crate) const FENCED: &str = "removed node fenced";
pub(crate) const SPLIT_BY_ITSELF: &str = "tablet split automatically";
/// The coverage marks that the operator counts.
pub const MARKS: [&str; 2] = [FENCED, SPLIT_BY_ITSELF];

/// Time between two looks for a sync round or a switchover, which can be short.
const ROUND_POLL: Duration = Duration::from_millis(50);

/// Plays the steps of all regions and the splits at the same time.
pub(crate) async fn run(
    topology: Topology,
    regions: usize,
    control: Control,
    sites: Vec<Arc<Site>>,
) -> turmoil::Result {
    if topology.names.is_empty() && topology.splits.is_empty() {
        return Ok(());
    }
    control.join();
    let began = time::elapsed();
    let clients = connect_all(crate::workload::ADMIN_HOST, regions).await;
    let play = async |(region, client): (usize, &Client)| {
        let mut operator = Operator::new(region, client.admin(), &sites, &control);
        operator.play(&topology.steps[region]).await
    };
    let splits = topology.splits.iter();
    let splits = splits.map(|wanted| split(wanted, began, &clients[wanted.region], &sites, &control));
    join(join_all(clients.iter().enumerate().map(play)), join_all(splits)).await;
    control.reached(Stage::Quiet).await;
    control.mark(
        SPLIT_BY_ITSELF,
        (0..regions).any(|region| has_split_by_itself(&topology, &sites, region)),
    );
    control.leave();
    Ok(())
}

/// Requests the split when it is due, and repeats that until it has succeeded.
async fn split(wanted: &Split, began: Duration, client: &Client, sites: &[Arc<Site>], control: &Control) {
    let is_changing = || {
        let view = newest_view(sites, wanted.region);
        view.is_some_and(|view| {
            view.table(&wanted.table).is_some_and(|table| {
                let is_switching = table
                    .ownership
                    .as_ref()
                    .is_some_and(|ownership| ownership.switchover.is_some());
                is_switching || table.unfinished_round().is_some()
            })
        })
    };
    while time::elapsed() < began + wanted.after && !(wanted.awaits_change && is_changing()) {
        tokio::time::sleep(ROUND_POLL).await;
    }
    tracing::info!(?wanted, "operator");
    while let Err(error) = client.admin().split_table(&wanted.table, [wanted.at]).await {
        control.awaits(format!("{wanted:?}: {error}"));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether two siblings meet at a key that the operator did not ask for.
fn has_split_by_itself(topology: &Topology, sites: &[Arc<Site>], region: usize) -> bool {
    let Some(view) = newest_view(sites, region) else {
        return false;
    };
    let asked: BTreeSet<&[u8]> = topology.splits.iter().map(|split| split.at.as_bytes()).collect();
    view.tables.keys().any(|table| {
        let mut neighbors = view.tablets_of(*table).zip(view.tablets_of(*table).skip(1));
        neighbors.any(|(left, right)| {
            let are_siblings = matches!(left.origin, Origin::Split(_)) && left.origin == right.origin;
            are_siblings && !asked.contains(&right.range.start[..])
        })
    })
}
