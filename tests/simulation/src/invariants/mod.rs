//! What must hold at every moment, looked at from outside while the run goes on; one file each.
//!
//! The looks happen between two steps of the world, when nobody runs. A node that is down is not seen; what it promised is
//! remembered.

mod applied_committed;
mod commit_ts_monotonic;
mod committed_quorum;
mod election_safety;
#[cfg(test)]
mod made_up;
mod state_hash;
mod watermark_truth;

use crate::site::Site;
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId};
use tidemark_catalog::CatalogView;
use tidemark_checkers::Recorder;
use tidemark_consensus::{AppliedState, LogPosition, LogStore};
use tidemark_services::TabletDirectory;
use tidemark_tablet::{GroupStatus, Tablet};

/// A group of a region.
type Place = (usize, GroupId);

/// A replica over all lives of its process.
type Seat = (Place, NodeId);

/// The key of the applied position among a tablet's state records.
const APPLIED: &[u8] = b"a";

/// One replica, as it is now.
pub(crate) struct Replica {
    pub(crate) site: Arc<Site>,
    /// Which life of its process this is.
    pub(crate) life: u64,
    /// What openraft says of it, which may be a little late.
    pub(crate) status: GroupStatus,
    /// None for the catalog.
    pub(crate) tablet: Option<Tablet>,
    /// None for a tablet.
    pub(crate) catalog: Option<Arc<CatalogView>>,
    /// The last entry whose effect is there: of a tablet by its engine's own record, not by the status.
    pub(crate) applied: Option<LogPosition>,
    pub(crate) log: Arc<dyn LogStore>,
}

impl Replica {
    fn place(&self) -> Place {
        (self.site.region, self.status.group)
    }

    fn seat(&self) -> Seat {
        (self.place(), self.status.node)
    }

    /// True if the entry is in the log here, or in what the log has been purged of, or applied. Purging is asked of the log
    /// itself: a replica that has just started has no status yet.
    fn holds(&self, position: &LogPosition) -> bool {
        let group = self.status.group;
        let reaches = |at: LogPosition| at.index > position.index || at == *position;
        let applied = match self.applied {
            Some(applied) => reaches(applied),
            // The catalog's position is not known while its log does not begin behind an installed snapshot yet.
            None => self.status.applied_index >= Some(position.index),
        };
        applied
            || self.log.position(group, position.index) == Some(*position)
            || self.log.state(group).purged.is_some_and(reaches)
    }
}

/// Something that must hold.
trait Invariant {
    fn name(&self) -> &'static str;

    /// How often to look: every so many looks.
    fn every(&self) -> u64 {
        1
    }

    /// Looks at all replicas; returns how much was compared, so that a run can be told from one that saw nothing.
    fn look(&mut self, replicas: &[Replica]) -> Result<u64>;
}

/// All of them.
pub struct Invariants {
    sites: Vec<Arc<Site>>,
    all: Vec<Box<dyn Invariant>>,
    counts: BTreeMap<String, u64>,
}

impl Invariants {
    /// Nothing has been seen. What regions have decided goes into the history.
    pub fn new(sites: Vec<Arc<Site>>, recorder: Recorder) -> Invariants {
        Invariants {
            sites,
            all: vec![
                Box::new(election_safety::ElectionSafety::default()),
                Box::new(applied_committed::AppliedCommitted::default()),
                Box::new(committed_quorum::CommittedQuorum::default()),
                Box::new(state_hash::StateHash::default()),
                Box::new(commit_ts_monotonic::CommitTsMonotonic::new(recorder)),
                Box::new(watermark_truth::WatermarkTruth::default()),
            ],
            counts: BTreeMap::new(),
        }
    }

    /// The n-th look.
    pub fn look(&mut self, n: u64) -> Result<()> {
        self.look_at(|every| n.is_multiple_of(every))
    }

    /// The last look, at everything. Whoever had nothing to compare before it was blind while it mattered: by now the regions
    /// are quiet and equal, so that this look alone would excuse anybody.
    pub fn look_at_the_end(&mut self) -> Result<()> {
        self.have_seen()?;
        self.look_at(|_| true)
    }

    /// Fails if one of them has had nothing to compare so far.
    fn have_seen(&self) -> Result<()> {
        let names = self.all.iter().map(|invariant| invariant.name());
        let blind: Vec<&str> = names
            .filter(|name| self.counts.get(*name).is_none_or(|n| *n == 0))
            .collect();
        ensure!(blind.is_empty(), "invariants that had nothing to compare: {blind:?}");
        Ok(())
    }

    /// How much each has compared.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.counts.clone()
    }

    fn look_at(&mut self, due: impl Fn(u64) -> bool) -> Result<()> {
        let replicas = replicas(&self.sites)?;
        for invariant in &mut self.all {
            if due(invariant.every()) {
                let name = invariant.name();
                let compared = invariant.look(&replicas).with_context(|| name.to_owned())?;
                *self.counts.entry(name.to_owned()).or_default() += compared;
            }
        }
        Ok(())
    }
}

fn replicas(sites: &[Arc<Site>]) -> Result<Vec<Replica>> {
    let mut replicas = Vec::new();
    for site in sites {
        let Some(inside) = site.inside() else { continue };
        let status = inside.catalog.group().status();
        replicas.push(Replica {
            site: site.clone(),
            life: site.lives(),
            // Its state machine shows no position of its own, so the log must say which entry that was.
            applied: status
                .applied_index
                .and_then(|index| inside.log.position(status.group, index)),
            status,
            tablet: None,
            catalog: Some(inside.catalog.view()),
            log: inside.log.clone(),
        });
        for tablet in inside.tablets.all() {
            replicas.push(Replica {
                site: site.clone(),
                life: site.lives(),
                applied: applied(&tablet)?,
                status: tablet.group().status(),
                tablet: Some(tablet),
                catalog: None,
                log: inside.log.clone(),
            });
        }
    }
    Ok(replicas)
}

fn applied(tablet: &Tablet) -> Result<Option<LogPosition>> {
    let Some(bytes) = tablet.engine().state(APPLIED).map_err(|e| anyhow!("{e}"))? else {
        return Ok(None);
    };
    Ok(AppliedState::decode(&bytes).map_err(|e| anyhow!("{e}"))?.position)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has something to compare from its n-th look on.
    struct SeesFrom(u64);

    impl Invariant for SeesFrom {
        fn name(&self) -> &'static str {
            "made up"
        }

        fn look(&mut self, _replicas: &[Replica]) -> Result<u64> {
            self.0 = self.0.saturating_sub(1);
            Ok(u64::from(self.0 == 0))
        }
    }

    fn two_looks(invariant: SeesFrom) -> Result<()> {
        let mut invariants = Invariants {
            sites: Vec::new(),
            all: vec![Box::new(invariant)],
            counts: BTreeMap::new(),
        };
        invariants.look(1)?;
        invariants.look_at_the_end()
    }

    #[test]
    fn who_sees_something_only_in_the_end_was_blind() {
        two_looks(SeesFrom(1)).unwrap();
        let error = two_looks(SeesFrom(2)).unwrap_err().to_string();
        assert_eq!(error, "invariants that had nothing to compare: [\"made up\"]");
    }

    #[test]
    fn a_run_without_replicas_proves_none_of_them() {
        let mut invariants = Invariants::new(Vec::new(), Recorder::new(std::io::sink()));
        invariants.look(50).unwrap();
        let error = invariants.look_at_the_end().unwrap_err().to_string();
        for invariant in &invariants.all {
            assert!(error.contains(invariant.name()), "{error}");
        }
    }
}
