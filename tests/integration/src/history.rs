//! Last-writer-wins checker: determines which of several writes to a cell may have won (O5, O6).
//!
//! Clients cannot see commit timestamps, so the checker uses real time. Both regions share this machine's clock, so a
//! write that starts after another was acknowledged has the greater commit timestamp (R2), in either region.
//! Overlapping writes may win in either order; the digests then check that the regions agree.
//!
//! ```text
//! time   ──────────────────────────────>
//! w1     |-----|                             w1 ended before w3 began: w1 cannot win
//! w2         |---------|                     w2 and w3 overlap: either may have won
//! w3               |-----|
//! ```

use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A write's effect on one coordinate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Stores this value.
    Put(Bytes),
    /// Deletes the cell.
    Delete,
}

#[derive(Clone, Debug)]
struct Write {
    began: Instant,
    /// When the write was acknowledged, or `None` if its outcome is unknown.
    ended: Option<Instant>,
    effect: Effect,
}

/// Writes by coordinate.
#[derive(Clone, Debug)]
pub struct History<K> {
    writes: BTreeMap<K, Vec<Write>>,
    margin: Duration,
}

impl<K: Ord + Clone> History<K> {
    /// Writes closer together than `margin` count as overlapping, because commit timestamps have millisecond
    /// resolution.
    pub fn new(margin: Duration) -> History<K> {
        History {
            writes: BTreeMap::new(),
            margin,
        }
    }

    /// Records a write. `ended` is the time of its acknowledgement, or `None` if its outcome is unknown.
    pub fn record(&mut self, coordinate: K, began: Instant, ended: Option<Instant>, effect: Effect) {
        self.writes
            .entry(coordinate)
            .or_default()
            .push(Write { began, ended, effect });
    }

    /// Adds the writes of `other`.
    pub fn merge(&mut self, other: History<K>) {
        for (coordinate, writes) in other.writes {
            self.writes.entry(coordinate).or_default().extend(writes);
        }
    }

    /// Coordinates that were written.
    pub fn coordinates(&self) -> impl Iterator<Item = &K> {
        self.writes.keys()
    }

    /// Whether `actual` is a legal final value of the coordinate. `None` means that the cell is absent.
    pub fn allows(&self, coordinate: &K, actual: Option<&Bytes>) -> bool {
        let Some(writes) = self.writes.get(coordinate) else {
            return actual.is_none();
        };
        let acknowledged = writes.iter().filter(|w| w.ended.is_some());
        let Some(last_start) = acknowledged.map(|w| w.began).max() else {
            return actual.is_none()
                || writes
                    .iter()
                    .any(|w| matches!(&w.effect, Effect::Put(value) if Some(value) == actual));
        };
        let may_win = writes
            .iter()
            .filter(|w| w.ended.is_none_or(|ended| ended + self.margin >= last_start));
        let mut effects = may_win.map(|w| &w.effect);
        effects.any(|effect| match (effect, actual) {
            (Effect::Put(value), Some(actual)) => value == actual,
            (Effect::Delete, None) => true,
            _ => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_superseded_write_cannot_win() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let mut history = History::new(Duration::from_millis(2));
        let put = |v: &'static [u8]| Effect::Put(Bytes::from_static(v));
        history.record("c", at(0), Some(at(10)), put(b"1"));
        history.record("c", at(5), Some(at(30)), put(b"2"));
        history.record("c", at(20), Some(at(40)), Effect::Delete);
        let allows = |actual: Option<&'static [u8]>| history.allows(&"c", actual.map(Bytes::from_static).as_ref());
        assert!(!allows(Some(b"1")), "it ended before the last one began");
        assert!(allows(Some(b"2")) && allows(None), "these two overlap");
        assert!(!allows(Some(b"3")), "it was never written");
        assert!(history.allows(&"never", None) && !history.allows(&"never", Some(&Bytes::new())));
    }

    #[test]
    fn commit_timestamps_within_the_margin_may_be_in_either_order() {
        let zero = Instant::now();
        let mut history = History::new(Duration::from_millis(2));
        let ms = Duration::from_millis(1);
        history.record(1, zero, Some(zero + ms), Effect::Put(Bytes::from_static(b"1")));
        history.record(1, zero + 2 * ms, Some(zero + 3 * ms), Effect::Delete);
        assert!(history.allows(&1, Some(&Bytes::from_static(b"1"))) && history.allows(&1, None));
    }

    #[test]
    fn a_write_with_an_unknown_outcome_may_have_won_and_supersedes_nothing() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let mut history = History::new(Duration::ZERO);
        let one = Bytes::from_static(b"1");
        history.record("c", at(20), None, Effect::Delete);
        assert!(history.allows(&"c", None) && !history.allows(&"c", Some(&one)));
        history.record("c", at(0), Some(at(10)), Effect::Put(one.clone()));
        assert!(history.allows(&"c", None) && history.allows(&"c", Some(&one)));
    }
}
