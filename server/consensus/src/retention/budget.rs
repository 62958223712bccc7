//! The node's budget of disk space and index memory for retained log entries.
//!
//! A group retains all that a member lacks or nothing, because a log with a gap is useless. Over the budget, the groups
//! whose log saves the least copying per byte give way first, and those that follow a snapshot last.

use crate::metrics::ConsensusMetrics;
use crate::settings::ConsensusSettings;
use crate::types::LogSize;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::GroupId;

/// Memory of one entry in the log's index, including its share of a run; see `log::stored`.
pub(crate) const INDEX_ENTRY_BYTES: u64 = 16;
/// Retained entries take at most this fraction of the space that would be spare without them. Segment files may be half
/// garbage before they are rewritten (see `log::reclaim`), so the files take at most half of it.
const SPARE_DISK_DIVISOR: u64 = 4;
/// A log that is this many times larger than a snapshot is not worth retaining.
const SNAPSHOTS_MAX: u64 = 4;
/// A log up to this size is retained even for a small state machine, because replaying it takes seconds.
const ALWAYS_WORTHWHILE_BYTES: u64 = 1 << 30;

/// The entries that a group asks to retain beyond its normal tail.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub(crate) entries: u64,
    pub(crate) payload_bytes: u64,
    /// The size of the snapshot that the member would need otherwise.
    pub(crate) snapshot_bytes: u64,
    /// The entries follow a snapshot. They are exempt from [`ConsensusSettings::retention_bytes_max`]: without them,
    /// the member would need one snapshot after another.
    pub(crate) follows_snapshot: bool,
}

impl Claim {
    fn bytes(&self) -> u64 {
        let size = LogSize {
            entries: self.entries,
            payload_bytes: self.payload_bytes,
        };
        size.disk_bytes()
    }
}

/// How much log all groups of a node may retain now. Both limits apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetentionLimit {
    /// What the setting and the free space allow; see [`LogSize::disk_bytes`].
    pub disk_bytes: u64,
    /// What the memory for the log's index allows.
    pub entries: u64,
}

/// Why a claim was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Denied {
    #[error("a snapshot is much smaller than the log")]
    SnapshotIsCheaper,
    #[error("the node's budget for retained log is used up")]
    Budget,
    #[error("the node's memory budget for retained log is used up")]
    Memory,
    #[error("the disk has too little free space")]
    Disk,
}

/// The claims of a node's groups.
pub(crate) struct RetentionBudget {
    settings: Arc<ConsensusSettings>,
    metrics: Arc<ConsensusMetrics>,
    state: Mutex<State>,
}

struct State {
    claims: BTreeMap<GroupId, Claim>,
    spare_disk_bytes: u64,
}

impl State {
    fn bytes(&self) -> u64 {
        self.claims.values().map(Claim::bytes).sum()
    }

    fn disk_limit(&self) -> u64 {
        match self.spare_disk_bytes {
            0 => 0,
            spare => spare.saturating_add(self.bytes()) / SPARE_DISK_DIVISOR,
        }
    }
}

impl RetentionBudget {
    pub(crate) fn new(settings: Arc<ConsensusSettings>, metrics: Arc<ConsensusMetrics>) -> RetentionBudget {
        let state = Mutex::new(State {
            claims: BTreeMap::new(),
            spare_disk_bytes: u64::MAX,
        });
        RetentionBudget {
            settings,
            metrics,
            state,
        }
    }

    pub(crate) fn set_spare_disk_bytes(&self, bytes: u64) {
        self.state.lock().spare_disk_bytes = bytes;
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.state.lock().spare_disk_bytes == 0
    }

    /// Replaces the group's claim, or removes it if the new one is denied. Other groups that must give way learn that
    /// in their next round.
    pub(crate) fn claim(&self, group: GroupId, claim: Claim) -> Result<(), Denied> {
        let mut state = self.state.lock();
        state.claims.insert(group, claim);
        let verdict = self.judge(&state, group, &claim);
        if verdict.is_err() {
            state.claims.remove(&group);
        }
        verdict
    }

    /// A claim is granted if it fits together with all claims that rank before it.
    fn judge(&self, state: &State, group: GroupId, claim: &Claim) -> Result<(), Denied> {
        if claim.bytes() > ALWAYS_WORTHWHILE_BYTES.max(claim.snapshot_bytes.saturating_mul(SNAPSHOTS_MAX)) {
            return Err(Denied::SnapshotIsCheaper);
        }
        let rank = |group: GroupId, claim: &Claim| {
            let cost = claim.bytes() + claim.entries * INDEX_ENTRY_BYTES;
            let cost_per_saving = (u128::from(cost) << 32) / u128::from(claim.snapshot_bytes.max(1));
            (!claim.follows_snapshot, cost_per_saving, group)
        };
        let own = rank(group, claim);
        let before = state.claims.iter().filter(|(id, other)| rank(**id, other) <= own);
        let (bytes, entries) = before.fold((0, 0), |(bytes, entries), (_, other)| {
            (bytes + other.bytes(), entries + other.entries)
        });
        if bytes > state.disk_limit() {
            Err(Denied::Disk)
        } else if entries * INDEX_ENTRY_BYTES > self.settings.retention_memory_bytes_max {
            Err(Denied::Memory)
        } else if bytes > self.settings.retention_bytes_max && !claim.follows_snapshot {
            Err(Denied::Budget)
        } else {
            Ok(())
        }
    }

    pub(crate) fn release(&self, group: GroupId) {
        self.state.lock().claims.remove(&group);
    }

    pub(crate) fn limit(&self) -> RetentionLimit {
        RetentionLimit {
            disk_bytes: self.state.lock().disk_limit().min(self.settings.retention_bytes_max),
            entries: self.settings.retention_memory_bytes_max / INDEX_ENTRY_BYTES,
        }
    }

    /// Updates the gauges.
    pub(crate) fn publish(&self) {
        let limit = self.limit().disk_bytes;
        let state = self.state.lock();
        let entries: u64 = state.claims.values().map(|claim| claim.entries).sum();
        self.metrics.retained_bytes.set(state.bytes() as f64);
        self.metrics.retained_memory.set((entries * INDEX_ENTRY_BYTES) as f64);
        self.metrics.retention_limit.set(limit as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const A: GroupId = GroupId(1);
    const B: GroupId = GroupId(2);

    fn budget(mib: u64) -> RetentionBudget {
        let settings = ConsensusSettings {
            retention_bytes_max: mib * MIB,
            retention_memory_bytes_max: 100 * INDEX_ENTRY_BYTES,
            ..ConsensusSettings::default()
        };
        RetentionBudget::new(Arc::new(settings), Arc::default())
    }

    fn claim(log_mib: u64, snapshot_mib: u64) -> Claim {
        Claim {
            entries: 10,
            payload_bytes: log_mib * MIB,
            snapshot_bytes: snapshot_mib * MIB,
            follows_snapshot: false,
        }
    }

    #[test]
    fn the_group_whose_log_saves_least_gives_way() {
        let budget = budget(100);
        assert_eq!(budget.claim(A, claim(40, 50)), Ok(()));
        assert_eq!(budget.claim(B, claim(70, 5_000)), Ok(()));
        assert_eq!(budget.claim(A, claim(40, 50)), Err(Denied::Budget));
        assert_eq!(budget.claim(B, claim(99, 5_000)), Ok(()));
        budget.release(B);
        assert_eq!(budget.claim(A, claim(40, 50)), Ok(()));
    }

    #[test]
    fn memory_and_free_space_limit_even_the_log_after_a_snapshot() {
        let budget = budget(0);
        let after = Claim {
            follows_snapshot: true,
            ..claim(10, 50)
        };
        assert_eq!(budget.claim(A, claim(10, 50)), Err(Denied::Budget));
        assert_eq!(budget.claim(A, after), Ok(()));
        assert_eq!(budget.claim(B, Claim { entries: 91, ..after }), Err(Denied::Memory));
        budget.set_spare_disk_bytes(31 * MIB);
        assert_eq!(budget.claim(A, after), Ok(()));
        budget.set_spare_disk_bytes(29 * MIB);
        assert_eq!(budget.claim(A, after), Err(Denied::Disk));
    }

    /// The sizing guide's node for 2 million devices: 16 tablets of 140 GB, a `node.memory` of 16 GiB, and 1,400 GB
    /// that are free beside a day of change log. The log grows by 15 GB an hour, and by 1,000 entries a second.
    #[test]
    fn the_recommended_node_retains_twelve_hours() {
        const GB: u64 = 1_000_000_000;
        let settings = ConsensusSettings {
            retention_memory_bytes_max: 1 << 30,
            ..ConsensusSettings::default()
        };
        let budget = RetentionBudget::new(Arc::new(settings), Arc::default());
        let claim = Claim {
            entries: 12 * 3_600 * 1_000 / 16,
            payload_bytes: 12 * 15 * GB / 16,
            snapshot_bytes: 140 * GB,
            follows_snapshot: false,
        };
        for group in 1..=16 {
            budget.set_spare_disk_bytes(1_400 * GB - group * claim.bytes());
            assert_eq!(budget.claim(GroupId(group), claim), Ok(()));
        }
    }

    #[test]
    fn a_long_log_is_not_retained_for_a_small_state() {
        let budget = budget(10_000);
        assert_eq!(budget.claim(A, claim(1_000, 1)), Ok(()));
        assert_eq!(budget.claim(A, claim(2_000, 600)), Ok(()));
        assert_eq!(budget.claim(A, claim(2_000, 400)), Err(Denied::SnapshotIsCheaper));
    }
}
