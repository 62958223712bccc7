//! [`CatalogView`], the immutable snapshot published after each change, with indexes for routing.

use crate::access::AccessPolicy;
use crate::record::{NodeRecord, PeerRecord, TableRecord};
use crate::topology::TabletRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::ClusterVersion;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, RegionId, Result, RowRange, TableId, TableSchema, TabletId};

/// The first tablet id. A tablet's Raft group has the tablet's id, and group 1 is the catalog.
pub(crate) const TABLET_FIRST: u64 = 2;

/// Everything that the catalog holds, at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogView {
    /// Increases with every change.
    pub revision: u64,
    /// A random id chosen at bootstrap; `None` before that.
    pub cluster_id: Option<String>,
    /// The first `cluster_id`, if a `Detach` has replaced it; see [`CatalogView::catalog_id`].
    pub(crate) founding_id: Option<String>,
    /// This region's name.
    pub region_name: String,
    /// This region's ID.
    pub region: RegionId,
    /// The formats that this region may use.
    pub version: ClusterVersion,
    /// The versions that peers are known to have reached, if above the first.
    pub(crate) peer_versions: BTreeMap<String, ClusterVersion>,
    /// Nodes that have registered.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Nodes that were removed permanently.
    pub removed: BTreeSet<NodeId>,
    /// The region had three nodes before an unsafe recovery, so it is not healthy with fewer.
    pub needs_redundancy: bool,
    /// Tables.
    pub tables: BTreeMap<TableId, TableRecord>,
    /// Tablets of all tables.
    pub tablets: BTreeMap<TabletId, TabletRecord>,
    /// Tablets that have split. They serve nothing, and run until their replicas have cloned the children.
    pub retired: BTreeMap<TabletId, TabletRecord>,
    /// Peers, by name.
    pub peers: BTreeMap<String, PeerRecord>,
    /// The access policy. The same allocation until it changes.
    pub access: Arc<AccessPolicy>,
    /// The next tablet id; see [`CatalogView::is_dropped`].
    pub(crate) next_tablet: u64,
    names: BTreeMap<String, TableId>,
    /// Tablets of each table in range order.
    ranges: BTreeMap<TableId, Vec<TabletId>>,
    schemas: BTreeMap<TableId, Arc<TableSchema>>,
}

impl CatalogView {
    /// The view of an empty region.
    pub fn empty(region_name: &str, region: RegionId) -> CatalogView {
        CatalogView {
            region_name: region_name.to_owned(),
            region,
            next_tablet: TABLET_FIRST,
            ..CatalogView::default()
        }
    }

    /// Identifies the catalog's Raft group. Unlike the cluster ID, it never changes.
    pub fn catalog_id(&self) -> Option<&str> {
        self.founding_id.as_deref().or(self.cluster_id.as_deref())
    }

    /// The table of that name.
    pub fn table(&self, name: &str) -> Option<&TableRecord> {
        self.tables.get(self.names.get(name)?)
    }

    /// The name of the peer with that region ID, or the ID itself if the peer is no longer registered.
    pub fn peer_name(&self, region: RegionId) -> String {
        let peer = self.peers.values().find(|peer| peer.region == region);
        peer.map_or_else(|| region.to_string(), |peer| peer.name.clone())
    }

    /// The table with that id.
    pub fn table_by_id(&self, table: TableId) -> Option<&TableRecord> {
        self.tables.get(&table)
    }

    /// The table with that name, or `TABLE_NOT_FOUND` with suggestions.
    pub fn table_or_error(&self, name: &str) -> Result<&TableRecord> {
        self.table(name).ok_or_else(|| {
            let similar = similar(name, self.names.keys());
            let hint = if similar.is_empty() {
                "list the tables: tidemark table list".to_owned()
            } else {
                format!(
                    "did you mean {}? list the tables: tidemark table list",
                    similar.join(", ")
                )
            };
            Error::new(
                ErrorKind::NotFound,
                Reason::TableNotFound,
                format!("there is no table {}", truncate_name(name)),
            )
            .object(format!("table {}", truncate_name(name)))
            .action(hint)
        })
    }

    /// The peer of that name, or `PEER_NOT_FOUND`.
    pub fn peer_or_error(&self, name: &str) -> Result<&PeerRecord> {
        self.peers.get(name).ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                Reason::PeerNotFound,
                format!("there is no peer {}", truncate_name(name)),
            )
            .object(format!("peer {}", truncate_name(name)))
            .action("register it: tidemark peer add NAME --region-id ID --addresses HOST:PORT")
        })
    }

    /// A table's tablets in range order; none for an unknown table.
    pub fn tablets_of(&self, table: TableId) -> impl Iterator<Item = &TabletRecord> {
        self.ordered(table).iter().filter_map(|id| self.tablets.get(id))
    }

    /// The tablet that holds a row.
    pub fn route(&self, table: TableId, row: &[u8]) -> Option<&TabletRecord> {
        let ordered = self.ordered(table);
        let after = ordered.partition_point(|id| self.tablets[id].range.start[..] <= *row);
        self.tablets.get(ordered.get(after.checked_sub(1)?)?)
    }

    /// The tablets that share a row with `range`, in range order.
    pub fn overlapping(&self, table: TableId, range: &RowRange) -> Vec<&TabletRecord> {
        self.tablets_of(table)
            .filter(|tablet| tablet.range.overlaps(range))
            .collect()
    }

    /// The schema for a table's tablets; see [`TableRecord::schema`]. The same allocation until its revision changes.
    pub fn schema(&self, table: TableId) -> Option<Arc<TableSchema>> {
        self.schemas.get(&table).cloned()
    }

    /// True if the tablet is gone for good: dropped, or split and forgotten. Safe on a stale view: ids increase and are
    /// never reused: a tablet newer than this view is not reported as dropped, so its files are kept.
    pub fn is_dropped(&self, tablet: TabletId) -> bool {
        let is_reserved = |parent: &TabletRecord| parent.children().iter().flatten().any(|child| child.id == tablet);
        (TABLET_FIRST..self.next_tablet).contains(&tablet.0)
            && !self.tablets.contains_key(&tablet)
            && !self.retired.contains_key(&tablet)
            && !self.tablets.values().any(is_reserved)
    }

    /// The tablets that have come from a retired one, over any number of splits. `None` if it is not retired, or if one
    /// of them has been forgotten.
    pub fn descendants(&self, tablet: TabletId) -> Option<BTreeSet<TabletId>> {
        let mut all = BTreeSet::new();
        for child in self.retired.get(&tablet)?.children()? {
            all.insert(child.id);
            if !self.tablets.contains_key(&child.id) {
                all.extend(self.descendants(child.id)?);
            }
        }
        Some(all)
    }

    /// The node with that ID; otherwise `NODE_REMOVED` or `OBJECT_NOT_FOUND`.
    pub fn node_or_error(&self, node: NodeId) -> Result<&NodeRecord> {
        self.check_not_removed(node)?;
        self.nodes.get(&node).ok_or_else(|| {
            Error::new(
                ErrorKind::NotFound,
                Reason::ObjectNotFound,
                format!("there is no node {node}"),
            )
            .object(node.to_string())
            .action("list the nodes: tidemark node list")
        })
    }

    /// Fails with `LIMIT_REACHED` unless each node can run one more replica for each time that it is named
    /// (INV-103).
    pub(crate) fn check_room(&self, nodes: impl Iterator<Item = NodeId>) -> Result<()> {
        let mut added: BTreeMap<NodeId, usize> = BTreeMap::new();
        nodes.for_each(|node| *added.entry(node).or_default() += 1);
        for (id, added) in added {
            let count = |tablet: &TabletRecord| {
                1 + usize::from(matches!(tablet.operation, Some(crate::Operation::Split { .. })))
            };
            let replicas = added + self.tablets_on(id).map(count).sum::<usize>();
            let limit = self.nodes.get(&id).and_then(|node| node.replicas_max);
            if let Some(limit) = limit.filter(|limit| replicas > *limit) {
                let message = format!(
                    "{id} would have {replicas} replicas, but its memory and its limit on open files allow {limit}"
                );
                let action = "use fewer tablets, add nodes, or restart the nodes with 2 MiB more of node.memory and 21 \
                    more open files (LimitNOFILE) for each further replica";
                let error = Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message);
                return Err(error.object(id.to_string()).action(action));
            }
        }
        Ok(())
    }

    /// Fails with `NODE_REMOVED` if the node was removed permanently.
    pub fn check_not_removed(&self, node: NodeId) -> Result<()> {
        if !self.removed.contains(&node) {
            return Ok(());
        }
        let message = format!("{node} was removed from region {}", self.region_name);
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::NodeRemoved, message)
            .object(node.to_string())
            .action(crate::REJOIN_ACTION))
    }

    /// The number of distinct zones of these nodes.
    pub fn zones(&self, nodes: &[NodeId]) -> usize {
        let zones = nodes.iter().filter_map(|node| Some(&self.nodes.get(node)?.zone));
        zones.collect::<BTreeSet<_>>().len()
    }

    /// The tablets with a replica on that node, retired ones excepted.
    pub fn tablets_on(&self, node: NodeId) -> impl Iterator<Item = &TabletRecord> {
        self.tablets.values().filter(move |tablet| tablet.is_on(node))
    }

    /// Rebuilds the indexes after the records changed.
    pub(crate) fn index(&mut self) {
        self.names = self
            .tables
            .values()
            .map(|table| (table.name.clone(), table.id))
            .collect();
        let mut ranges: BTreeMap<TableId, Vec<TabletId>> = BTreeMap::new();
        for tablet in self.tablets.values() {
            ranges.entry(tablet.table).or_default().push(tablet.id);
        }
        for ids in ranges.values_mut() {
            ids.sort_by(|a, b| self.tablets[a].range.start.cmp(&self.tablets[b].range.start));
        }
        self.ranges = ranges;
        let old = std::mem::take(&mut self.schemas);
        for table in self.tables.values() {
            let kept = old
                .get(&table.id)
                .filter(|schema| schema.revision == table.revision && schema.region == self.region);
            let schema = kept.cloned().unwrap_or_else(|| Arc::new(table.schema(self.region)));
            self.schemas.insert(table.id, schema);
        }
    }

    fn ordered(&self, table: TableId) -> &[TabletId] {
        self.ranges.get(&table).map_or(&[], Vec::as_slice)
    }
}

/// Truncates a user-supplied name to the maximum name length, for use in messages.
pub(crate) fn truncate_name(name: &str) -> String {
    let short: String = name.chars().take(tidemark_base::limits::NAME_BYTES_MAX).collect();
    if short.len() < name.len() {
        format!("{short}…")
    } else {
        short
    }
}

/// Returns at most three names that start with `name` or are within an edit distance of two.
fn similar<'a>(name: &str, names: impl Iterator<Item = &'a String>) -> Vec<&'a str> {
    if name.is_empty() || name.len() > tidemark_base::limits::NAME_BYTES_MAX {
        return Vec::new();
    }
    let mut found: Vec<(usize, &str)> = names
        .map(|candidate| {
            if candidate.starts_with(name) {
                (0, candidate.as_str())
            } else {
                (distance(name.as_bytes(), candidate.as_bytes()), candidate.as_str())
            }
        })
        .filter(|(distance, _)| *distance <= 2)
        .collect();
    found.sort_unstable();
    found.into_iter().take(3).map(|(_, candidate)| candidate).collect()
}

/// Levenshtein distance, computed one row at a time. Both inputs are at most 64 bytes.
fn distance(a: &[u8], b: &[u8]) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, left) in a.iter().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, right) in b.iter().enumerate() {
            let substitute = diagonal + usize::from(!left.eq_ignore_ascii_case(right));
            diagonal = row[j + 1];
            row[j + 1] = substitute.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}
