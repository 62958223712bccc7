//! A table that is linked late, unlinked, expired and resynced while clients write and delete in every region.
//!
//! ```text
//! story       the operator's steps, from the seed
//! operator    executes them through the admin API, and runs `verify`
//! ledger      the table's own clients and history, and the audit that checks them (INV-49, INV-51)
//! ```
//!
//! The other tables stay linked throughout, so they keep their exact checks. An epilogue continues this table's history
//! with the loss of a region's disks.

mod ledger;
mod operator;
mod story;

pub use ledger::MARKS;
pub(crate) use ledger::{Ledger, SEEN_INCOMPLETE, VERIFIED_LIVE};
pub(crate) use operator::Operator;
pub use story::NAMES;
pub(crate) use story::{EXPIRY, LATE_LINK, RELINK, Step, Story};

use crate::control::{Control, Stage};
use crate::retention::{EXPIRING, FIRST_LIMIT, VERSIONS};
use crate::rng;
use crate::workload::{FAMILY, SHARED};
use futures::future::try_join;
use rand::RngExt;
use std::time::Duration;
use tidemark_client::{Family, Layout, TableSpec};

/// The table.
pub const TABLE: &str = "synced";
/// The split keys from which each region picks its own.
const SPLITS: [&str; 4] = ["kept/02", "mixed/02", "mixed/05", "own-west"];
const DAY: Duration = Duration::from_secs(24 * 3_600);

/// The family whose TTL is raised. Its cells are one day old, so none expires.
fn expiring(ttl_days: u32) -> Family {
    Family::new(EXPIRING).ttl(DAY * ttl_days)
}

/// A region's table, with its own splits and layout; `None` if its first link is to create it.
pub(crate) fn table_spec(seed: u64, story: &Story, region: usize) -> Option<TableSpec> {
    let mut rng = rng::stream(seed, &format!("synced table {region}"));
    let blocks = [None, Some(Duration::from_secs(1))];
    let layout = blocks
        .get(rng.random_range(0..3))
        .map(|&block| Layout::Series { block });
    let plain = Family::new(FAMILY).layout(layout);
    let versions = Family::new(VERSIONS).max_versions(FIRST_LIMIT);
    let splits = SPLITS.iter().filter(|_| rng.random_ratio(1, 4));
    // The stories are about deletes that have been purged, which a window would keep for longer than a run lasts.
    let spec = TableSpec::new(TABLE, [plain, versions, expiring(2)]).history(None);
    (story.absent != Some(region)).then(|| spec.split_at(splits))
}

/// Plays the story, and checks the table once its links are healthy.
pub(crate) async fn run(ledger: Ledger, control: Control) -> turmoil::Result {
    control.join();
    let operator = Operator::connect(&ledger, control.clone()).await;
    let story = &ledger.story;
    let resync_shared = async {
        if let Some((delay, step)) = story.shared_resync {
            tokio::time::sleep(delay).await;
            let unchanging = control.retention.write().await;
            operator.play(SHARED, &[step]).await?;
            drop(unchanging);
            operator.await_healthy(SHARED).await;
        }
        turmoil::Result::Ok(())
    };
    let play = async {
        try_join(operator.play(TABLE, &story.steps), resync_shared).await?;
        if story.forces_salvage {
            operator.force_salvage(TABLE).await?;
        }
        ledger.await_linked(&operator).await;
        Ok(())
    };
    try_join(ledger.with_clients(play), operator.verify_until(SHARED, Stage::Healed)).await?;
    control.reached(Stage::Healed).await;
    ledger.audit(&operator).await?;
    operator.await_healthy(SHARED).await;
    operator.verify(SHARED).await?;
    control.leave();
    Ok(())
}
