//! Safety invariants that are checked during the run, one per file.
//!
//! Checks run between simulation steps, while no host executes. A node that is down is not inspected, but what was
//! observed of it earlier is remembered.

mod applied_committed;
mod commit_ts_monotonic;
mod committed_quorum;
mod election_safety;
#[cfg(test)]
mod fake;
mod owners;
pub(crate) mod placement;
mod state_hash;
mod watermark_truth;

pub use placement::MARKS;

use crate::control::Control;
use crate::dr;
use crate::site::Site;
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_consensus::{AppliedState, LogPosition, LogStore};
use tidemark_runtime::{CoverageMark, coverage};
use tidemark_tablet::{GroupStatus, Tablet};

/// A group of a region.
type GroupKey = (usize, GroupId);

/// Identifies a replica across restarts.
type ReplicaKey = (GroupKey, NodeId);

/// The key of the applied position among a tablet's state records.
const APPLIED: &[u8] = b"a";

/// The current state of one replica.
pub(crate) struct Replica {
    pub(crate) site: Arc<Site>,
    /// The incarnation of its process.
    pub(crate) incarnation: u64,
    /// The status from openraft, which can be slightly stale.
    pub(crate) status: GroupStatus,
    /// None for the catalog.
    pub(crate) tablet: Option<Tablet>,
    /// None for a tablet.
    pub(crate) catalog: Option<Arc<CatalogView>>,
    /// The newest catalog that any node of the region has shown.
    pub(crate) newest: Arc<CatalogView>,
    /// The last applied entry. For a tablet it comes from the engine's own record, not from the status.
    pub(crate) applied: Option<LogPosition>,
    pub(crate) log: Arc<dyn LogStore>,
}

impl Replica {
    fn group_key(&self) -> GroupKey {
        (self.site.region, self.status.group)
    }

    /// The tablet, unless the simulation has damaged this replica. A read would fail, and reveal that to the node.
    fn readable_tablet(&self) -> Option<&Tablet> {
        let is_intact = |tablet: &&Tablet| !self.site.storage.engines.is_damaged(tablet.descriptor().tablet);
        self.tablet.as_ref().filter(is_intact)
    }

    /// The same, unless it is of the synced table, whose feed and streams start and end with its links.
    fn always_linked_tablet(&self) -> Option<&Tablet> {
        self.readable_tablet()
            .filter(|tablet| tablet.descriptor().table_name != crate::sync::TABLE)
    }

    /// Whether its tablet has been replaced by its children.
    fn is_retired(&self) -> bool {
        self.newest.retired.contains_key(&TabletId(self.status.group.0))
    }

    /// The position below which the replica abstains, if its log was reset (INV-55).
    fn floor(&self) -> Option<LogPosition> {
        self.log.state(self.status.group).floor
    }

    fn replica_key(&self) -> ReplicaKey {
        (self.group_key(), self.status.node)
    }

    /// Whether the entry is in this log, purged from it, or applied. The purge position comes from the log because a
    /// replica that has just started has no status yet.
    fn holds(&self, position: &LogPosition) -> bool {
        let group = self.status.group;
        let reaches = |at: LogPosition| at.index > position.index || at == *position;
        let applied = match self.applied {
            Some(applied) => reaches(applied),
            // The catalog's position is unknown between installing a snapshot and purging the log up to it.
            None => self.status.applied_index >= Some(position.index),
        };
        applied
            || self.log.position(group, position.index) == Some(*position)
            || self.log.state(group).purged.is_some_and(reaches)
    }
}

/// A property that must always hold.
trait Invariant {
    fn name(&self) -> &'static str;

    /// The invariant runs at every n-th check.
    fn every(&self) -> u64 {
        1
    }

    /// Checks all replicas. Returns the number of comparisons, so that a vacuous run can be detected.
    fn check(&mut self, replicas: &[Replica]) -> Result<u64>;
}

/// The set of all invariants.
pub struct Invariants {
    sites: Vec<Arc<Site>>,
    all: Vec<Box<dyn Invariant>>,
    /// Each region's newest catalog so far.
    newest: BTreeMap<usize, Arc<CatalogView>>,
    counts: BTreeMap<String, u64>,
    /// How many rows had been quarantined at the previous check.
    quarantined: u64,
}

impl Invariants {
    /// Creates the invariants. Committed writes are recorded in the history, or in that of the `owned` table.
    pub(crate) fn new(sites: Vec<Arc<Site>>, control: Control, owned: Option<dr::Ledger>) -> Invariants {
        let mut invariants = Invariants::within_regions(sites);
        let across: [Box<dyn Invariant>; 3] = [
            Box::new(commit_ts_monotonic::CommitTsMonotonic::new(
                control.clone(),
                owned.clone(),
            )),
            Box::new(watermark_truth::WatermarkTruth::default()),
            Box::new(placement::Placement::new(control)),
        ];
        invariants.all.extend(across);
        if let Some(ledger) = owned {
            invariants.all.push(Box::new(owners::Owners(ledger)));
        }
        invariants
    }

    /// Creates only the invariants of single Raft groups, which need not have seen the start of the run.
    pub fn within_regions(sites: Vec<Arc<Site>>) -> Invariants {
        Invariants {
            sites,
            all: vec![
                Box::new(election_safety::ElectionSafety::default()),
                Box::new(applied_committed::AppliedCommitted::default()),
                Box::new(committed_quorum::CommittedQuorum::default()),
                Box::new(state_hash::StateHash::default()),
            ],
            newest: BTreeMap::new(),
            counts: BTreeMap::new(),
            quarantined: 0,
        }
    }

    /// Runs the n-th check.
    pub fn check(&mut self, n: u64) -> Result<()> {
        // A row may leave the quarantine before the costly invariants are due.
        let quarantined = coverage::count(CoverageMark::QuarantineUsed);
        let is_urgent = quarantined > self.quarantined;
        self.quarantined = quarantined;
        self.check_due(|every| is_urgent || n.is_multiple_of(every))
    }

    /// Runs every invariant a final time. An invariant that compared nothing before this point fails the run: the
    /// regions have converged by now, so this check alone proves little.
    pub fn final_check(&mut self) -> Result<()> {
        self.ensure_not_vacuous()?;
        self.check_due(|_| true)
    }

    /// Fails if an invariant has compared nothing so far.
    fn ensure_not_vacuous(&self) -> Result<()> {
        let names = self.all.iter().map(|invariant| invariant.name());
        let vacuous: Vec<&str> = names
            .filter(|name| self.counts.get(*name).is_none_or(|n| *n == 0))
            .collect();
        ensure!(
            vacuous.is_empty(),
            "invariants that had nothing to compare: {vacuous:?}"
        );
        Ok(())
    }

    /// The number of comparisons of each invariant.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.counts.clone()
    }

    fn check_due(&mut self, due: impl Fn(u64) -> bool) -> Result<()> {
        for site in &self.sites {
            if let Some(view) = site.running().map(|running| running.catalog.view()) {
                let newest = self.newest.entry(site.region).or_insert_with(|| view.clone());
                if newest.revision < view.revision {
                    *newest = view;
                }
            }
        }
        let replicas = replicas(&self.sites, &self.newest)?;
        for invariant in &mut self.all {
            if due(invariant.every()) {
                let name = invariant.name();
                let compared = invariant.check(&replicas).with_context(|| name.to_owned())?;
                *self.counts.entry(name.to_owned()).or_default() += compared;
            }
        }
        Ok(())
    }
}

/// The running replicas, except those of forgotten tablets, whose logs and votes may be deleted.
fn replicas(sites: &[Arc<Site>], newest: &BTreeMap<usize, Arc<CatalogView>>) -> Result<Vec<Replica>> {
    let mut replicas = Vec::new();
    for site in sites {
        let Some(running) = site.running() else { continue };
        let (status, newest) = (running.catalog.group().status(), &newest[&site.region]);
        replicas.push(Replica {
            site: site.clone(),
            incarnation: site.incarnations(),
            // The catalog's state machine does not expose its position, so look it up in the log.
            applied: status
                .applied_index
                .and_then(|index| running.log.position(status.group, index)),
            status,
            tablet: None,
            catalog: Some(running.catalog.view()),
            newest: newest.clone(),
            log: running.log.clone(),
        });
        for tablet in running.tablets.all() {
            if newest.is_dropped(tablet.descriptor().tablet) {
                continue;
            }
            replicas.push(Replica {
                site: site.clone(),
                incarnation: site.incarnations(),
                applied: applied(&tablet)?,
                status: tablet.group().status(),
                tablet: Some(tablet),
                catalog: None,
                newest: newest.clone(),
                log: running.log.clone(),
            });
        }
    }
    Ok(replicas)
}

fn applied(tablet: &Tablet) -> Result<Option<LogPosition>> {
    let Some(bytes) = tablet.engine()?.state(APPLIED).map_err(|e| anyhow!("{e}"))? else {
        return Ok(None);
    };
    Ok(AppliedState::decode(&bytes).map_err(|e| anyhow!("{e}"))?.position)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has something to compare from its n-th check on.
    struct SeesFrom(u64);

    impl Invariant for SeesFrom {
        fn name(&self) -> &'static str {
            "fake"
        }

        fn check(&mut self, _replicas: &[Replica]) -> Result<u64> {
            self.0 = self.0.saturating_sub(1);
            Ok(u64::from(self.0 == 0))
        }
    }

    fn two_checks(invariant: SeesFrom) -> Result<()> {
        let mut invariants = Invariants {
            sites: Vec::new(),
            all: vec![Box::new(invariant)],
            newest: BTreeMap::new(),
            counts: BTreeMap::new(),
            quarantined: 0,
        };
        invariants.check(1)?;
        invariants.final_check()
    }

    #[test]
    fn comparing_only_in_the_final_check_is_vacuous() {
        two_checks(SeesFrom(1)).unwrap();
        let error = two_checks(SeesFrom(2)).unwrap_err().to_string();
        assert_eq!(error, "invariants that had nothing to compare: [\"fake\"]");
    }

    #[test]
    fn a_run_without_replicas_proves_none_of_them() {
        let recorder = tidemark_checkers::Recorder::new(std::io::sink());
        let mut invariants = Invariants::new(Vec::new(), Control::new(recorder, crate::trace::Trace::new()), None);
        invariants.check(50).unwrap();
        let error = invariants.final_check().unwrap_err().to_string();
        for invariant in &invariants.all {
            assert!(error.contains(invariant.name()), "{error}");
        }
    }
}
