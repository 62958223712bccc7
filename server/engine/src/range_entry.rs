//! Range entries: the row entries that apply to a range of rows, namely range tombstones and limit entries.
//!
//! There are few of them, so they are stored as keys in the state keyspace and all held in memory.
//!
//! ```text
//! rows            := esc(start) | bounded(1) | [esc(end)] | family be32       family 0 stands for all families
//! range tombstone := rows | tombstone                                         see `key`
//! limit entry     := rows | commit_ts(14) | [max_versions be32]
//! ```

use crate::key::{escaped_len, push_escaped, push_tombstone, read_tombstone, row_prefix, unescaped};
use bytes::Bytes;
use std::collections::BTreeSet;
use tidemark_base::codec::Malformed;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, FamilyId, RowRange, Scope, TableSchema, TimestampRange, TombstoneRef, VersionLimit};

/// A tombstone over a range of rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RangeTombstone {
    /// The rows covered.
    pub rows: RowRange,
    /// The only family covered; `None` = all.
    pub family: Option<FamilyId>,
    /// The cell timestamps covered.
    pub timestamps: TimestampRange,
    /// The commit timestamp of the delete.
    pub commit_ts: CommitTs,
}

impl RangeTombstone {
    /// True if a raised TTL has written it. A client's range delete covers all families.
    pub(crate) fn is_expiry(&self) -> bool {
        self.family.is_some()
    }

    /// Copies a tombstone. A scope within one row becomes a range of that row.
    pub(crate) fn new(tombstone: TombstoneRef<'_>) -> RangeTombstone {
        let mut rows = RowRange::row(tombstone.row);
        if let Scope::RowRange { end, .. } = tombstone.scope {
            rows.end = end.map(Bytes::copy_from_slice);
        }
        RangeTombstone {
            rows,
            family: crate::key::scoped_family(tombstone),
            timestamps: tombstone.timestamps,
            commit_ts: tombstone.commit_ts,
        }
    }

    /// Encodes the key, without the keyspace byte.
    pub fn key(&self) -> Vec<u8> {
        let mut out = encode_rows(&self.rows, self.family.unwrap_or(FamilyId(0)));
        push_tombstone(&mut out, self.commit_ts, self.timestamps);
        out
    }

    /// The inverse of [`RangeTombstone::key`].
    pub fn decode(key: &[u8]) -> Result<RangeTombstone, Malformed> {
        let (rows, family, rest) = read_rows(key)?;
        let (commit_ts, timestamps) = read_tombstone(rest)?;
        Ok(RangeTombstone {
            rows,
            family: (family.0 != 0).then_some(family),
            timestamps,
            commit_ts,
        })
    }
}

/// Encodes a limit entry's key, without the keyspace byte.
pub fn limit_key(limit: &VersionLimit) -> Vec<u8> {
    let mut out = encode_rows(&limit.rows, limit.family);
    out.extend_from_slice(&limit.commit_ts.encode());
    out.extend(limit.max_versions.iter().flat_map(|max| max.to_be_bytes()));
    out
}

/// The inverse of [`limit_key`].
pub fn decode_limit(key: &[u8]) -> Result<VersionLimit, Malformed> {
    let wrong_length = Malformed("limit entry key has the wrong length");
    let (rows, family, rest) = read_rows(key)?;
    let (commit_ts, rest) = rest.split_first_chunk().ok_or(wrong_length)?;
    let max_versions = match rest {
        [] => None,
        max => Some(u32::from_be_bytes(max.try_into().map_err(|_| wrong_length)?)),
    };
    Ok(VersionLimit {
        rows,
        family,
        max_versions,
        commit_ts: CommitTs::decode(commit_ts),
    })
}

pub(crate) fn encode_rows(rows: &RowRange, family: FamilyId) -> Vec<u8> {
    let mut out = row_prefix(&rows.start);
    out.push(u8::from(rows.end.is_some()));
    if let Some(end) = &rows.end {
        push_escaped(&mut out, end);
    }
    out.extend_from_slice(&family.0.to_be_bytes());
    out
}

/// The inverse of [`encode_rows`]. Also returns the rest of the key.
pub(crate) fn read_rows(key: &[u8]) -> Result<(RowRange, FamilyId, &[u8]), Malformed> {
    let truncated = Malformed("truncated range entry key");
    let (start, rest) = key.split_at(escaped_len(key)?);
    let (end, rest) = match rest.split_first().ok_or(truncated)? {
        (0, rest) => (None, rest),
        (1, rest) => {
            let (end, rest) = rest.split_at(escaped_len(rest)?);
            (Some(unescaped(end)), rest)
        }
        _ => return Err(Malformed("invalid bounded flag in range entry key")),
    };
    let (family, rest) = rest.split_first_chunk().ok_or(truncated)?;
    Ok((
        RowRange {
            start: unescaped(start),
            end,
        },
        FamilyId(u32::from_be_bytes(*family)),
        rest,
    ))
}

/// A set of range entries. Readers share the tablet's set as a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeEntries {
    pub(crate) tombstones: BTreeSet<RangeTombstone>,
    /// The version limits, in [`replay_order`].
    limits: Vec<VersionLimit>,
}

/// Commit order. The other fields only make it total.
fn replay_order(limit: &VersionLimit) -> impl Ord {
    (limit.commit_ts, limit.max_versions, limit.family, &limit.rows)
}

impl RangeEntries {
    pub(crate) fn is_empty(&self) -> bool {
        self.tombstones.is_empty() && self.limits.is_empty()
    }

    /// The limit entries in commit order.
    pub(crate) fn limits(&self) -> &[VersionLimit] {
        &self.limits
    }

    pub(crate) fn insert_limit(&mut self, limit: VersionLimit) {
        if let Err(at) = self
            .limits
            .binary_search_by(|known| replay_order(known).cmp(&replay_order(&limit)))
        {
            self.limits.insert(at, limit);
        }
    }

    pub(crate) fn insert_all(&mut self, other: RangeEntries) {
        self.tombstones.extend(other.tombstones);
        other.limits.into_iter().for_each(|limit| self.insert_limit(limit));
    }

    pub(crate) fn remove_all(&mut self, other: &RangeEntries) {
        self.tombstones
            .retain(|tombstone| !other.tombstones.contains(tombstone));
        self.limits.retain(|limit| !other.limits.contains(limit));
    }

    /// The parts of the entries that lie within `rows`.
    pub(crate) fn clip(&self, rows: &RowRange) -> RangeEntries {
        let mut clipped = RangeEntries::default();
        for tombstone in self.tombstones.iter().filter(|tombstone| tombstone.rows.overlaps(rows)) {
            let rows = tombstone.rows.intersect(rows);
            clipped.tombstones.insert(RangeTombstone { rows, ..*tombstone });
        }
        for limit in self.limits.iter().filter(|limit| limit.rows.overlaps(rows)) {
            let rows = limit.rows.intersect(rows);
            clipped.insert_limit(VersionLimit { rows, ..*limit });
        }
        clipped
    }

    /// The entries in their public form.
    pub(crate) fn row_entries(&self) -> impl Iterator<Item = RowEntry> {
        let tombstones = self.tombstones.iter().map(|tombstone| RowEntry::Tombstone {
            row: tombstone.rows.start.clone(),
            scope: OwnedScope::RowRange {
                end: tombstone.rows.end.clone(),
                family: tombstone.family,
            },
            timestamps: tombstone.timestamps,
            commit_ts: tombstone.commit_ts,
        });
        tombstones.chain(self.limits.iter().cloned().map(RowEntry::Limit))
    }

    /// The commit timestamps of all entries.
    pub(crate) fn commit_timestamps(&self) -> impl Iterator<Item = CommitTs> {
        let tombstones = self.tombstones.iter().map(|tombstone| tombstone.commit_ts);
        tombstones.chain(self.limits.iter().map(|limit| limit.commit_ts))
    }

    /// True if a version limit may evict cells of the family in some row.
    pub(crate) fn is_limited(&self, family: FamilyId) -> bool {
        self.limits
            .iter()
            .any(|limit| limit.family == family && limit.max_versions.is_some())
    }

    /// The least limit that one family of a row has or had.
    pub(crate) fn least_limit(&self, row: &[u8], family: FamilyId) -> Option<u32> {
        let applies = |limit: &&VersionLimit| limit.family == family && limit.rows.contains(row);
        self.limits
            .iter()
            .filter(applies)
            .filter_map(|limit| limit.max_versions)
            .min()
    }

    /// The tombstones that apply to one family of a row.
    pub(crate) fn tombstones_of(&self, row: &[u8], family: FamilyId) -> impl Iterator<Item = &RangeTombstone> {
        let tombstones = self.tombstones.iter();
        tombstones.filter(move |tombstone| tombstone.family.is_none_or(|f| f == family) && tombstone.rows.contains(row))
    }

    /// The greatest timestamp that a range tombstone covers in any family of the row.
    pub(crate) fn deleted_through(&self, row: &[u8]) -> Option<i64> {
        let covering = self.tombstones.iter().filter(|tombstone| tombstone.rows.contains(row));
        covering.map(|tombstone| tombstone.timestamps.to).max()
    }

    /// The rows around `row` to which the same entries apply.
    pub(crate) fn span(&self, row: &[u8]) -> RowRange {
        let tombstones = self.tombstones.iter().map(|tombstone| &tombstone.rows);
        let ranges = tombstones.chain(self.limits.iter().map(|limit| &limit.rows));
        let bounds = ranges.flat_map(|rows| [Some(&rows.start), rows.end.as_ref()]).flatten();
        RowRange {
            start: bounds
                .clone()
                .filter(|bound| bound[..] <= *row)
                .max()
                .cloned()
                .unwrap_or_default(),
            end: bounds.filter(|bound| bound[..] > *row).min().cloned(),
        }
    }

    /// The entries that no read needs once a sweep up to `horizon` has finished.
    ///
    /// A limit entry is obsolete when later ones replace it in all its rows. It must not go before an earlier one in
    /// any of those rows, or that limit would last longer and evict cells that survived.
    pub(crate) fn obsolete(&self, horizon: CommitTs, schema: Option<&TableSchema>) -> RangeEntries {
        let is_dropped = |family: FamilyId| schema.is_some_and(|schema| schema.is_dropped(family));
        let is_obsolete = |t: &&RangeTombstone| t.commit_ts <= horizon || t.family.is_some_and(is_dropped);
        let mut obsolete = RangeEntries {
            tombstones: self.tombstones.iter().filter(is_obsolete).cloned().collect(),
            limits: Vec::new(),
        };
        let mut kept: Vec<&VersionLimit> = Vec::new();
        for (at, limit) in self.limits.iter().enumerate() {
            let later = self.limits[at + 1..].iter();
            let later = later.filter(|later| later.family == limit.family && later.commit_ts <= horizon);
            let is_first = !kept
                .iter()
                .any(|kept| kept.family == limit.family && kept.rows.overlaps(&limit.rows));
            if is_dropped(limit.family) || is_first && covers(later.map(|later| &later.rows).collect(), &limit.rows) {
                obsolete.limits.push(limit.clone());
            } else {
                kept.push(limit);
            }
        }
        obsolete
    }
}

/// True if the union of `ranges` contains `rows`.
fn covers(mut ranges: Vec<&RowRange>, rows: &RowRange) -> bool {
    ranges.sort_unstable();
    let mut uncovered = rows.clone();
    for range in ranges {
        if range.contains(&uncovered.start) {
            let Some(end) = &range.end else { return true };
            uncovered.start = end.clone();
        }
    }
    uncovered.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::Hlc;

    fn rows(start: &'static str, end: Option<&'static str>) -> RowRange {
        RowRange {
            start: start.into(),
            end: end.map(Bytes::from),
        }
    }

    fn at(hlc: u64) -> CommitTs {
        CommitTs {
            hlc: Hlc(hlc),
            ..CommitTs::MIN
        }
    }

    fn limit(rows: RowRange, hlc: u64) -> VersionLimit {
        VersionLimit {
            rows,
            family: FamilyId(7),
            max_versions: Some(2),
            commit_ts: at(hlc),
        }
    }

    #[test]
    fn golden() {
        let head = [0x61, 0, 1, 1, 0x62, 0, 1, 0, 0, 0, 7];
        let expected = [&head[..], &at(3).encode(), &[0, 0, 0, 2]].concat();
        assert_eq!(limit_key(&limit(rows("a", Some("b")), 3)), expected);
    }

    #[test]
    fn limit_entries_become_obsolete_oldest_first_and_only_in_all_their_rows() {
        let mut entries = RangeEntries::default();
        let obsolete = |entries: &RangeEntries, horizon| -> Vec<u64> {
            let obsolete = entries.obsolete(at(horizon), None);
            obsolete.commit_timestamps().map(|commit_ts| commit_ts.hlc.0).collect()
        };
        entries.insert_limit(limit(rows("", None), 1));
        entries.insert_limit(limit(rows("", Some("m")), 2));
        entries.insert_limit(limit(rows("", Some("m")), 3));
        assert!(
            obsolete(&entries, 9).is_empty(),
            "the first entry would last until the third"
        );
        entries.insert_limit(limit(rows("m", None), 4));
        assert!(obsolete(&entries, 3).is_empty());
        assert_eq!(obsolete(&entries, 4), [1, 2]);
        assert_eq!(entries.span(b"m"), rows("m", None));
        assert_eq!(entries.span(b"a"), rows("", Some("m")));
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()], 0..40)
    }

    proptest! {
        #[test]
        fn keys_round_trip_and_arbitrary_bytes_never_panic(
            start in bytes(), end in proptest::option::of(bytes()), family in 0u32..3,
            max_versions in any::<Option<u32>>(), (from, to, hlc) in any::<(i64, i64, u64)>(),
        ) {
            let _ = (decode_limit(&start), RangeTombstone::decode(&start));
            let rows = RowRange { start: start.into(), end: end.map(Bytes::from) };
            let limit = VersionLimit { max_versions, ..limit(rows.clone(), hlc) };
            prop_assert_eq!(decode_limit(&limit_key(&limit)), Ok(limit));
            let family = (family > 0).then_some(FamilyId(family));
            let range = RangeTombstone { rows, family, timestamps: TimestampRange { from, to }, commit_ts: at(hlc) };
            prop_assert_eq!(RangeTombstone::decode(&range.key()), Ok(range));
        }
    }
}
