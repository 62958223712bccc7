//! What a failover or a drill has changed in a table, so that `tidemark dr failback` can undo it (ADR 64).

use crate::ownership::{Failback, Ownership, OwnershipChange};
use crate::record::TableRecord;

impl Failback {
    /// True until the table is back to normal.
    pub fn is_pending(&self) -> bool {
        !self.to.is_empty()
    }

    /// The value that replaces this one in `epoch`.
    fn replaced(&self, epoch: u32, to: &str, drill: bool, throttle_ms: u64) -> Failback {
        if (&self.to[..], self.drill, self.throttle_ms) == (to, drill, throttle_ms) {
            return self.clone();
        }
        Failback {
            version: self.version.saturating_add(1).max(u64::from(epoch) << 32),
            to: to.to_owned(),
            drill,
            throttle_ms,
        }
    }
}

/// Completes `next`, the ownership that an accepted `change` gives to `table`, which is still unchanged.
pub(crate) fn record(table: &TableRecord, change: &OwnershipChange, mut next: Ownership) -> Ownership {
    let Some(ours) = &table.ownership else { return next };
    let (old, from) = (&ours.failback, &ours.owner_name);
    let set = |to: &str, drill, throttle_ms| old.replaced(next.epoch, to, drill, throttle_ms);
    next.failback = match change {
        OwnershipChange::Failover { .. } => {
            // After a second failover the table still belongs where it was before the first, unless that region left.
            let is_member = old.to == next.owner_name || table.links.contains_key(&old.to);
            let to = if is_member { &old.to } else { from };
            let throttling = table.max_rpo.filter(|limit| limit.throttle);
            set(to, false, throttling.map_or(old.throttle_ms, |limit| limit.ms))
        }
        OwnershipChange::CommitSwitchover { .. } if next.owner_name != *from => match old {
            Failback { drill: true, to, .. } if to == from => return next,
            Failback { throttle_ms: 0, .. } => set("", false, 0),
            // The operator has chosen the owner, but the max-rpo is still to be restored.
            _ => set(&next.owner_name, false, old.throttle_ms),
        },
        OwnershipChange::SetFailback { drill: true, .. } => set(from, true, 0),
        OwnershipChange::SetFailback { drill: false, .. } => set("", false, 0),
        _ => return next,
    };
    next
}

/// An operator has set the table's max-rpo, so a failback must leave it alone.
pub(crate) fn forget_throttle(table: &mut TableRecord) {
    if let Some(ours) = &mut table.ownership {
        let old = &ours.failback;
        ours.failback = old.replaced(ours.epoch, &old.to, old.drill, 0);
    }
}
