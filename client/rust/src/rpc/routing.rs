//! Routing views: a cached snapshot of a table's tablets, leaders and family IDs in one region.
//!
//! A [`RoutingView`] is immutable except for its leaders, which redirects and failures update in place. A refresh
//! replaces the whole view.

use crate::model::family_view::FamilyView;
use crate::model::value::column_types;
use crate::rpc::coalescer::Coalescer;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tidemark_base::codec::compare_names;
use tidemark_base::{FamilyId, RowRange};
use tidemark_proto::v1;

/// The key range and replicas of one tablet.
#[derive(Debug)]
pub(crate) struct TabletView {
    pub(crate) id: u64,
    pub(crate) range: RowRange,
    /// The leader's address. If it is unknown, any node can forward the request.
    leader: RwLock<Option<Arc<str>>>,
    /// The addresses of all replicas, which are preferred over other nodes when the leader is unknown.
    pub(crate) replicas: Vec<Arc<str>>,
    pub(crate) coalescer: Coalescer,
}

impl TabletView {
    pub(crate) fn leader(&self) -> Option<Arc<str>> {
        self.leader.read().clone()
    }
}

/// The routing of one table in one region.
#[derive(Debug)]
pub(crate) struct RoutingView {
    /// The region's index.
    pub(crate) region: usize,
    /// Increases with each refresh, so that a caller can identify the view that it found stale.
    pub(crate) revision: u64,
    pub(crate) table: String,
    /// The table's tablets, sorted by start key.
    pub(crate) tablets: Vec<TabletView>,
    /// At most 64, so a linear search is as fast as a map.
    pub(crate) families: Vec<FamilyView>,
    /// The addresses of the region's nodes.
    pub(crate) nodes: Vec<Arc<str>>,
    /// A server has named a tablet or a node that is not in this view.
    outdated: AtomicBool,
}

impl RoutingView {
    pub(crate) fn new(region: usize, revision: u64, wire: v1::Routing) -> RoutingView {
        let nodes: HashMap<u64, Arc<str>> = wire.nodes.into_iter().map(|n| (n.id, n.address.into())).collect();
        let tablet = |t: v1::TabletRoute| {
            let range = t.range.unwrap_or_default();
            TabletView {
                id: t.tablet,
                range: RowRange {
                    start: range.start,
                    end: range.end,
                },
                leader: RwLock::new(nodes.get(&t.leader).cloned()),
                replicas: t.replicas.iter().filter_map(|id| nodes.get(id).cloned()).collect(),
                coalescer: Coalescer::default(),
            }
        };
        let mut tablets: Vec<TabletView> = wire.tablets.into_iter().map(tablet).collect();
        tablets.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        let family = |f: &v1::Family| FamilyView {
            id: FamilyId(f.id),
            name: f.name.as_str().into(),
            types: column_types(f),
        };
        RoutingView {
            region,
            revision,
            table: wire.table,
            tablets,
            families: wire.families.iter().map(family).collect(),
            nodes: nodes.into_values().collect(),
            outdated: AtomicBool::new(false),
        }
    }

    /// The index of the tablet that contains the row, or `None` if the view has a gap there.
    pub(crate) fn tablet_of(&self, row: &[u8]) -> Option<usize> {
        let after = self
            .tablets
            .partition_point(|t| compare_names(&t.range.start, row).is_le());
        let at = after.checked_sub(1)?;
        self.tablets[at].range.contains(row).then_some(at)
    }

    /// Records the tablet's leader from a redirect or an error hint.
    pub(crate) fn set_leader(&self, tablet: u64, address: &str) {
        if address.is_empty() {
            return;
        }
        let Some(tablet) = self.tablets.iter().find(|t| t.id == tablet) else {
            return self.outdated.store(true, Ordering::Relaxed);
        };
        let known = tablet.leader.read().as_deref() == Some(address);
        if !known {
            *tablet.leader.write() = Some(address.into());
            if !self.nodes.iter().any(|node| **node == *address) {
                self.outdated.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Whether a tablet has split or a node has joined. Servers reroute requests, so no failure would refresh the view
    /// until all its nodes have left.
    pub(crate) fn is_outdated(&self) -> bool {
        self.outdated.load(Ordering::Relaxed)
    }

    /// Checks the view like [`RoutingView::is_outdated`], but returns true to only one caller, which then refreshes the
    /// view.
    pub(crate) fn take_outdated(&self) -> bool {
        self.is_outdated() && self.outdated.swap(false, Ordering::Relaxed)
    }

    /// Clears the cached leader if it is `address`, which is unreachable or no longer leads.
    pub(crate) fn clear_leader(&self, tablet: usize, address: &str) {
        if let Some(tablet) = self.tablets.get(tablet) {
            let mut leader = tablet.leader.write();
            if leader.as_deref() == Some(address) {
                *leader = None;
            }
        }
    }

    /// Intersects the ranges with the tablet's key range, preserving their order.
    pub(crate) fn ranges_in_tablet(&self, tablet: usize, ranges: &[RowRange]) -> Vec<RowRange> {
        let tablet = &self.tablets[tablet].range;
        let cut = ranges.iter().map(|range| range.intersect(tablet));
        cut.filter(|range| !range.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: Option<&str>) -> RowRange {
        RowRange {
            start: start.to_owned().into(),
            end: end.map(|e| e.to_owned().into()),
        }
    }

    fn view() -> RoutingView {
        let tablet = |tablet, start: &str, end: Option<&str>, leader| v1::TabletRoute {
            tablet,
            range: Some(crate::model::filter::wire_range(&range(start, end))),
            replicas: vec![1, 2],
            leader,
        };
        let node = |id, address: &str| v1::Node {
            id,
            address: address.to_owned(),
            zone: String::new(),
        };
        let wire = v1::Routing {
            tablets: vec![
                tablet(8, "g", Some("p"), 0),
                tablet(7, "", Some("g"), 1),
                tablet(9, "p", None, 2),
            ],
            nodes: vec![node(1, "a:1"), node(2, "b:1")],
            ..v1::Routing::default()
        };
        RoutingView::new(0, 1, wire)
    }

    #[test]
    fn rows_map_to_tablets_and_leaders_are_updated() {
        let view = view();
        let id = |row: &str| view.tablet_of(row.as_bytes()).map(|at| view.tablets[at].id);
        assert_eq!(["a", "g", "oz", "p", "z"].map(id), [7, 8, 8, 9, 9].map(Some));
        let leader = |at: usize| view.tablets[at].leader().map(|l| l.to_string());
        assert_eq!(leader(0).as_deref(), Some("a:1"));
        assert_eq!(leader(1), None);
        view.set_leader(8, "b:1");
        assert_eq!(leader(1).as_deref(), Some("b:1"));
        view.clear_leader(1, "c:1");
        assert_eq!(
            leader(1).as_deref(),
            Some("b:1"),
            "another node's failure leaves the leader cached"
        );
        view.clear_leader(1, "b:1");
        assert_eq!(leader(1), None);
        assert!(!view.take_outdated());
        view.set_leader(8, "new:1");
        assert!(view.take_outdated() && !view.take_outdated());
    }
}
