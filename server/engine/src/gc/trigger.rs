//! Whether a garbage collection is worth its while. A collection rewrites a whole tablet; for nothing, or for the few cells that
//! an hour brings to a large one, that would be the work of every interval, for as long as the table exists.
//!
//! ```text
//! due, if since the last collection    many cells were written               each may supersede or push out another
//!                                      the schema is another                 limits, dropped families
//!                                      enough of what was left has expired   R10
//!                                      the cut passed the end of an era without a limit
//! after a day                          a tombstone was written               it may kill any number
//!                                      the cut passed a tombstone that stayed                             R12
//!                                      the last one dropped tombstones or changed much: that lies in the files until
//!                                      they are rewritten
//!                                      the tablet was opened since: then only its time and schema are known
//! ```
//! How much is many, and how long expired cells wait: `reap::Leftovers`. In a small tablet one is many, and nothing waits for a day;
//! nor where range deletes are so many that soon no more are taken. In a large one a delete an hour would else have it rewritten without
//! end, and so would the start of a node all that it has. Everything else that a
//! judge goes by (`reap`) follows from facts, schema, time and cut, so a collection that is not due would drop little, and of
//! that ordinary compaction drops most meanwhile. No read can tell (O15).

use crate::api::GcSafePoint;
use crate::gc::policy::Leftovers;
use std::sync::Arc;
use tidemark_base::{CommitTs, TableSchema, limits};

/// How long a large tablet waits for what a day may bring more of.
const PATIENCE_MICROS: i64 = 24 * 3_600 * 1_000_000;
/// A store of which little is known is small below that.
const SMALL_BYTES: u64 = 16 << 20;

/// What the last collection left.
#[derive(Debug, Default)]
pub(crate) enum LastCollection {
    /// There was none since the store was opened.
    #[default]
    Unknown,
    /// It failed half-way.
    Failed,
    /// It left that.
    Done(Box<Collected>),
}

/// What a store remembers of its last collection when it is opened again.
///
/// ```text
/// now_micros i64 | revision of the schema u64         little endian
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Remembered {
    pub(crate) now_micros: i64,
    pub(crate) revision: u64,
}

impl Remembered {
    pub(crate) fn encode(self) -> [u8; 16] {
        let both = u128::from(self.now_micros.cast_unsigned()) | u128::from(self.revision) << 64;
        both.to_le_bytes()
    }

    /// `None`: of another release, and so not known.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Remembered> {
        let (now, revision) = bytes.split_at_checked(8)?;
        Some(Remembered {
            now_micros: i64::from_le_bytes(now.try_into().ok()?),
            revision: u64::from_le_bytes(revision.try_into().ok()?),
        })
    }
}

/// What is asked of [`LastCollection::is_due`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted<'a> {
    pub(crate) cut: GcSafePoint,
    pub(crate) schema: Option<&'a Arc<TableSchema>>,
    /// The facts ever committed, by [`weight`].
    pub(crate) row_entries_written: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) range_tombstones: usize,
    pub(crate) remembered: Option<Remembered>,
}

#[derive(Debug)]
pub(crate) struct Collected {
    row_entries_written: u64,
    schema: Option<Arc<TableSchema>>,
    stable: CommitTs,
    now_micros: i64,
    leftovers: Leftovers,
    changed: bool,
}

impl LastCollection {
    /// True if a collection up to this cut may drop enough.
    pub(crate) fn is_due(&self, wanted: Wanted<'_>) -> bool {
        let cut = wanted.cut;
        let hurry = wanted.range_tombstones > limits::RANGE_TOMBSTONES_MANY;
        let waited = |since: i64| cut.now_micros.saturating_sub(since) >= PATIENCE_MICROS;
        let last = match self {
            LastCollection::Unknown => {
                let revision = wanted.schema.map_or(0, |schema| schema.revision);
                let lately = |last: Remembered| !waited(last.now_micros) && last.revision == revision;
                return hurry || wanted.disk_bytes < SMALL_BYTES || !wanted.remembered.is_some_and(lately);
            }
            LastCollection::Failed => return true,
            LastCollection::Done(last) => last,
        };
        let written = wanted.row_entries_written.wrapping_sub(last.row_entries_written);
        let deleted = last.changed
            || written >= TOMBSTONE_WEIGHT
            || last
                .leftovers
                .first_tombstone
                .is_some_and(|commit_ts| commit_ts <= cut.stable);
        deleted && (hurry || last.leftovers.is_small() || waited(last.now_micros))
            || last.leftovers.is_much(written % TOMBSTONE_WEIGHT)
            || last.schema.as_ref() != wanted.schema
            || last.leftovers.has_expired(last.now_micros, cut.now_micros)
            || ends_an_era(last.schema.as_deref(), last.stable, cut.stable)
    }

    /// Notes a collection. `row_entries_written` as it was before the collection looked at the first fact; `changed` if what it dropped
    /// or stripped is worth another one.
    pub(crate) fn note(
        &mut self,
        cut: GcSafePoint,
        schema: Option<Arc<TableSchema>>,
        row_entries_written: u64,
        leftovers: Leftovers,
        changed: bool,
    ) {
        *self = LastCollection::Done(Box::new(Collected {
            row_entries_written,
            schema,
            stable: cut.stable,
            now_micros: cut.now_micros,
            leftovers,
            changed,
        }));
    }

    /// A collection failed half-way: the next one is due.
    pub(crate) fn forget(&mut self) {
        *self = LastCollection::Failed;
    }
}

/// A cell makes at most one other garbage, a tombstone any number: it weighs more than a tablet has facts.
const TOMBSTONE_WEIGHT: u64 = 1 << 32;

/// What a commit adds to the count of facts written.
pub(crate) fn weight(row_entries: usize, tombstones: u64) -> u64 {
    row_entries as u64 + tombstones * TOMBSTONE_WEIGHT
}

/// True if a cut that moved so far passed the end of an era without a version limit: only then is known what that era
/// leaves to the next one.
fn ends_an_era(schema: Option<&TableSchema>, from: CommitTs, to: CommitTs) -> bool {
    let families = schema.map_or(&[][..], |schema| &schema.families);
    families.iter().any(|family| {
        let eras = 0..family.previous_limits.len();
        eras.filter(|era| family.era_limit(*era).is_none())
            .any(|era| (from.hlc..to.hlc).contains(&family.era_until(era).saturating_sub(1)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilySettings, RegionId};

    fn commit_ts(hlc: u64) -> CommitTs {
        CommitTs {
            epoch: 0,
            hlc,
            region: RegionId(1),
        }
    }

    fn cut(hlc: u64, now_micros: i64) -> GcSafePoint {
        GcSafePoint {
            stable: commit_ts(hlc),
            now_micros,
        }
    }

    fn schema() -> Arc<TableSchema> {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings::new("f", 0));
        Arc::new(schema)
    }

    /// Asks for a tablet on that many bytes of disk.
    fn asked(cut: GcSafePoint, schema: &Arc<TableSchema>, row_entries_written: u64, disk_bytes: u64) -> Wanted<'_> {
        Wanted {
            cut,
            schema: Some(schema),
            row_entries_written,
            disk_bytes,
            range_tombstones: 0,
            remembered: None,
        }
    }

    #[test]
    fn only_what_can_drop_something_is_due() {
        let schema = schema();
        let mut last = LastCollection::default();
        assert!(last.is_due(asked(cut(0, 0), &schema, 0, 0)), "nothing is known yet");
        let leftovers = Leftovers {
            first_tombstone: Some(commit_ts(50)),
            first_expiry_micros: Some(900),
            ..Leftovers::default()
        };
        last.note(cut(40, 100), Some(schema.clone()), 7, leftovers, false);
        assert!(!last.is_due(asked(cut(40, 100), &schema, 7, 0)));
        assert!(
            !last.is_due(asked(cut(49, 899), &schema, 7, 0)),
            "time and cut moved, past nothing"
        );
        assert!(!last.is_due(asked(cut(0, 100), &schema, 7, 0)), "a cut that fell back");
        assert!(last.is_due(asked(cut(50, 100), &schema, 7, 0)), "the tombstone may go");
        assert!(last.is_due(asked(cut(40, 900), &schema, 7, 0)), "a cell expired");
        assert!(last.is_due(asked(cut(40, 100), &schema, 8, 0)), "a fact came");
        let mut other = (*schema).clone();
        other.revision += 1;
        assert!(
            last.is_due(asked(cut(40, 100), &Arc::new(other), 7, 0)),
            "another schema"
        );
        last.note(cut(40, 100), Some(schema.clone()), 7, Leftovers::default(), true);
        assert!(
            last.is_due(asked(cut(40, 100), &schema, 7, 0)),
            "what it deleted is still in files"
        );
        last.note(cut(40, 100), Some(schema.clone()), 7, Leftovers::default(), false);
        last.forget();
        assert!(last.is_due(asked(cut(40, 100), &schema, 7, 0)));
    }

    #[test]
    fn a_large_tablet_is_not_rewritten_for_a_few_cells() {
        const ROW_ENTRIES: usize = 1 << 30;
        let schema = schema();
        let leftovers = Leftovers {
            row_entries: ROW_ENTRIES as u64,
            ..Leftovers::default()
        };
        let mut last = LastCollection::default();
        last.note(cut(40, 100), Some(schema.clone()), 7, leftovers, false);
        let later = |waited| cut(40, 100 + waited);
        let is_due = |row_entries, tombstones, waited| {
            last.is_due(asked(
                later(waited),
                &schema,
                7 + weight(row_entries, tombstones),
                u64::MAX,
            ))
        };
        assert!(!is_due(ROW_ENTRIES / 16 - 1, 0, 0));
        assert!(is_due(ROW_ENTRIES / 16, 0, 0), "a sixteenth may be garbage");
        assert!(!is_due(1, 1, PATIENCE_MICROS - 1), "a delete an hour");
        assert!(is_due(1, 1, PATIENCE_MICROS), "something was deleted a day ago");
        assert!(!leftovers.is_much(1_000), "nor for what the last collection changed");
        let deleted = asked(later(0), &schema, 7 + weight(0, 1), u64::MAX);
        let many = limits::RANGE_TOMBSTONES_MANY + 1;
        assert!(
            last.is_due(Wanted {
                range_tombstones: many,
                ..deleted
            }),
            "soon no more are taken"
        );
        last.note(cut(40, 100), Some(schema.clone()), 7, leftovers, true);
        assert!(
            !last.is_due(asked(later(0), &schema, 7, u64::MAX)),
            "it rewrote everything just now"
        );
        assert!(last.is_due(asked(later(PATIENCE_MICROS), &schema, 7, u64::MAX)));
    }

    /// A node that starts would else rewrite all that it has within the hour, and with a rolling upgrade so would all nodes.
    #[test]
    fn a_large_tablet_is_not_rewritten_because_it_was_opened() {
        let schema = schema();
        let last = LastCollection::default();
        let remembered = Remembered {
            now_micros: 100,
            revision: schema.revision,
        };
        assert_eq!(Remembered::decode(&remembered.encode()), Some(remembered));
        let opened = |waited, disk_bytes| Wanted {
            remembered: Some(remembered),
            ..asked(cut(40, 100 + waited), &schema, 0, disk_bytes)
        };
        assert!(!last.is_due(opened(PATIENCE_MICROS - 1, SMALL_BYTES)));
        assert!(
            last.is_due(opened(PATIENCE_MICROS, SMALL_BYTES)),
            "a day later, however often it was opened"
        );
        assert!(last.is_due(opened(0, SMALL_BYTES - 1)), "a small one");
        let mut other = (*schema).clone();
        other.revision += 1;
        let other = Arc::new(other);
        let altered = Wanted {
            schema: Some(&other),
            ..opened(0, SMALL_BYTES)
        };
        assert!(last.is_due(altered), "another schema");
        assert!(
            last.is_due(asked(cut(40, 100), &schema, 0, SMALL_BYTES)),
            "never collected"
        );
    }

    #[test]
    fn a_few_short_lived_cells_do_not_rewrite_a_large_tablet() {
        const HOUR: i64 = 3_600_000_000;
        const DAY: i64 = 24 * HOUR;
        const ROW_ENTRIES: i64 = 1 << 20;
        let family = |name, ttl| {
            let mut family = FamilySettings::new(name, 0);
            family.ttl_micros = Some(ttl);
            family
        };
        let (readings, alarms) = (family("m", 30 * DAY), family("alarms", HOUR / 60));
        let mut leftovers = Leftovers {
            row_entries: ROW_ENTRIES as u64,
            ..Leftovers::default()
        };
        (1..ROW_ENTRIES).for_each(|n| leftovers.cell(&readings, -(n * 30 * DAY / ROW_ENTRIES), 0));
        (0..ROW_ENTRIES / 100).for_each(|_| leftovers.cell(&alarms, 0, 0));
        let schema = schema();
        let mut last = LastCollection::default();
        last.note(cut(40, 0), Some(schema.clone()), 7, leftovers, false);
        let is_due = |now| last.is_due(asked(cut(40, now), &schema, 7, 0));
        assert!(!is_due(2 * HOUR), "one cell of a hundred expired");
        assert!(is_due(4 * DAY), "more than a sixteenth did");
    }

    #[test]
    fn expired_cells_wait_for_a_part_of_their_time_to_live() {
        const TTL: i64 = 16_000_000_000;
        let mut family = FamilySettings::new("f", 0);
        family.ttl_micros = Some(TTL);
        let due_at = |timestamp, now_micros| {
            let mut leftovers = Leftovers::default();
            leftovers.cell(&family, timestamp, now_micros);
            leftovers.first_expiry_micros.unwrap()
        };
        let expires_at = due_at(0, 0);
        assert!(expires_at >= TTL, "not before it is expired");
        assert_eq!(due_at(0, expires_at - 1), expires_at - 1 + TTL / 16);
    }

    #[test]
    fn the_end_of_an_era_without_a_limit_is_due_once_the_cut_passes_it() {
        let mut limited = (*schema()).clone();
        limited.families[0].set_max_versions(Some(2), 60);
        let limited = Arc::new(limited);
        let mut last = LastCollection::default();
        last.note(cut(40, 0), Some(limited.clone()), 0, Leftovers::default(), false);
        assert!(!last.is_due(asked(cut(59, 0), &limited, 0, 0)));
        assert!(last.is_due(asked(cut(60, 0), &limited, 0, 0)));
        last.note(cut(60, 0), Some(limited.clone()), 0, Leftovers::default(), false);
        assert!(!last.is_due(asked(cut(99, 0), &limited, 0, 0)));
    }
}
