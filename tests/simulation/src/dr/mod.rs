//! A table whose owner and mode an operator changes while clients write, delete and increment (R20 to R22).
//!
//! ```text
//! story       the switchovers, mode changes and the forced failover, from the seed and its fault plan
//! operator    executes them through the admin API, and waits until all regions agree on the owner
//! failback    runs the client's failback after the failover
//! ledger      the table's own clients and history, and the audit that checks them (O9)
//! late        checks the list of late writes against that history
//! ```
//!
//! The random runs that have this table are those without the table of [`crate::sync`], so they cost about the same.

mod failback;
mod late;
mod ledger;
mod operator;
mod story;

pub(crate) use failback::FAILED_BACK;
pub(crate) use ledger::{LATE_LISTED, Ledger, NOT_PRIMARY};
pub(crate) use operator::{ABORTED, FORCED, MODE_CHANGED, SWITCHED_OVER, await_owner};
pub use story::NAMES;
pub(crate) use story::Story;

use crate::control::{Control, Stage};
use crate::retention::{FIRST_LIMIT, VERSIONS};
use crate::rng;
use crate::site::Site;
use crate::workload::counter_family;
use failback::Failback;
use futures::future::try_join3;
use operator::Operator;
use rand::seq::IndexedRandom;
use std::sync::Arc;
use tidemark_client::{Family, TableSpec};

/// The table.
pub const TABLE: &str = "owned";
/// The keys at which it may be split.
pub(crate) const SPLITS: [&str; 4] = ["count/b", "lock", "r-02", "r-04"];

/// The coverage marks of this table.
pub fn marks() -> impl Iterator<Item = &'static str> {
    operator::MARKS.into_iter().chain(ledger::MARKS).chain([FAILED_BACK])
}

/// A region's table. It has two tablets, so that a switchover must fence and catch up several.
pub(crate) fn table_spec(seed: u64, region: usize) -> TableSpec {
    let versions = Family::new(VERSIONS).max_versions(FIRST_LIMIT);
    let split = SPLITS
        .choose(&mut rng::stream(seed, &format!("owned table {region}")))
        .copied();
    TableSpec::new(TABLE, [counter_family(), versions]).split_at(split)
}

/// Plays the story until the faults end, requires a failback or one more switchover to succeed, and checks the table.
pub(crate) async fn run(ledger: Ledger, control: Control, sites: Vec<Arc<Site>>) -> turmoil::Result {
    control.join();
    let operator = Operator::connect(&ledger, &control, &sites).await;
    let play = async {
        operator.play().await?;
        let failback = Failback {
            links: &operator.links,
            ledger: &ledger,
            control: &control,
        };
        let has_failed_back = ledger.story.forces_a_failover() && failback.run().await?;
        control.reached(Stage::Healed).await;
        if !has_failed_back {
            operator.switch_over_when_healed().await?;
        }
        ledger.await_writes(&operator.links).await;
        turmoil::Result::Ok(())
    };
    let watch = async {
        operator.close_forced_period().await;
        turmoil::Result::Ok(())
    };
    let verify = operator.links.verify_until(TABLE, Stage::Healed);
    try_join3(ledger.with_clients(play), watch, verify).await?;
    await_owner(&operator.links, &sites, TABLE).await;
    ledger.audit(&operator.links, &control).await?;
    control.leave();
    Ok(())
}
