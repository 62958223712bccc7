//! Normalisation of row mutations (R5): resolves conflicts between mutations that will share a commit timestamp.
//!
//! A later put replaces an earlier put at the same coordinate, and a later delete removes the earlier puts that it
//! covers. The remaining entries need no order among themselves. A put that survives next to a delete came after it,
//! and stays visible because a tombstone hides only strictly smaller commit timestamps (R4).
//!
//! The leader also fills in server-assigned timestamps here, before it proposes the batch.

use crate::batch::{BatchBuilder, MutationRef, PackedBatch, RowRef, SERVER_TIMESTAMP};
use crate::error::Result;
use crate::ids::FamilyId;
use crate::range::{RowRange, TimestampRange};
use crate::row_entry::Scope;
use std::collections::BTreeMap;

/// Returns the batch in normal form, with server-assigned timestamps and ends of deletes set from `now_micros`.
///
/// A batch that is already normal, the usual case, is returned without copying. The check is free if parsing found only
/// ascending puts, and takes one pass over the rows otherwise.
pub fn normalize(batch: &PackedBatch, now_micros: i64) -> Result<PackedBatch> {
    if !batch.has_server_timestamps() && (batch.is_ascending_puts() || batch.rows().all(|row| is_normal(&row))) {
        return Ok(batch.clone());
    }
    let mut builder = BatchBuilder::new();
    for row in batch.rows() {
        match row {
            RowRef::Mutation { row, mutations } => {
                builder.begin_row(row)?;
                for mutation in normal_form(mutations, now_micros) {
                    builder.push(mutation)?;
                }
                builder.end_row()?;
            }
            RowRef::RangeDelete { start, end, timestamps } => {
                let range = RowRange {
                    start: start.to_vec().into(),
                    end: end.map(|e| e.to_vec().into()),
                };
                builder.push_range_delete(&range, timestamps)?;
            }
        }
    }
    // A batch has at least one row, and normalising never drops a row's last mutation.
    Ok(builder.finish().unwrap_or_else(|| batch.clone()))
}

/// True if the row needs no change: no put precedes a delete, and no two puts share a coordinate.
///
/// Puts in strictly ascending (family, qualifier, timestamp) order, as the client's writer builds them, are known to be
/// distinct without a hash set.
fn is_normal(row: &RowRef<'_>) -> bool {
    let RowRef::Mutation { mutations, .. } = row else {
        return true;
    };
    let mut last: Option<(FamilyId, &[u8], i64)> = None;
    let mut ascending = true;
    for mutation in mutations.clone() {
        match mutation {
            MutationRef::Put {
                family,
                qualifier,
                timestamp,
                ..
            } => {
                let at = (family, qualifier, timestamp);
                ascending &= last.is_none_or(|l| l < at);
                last = Some(at);
            }
            MutationRef::Delete { .. } if last.is_some() => return false,
            MutationRef::Delete { .. } => {}
        }
    }
    ascending || {
        // Many clients list their columns in a fixed but unsorted order, so this runs for each of their rows.
        let mut seen = hashbrown::HashSet::with_capacity(TYPICAL_PUTS);
        mutations.clone().all(|m| match m {
            MutationRef::Put {
                family,
                qualifier,
                timestamp,
                ..
            } => seen.insert((family, qualifier, timestamp)),
            MutationRef::Delete { .. } => true,
        })
    }
}

/// The puts of a row for which [`is_normal`] reserves capacity.
const TYPICAL_PUTS: usize = 28;

/// Goes backwards, so that each put is compared with what follows it in logarithmic time. A row may have 50,000 puts
/// and as many deletes.
fn normal_form<'a>(mutations: impl Iterator<Item = MutationRef<'a>>, now_micros: i64) -> Vec<MutationRef<'a>> {
    let mut out: Vec<MutationRef<'a>> = mutations.collect();
    let mut later_puts = hashbrown::HashSet::with_capacity(TYPICAL_PUTS);
    let mut later_deletes = RowDeletes::default();
    out.reverse();
    out.retain_mut(|mutation| match mutation {
        MutationRef::Put {
            family,
            qualifier,
            timestamp,
            ..
        } => {
            if *timestamp == SERVER_TIMESTAMP {
                *timestamp = now_micros;
            }
            later_puts.insert((*family, *qualifier, *timestamp))
                && later_deletes.start_of_cover(*family, qualifier, *timestamp).is_none()
        }
        MutationRef::Delete { scope, timestamps } => {
            *timestamps = timestamps.resolve(now_micros);
            later_deletes.add(*scope, *timestamps);
            true
        }
    });
    out.reverse();
    out
}

/// The family and qualifier that a delete is restricted to.
type ScopeKey<'a> = (Option<FamilyId>, Option<&'a [u8]>);

/// The deletes of one row mutation: for each scope, disjoint timestamp ranges as a map from first to last.
#[derive(Debug, Default)]
pub struct RowDeletes<'a>(BTreeMap<ScopeKey<'a>, BTreeMap<i64, i64>>);

impl<'a> RowDeletes<'a> {
    /// Adds a delete, and merges it with those of its scope that it overlaps.
    pub fn add(&mut self, scope: Scope<'a>, TimestampRange { mut from, mut to }: TimestampRange) {
        let key = match scope {
            Scope::Column { family, qualifier } => (Some(family), Some(qualifier)),
            Scope::Family { family } => (Some(family), None),
            Scope::Row | Scope::RowRange { .. } => (None, None),
        };
        let ranges = self.0.entry(key).or_default();
        while let Some((&first, &last)) = ranges.range(..=to).next_back().filter(|(_, last)| **last >= from) {
            ranges.remove(&first);
            (from, to) = (from.min(first), to.max(last));
        }
        ranges.insert(from, to);
    }

    /// The least start of a deleted range that covers the cell, if there is one.
    pub fn start_of_cover(&self, family: FamilyId, qualifier: &[u8], timestamp: i64) -> Option<i64> {
        let scopes = [(None, None), (Some(family), None), (Some(family), Some(qualifier))];
        let covering = scopes.iter().filter_map(|scope| {
            let (first, last) = self.0.get(scope)?.range(..=timestamp).next_back()?;
            (*last >= timestamp).then_some(*first)
        });
        covering.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit_ts::CommitTs;
    use crate::limits;
    use crate::row_entry::TombstoneRef;
    use proptest::prelude::*;

    const F: FamilyId = FamilyId(0x8000_0001);

    fn build(mutations: &[MutationRef<'_>]) -> PackedBatch {
        let mut b = BatchBuilder::new();
        b.begin_row(b"r").unwrap();
        mutations.iter().for_each(|m| b.push(*m).unwrap());
        b.end_row().unwrap();
        b.finish().unwrap()
    }

    fn put(qualifier: &'static [u8], timestamp: i64, value: &'static [u8]) -> MutationRef<'static> {
        MutationRef::Put {
            family: F,
            qualifier,
            timestamp,
            value,
        }
    }

    fn list(batch: &PackedBatch) -> Vec<MutationRef<'_>> {
        match batch.rows().next().unwrap() {
            RowRef::Mutation { mutations, .. } => mutations.collect(),
            RowRef::RangeDelete { .. } => vec![],
        }
    }

    #[test]
    fn a_normal_batch_passes_unchanged() {
        let batch = build(&[put(b"a", 1, b"x"), put(b"b", 1, b"y")]);
        assert_eq!(normalize(&batch, 9).unwrap().bytes().as_ptr(), batch.bytes().as_ptr());
        let unsorted = build(&[put(b"b", 1, b"x"), put(b"a", 1, b"y")]);
        assert_eq!(
            normalize(&unsorted, 9).unwrap().bytes().as_ptr(),
            unsorted.bytes().as_ptr()
        );
    }

    #[test]
    fn later_puts_replace_and_later_deletes_remove() {
        let delete = MutationRef::Delete {
            scope: Scope::Column {
                family: F,
                qualifier: b"a",
            },
            timestamps: TimestampRange::ALL,
        };
        let batch = build(&[
            put(b"a", 1, b"x"),
            put(b"b", 1, b"1"),
            delete,
            put(b"a", 1, b"z"),
            put(b"b", 1, b"2"),
        ]);
        let normal = normalize(&batch, 9).unwrap();
        assert_eq!(list(&normal), vec![delete, put(b"a", 1, b"z"), put(b"b", 1, b"2")]);
    }

    #[test]
    fn server_timestamps_are_assigned_and_then_collide_like_any_other() {
        let batch = build(&[put(b"a", SERVER_TIMESTAMP, b"x"), put(b"a", 9, b"y")]);
        assert_eq!(list(&normalize(&batch, 9).unwrap()), vec![put(b"a", 9, b"y")]);
    }

    /// INV-111.
    #[test]
    fn a_delete_through_the_servers_time_ends_with_its_millisecond() {
        let delete = |timestamps| MutationRef::Delete {
            scope: Scope::Row,
            timestamps,
        };
        let through = delete(TimestampRange::THROUGH_SERVER_TIME);
        let resolved = delete(TimestampRange { from: -1, to: 7_999 });
        let built = build(&[
            put(b"a", 7_999, b"x"),
            put(b"b", 8_000, b"y"),
            through,
            put(b"c", 5, b"z"),
        ]);
        let parsed = PackedBatch::parse(built.bytes().clone()).unwrap();
        for batch in [parsed.subset(|_| true).unwrap(), parsed, built] {
            assert!(batch.has_server_timestamps());
            let normal = normalize(&batch, 7_123).unwrap();
            assert_eq!(list(&normal), [put(b"b", 8_000, b"y"), resolved, put(b"c", 5, b"z")]);
            assert!(!normal.has_server_timestamps());
        }
        let of_rows = BatchBuilder::new().push_range_delete(&RowRange::all(), TimestampRange::THROUGH_SERVER_TIME);
        assert!(of_rows.is_err() && TimestampRange::for_read(Some(0), Some(-1)).is_err());
    }

    /// Each delete visits only its own column. Visiting every earlier put would take 1.25 billion comparisons here.
    #[test]
    fn replacing_fifty_thousand_columns_is_not_quadratic() {
        let columns = limits::ROW_MUTATIONS_MAX as u32 / 2;
        let qualifiers: Vec<[u8; 4]> = (0..columns).map(u32::to_be_bytes).collect();
        let mutations = qualifiers.iter().flat_map(|qualifier| {
            let scope = Scope::Column { family: F, qualifier };
            let delete = MutationRef::Delete {
                scope,
                timestamps: TimestampRange::ALL,
            };
            let put = MutationRef::Put {
                family: F,
                qualifier,
                timestamp: SERVER_TIMESTAMP,
                value: b"v",
            };
            [delete, put]
        });
        let normal = normalize(&build(&mutations.collect::<Vec<_>>()), 9).unwrap();
        assert_eq!(list(&normal).len(), limits::ROW_MUTATIONS_MAX);
    }

    /// Reference implementation: a put is removed if a later put has its coordinate or a later delete covers it.
    fn reference_normal_form<'a>(mutations: &[MutationRef<'a>]) -> Vec<MutationRef<'a>> {
        let coordinate = |mutation: &MutationRef<'a>| match *mutation {
            MutationRef::Put {
                family,
                qualifier,
                timestamp,
                ..
            } => Some((family, qualifier, timestamp)),
            MutationRef::Delete { .. } => None,
        };
        let replaces = |later: &MutationRef<'a>, put: (FamilyId, &'a [u8], i64)| match *later {
            MutationRef::Put { .. } => coordinate(later) == Some(put),
            MutationRef::Delete { scope, timestamps } => {
                let tombstone = TombstoneRef {
                    row: b"r",
                    scope,
                    timestamps,
                    commit_ts: CommitTs::MAX,
                };
                tombstone.covers(b"r", put.0, put.1, put.2)
            }
        };
        let survives = |at: &usize| {
            let mut later = mutations[at + 1..].iter();
            coordinate(&mutations[*at]).is_none_or(|put| !later.any(|later| replaces(later, put)))
        };
        (0..mutations.len()).filter(survives).map(|at| mutations[at]).collect()
    }

    fn any_mutation() -> impl Strategy<Value = MutationRef<'static>> {
        let family = prop_oneof![Just(FamilyId(0)), Just(F), Just(FamilyId(u32::MAX))];
        let qualifier = prop_oneof![Just(&b""[..]), Just(&b"a"[..]), Just(&b"a\0"[..]), Just(&b"b"[..])];
        let timestamps = (0i64..4, 0i64..4).prop_map(|(a, b)| TimestampRange {
            from: a.min(b),
            to: a.max(b),
        });
        let timestamps = prop_oneof![Just(TimestampRange::ALL), timestamps];
        (family, qualifier, 0i64..4, timestamps, 0u8..8).prop_map(|(family, qualifier, timestamp, timestamps, kind)| {
            let scope = match kind {
                0 => Scope::Row,
                1 => Scope::Family { family },
                2 | 3 => Scope::Column { family, qualifier },
                _ => {
                    return MutationRef::Put {
                        family,
                        qualifier,
                        timestamp,
                        value: b"v",
                    };
                }
            };
            MutationRef::Delete { scope, timestamps }
        })
    }

    proptest! {
        #[test]
        fn normalize_matches_the_reference(mutations in proptest::collection::vec(any_mutation(), 1..40)) {
            let normal = normalize(&build(&mutations), 9).unwrap();
            prop_assert_eq!(list(&normal), reference_normal_form(&mutations));
        }
    }
}
