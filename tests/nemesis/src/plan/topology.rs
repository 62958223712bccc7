//! Plans topology changes, and makes them overlap with other faults in the same region.

use super::{Fault, Generator, Step, Target};
use crate::load::{PROBES, REGISTERS, TELEMETRY};
use rand::RngExt;

impl Generator {
    pub(super) fn topology_changes(&mut self, leader: Target, other_leader: Target, follower: Target) -> Vec<Fault> {
        let mut faults = vec![
            Fault::DiskLoss { target: leader },
            Fault::Join { target: follower },
            Fault::Decommission { target: other_leader },
        ];
        let tables = [
            (leader, TELEMETRY),
            (other_leader, TELEMETRY),
            (follower, REGISTERS),
            (leader, PROBES),
        ];
        faults.extend(tables.map(|(target, table)| Fault::Split {
            region: target.region(),
            table,
            percent: self.rng.random_range(0..100),
        }));
        faults
    }
}

/// Moves each topology change that runs alone into a step whose only fault hits the same region, if there is one.
pub(super) fn overlap(steps: &mut Vec<Step>) {
    for from in 0..steps.len() {
        let [change] = steps[from].faults[..] else { continue };
        let fits = |step: &&mut Step| match step.faults[..] {
            [other] => other.region() == change.region() && change.tolerates(&other),
            _ => false,
        };
        if let Some(step) = steps.iter_mut().find(fits) {
            step.faults.push(change);
            steps[from].faults.clear();
        }
    }
    steps.retain(|step| !step.faults.is_empty());
}

impl Fault {
    /// Whether replicas move between nodes.
    pub fn moves_replicas(&self) -> bool {
        matches!(
            self,
            Fault::DiskLoss { .. } | Fault::Join { .. } | Fault::Decommission { .. }
        )
    }

    /// Whether this is a topology change that may overlap with `other` in the same region. The region must keep its
    /// quorum, unless `other` takes it anyway, and the effect of `other` must remain observable.
    pub(super) fn tolerates(&self, other: &Fault) -> bool {
        let hits_one_node = matches!(
            other,
            Fault::Kill { .. }
                | Fault::Pause { .. }
                | Fault::OneWay { .. }
                | Fault::PowerLoss { .. }
                | Fault::SyncSlow { .. }
        );
        match self {
            Fault::Split { .. } => hits_one_node || other.moves_replicas() || matches!(other, Fault::RegionKill { .. }),
            Fault::Join { .. } | Fault::Decommission { .. } => hits_one_node,
            _ => false,
        }
    }
}
