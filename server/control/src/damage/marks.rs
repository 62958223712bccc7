//! The damage marks of a node's replicas, and their transitions. A mark is stored as the note `STAGE: cause`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::TabletId;

/// A replica that fails again within this time of being cleared or reopened is damaged, whatever its files say.
const RECURRENCE: Duration = Duration::from_secs(3_600);
/// How often a confirmed replica that cannot be reseeded is verified again. Its disk may have recovered.
const REVERIFY_INTERVAL: Duration = Duration::from_secs(900);

/// How much is known about a replica's damage. A mark only advances, or is cleared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// One read failed.
    Suspected,
    /// The replica's files are damaged.
    Confirmed,
    /// The replica's files are intact, but their content differs from the majority's.
    Diverged,
    /// The replica's reseed has begun, and must be finished after a crash.
    Discarding,
}

const STAGES: [(Stage, &str); 4] = [
    (Stage::Suspected, "suspected"),
    (Stage::Confirmed, "confirmed"),
    (Stage::Diverged, "diverged"),
    (Stage::Discarding, "discarding"),
];

#[derive(Clone, Debug)]
struct Mark {
    stage: Stage,
    cause: String,
    verify_at: Duration,
}

/// The marks. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    marks: BTreeMap<TabletId, Mark>,
    /// When a marked replica was last cleared or reopened.
    retried_at: BTreeMap<TabletId, Duration>,
    /// The replicas whose note is out of date.
    unsaved: BTreeSet<TabletId>,
}

impl Marks {
    /// Restores a mark from its note. A note that is itself damaged makes the replica suspected.
    pub(crate) fn load(&mut self, id: TabletId, note: &str) {
        let named = |(stage, name): &(Stage, &str)| Some((*stage, note.strip_prefix(name)?.strip_prefix(": ")?));
        let (stage, cause) = STAGES.iter().find_map(named).unwrap_or((Stage::Suspected, note));
        let (cause, verify_at) = (cause.trim_end().to_owned(), Duration::ZERO);
        self.marks.insert(
            id,
            Mark {
                stage,
                cause,
                verify_at,
            },
        );
    }

    pub(crate) fn stage(&self, id: TabletId) -> Option<Stage> {
        self.marks.get(&id).map(|mark| mark.stage)
    }

    pub(crate) fn causes(&self) -> BTreeMap<TabletId, String> {
        self.marks.iter().map(|(id, mark)| (*id, mark.cause.clone())).collect()
    }

    /// The stage that a failed read of the replica justifies.
    pub(crate) fn stage_after_failure(&self, id: TabletId, now: Duration) -> Stage {
        if self.retried_at.get(&id).is_some_and(|at| now < *at + RECURRENCE) {
            Stage::Confirmed
        } else {
            Stage::Suspected
        }
    }

    /// Advances the mark to `stage`. Returns false if it was there already.
    pub(crate) fn raise(&mut self, id: TabletId, stage: Stage, cause: &str, now: Duration) -> bool {
        if self.stage(id) >= Some(stage) {
            return false;
        }
        let verify_at = match stage {
            Stage::Suspected => now,
            _ => now + REVERIFY_INTERVAL,
        };
        let cause = cause.to_owned();
        self.marks.insert(
            id,
            Mark {
                stage,
                cause,
                verify_at,
            },
        );
        self.unsaved.insert(id);
        true
    }

    /// Records that the replica's engine is reopened.
    pub(crate) fn reopening(&mut self, id: TabletId, now: Duration) {
        if self.marks.contains_key(&id) {
            self.retried_at.insert(id, now);
        }
    }

    /// The replicas whose files should be verified now.
    pub(crate) fn to_verify(&self, now: Duration) -> Vec<TabletId> {
        let is_due = |mark: &Mark| mark.stage <= Stage::Confirmed && mark.verify_at <= now;
        let due = self.marks.iter().filter(|(_, mark)| is_due(mark));
        due.map(|(id, _)| *id).collect()
    }

    /// Records that the files failed their verification again.
    pub(crate) fn postpone_verification(&mut self, id: TabletId, now: Duration) {
        if let Some(mark) = self.marks.get_mut(&id) {
            mark.verify_at = now + REVERIFY_INTERVAL;
        }
    }

    /// Records that all files are intact. Returns true if that clears the mark: not if it has advanced meanwhile.
    pub(crate) fn verified(&mut self, id: TabletId, now: Duration) -> bool {
        let clears = self.to_verify(now).contains(&id);
        if clears {
            self.marks.remove(&id);
            self.retried_at.insert(id, now);
            self.unsaved.insert(id);
        }
        clears
    }

    /// Forgets the replicas whose files, notes included, are gone.
    pub(crate) fn retain(&mut self, keep: impl Fn(&TabletId) -> bool) {
        self.marks.retain(|id, _| keep(id));
        self.retried_at.retain(|id, _| keep(id));
        self.unsaved.retain(keep);
    }

    pub(crate) fn unsaved(&self) -> Vec<TabletId> {
        self.unsaved.iter().copied().collect()
    }

    /// What the replica's note should say.
    pub(crate) fn note(&self, id: TabletId) -> Option<String> {
        let mark = self.marks.get(&id)?;
        let (_, name) = STAGES.iter().find(|(stage, _)| *stage == mark.stage)?;
        Some(format!("{name}: {}\n", mark.cause))
    }

    /// Records that `note` is durable.
    pub(crate) fn saved(&mut self, id: TabletId, note: &Option<String>) {
        if self.note(id) == *note {
            self.unsaved.remove(&id);
        }
    }
}
