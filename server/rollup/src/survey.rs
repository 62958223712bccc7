//! The totals of each bucket and column across all rows. The source's usually come from its summaries (ADR 84), so they
//! cost a small part of computing the buckets.
//!
//! Equal totals do not prove equal groups: one site may have lost what another has gained. So a bucket that has
//! received writes is computed again, whatever its totals (INV-172).

use crate::job::Job;
use bytes::Bytes;
use rangemap::RangeSet;
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_base::Result;
use tidemark_base::aggregate::{Number, Sample, SampleValue, Stats};
use tidemark_base::rollup::{COLUMN_BYTES_MAX, SUFFIXES};
use tidemark_proto::v1;

/// A survey ends with the bucket in which its totals reach this size.
const BYTES_MAX: usize = 8 << 20;
const TOTALS_BYTES: usize = 128;
/// What rounding may add to a sum, relative to the number of values times the greatest magnitude.
const SUM_TOLERANCE: f64 = 1e-14;
/// One value such as 3.4e38, a common mark of a failed sensor, drowns every other in a sum. If a value of this
/// magnitude makes the tolerance exceed this resolution, the bucket is taken to have changed.
const NONSENSE_MIN: f64 = 1e8;
const RESOLUTION: f64 = 1e-3;

/// The count, sum, minimum and maximum. A column of strings has only the first.
pub(crate) type Totals = [Option<f64>; 4];
/// The totals and then the first and the last value, in the order of [`SUFFIXES`].
pub(crate) type Statistics = [Option<f64>; SUFFIXES.len()];

fn totals(column: &[u8], stats: &Stats) -> Totals {
    if stats.count == 0 || column.len() > COLUMN_BYTES_MAX {
        return Totals::default();
    }
    let [sum, min, max] = [stats.sum.map(|sum| sum.value()), stats.min, stats.max].map(|it| it.map(Number::to_f64));
    [Some(stats.count as f64), sum, min, max]
}

/// What a rollup stores of a column's statistics.
pub(crate) fn statistics(column: &[u8], stats: &Stats, with_first_and_last: bool) -> Statistics {
    let [count, sum, min, max] = totals(column, stats);
    let number = |sample: &Option<Sample>| match sample.as_ref()?.value {
        SampleValue::Number(number) if with_first_and_last && count.is_some() => Some(number.to_f64()),
        _ => None,
    };
    [count, sum, min, max, number(&stats.first), number(&stats.last)]
}

/// The source's column and the position in [`SUFFIXES`] of a rollup's column.
pub(crate) fn split_suffix(qualifier: &[u8]) -> Option<(&[u8], usize)> {
    let mut suffixes = SUFFIXES.iter().enumerate();
    suffixes.find_map(|(at, suffix)| Some((qualifier.strip_suffix(suffix.as_bytes())?, at)))
}

#[derive(Debug, Default)]
struct Bucket {
    cells: u64,
    columns: BTreeMap<Bytes, Totals>,
    /// The bucket's columns did not fit into the survey's memory limit.
    is_truncated: bool,
}

/// The buckets that have cells, from the start of a range to `until`.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    buckets: BTreeMap<i64, Bucket>,
    pub(crate) until: i64,
}

/// A bucket that the source or the rollup has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Compared {
    pub(crate) times: Range<i64>,
    /// The cells of the source.
    pub(crate) cells: u64,
    /// About how many of them the rollup has wrong; `None` if the totals cannot tell.
    pub(crate) difference: Option<u64>,
    /// The rollup counts more readings in some column than the source has.
    pub(crate) is_purged: bool,
    /// In some column, the source has more readings than the rollup counts, or a value beyond the rollup's extremes of
    /// a bucket that is purged.
    pub(crate) has_gained: bool,
}

impl Survey {
    pub(crate) async fn of_source(job: &Job, times: &Range<i64>) -> Result<Survey> {
        let add = |bucket: &mut Bucket, column: Bytes, stats: &Stats| {
            let totals = totals(&column, stats);
            if totals != Totals::default() {
                bucket.columns.insert(column, totals);
            }
        };
        Survey::read(job, job.source_request(times), times.end, add).await
    }

    async fn of_rollup(job: &Job, times: &Range<i64>) -> Result<Survey> {
        let add = |bucket: &mut Bucket, qualifier: Bytes, stats: &Stats| {
            let sum = stats.sum.map(|sum| sum.value());
            let totals = [sum, sum, stats.min, stats.max];
            if let Some((column, at)) = split_suffix(&qualifier)
                && let Some(total) = totals.get(at)
            {
                bucket.columns.entry(qualifier.slice_ref(column)).or_default()[at] = total.map(Number::to_f64);
            }
        };
        Survey::read(job, job.rollup_request(times), times.end, add).await
    }

    async fn read(
        job: &Job,
        request: v1::AggregateRequest,
        until: i64,
        add: impl Fn(&mut Bucket, Bytes, &Stats),
    ) -> Result<Survey> {
        let (mut buckets, mut bytes) = (BTreeMap::<i64, Bucket>::new(), 0);
        let (mut stream, mut groups) = (job.aggregate(request).await?, Vec::new());
        while stream.next(&mut groups).await? {
            for (key, stats) in groups.drain(..) {
                if bytes > BYTES_MAX && !buckets.contains_key(&key.bucket) {
                    let until = key.bucket;
                    return Ok(Survey { buckets, until });
                }
                let bucket = buckets.entry(key.bucket).or_default();
                bucket.cells += stats.count;
                bytes += TOTALS_BYTES + key.qualifier.len();
                bucket.is_truncated = bytes > 2 * BYTES_MAX;
                if !bucket.is_truncated {
                    add(bucket, key.qualifier, &stats);
                }
            }
        }
        Ok(Survey { buckets, until })
    }

    /// The start and the number of cells of each bucket.
    pub(crate) fn sizes(&self) -> BTreeMap<i64, u64> {
        self.buckets.iter().map(|(start, it)| (*start, it.cells)).collect()
    }
}

/// Compares the rollup with its source from the start of `times`, and also returns how far it got.
pub(crate) async fn compare(job: &Job, times: &Range<i64>) -> Result<(Vec<Compared>, i64)> {
    // The rollup has several columns for each of the source's, so its survey ends first.
    let mut stored = Survey::of_rollup(job, times).await?;
    let mut source = Survey::of_source(job, &(times.start..stored.until)).await?;
    for (start, _) in stored.buckets.range(..source.until) {
        source.buckets.entry(*start).or_default();
    }
    let compared = source.buckets.into_iter().map(|(start, bucket)| {
        let stored = stored.buckets.remove(&start).unwrap_or_default();
        let count = |name| bucket.columns.get(name).and_then(|totals| totals[0]);
        let has_gained = |(name, totals): (&Bytes, &Totals)| {
            let [count, _, min, max] = *totals;
            let [stored_count, _, stored_min, stored_max] = stored.columns.get(name).copied().unwrap_or_default();
            let has_new_extreme = min.is_some() && (min < stored_min || max > stored_max);
            count > stored_count || (count < stored_count && has_new_extreme)
        };
        Compared {
            times: start..job.bucket_end(start),
            cells: bucket.cells,
            difference: difference(&bucket, &stored),
            is_purged: stored.columns.iter().any(|(name, totals)| totals[0] > count(name)),
            has_gained: bucket.columns.iter().any(has_gained),
        }
    });
    Ok((compared.collect(), source.until))
}

/// The buckets that count readings which the source lacks.
pub(crate) async fn purged(job: &Job, mut times: Range<i64>) -> Result<RangeSet<i64>> {
    let mut found = RangeSet::new();
    // A backfill has no buckets, and need not read the source again.
    while !times.is_empty() && !Survey::of_rollup(job, &times).await?.buckets.is_empty() {
        let (buckets, until) = compare(job, &times).await?;
        found.extend(buckets.into_iter().filter(|it| it.is_purged).map(|it| it.times));
        times.start = until;
    }
    Ok(found)
}

/// True if a group's `new` statistics can be those of its `stored` readings and of any further ones.
pub(crate) fn has_only_gained(stored: &Statistics, new: &Statistics) -> bool {
    let [count, sum, min, max, ..] = *stored;
    let [new_count, new_sum, new_min, new_max, ..] = *new;
    if new_count == count {
        return agree([new_count, new_sum, new_min, new_max], [count, sum, min, max]);
    }
    let has_min = min.is_none_or(|min| new_min.is_some_and(|new| new <= min));
    new_count > count && has_min && new_max >= max
}

fn difference(source: &Bucket, stored: &Bucket) -> Option<u64> {
    if source.is_truncated || stored.is_truncated {
        return None;
    }
    let only_stored = stored.columns.keys().filter(|name| !source.columns.contains_key(*name));
    let of_column = |name| {
        let [wanted, found] = [source, stored].map(|bucket| bucket.columns.get(name).copied().unwrap_or_default());
        let missing = (wanted[0].unwrap_or(0.0) - found[0].unwrap_or(0.0)).abs() as u64;
        if agree(wanted, found) { 0 } else { missing.max(1) }
    };
    let names = source.columns.keys().chain(only_stored);
    let cells = names.map(of_column).fold(0, u64::saturating_add);
    let hides_changes = |totals: &Totals| magnitude(totals) > NONSENSE_MIN && tolerance(totals) > RESOLUTION;
    (cells > 0 || !source.columns.values().any(hides_changes)).then_some(cells)
}

fn magnitude([_, _, min, max]: &Totals) -> f64 {
    [min, max].into_iter().flatten().map(|it| it.abs()).fold(0.0, f64::max)
}

fn tolerance(totals: &Totals) -> f64 {
    totals[0].unwrap_or(0.0) * magnitude(totals) * SUM_TOLERANCE
}

fn agree(wanted @ [count, sum, min, max]: Totals, stored: Totals) -> bool {
    let tolerance = tolerance(&wanted);
    let sums_agree = match (sum, stored[1]) {
        // A sum with an infinity depends on the order.
        _ if tolerance.is_infinite() => true,
        (Some(sum), Some(stored)) => (sum - stored).abs() <= tolerance,
        (sum, stored) => sum == stored,
    };
    sums_agree && [count, min, max] == [stored[0], stored[2], stored[3]]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(totals: [f64; 4]) -> Bucket {
        Bucket {
            columns: BTreeMap::from([(Bytes::from("t"), totals.map(Some))]),
            ..Bucket::default()
        }
    }

    #[test]
    fn a_small_correction_among_a_fleets_readings_is_a_difference_and_rounding_is_not() {
        let fleet = bucket([1.2e8, 2.6e9, -40.0, 125.0]);
        assert_eq!(
            difference(&fleet, &bucket([1.2e8, 2.6e9 + 1e-6, -40.0, 125.0])),
            Some(0)
        );
        assert_eq!(
            difference(&fleet, &bucket([1.2e8, 2.6e9 + 0.01, -40.0, 125.0])),
            Some(1)
        );
        assert_eq!(difference(&fleet, &bucket([1.2e8 - 7.0, 2.6e9, -40.0, 125.0])), Some(7));
        assert_eq!(difference(&Bucket::default(), &fleet), Some(120_000_000));
    }

    /// INV-166
    #[test]
    fn a_group_has_only_gained_if_it_keeps_its_count_and_its_extremes() {
        let of = |[count, sum, min, max]: [f64; 4]| [Some(count), Some(sum), Some(min), Some(max), None, None];
        let stored = of([2.0, 4.0, 1.0, 3.0]);
        for gained in [[2.0, 4.0, 1.0, 3.0], [3.0, -5.0, -9.0, 3.0]] {
            assert!(has_only_gained(&stored, &of(gained)));
            assert!(has_only_gained(&Statistics::default(), &of(gained)));
        }
        for other in [
            [1.0, 3.0, 3.0, 3.0],
            [2.0, 5.0, 1.0, 4.0],
            [3.0, 8.0, 2.0, 3.0],
            [3.0, 4.0, 1.0, 2.0],
        ] {
            assert!(!has_only_gained(&stored, &of(other)), "{other:?}");
        }
    }

    #[test]
    fn a_huge_value_makes_equal_totals_prove_nothing() {
        let (low, high) = (f64::NEG_INFINITY, f64::INFINITY);
        for totals in [[3.0, f64::NAN, low, high], [3.0, 3.4e38, 1.0, 3.4e38]] {
            assert_eq!(difference(&bucket(totals), &bucket(totals)), None);
        }
    }
}
