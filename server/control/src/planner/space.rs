//! [`Space`]: where a replica fits (INV-103), and which moves even out the disks.
//!
//! A node's *fill* is the size of its replicas over its *capacity*, which is that size plus its spare disk space. So
//! other data on a disk makes it count as smaller, and a disk of twice the size gets twice the bytes.
//!
//! Moving `s` bytes lowers the sum of `bytes² / capacity` exactly if, with half of them moved, the source is still the
//! fuller node. Moves for space require that by a margin, so they end. For example, with equal disks that hold 30 and
//! 10 GB, a tablet of 8 GB moves (26 > 1.2 × 14), and one of 18 GB does not (21 < 1.2 × 19).

use crate::region::Observations;
use std::collections::BTreeMap;
use tidemark_base::{NodeId, TabletId};
use tidemark_catalog::limits::REPLICAS;
use tidemark_catalog::{CatalogView, TabletRecord};

/// How much fuller a node may be than another. Sizes vary by about this much between compactions.
const UNEVEN_FACTOR: f64 = 1.2;
/// A smaller difference between two nodes is not worth a move, and a smaller tablet does not help.
const UNEVEN_BYTES_MIN: f64 = (8 << 20) as f64;
const TABLET_BYTES_MIN: u64 = 1 << 20;

/// One node, as it will be when all moves have finished.
#[derive(Clone, Copy, Default)]
struct Disk {
    replicas: usize,
    bytes: u64,
    /// The size of the replicas that it is receiving. Part of that may have arrived, and then counts twice.
    incoming_bytes: u64,
    spare_bytes: u64,
    capacity: u64,
}

impl Disk {
    fn fill(&self, added: f64) -> f64 {
        (self.bytes as f64 + added) / self.capacity.max(1) as f64
    }

    /// Returns by how many bytes this disk would be too full, compared with `other`, after passing `moved` bytes to
    /// `other`. Returns `None` if the difference is too small to matter.
    fn excess(&self, other: &Disk, moved: f64) -> Option<f64> {
        let (own, others) = (self.fill(-moved), other.fill(moved));
        Some((own - others) * self.capacity as f64)
            .filter(|bytes| own > UNEVEN_FACTOR * others && *bytes >= UNEVEN_BYTES_MIN)
    }
}

/// The disks of all nodes, and the sizes of the tablets as their leaders report them.
pub(crate) struct Space<'a> {
    view: &'a CatalogView,
    observed: &'a Observations,
    sizes: BTreeMap<TabletId, u64>,
    disks: BTreeMap<NodeId, Disk>,
    /// Then replicas move only within their zone.
    has_zone_per_replica: bool,
}

impl<'a> Space<'a> {
    pub(crate) fn of(view: &'a CatalogView, observed: &'a Observations) -> Space<'a> {
        let mut space = Space {
            view,
            observed,
            sizes: observed.tablet_bytes(),
            disks: BTreeMap::new(),
            has_zone_per_replica: view.zones(&Vec::from_iter(view.nodes.keys().copied())) == REPLICAS,
        };
        for tablet in view.tablets.values() {
            let size = space.size(tablet);
            for node in &tablet.replicas {
                let disk = space.disks.entry(*node).or_default();
                (disk.replicas, disk.bytes) = (disk.replicas + 1, disk.bytes + size);
            }
        }
        for node in view.nodes.keys() {
            let disk = space.disks.entry(*node).or_default();
            disk.spare_bytes = observed.pong(*node).map_or(0, |pong| pong.health.disk_spare_bytes);
            disk.capacity = disk.bytes.saturating_add(disk.spare_bytes);
        }
        for tablet in view.tablets.values() {
            space.replace(tablet, &tablet.replicas, tablet.target());
        }
        space
    }

    /// Accounts for a planned move.
    pub(super) fn begin_move(&mut self, tablet: &TabletRecord, target: &[NodeId]) {
        self.replace(tablet, tablet.target(), target);
    }

    fn replace(&mut self, tablet: &TabletRecord, old: &[NodeId], new: &[NodeId]) {
        let size = self.size(tablet);
        for node in old.iter().filter(|node| !new.contains(node)) {
            let disk = self.disks.entry(*node).or_default();
            (disk.replicas, disk.bytes) = (disk.replicas.saturating_sub(1), disk.bytes.saturating_sub(size));
        }
        for node in new.iter().filter(|node| !old.contains(node)) {
            let disk = self.disks.entry(*node).or_default();
            (disk.replicas, disk.bytes) = (disk.replicas + 1, disk.bytes + size);
            disk.incoming_bytes += size;
        }
    }

    pub(super) fn size(&self, tablet: &TabletRecord) -> u64 {
        self.sizes.get(&tablet.id).copied().unwrap_or(0)
    }

    fn disk(&self, node: NodeId) -> Disk {
        self.disks.get(&node).copied().unwrap_or_default()
    }

    /// The size of the node's replicas.
    pub(super) fn bytes(&self, node: NodeId) -> u64 {
        self.disk(node).bytes
    }

    /// True if the node has the disk space and the memory for a replica of the tablet.
    pub(crate) fn fits(&self, tablet: &TabletRecord, node: NodeId) -> bool {
        let (disk, record) = (self.disk(node), self.view.nodes.get(&node));
        let has_room = disk.incoming_bytes + self.size(tablet) <= disk.spare_bytes
            && record.is_some_and(|record| record.can_host(disk.replicas + 1));
        (has_room || tablet.target().contains(&node)) && !self.has_rejected(tablet, node)
    }

    /// True if the tablet's snapshot was too large for the node, whatever its leader had reported.
    pub(super) fn has_rejected(&self, tablet: &TabletRecord, node: NodeId) -> bool {
        let pong = self.observed.pong(node);
        pong.is_some_and(|pong| pong.health.lacks_space_for.contains(&tablet.id.group()))
    }

    /// The excess of `from` in bytes, if moving the tablet to `to` evens out their disks.
    pub(super) fn relief(&self, tablet: &TabletRecord, from: NodeId, to: NodeId) -> Option<u64> {
        let size = Some(self.size(tablet)).filter(|size| *size >= TABLET_BYTES_MIN)?;
        Some(self.disk(from).excess(&self.disk(to), size as f64 / 2.0)? as u64)
    }

    /// True if the move makes the two disks more even, or leaves both even with all that they can exchange replicas
    /// with. Otherwise it could call for a move for space, and a replica could circle between three nodes.
    pub(super) fn stays_even(&self, tablet: &TabletRecord, from: NodeId, to: NodeId) -> bool {
        let size = self.size(tablet);
        let half = size as f64 / 2.0;
        if size < TABLET_BYTES_MIN || self.disk(to).fill(half) <= self.disk(from).fill(-half) {
            return true;
        }
        let after = |node: NodeId| {
            let mut disk = self.disk(node);
            disk.bytes = (disk.bytes + size * u64::from(node == to)).saturating_sub(size * u64::from(node == from));
            disk
        };
        let available = self.view.nodes.values().filter(|node| node.is_available());
        let zone = self.view.nodes.get(&to).map(|node| &node.zone);
        let mut peers = available.filter(|node| !self.has_zone_per_replica || Some(&node.zone) == zone);
        peers.all(|peer| {
            after(to).excess(&after(peer.id), 0.0).is_none() && after(peer.id).excess(&after(from), 0.0).is_none()
        })
    }
}
