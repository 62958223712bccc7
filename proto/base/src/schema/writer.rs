//! Which region may write a replicated table (R20).

use crate::ids::RegionId;
use strum::{Display, EnumString, IntoStaticStr};

/// How the regions of a table share its writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ReplicationMode {
    /// Every region takes puts and deletes. Conditional writes run in the owner, the *home* region.
    #[default]
    ActiveActive,
    /// Only the owner, the *primary*, takes writes. The other regions are *standbys*.
    ActivePassive,
}

/// The two classes of client writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// Puts and deletes.
    Plain,
    /// Check-and-mutate, increments and appends, whose effect depends on what they read.
    Conditional,
}

impl ReplicationMode {
    /// True if only the owner may take writes of this kind.
    pub fn restricts(self, kind: WriteKind) -> bool {
        self == ReplicationMode::ActivePassive || kind == WriteKind::Conditional
    }
}

/// A table's owner, as its tablets know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writer {
    /// Which writes are restricted to the owner.
    pub mode: ReplicationMode,
    /// The primary or home region.
    pub owner: RegionId,
    /// The owner's name, for use in errors.
    pub owner_name: String,
    /// The ownership epoch; see [`next_epoch`]. It increases with every change of owner or mode.
    pub epoch: u32,
    /// The owner takes no restricted writes either: a switchover is catching up, or its copy does not allow them.
    pub fenced: bool,
    /// The epoch of this region's latest forced promotion to primary, or 0. A write that arrives from a peer with a
    /// lower epoch in its commit timestamp is a *late write* (R21).
    pub late_below: u32,
    /// The epoch of this region's latest failover in either mode, or 0.
    pub promoted: u32,
}

/// What an owner's restricted writes need while the table has a witness (R27).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRule {
    /// The region that grants the lease.
    pub standby: RegionId,
    /// The age of the oldest write that it may lack, in milliseconds; 0 while the table is unprotected.
    pub lag_max_ms: u64,
}

impl Writer {
    /// True if `region` may take writes of this kind.
    pub fn allows(&self, region: RegionId, kind: WriteKind) -> bool {
        !self.mode.restricts(kind) || (self.owner == region && !self.fenced)
    }
}

/// The epoch that `region` creates after `current`, or `None` after 65,535 steps.
///
/// The upper 16 bits count steps and the lower 16 are the deciding region's ID, so no two regions create the same
/// epoch. A forced failover takes two steps, which beats a planned change that its region has not heard of.
pub fn next_epoch(current: u32, region: RegionId, forced: bool) -> Option<u32> {
    let number = epoch_number(current).checked_add(1 + u16::from(forced))?;
    Some(u32::from(number) << 16 | u32::from(region.0))
}

/// The step count of an epoch, which is what users see.
pub fn epoch_number(epoch: u32) -> u16 {
    (epoch >> 16) as u16
}
