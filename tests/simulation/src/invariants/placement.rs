//! The catalog's placement stays sound from one revision to the next.
//!
//! ```text
//! ranges     a table's tablets cover every row exactly once (INV-58)
//! zones      a move never leaves a tablet in fewer zones
//! removal    a removed node is never listed again, and is the replica of no tablet (INV-57)
//! moves      no tablet moves more often than the faults and the operator can explain
//! ```
//!
//! It also counts the coverage marks of moves and splits.

use super::{Invariant, Replica};
use crate::control::Control;
use crate::site::NODES;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::{CatalogView, Operation, TabletRecord};

pub(crate) const MOVED: &str = "replica moved";
pub(crate) const CATALOG_MOVED: &str = "catalog voter replaced";
pub(crate) const RESEEDED: &str = "replica reseeded";
pub(crate) const SPLIT: &str = "tablet split";
pub(crate) const SPLIT_WITH_BACKLOG: &str = "tablet split with a backlog";
pub(crate) const SPLIT_IN_ROUND: &str = "tablet split during a sync round";
/// The coverage marks that this invariant counts.
pub const MARKS: [&str; 6] = [
    MOVED,
    CATALOG_MOVED,
    RESEEDED,
    SPLIT,
    SPLIT_WITH_BACKLOG,
    SPLIT_IN_ROUND,
];

/// A story moves a tablet up to three times. Each long fault may move it away and back, and a region has few of those.
const MOVES_MAX: u64 = 10;
/// Unacknowledged feed records that a healthy link does not accumulate.
const BACKLOG_RECORDS: u64 = 10;

pub(super) struct Placement {
    control: Control,
    /// Each region's catalog at the previous check.
    before: BTreeMap<usize, Arc<CatalogView>>,
    moves: BTreeMap<(usize, TabletId), u64>,
}

impl Invariant for Placement {
    fn name(&self) -> &'static str {
        "placement"
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        let mut compared = 0;
        for replica in replicas.iter().filter(|replica| replica.catalog.is_some()) {
            let (region, view) = (replica.site.region, &replica.newest);
            let before = self.before.insert(region, view.clone()).unwrap_or_default();
            if before.revision == view.revision {
                continue;
            }
            self.compare(region, &before, view)
                .with_context(|| format!("revision {} of region {region}", view.revision))?;
            let has_joined = |node: &NodeId| node.0 > NODES;
            self.control
                .mark(CATALOG_MOVED, replica.status.voters.iter().any(has_joined));
            for parent in view
                .retired
                .values()
                .filter(|parent| before.tablets.contains_key(&parent.id))
            {
                self.mark_split(replicas, region, view, parent);
            }
            compared += view.tablets.len() as u64;
        }
        Ok(compared)
    }
}

impl Placement {
    pub(super) fn new(control: Control) -> Placement {
        Placement {
            control,
            before: BTreeMap::new(),
            moves: BTreeMap::new(),
        }
    }

    fn compare(&mut self, region: usize, before: &CatalogView, view: &CatalogView) -> Result<()> {
        ensure!(
            view.removed.is_superset(&before.removed) && view.nodes.keys().all(|node| !view.removed.contains(node)),
            "a removed node is back"
        );
        for table in view.tables.values() {
            let mut next = Some(Bytes::new());
            for tablet in view.tablets_of(table.id) {
                ensure!(
                    next.as_ref() == Some(&tablet.range.start),
                    "a gap or overlap before {tablet:?}"
                );
                next.clone_from(&tablet.range.end);
            }
            ensure!(next.is_none(), "no tablet has the last rows of {}", table.name);
        }
        for tablet in view.tablets.values() {
            ensure!(
                tablet.hosts().is_disjoint(&view.removed),
                "a removed node hosts {tablet:?}"
            );
            let Some(old) = before.tablets.get(&tablet.id) else {
                continue;
            };
            ensure!(
                view.zones(tablet.target()) >= before.zones(old.target()),
                "{tablet:?} is in fewer zones than {old:?}"
            );
            let is_move = matches!(tablet.operation, Some(Operation::Move { .. }));
            let moves = self.moves.entry((region, tablet.id)).or_default();
            *moves += u64::from(is_move && tablet.operation != old.operation);
            ensure!(*moves <= MOVES_MAX, "{tablet:?} has begun {moves} moves");
            let has_moved = tablet.replicas.iter().any(|node| !old.replicas.contains(node));
            self.control.mark(MOVED, has_moved);
            let was_reseeding = matches!(old.operation, Some(Operation::Reseed { .. }));
            self.control.mark(RESEEDED, was_reseeding && tablet.operation.is_none());
        }
        Ok(())
    }

    fn mark_split(&self, replicas: &[Replica], region: usize, view: &CatalogView, parent: &TabletRecord) {
        let own = replicas
            .iter()
            .filter(|replica| replica.group_key() == (region, parent.id.group()));
        let mut states = own.filter_map(|replica| Some(replica.tablet.as_ref()?.replication_state()));
        let has_backlog = states.any(|state| {
            state
                .acked
                .values()
                .any(|seq| seq + BACKLOG_RECORDS <= state.last_rows_seq)
        });
        let is_syncing = view
            .table_by_id(parent.table)
            .is_some_and(|table| table.unfinished_round().is_some());
        self.control.mark(SPLIT, true);
        self.control.mark(SPLIT_WITH_BACKLOG, has_backlog);
        self.control.mark(SPLIT_IN_ROUND, is_syncing);
    }
}
