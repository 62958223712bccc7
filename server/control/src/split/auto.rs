//! Requests splits of the tablets that this node leads, by size and by write load.

use super::load::{Interval, LoadHistory};
use super::{SplitSettings, Splitter};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{CatalogView, Command, NodeRecord, Origin, TabletChange, TabletRecord};
use tidemark_runtime::next_tick;
use tidemark_tablet::{GroupStatus, Tablet};
use tracing::{debug, info};

const INTERVAL: Duration = Duration::from_secs(1);
/// A tablet's size is checked in one of this many rounds.
const SIZE_ROUNDS: u64 = 8;
/// A tablet without a split key is searched again when it has grown by one part in this many. A search may scan it.
const GROWTH_DIVISOR: u64 = 16;
/// A follower that is further behind would keep the retired parent around.
const LAG_ENTRIES_MAX: u64 = 1_024;
/// The largest feed with which a tablet splits automatically. Both children keep and read the whole feed.
const FEED_BYTES_MAX: u64 = 256 << 20;
/// The feed must also be below this part of a link's own budget, so that a few splits in a row cannot expire the link.
const BUDGET_DIVISOR: u64 = 16;

/// From this many tablets per node, a table lets its series data grow to [`SERIES_SIZE_FACTOR`] times the split size.
/// Each tablet that a batch touches costs a log entry, whereas sealed data costs the same in any tablet (ADR 89).
const SMALL_TABLETS_PER_NODE: usize = 4;
const SERIES_SIZE_FACTOR: u64 = 16;

/// What the leader remembers of a tablet.
#[derive(Default)]
struct Watched {
    /// The time of the last round that sampled its load, and the rows applied until then.
    last: Option<(Duration, u64)>,
    load: LoadHistory,
    /// The tablet's size when it last had no split key.
    searched_bytes: u64,
}

impl Splitter {
    pub(super) async fn request_splits(&self) {
        if self.settings.size_bytes == 0 && self.settings.load_rows_per_second == 0 {
            return;
        }
        let mut watched: BTreeMap<TabletId, Watched> = BTreeMap::new();
        for round in 0..u64::MAX {
            next_tick(&self.clock, INTERVAL).await;
            let (view, mut before) = (self.catalog.view(), std::mem::take(&mut watched));
            let mut request = None;
            for tablet in self.tablets.all().into_iter().filter(Tablet::is_leader) {
                let id = tablet.descriptor().tablet;
                let Some(record) = view.tablets.get(&id) else { continue };
                let state = watched.entry(id).or_insert(before.remove(&id).unwrap_or_default());
                let mut change = self.by_load(&view, record, &tablet, state);
                let is_size_due = round.wrapping_add(id.0).is_multiple_of(SIZE_ROUNDS);
                // One split per round, because each flushes and opens two engines.
                if request.is_some() || (change.is_none() && !is_size_due) {
                    continue;
                }
                if !is_ready(&view, record, &tablet.group().status(), tablet.feed_disk_bytes()) {
                    continue;
                }
                if change.is_none() {
                    change = self.by_size(&view, record, &tablet, state).await;
                }
                request = change.map(|change| (record, change));
            }
            if let Some((record, change)) = request {
                self.request(record, change).await;
            }
        }
    }

    fn by_load(
        &self,
        view: &CatalogView,
        record: &TabletRecord,
        tablet: &Tablet,
        state: &mut Watched,
    ) -> Option<TabletChange> {
        let threshold = self.settings.load_rows_per_second;
        let (now, rows) = (self.clock.monotonic(), tablet.replication_state().rows_applied);
        let (then, rows_before) = state.last.replace((now, rows))?;
        let tablets_max = load_tablets_max(view, &self.settings)?;
        let has_enough = || view.tablets_of(record.table).nth(tablets_max - 1).is_some();
        // Nothing is kept for an idle tablet, or for one whose table has enough tablets.
        if (rows == rows_before && state.load.is_idle()) || has_enough() {
            state.load = LoadHistory::default();
            tablet.sample_writes(0);
            return None;
        }
        let interval = Interval {
            length: now.saturating_sub(then),
            rows: rows.saturating_sub(rows_before),
            keys: tablet.sample_writes(0),
        };
        tablet.sample_writes(state.load.push(interval, threshold));
        Some(TabletChange::Split {
            at: state.load.split_key(threshold)?,
            tablets_max: Some(tablets_max),
        })
    }

    async fn by_size(
        &self,
        view: &CatalogView,
        record: &TabletRecord,
        tablet: &Tablet,
        state: &mut Watched,
    ) -> Option<TabletChange> {
        let size = self.settings.size_bytes;
        let bytes = tablet.disk_bytes().saturating_sub(tablet.changes_disk_bytes());
        if size == 0 || bytes < size.max(state.searched_bytes + state.searched_bytes / GROWTH_DIVISOR) {
            return None;
        }
        let tablets_per_node = view.tablets_of(record.table).count() / active_nodes(view).max(1);
        if !is_oversized(bytes, tablet.cell_bytes(), tablets_per_node, size) {
            return None;
        }
        let at = tablet.split_key(size).await.ok()?;
        state.searched_bytes = if at.is_none() { bytes } else { 0 };
        Some(TabletChange::Split {
            at: at?,
            tablets_max: None,
        })
    }

    async fn request(&self, record: &TabletRecord, change: TabletChange) {
        let cause = match change {
            TabletChange::Split { tablets_max: None, .. } => "size",
            _ => "load",
        };
        let command = Command::ChangeTablet {
            tablet: record.id,
            revision: record.revision,
            change,
        };
        match self.catalog.execute(command).await {
            Ok(_) => info!(tablet = %record.id, cause, "splitting a tablet"),
            Err(error) => debug!(tablet = %record.id, cause, %error, "split not begun"),
        }
    }
}

/// True if a tablet is due for a split by size, given the number of its table's tablets.
fn is_oversized(bytes: u64, cell_bytes: u64, tablets_per_node: usize, split_size: u64) -> bool {
    if tablets_per_node < SMALL_TABLETS_PER_NODE {
        return bytes >= split_size;
    }
    cell_bytes >= split_size || bytes / SERIES_SIZE_FACTOR >= split_size
}

fn active_nodes(view: &CatalogView) -> usize {
    view.nodes.values().filter(|node| node.is_active()).count()
}

/// The number of tablets up to which load splits a table; `None` if it splits none.
fn load_tablets_max(view: &CatalogView, settings: &SplitSettings) -> Option<usize> {
    Some(active_nodes(view).saturating_mul(settings.load_tablets_per_node))
        .filter(|tablets| *tablets > 1 && settings.load_rows_per_second > 0)
}

/// True if a split would be quick on every replica, and would not get in the way of a repair.
fn is_ready(view: &CatalogView, record: &TabletRecord, status: &GroupStatus, feed_bytes: u64) -> bool {
    let has_parent = matches!(record.origin, Origin::Split(parent) if view.retired.contains_key(&parent));
    let is_caught_up = |node: &NodeId| {
        let lag = |matched: &u64| status.committed_index.unwrap_or(0).saturating_sub(*matched);
        let is_near = *node == status.node || status.matched.get(node).is_some_and(|at| lag(at) <= LAG_ENTRIES_MAX);
        is_near && view.nodes.get(node).is_some_and(NodeRecord::is_available)
    };
    let links = view
        .table_by_id(record.table)
        .into_iter()
        .flat_map(|table| table.links.values());
    let shares = links.filter_map(|link| Some(link.backlog_budget? / BUDGET_DIVISOR));
    record.operation.is_none()
        && !has_parent
        && feed_bytes <= shares.fold(FEED_BYTES_MAX, u64::min)
        && record.replicas.iter().all(is_caught_up)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// The sizes of the tablets of a table whose rows grow evenly to 2.2 TB, with this percentage of cell records.
    fn grown(mut tablets: Vec<u64>, nodes: usize, cell_percent: u64) -> Vec<u64> {
        while tablets.iter().sum::<u64>() < 2_200_000_000_000 {
            tablets.iter_mut().for_each(|bytes| *bytes += *bytes / 1_000);
            for at in 0..tablets.len() {
                let bytes = tablets[at];
                if is_oversized(bytes, bytes / 100 * cell_percent, tablets.len() / nodes, 16 * GIB) {
                    tablets[at] /= 2;
                    tablets.push(bytes / 2);
                }
            }
        }
        tablets
    }

    #[test]
    fn a_full_table_of_series_has_few_tablets_and_one_of_cells_has_small_ones() {
        for first in [1, 4, 6] {
            let series = grown(vec![GIB; first], 3, 1);
            assert!((12..=16).contains(&series.len()), "{} tablets", series.len());
            assert!(series.iter().all(|bytes| *bytes < 256 * GIB));
        }
        assert!(grown(vec![GIB], 3, 100).iter().all(|bytes| *bytes <= 16 * GIB));
        assert!(grown(vec![GIB], 12, 1).len() >= 48, "added nodes get tablets");
    }
}
