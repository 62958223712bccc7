//! [`TimeSpans`]: a small superset of the timestamps that a slice of the head holds.

use tidemark_base::TimestampRange;
use tidemark_base::codec::{Malformed, Reader};

/// Beyond this, the two closest spans are joined. Late data from a few devices then does not cover the time between.
const SPANS_MAX: usize = 32;

/// Disjoint ranges of timestamps, in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TimeSpans(Vec<TimestampRange>);

impl TimeSpans {
    pub(crate) fn add(&mut self, added: TimestampRange) {
        let first = self.0.partition_point(|span| span.to < added.from.saturating_sub(1));
        if (self.0.get(first)).is_some_and(|span| span.from <= added.from && added.to <= span.to) {
            return;
        }
        let end = self.0.partition_point(|span| span.from <= added.to.saturating_add(1));
        let joined = self.0.drain(first..end).fold(added, TimestampRange::hull);
        self.0.insert(first, joined);
        let gap = |at: &usize| self.0[*at].from.abs_diff(self.0[at - 1].to);
        if self.0.len() > SPANS_MAX
            && let Some(at) = (1..self.0.len()).min_by_key(gap)
        {
            self.0[at - 1].to = self.0.remove(at).to;
        }
    }

    pub(crate) fn overlaps(&self, times: TimestampRange) -> bool {
        self.0.iter().any(|span| span.from <= times.to && times.from <= span.to)
    }

    /// The greatest timestamp.
    pub(crate) fn last(&self) -> Option<i64> {
        self.0.last().map(|span| span.to)
    }

    /// `(from i64 | to i64)*`
    pub(crate) fn encode(&self) -> Vec<u8> {
        let bounds = self.0.iter().flat_map(|span| [span.from, span.to]);
        bounds.flat_map(i64::to_le_bytes).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<TimeSpans, Malformed> {
        let (mut r, mut spans) = (Reader::new(bytes), TimeSpans::default());
        while !r.is_empty() {
            let (from, to) = (r.i64()?, r.i64()?);
            if from > to {
                return Err(Malformed("an empty time span"));
            }
            spans.add(TimestampRange { from, to });
        }
        Ok(spans)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn spans_cover_what_was_added_and_little_else(
            added in prop::collection::vec((prop_oneof![-500..500i64, any::<i64>()], 0..10i64), 0..80),
        ) {
            let range = |&(from, length): &(i64, i64)| TimestampRange { from, to: from.saturating_add(length) };
            let mut spans = TimeSpans::default();
            added.iter().map(range).for_each(|range| spans.add(range));
            prop_assert!(spans.0.len() <= SPANS_MAX);
            prop_assert_eq!(&TimeSpans::decode(&spans.encode()).unwrap(), &spans);
            for timestamp in (-510..510).chain(added.iter().map(|(from, _)| *from)) {
                let is_added = added.iter().any(|added| range(added).contains(timestamp));
                let overlaps = spans.overlaps(TimestampRange::one(timestamp));
                prop_assert!(overlaps == is_added || overlaps && added.len() > SPANS_MAX);
            }
        }
    }
}
