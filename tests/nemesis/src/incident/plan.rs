//! Generates the steps of the operator profile from the seed alone.
//!
//! ```text
//! script   := incident+
//! incident := step* recover
//! ```
//! A step names roles. A is the table's owner when the incident begins, and B and C are the other regions.
//!
//! An incident destroys the data of one region at most. A confirmed write is in two regions, so one copy remains.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;
use std::fmt;

/// The number of steps without `--count`.
const STEPS: u32 = 30;
/// The steps of an incident before its recovery.
const INCIDENT_STEPS: std::ops::RangeInclusive<usize> = 4..=9;
/// The load writes to this many rows of readings.
pub(super) const DEVICES: u32 = 16;

/// An index into the regions, counted from the owner at the start of the incident.
pub(super) type Role = usize;

/// What a deployment does with the table of a new region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deployment {
    Bare,
    Empty,
    /// It creates the table, and starts clients that know only this region.
    Used,
}

/// A fault or a command. The first role is the region that it affects or runs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Stop(Role),
    Restart(Role),
    Cut(Role, Role),
    Isolate(Role),
    Heal,
    Snapshot(Role),
    RollBack(Role),
    Wipe(Role, Deployment),
    RestoreInPlace(Role),
    Split(Role, u32),
    Failover(Role),
    ForceFailover(Role),
    Switchover(Role, Role),
    Failback(Role),
    Enable(Role, Role),
    Disable(Role, Role),
    Resync(Role, Role),
    Verify(Role, Role),
    ChangeTtl(Role),
    ChangeFamily(Role),
    Backup(Role),
    Prune,
    Restore(Role),
    /// Stops the owner until its standby has taken over, if the table has a witness.
    LoseOwner(Role),
    /// Deletes all readings, and undoes that.
    Undo(Role),
    Recover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) action: Action,
    /// How many writes each client attempts, on average, before the next step.
    pub(super) writes: u64,
}

/// The plan of an operator run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    pub(super) regions: usize,
    pub(super) mode: &'static str,
    pub(super) has_witness: bool,
    pub(super) steps: Vec<Step>,
}

impl Script {
    /// Generates `count` steps, of which the last is a recovery. Any six consecutive seeds cover both modes with two
    /// and with three regions. Half of the seeds have a witness.
    pub fn of(seed: u64, count: Option<u32>) -> Script {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let regions = if seed.is_multiple_of(3) { 3 } else { 2 };
        let has_witness = seed % 4 < 2;
        let count = count.unwrap_or(STEPS) as usize;
        let mut steps = Vec::new();
        while steps.len() < count {
            let mut situation = Situation {
                has_witness,
                ..Situation::default()
            };
            for _ in 0..rng.random_range(INCIDENT_STEPS).min(count - steps.len() - 1) {
                let action = situation.choose(regions, &mut rng);
                situation.apply(action);
                let writes = *[0, 2, 4, 12].choose(&mut rng).expect("the list is not empty");
                steps.push(Step { action, writes });
            }
            let action = Action::Recover;
            steps.push(Step { action, writes: 2 });
        }
        let mode = ["active-active", "active-passive"][(seed % 2) as usize];
        Script {
            regions,
            mode,
            has_witness,
            steps,
        }
    }
}

/// What the steps of an incident have done so far, if all of them succeeded.
#[derive(Debug, Default)]
struct Situation {
    has_witness: bool,
    owner: Role,
    down: BTreeSet<Role>,
    cut_off: BTreeSet<Role>,
    damaged: Option<Role>,
    is_wiped: bool,
    is_unlinked: bool,
    has_failed_over: bool,
}

impl Situation {
    /// Prefers the commands that an operator would try in this situation, but allows the wrong ones too.
    fn choose(&self, regions: usize, rng: &mut ChaCha8Rng) -> Action {
        let up: Vec<Role> = (0..regions).filter(|role| !self.down.contains(role)).collect();
        let here = *up.choose(rng).expect("one region always runs");
        let other = (here + rng.random_range(1..regions)) % regions;
        let any = rng.random_range(0..regions);
        let victim = self.damaged.unwrap_or(any);
        let standbys: Vec<Role> = up.iter().copied().filter(|role| *role != self.owner).collect();
        let standby = standbys.choose(rng).copied().unwrap_or(here);
        let deployments = [Deployment::Bare, Deployment::Empty, Deployment::Used];
        let deployment = deployments[rng.random_range(0..deployments.len())];
        let has_fault = !self.down.is_empty() || !self.cut_off.is_empty();
        let is_damaged = self.damaged.is_some();
        let is_owner_lost =
            self.down.contains(&self.owner) || self.cut_off.contains(&self.owner) || self.damaged == Some(self.owner);
        let is_calm = !(has_fault || is_damaged || self.is_unlinked || self.has_failed_over);
        let either = |condition: bool, then: u32, otherwise: u32| if condition { then } else { otherwise };
        let damage = either(is_damaged, 1, 4);
        let choices = [
            (Action::Stop(here), either(up.len() > 1, 7, 0)),
            (Action::Restart(any), either(self.down.contains(&any), 10, 4)),
            (Action::Cut(here, other), 4),
            (Action::Isolate(here), 3),
            (Action::Heal, either(has_fault, 6, 0)),
            (Action::Snapshot(here), either(is_damaged || self.is_unlinked, 0, 3)),
            (Action::RollBack(victim), either(self.is_wiped, 0, damage)),
            (Action::Wipe(victim, deployment), damage),
            (Action::RestoreInPlace(victim), either(has_fault || is_damaged, 0, 2)),
            (Action::Split(here, rng.random_range(1..DEVICES)), 4),
            (Action::Failover(standby), either(is_owner_lost, 24, 1)),
            (Action::ForceFailover(standby), either(is_owner_lost, 8, 2)),
            (
                Action::Switchover(here, (self.owner + 1 + any % (regions - 1)) % regions),
                6,
            ),
            (Action::Failback(here), either(self.has_failed_over, 6, 1)),
            (Action::Enable(here, other), either(self.is_unlinked, 10, 1)),
            (Action::Disable(here, other), 3),
            (Action::Resync(here, other), either(is_damaged, 8, 2)),
            (Action::Verify(here, other), 2),
            (Action::ChangeTtl(here), 5),
            (Action::ChangeFamily(here), 5),
            (Action::Backup(here), 5),
            (Action::Prune, 2),
            (
                Action::LoseOwner(self.owner),
                either(self.has_witness && is_calm, 30, 0),
            ),
            (Action::Undo(self.owner), either(is_calm, 12, 0)),
            (Action::Restore(here), 3),
        ];
        let chosen = choices.choose_weighted(rng, |choice| choice.1);
        chosen.expect("some weights are positive").0
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Stop(role) => self.down.extend([role]),
            Action::LoseOwner(role) => {
                self.down.insert(role);
                (self.owner, self.has_failed_over) = (usize::from(role == 0), true);
            }
            Action::Cut(_, role) | Action::Isolate(role) => self.cut_off.extend([role]),
            Action::Heal => (self.down, self.cut_off) = Default::default(),
            Action::Failover(role) | Action::ForceFailover(role) => (self.owner, self.has_failed_over) = (role, true),
            Action::Switchover(_, role) if self.down.is_empty() && self.cut_off.is_empty() => self.owner = role,
            Action::Disable(..) => self.is_unlinked = true,
            Action::Restart(role) => self.down.retain(|down| *down != role),
            Action::RollBack(role) | Action::Wipe(role, _) | Action::RestoreInPlace(role) => {
                self.down.remove(&role);
                self.damaged = Some(role);
                self.is_wiped |= matches!(action, Action::Wipe(..));
            }
            _ => {}
        }
    }
}

impl Action {
    /// The name in reports, and a description in which the roles have these names.
    pub(super) fn describe(self, names: &[&str]) -> (&'static str, String) {
        let pair = |here: Role, peer: Role| format!("in {}, with {}", names[here], names[peer]);
        let at = |role: Role| format!("in {}", names[role]);
        match self {
            Action::Stop(role) => ("stop", names[role].to_owned()),
            Action::Restart(role) => ("restart", names[role].to_owned()),
            Action::Cut(from, to) => ("cut", format!("from {} to {}", names[from], names[to])),
            Action::Isolate(role) => ("isolate", names[role].to_owned()),
            Action::Heal => ("heal", "outages and cuts".to_owned()),
            Action::Snapshot(role) => ("snapshot", format!("the disk of {}", names[role])),
            Action::RollBack(role) => ("roll-back", format!("the disk of {}", names[role])),
            Action::Wipe(role, deployment) => {
                let table = match deployment {
                    Deployment::Bare => "without the table",
                    Deployment::Empty => "with an empty table",
                    Deployment::Used => "with a new table that takes writes",
                };
                ("wipe", format!("{}, and deploy it {table}", names[role]))
            }
            Action::RestoreInPlace(role) => ("restore-in-place", at(role)),
            Action::Split(role, device) => ("split", format!("{}, at device {device}", at(role))),
            Action::Failover(role) => ("failover", format!("to {}", names[role])),
            Action::ForceFailover(role) => ("force-failover", format!("to {}", names[role])),
            Action::Switchover(here, to) => ("switchover", format!("{}, to {}", at(here), names[to])),
            Action::Failback(role) => ("failback", at(role)),
            Action::Enable(here, peer) => ("enable", pair(here, peer)),
            Action::Disable(here, peer) => ("disable", pair(here, peer)),
            Action::Resync(here, peer) => ("resync", pair(here, peer)),
            Action::Verify(here, peer) => ("verify", pair(here, peer)),
            Action::ChangeTtl(role) => ("change-ttl", at(role)),
            Action::ChangeFamily(role) => ("change-family", at(role)),
            Action::Backup(role) => ("backup", at(role)),
            Action::Prune => ("prune", "the backups".to_owned()),
            Action::Restore(role) => ("restore", format!("{}, under another name", at(role))),
            Action::LoseOwner(role) => ("lose-owner", names[role].to_owned()),
            Action::Undo(role) => ("undo", format!("a delete of all readings, {}", at(role))),
            Action::Recover => ("recover", "and audit".to_owned()),
        }
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (regions, mode) = (self.regions, self.mode);
        writeln!(f, "plan: {regions} regions, {mode}; A is the owner after each recovery")?;
        for (number, step) in self.steps.iter().enumerate() {
            let (kind, detail) = step.action.describe(&["A", "B", "C"]);
            writeln!(f, "{:>4} {kind} {detail}", number + 1)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incident_destroys_one_region_at_most() {
        for seed in 0..500 {
            let script = Script::of(seed, Some(30));
            assert_eq!((script.steps.len(), script.steps[29].action), (30, Action::Recover));
            assert_eq!(script, Script::of(seed, None));
            for incident in script.steps.split(|step| step.action == Action::Recover) {
                let destroyed = incident.iter().filter_map(|step| match step.action {
                    Action::RollBack(role) | Action::Wipe(role, _) | Action::RestoreInPlace(role) => Some(role),
                    _ => None,
                });
                assert!(destroyed.collect::<BTreeSet<_>>().len() <= 1, "seed {seed}:\n{script}");
            }
        }
    }

    #[test]
    fn thirty_seeds_have_every_kind_of_step() {
        let steps = (1..=30).flat_map(|seed| Script::of(seed, None).steps);
        let kinds: BTreeSet<_> = steps.map(|step| step.action.describe(&["A", "B", "C"]).0).collect();
        assert_eq!(kinds.len(), 26, "{kinds:?}");
    }
}
