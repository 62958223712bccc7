//! What a region reports about its own ability to take over: the reply to [`crate::PeerCall::DrStatus`].

use crate::dr::Owners;
use crate::status::report::{LinkStatus, StreamState};
use std::collections::BTreeSet;
use tidemark_catalog::{CatalogView, TableRecord};
use tidemark_proto::replication::{LinkFacts, Outage, TableFacts};

/// True if a group had no leader both times. Elections in different groups do not add up to a lost quorum.
pub(crate) fn continues(now: &Outage, earlier: &Outage) -> bool {
    (now.catalog && earlier.catalog) || now.tablets.iter().any(|tablet| earlier.tablets.contains(tablet))
}

/// What this region has observed of itself.
pub(crate) struct Observation {
    /// When it began, on the wall clock.
    pub(crate) started_ms: u64,
    pub(crate) links: Vec<LinkStatus>,
    /// The tablets whose leader can write.
    pub(crate) writable: BTreeSet<u64>,
    /// The tablets that have a leader with a quorum.
    pub(crate) led: BTreeSet<u64>,
    pub(crate) has_catalog_quorum: bool,
}

/// `observed` is `None` if the region's nodes did not report in time.
pub(crate) fn table_facts(
    owners: &Owners,
    view: &CatalogView,
    table: &TableRecord,
    observed: Option<&Observation>,
) -> TableFacts {
    let (here, name) = (&view.region_name, &table.name);
    let unhealthy = |problem: String| format!("{problem}; run in {here}: tidemark cluster health");
    let (mut problems, mut links, mut outage) = (Vec::new(), Vec::new(), None);
    if let Err(error) = owners.check_can_own(view, table) {
        problems.push(format!("{}; {}", error.message(), error.next_action()));
    }
    match observed {
        None => problems.push(unhealthy(format!("the nodes of {here} did not report in time"))),
        Some(observed) => {
            if !observed.has_catalog_quorum {
                problems.push(unhealthy(format!("the catalog of {here} is unavailable")));
            }
            // Nodes report only on the tablets of linked tables.
            let tablets = view.tablets_of(table.id).filter(|_| !table.links.is_empty());
            let mut tablets: Vec<u64> = tablets.map(|tablet| tablet.id.0).collect();
            let count = tablets.iter().filter(|id| !observed.writable.contains(*id)).count();
            tablets.retain(|id| !observed.led.contains(id));
            let catalog = !observed.has_catalog_quorum;
            outage = (catalog || !tablets.is_empty()).then_some(Outage { catalog, tablets });
            if count > 0 {
                problems.push(unhealthy(format!(
                    "{count} of the tablets in {here} have no leader that can write"
                )));
            }
            let of_table = observed.links.iter().filter(|link| link.table == *name);
            links.extend(of_table.map(|link| link_facts(here, link, observed.started_ms)));
        }
    }
    let switchover = table.owner().and_then(|ownership| ownership.switchover.as_ref());
    TableFacts {
        table: name.clone(),
        epoch: table.owner().map_or(0, |ownership| ownership.epoch),
        switching_to: switchover.map(|switchover| switchover.to.clone()),
        problems,
        links,
        outage,
        unprotected: table
            .check_protected((view.region, here))
            .map(|checked| checked.err().unwrap_or_default()),
        departed: table.departed().cloned().collect(),
    }
}

pub(crate) fn link_facts(here: &str, link: &LinkStatus, started_ms: u64) -> LinkFacts {
    let (table, peer) = (&link.table, &link.peer);
    let explain = |problem: String| format!("{problem}; run in {here}: tidemark replication status {table}");
    let mut problems = Vec::new();
    if link.broken {
        problems.push(explain(format!("the link of {here} with {peer} needs a resync")));
    }
    if link.rows_quarantined > 0 {
        problems.push(format!(
            "{} row mutations of {peer} are in quarantine in {here}; run there: tidemark review list {table} \
             --kind quarantine",
            link.rows_quarantined
        ));
    }
    if !link.schema_pending.is_empty() {
        let pending = link.schema_pending.join(", ");
        problems.push(explain(format!("schema changes are pending: {pending}")));
    }
    let streams = link.is_shipping();
    let state = link.state();
    let stalled = (!streams).then(|| explain(format!("the link from {here} to {peer} is {state}")));
    // The RPO is kept in memory. After a restart, only the durable watermark tells what is missing.
    let watermark_ms = u64::try_from(link.complete_through_micros / 1_000).unwrap_or(0);
    let (rpo_ms, complete_through_ms) = match (link.rpo_exact, watermark_ms) {
        (false, 0) => (None, 0),
        (false, _) => (Some(link.rpo_ms.min(age_ms(watermark_ms, started_ms))), watermark_ms),
        (true, 0) => (Some(link.rpo_ms), started_ms.saturating_sub(link.rpo_ms)),
        (true, _) => (Some(link.rpo_ms), watermark_ms),
    };
    let exact_streams = link.streams.iter().filter(|stream| stream.lag_exact);
    LinkFacts {
        peer: peer.clone(),
        rpo_ms,
        complete_through_ms,
        lag_ms: (streams && link.lag_exact).then_some(link.lag_ms),
        certain_lag_ms: exact_streams.map(|stream| stream.lag_ms).max(),
        stalled,
        needs_resync: link.broken || link.state() == StreamState::Expired,
        problems,
    }
}

/// A watermark in the future, after the clock was set back, bounds nothing.
fn age_ms(watermark_ms: u64, now_ms: u64) -> u64 {
    now_ms.checked_sub(watermark_ms).unwrap_or(u64::MAX)
}
