//! Physical key encoding for cells and tombstones. All writes are blind puts, and distinct entries have distinct keys.
//!
//! ```text
//! entry keys in byte order (tombstones sort before the cells that they cover, so a row is read in one pass):
//!
//!   esc(row) | 0x00000000                                 | tombstone                         row tombstone
//!   esc(row) | family be32 | 0x00                         | tombstone                         family tombstone
//!   esc(row) | family be32 | 0x01 | esc(qualifier) | 0x00 | tombstone                         column tombstone
//!   esc(row) | family be32 | 0x01 | esc(qualifier) | 0x01 | !timestamp(8) | !commit_ts(14) | digest(2)    cell
//!
//!   tombstone := !commit_ts(14) | from(8) | to(8)         newest first
//!   esc(b)    := b with each 0x00 replaced by 0x00 0xff, then 0x00 0x01; order-preserving and prefix-free
//!   timestamp := i64 big endian with the sign bit flipped; `!` complements every byte, so the newest sorts first
//!   digest    := the lower 16 bits of XXH3-64 of the value, big endian
//!
//!   value     := 0x00 | the cell's value    a cell
//!              | 0x02                       a tombstone
//! ```
//! The commit timestamp is part of a cell's key. An overwrite therefore adds a key, the first key of a coordinate (row,
//! family, qualifier, timestamp) wins, and GC drops the rest. Two different values with the same coordinate and
//! commit timestamp are corruption (R5). The digest gives them adjacent keys, so every scan detects it.
//!
//! Example (the golden test): row `r 00`, family 0x80000001, qualifier `q`, timestamp 5, commit timestamp 1/2.3@4,
//! value `v`
//! ```text
//! 72 00 ff 00 01 | 80 00 00 01 | 01 | 71 00 01 | 01 | 7f ff ff ff ff ff ff fa
//! | ff ff ff fe ff ff ff ff ff fd ff fc ff fb | 07 14
//! ```

use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::commit_ts::COMMIT_TS_BYTES;
use tidemark_base::{CommitTs, FamilyId, Scope, TimestampRange, TombstoneRef};
use xxhash_rust::xxh3::xxh3_64;

/// First byte of a cell's stored value.
pub const VALUE_LIVE: u8 = 0;
/// The stored value of a tombstone.
pub const VALUE_TOMBSTONE: u8 = 2;

const ESCAPED: u8 = 0xff;
const END: u8 = 0x01;
/// Sorts between [`END`] and [`ESCAPED`]. Replacing `END` with it gives a key after all keys with that prefix.
const AFTER_END: u8 = 0x02;
const KIND_TOMBSTONE: u8 = 0x00;
const KIND_NESTED: u8 = 0x01;
const SIGN: u64 = 1 << 63;
const TOMBSTONE_BYTES: usize = COMMIT_TS_BYTES + 16;
const CELL_BYTES: usize = 8 + COMMIT_TS_BYTES + DIGEST_BYTES;
/// Bytes of the digest at the end of a cell's key.
pub const DIGEST_BYTES: usize = 2;

/// Appends `esc(bytes)`.
pub fn push_escaped(out: &mut Vec<u8>, mut bytes: &[u8]) {
    while let Some(zero) = bytes.iter().position(|b| *b == 0) {
        out.extend_from_slice(&bytes[..zero]);
        out.extend_from_slice(&[0, ESCAPED]);
        bytes = &bytes[zero + 1..];
    }
    out.extend_from_slice(bytes);
    out.extend_from_slice(&[0, END]);
}

/// The last 8 bytes of the escaped string at the start of `key`, as a big-endian number.
pub(crate) fn last_word(key: &[u8]) -> u64 {
    let (mut word, mut bytes) = (0, key.iter());
    while let Some(&byte) = bytes.next() {
        if byte == 0 && bytes.next() != Some(&ESCAPED) {
            break;
        }
        word = word << 8 | u64::from(byte);
    }
    word
}

/// Length of the escaped string at the start of `key`, including its terminator.
pub fn escaped_len(key: &[u8]) -> Result<usize, Malformed> {
    let mut at = 0;
    while let Some(zero) = key[at..].iter().position(|b| *b == 0) {
        match key.get(at + zero + 1) {
            Some(&END) => return Ok(at + zero + 2),
            Some(&ESCAPED) => at += zero + 2,
            _ => break,
        }
    }
    Err(Malformed("unterminated escaped string in key"))
}

/// Replaces `out` with the unescaped form of `escaped`, which includes the terminator.
pub fn unescape(escaped: &[u8], out: &mut Vec<u8>) {
    out.clear();
    let mut rest = &escaped[..escaped.len().saturating_sub(2)];
    while let Some(zero) = rest.iter().position(|b| *b == 0) {
        out.extend_from_slice(&rest[..=zero]);
        rest = rest.get(zero + 2..).unwrap_or_default();
    }
    out.extend_from_slice(rest);
}

/// The common prefix of all keys of `row`, and a lower bound for the keys of all later rows.
pub fn row_prefix(row: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(row.len() + 2);
    push_escaped(&mut out, row);
    out
}

/// The first possible key of `rows`, and the first key after them.
pub(crate) fn bounds(rows: &tidemark_base::RowRange) -> (Vec<u8>, Vec<u8>) {
    // No row is this long, so the key follows all others.
    let unbounded = || vec![0xff; tidemark_base::limits::ROW_BYTES_MAX + 1];
    (
        row_prefix(&rows.start),
        rows.end.as_deref().map_or_else(unbounded, row_prefix),
    )
}

/// Replaces `out` with a seek key just after all keys that start with `prefix`, which ends in an escaped string.
pub fn after_prefix(prefix: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(prefix);
    if let Some(last) = out.last_mut() {
        *last = AFTER_END;
    }
}

/// Replaces `out` with the seek key for the first column at or after `qualifier`.
pub fn column_start(out: &mut Vec<u8>, row_prefix: &[u8], family: FamilyId, qualifier: &[u8]) {
    family_start(out, row_prefix, family);
    out.push(KIND_NESTED);
    push_escaped(out, qualifier);
}

/// Replaces `out` with the seek key for the row's first family at or after `family`.
pub fn family_start(out: &mut Vec<u8>, row_prefix: &[u8], family: FamilyId) {
    out.clear();
    out.extend_from_slice(row_prefix);
    out.extend_from_slice(&family.0.to_be_bytes());
}

/// The key prefixes of the row, family and column tombstones that apply to a column, in key order.
pub(crate) fn tombstone_prefixes(row_prefix: &[u8], family: FamilyId, qualifier: &[u8]) -> [Vec<u8>; 3] {
    let [mut of_row, mut of_family, mut of_column]: [Vec<u8>; 3] = Default::default();
    family_start(&mut of_row, row_prefix, FamilyId(0));
    family_start(&mut of_family, row_prefix, family);
    of_family.push(KIND_TOMBSTONE);
    column_start(&mut of_column, row_prefix, family, qualifier);
    of_column.push(KIND_TOMBSTONE);
    [of_row, of_family, of_column]
}

/// Extends a column prefix to the seek key for the first cell at or below `timestamp`.
pub fn push_timestamp(column_prefix: &mut Vec<u8>, timestamp: i64) {
    column_prefix.push(KIND_NESTED);
    column_prefix.extend_from_slice(&(!ordered(timestamp)).to_be_bytes());
}

/// The prefix of a cell key that all keys of its column share.
pub fn column_of(cell_key: &[u8]) -> &[u8] {
    &cell_key[..cell_key.len().saturating_sub(CELL_BYTES + 1)]
}

/// Encodes a cell's key.
pub fn cell_key(
    row: &[u8],
    family: FamilyId,
    qualifier: &[u8],
    timestamp: i64,
    commit_ts: CommitTs,
    value: &[u8],
) -> Vec<u8> {
    let mut out = Vec::with_capacity(row.len() + qualifier.len() + 4 + 4 + 2 + CELL_BYTES);
    push_escaped(&mut out, row);
    out.extend_from_slice(&family.0.to_be_bytes());
    out.push(KIND_NESTED);
    push_escaped(&mut out, qualifier);
    push_timestamp(&mut out, timestamp);
    out.extend_from_slice(&commit_ts.encode().map(|b| !b));
    out.extend_from_slice(&(xxh3_64(value) as u16).to_be_bytes());
    out
}

/// Encodes a tombstone's key. Returns `None` for a range tombstone; see [`crate::range_entry`].
pub fn tombstone_key(tombstone: TombstoneRef<'_>) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(tombstone.row.len() + 8 + TOMBSTONE_BYTES);
    push_escaped(&mut out, tombstone.row);
    match tombstone.scope {
        Scope::Row => out.extend_from_slice(&[0; 4]),
        Scope::Family { family } => {
            out.extend_from_slice(&family.0.to_be_bytes());
            out.push(KIND_TOMBSTONE);
        }
        Scope::Column { family, qualifier } => {
            out.extend_from_slice(&family.0.to_be_bytes());
            out.push(KIND_NESTED);
            push_escaped(&mut out, qualifier);
            out.push(KIND_TOMBSTONE);
        }
        Scope::RowRange { .. } => return None,
    }
    push_tombstone(&mut out, tombstone.commit_ts, tombstone.timestamps);
    Some(out)
}

/// Returns an error message for family ID 0, which keys reserve for row tombstones.
pub(crate) fn check_family(family: FamilyId) -> Option<String> {
    (family.0 == 0).then(|| "family ID 0 is reserved".to_owned())
}

/// The family that a tombstone is limited to; `None` if it covers all families.
pub(crate) fn scoped_family(tombstone: TombstoneRef<'_>) -> Option<FamilyId> {
    match tombstone.scope {
        Scope::Column { family, .. } | Scope::Family { family } => Some(family),
        Scope::RowRange { family, .. } => family,
        Scope::Row => None,
    }
}

/// The parsed part of an entry key that follows the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tail {
    /// Row, family or column.
    pub level: Level,
    /// The family; meaningless at row level.
    pub family: FamilyId,
    /// The end offset of the escaped qualifier, which starts at [`QUALIFIER_AT`]; 0 at row and family level.
    pub qualifier_end: usize,
    /// Tombstone or cell.
    pub kind: EntryKind,
}

/// The offset of the escaped qualifier in the part of a key that follows the row.
pub const QUALIFIER_AT: usize = 5;

/// The level of the row hierarchy that an entry belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Level {
    Row,
    Family,
    Column,
}

/// Whether an entry is a tombstone or a cell, with its timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum EntryKind {
    Tombstone {
        timestamps: TimestampRange,
        commit_ts: CommitTs,
    },
    Cell {
        timestamp: i64,
        commit_ts: CommitTs,
    },
}

/// Parses the part of an entry key after `esc(row)`. Never panics.
pub fn parse_tail(tail: &[u8]) -> Result<Tail, Malformed> {
    let truncated = Malformed("truncated entry key");
    let (family, rest) = tail.split_first_chunk::<4>().ok_or(truncated)?;
    let family = FamilyId(u32::from_be_bytes(*family));
    let tombstone = |level, qualifier_end, rest| {
        let (commit_ts, timestamps) = read_tombstone(rest)?;
        Ok(Tail {
            level,
            family,
            qualifier_end,
            kind: EntryKind::Tombstone { timestamps, commit_ts },
        })
    };
    if family.0 == 0 {
        return tombstone(Level::Row, 0, rest);
    }
    let rest = match rest.split_first().ok_or(truncated)? {
        (&KIND_TOMBSTONE, rest) => return tombstone(Level::Family, 0, rest),
        (&KIND_NESTED, rest) => rest,
        _ => return Err(Malformed("unknown kind in entry key")),
    };
    let length = escaped_len(rest)?;
    let qualifier_end = QUALIFIER_AT + length;
    let rest = match rest[length..].split_first().ok_or(truncated)? {
        (&KIND_TOMBSTONE, rest) => return tombstone(Level::Column, qualifier_end, rest),
        (&KIND_NESTED, rest) => rest,
        _ => return Err(Malformed("unknown kind in column key")),
    };
    let (timestamp, rest) = rest.split_first_chunk::<8>().ok_or(truncated)?;
    let (commit_ts, rest) = rest.split_first_chunk::<COMMIT_TS_BYTES>().ok_or(truncated)?;
    if rest.len() != DIGEST_BYTES {
        return Err(Malformed("cell key has the wrong length"));
    }
    Ok(Tail {
        level: Level::Column,
        family,
        qualifier_end,
        kind: EntryKind::Cell {
            timestamp: unordered(!u64::from_be_bytes(*timestamp)),
            commit_ts: CommitTs::decode(&commit_ts.map(|b| !b)),
        },
    })
}

pub(crate) fn push_tombstone(out: &mut Vec<u8>, commit_ts: CommitTs, timestamps: TimestampRange) {
    out.extend_from_slice(&commit_ts.encode().map(|b| !b));
    out.extend_from_slice(&ordered(timestamps.from).to_be_bytes());
    out.extend_from_slice(&ordered(timestamps.to).to_be_bytes());
}

pub(crate) fn read_tombstone(bytes: &[u8]) -> Result<(CommitTs, TimestampRange), Malformed> {
    let wrong_length = Malformed("tombstone key has the wrong length");
    let (commit_ts, rest) = bytes.split_first_chunk::<COMMIT_TS_BYTES>().ok_or(wrong_length)?;
    let (from, rest) = rest.split_first_chunk::<8>().ok_or(wrong_length)?;
    let to: &[u8; 8] = rest.try_into().map_err(|_| wrong_length)?;
    let timestamps = TimestampRange {
        from: unordered(u64::from_be_bytes(*from)),
        to: unordered(u64::from_be_bytes(*to)),
    };
    Ok((CommitTs::decode(&commit_ts.map(|b| !b)), timestamps))
}

fn ordered(timestamp: i64) -> u64 {
    timestamp as u64 ^ SIGN
}

fn unordered(bits: u64) -> i64 {
    (bits ^ SIGN) as i64
}

pub(crate) fn unescaped(escaped: &[u8]) -> Bytes {
    let mut out = Vec::new();
    unescape(escaped, &mut out);
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::{Hlc, RegionId};

    fn commit_ts(hlc: u64) -> CommitTs {
        CommitTs {
            epoch: 1,
            hlc: Hlc(hlc),
            region: RegionId(4),
        }
    }

    #[test]
    fn golden() {
        let key = cell_key(b"r\0", FamilyId(0x8000_0001), b"q", 5, commit_ts((2 << 16) | 3), b"v");
        let expected: &[u8] = &[
            0x72, 0, 0xff, 0, 1, 0x80, 0, 0, 1, 1, 0x71, 0, 1, 1, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfa, 0xff,
            0xff, 0xff, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfd, 0xff, 0xfc, 0xff, 0xfb, 0x07, 0x14,
        ];
        assert_eq!(key, expected, "{key:02x?}");
        let row = tombstone_key(TombstoneRef {
            row: b"r",
            scope: Scope::Row,
            timestamps: TimestampRange { from: 0, to: 1 },
            commit_ts: commit_ts((2 << 16) | 3),
        })
        .unwrap();
        let expected: &[u8] = &[
            0x72, 0, 1, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfd, 0xff, 0xfc, 0xff, 0xfb,
            0x80, 0, 0, 0, 0, 0, 0, 0, 0x80, 0, 0, 0, 0, 0, 0, 1,
        ];
        assert_eq!(row, expected, "{row:02x?}");
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(2), Just(0xff), any::<u8>()], 0..6)
    }

    type Coordinate = (Vec<u8>, u32, Vec<u8>, i64, u64);

    fn coordinate() -> impl Strategy<Value = Coordinate> {
        (bytes(), 1u32..4, bytes(), any::<i64>(), any::<u64>())
    }

    proptest! {
        #[test]
        fn escaping_preserves_order_and_is_prefix_free(a in bytes(), b in bytes()) {
            let (ea, eb) = (row_prefix(&a), row_prefix(&b));
            prop_assert_eq!(ea.cmp(&eb), a.cmp(&b));
            prop_assert_eq!(ea.starts_with(&eb), a == b);
            prop_assert_eq!(escaped_len(&ea), Ok(ea.len()));
            let mut out = vec![9];
            unescape(&ea, &mut out);
            prop_assert_eq!(&out, &a);
            after_prefix(&ea, &mut out);
            prop_assert!(ea < out);
            prop_assert_eq!(eb > out, b > a);
        }

        #[test]
        fn cells_order_by_row_family_qualifier_then_newest_first(a in coordinate(), b in coordinate()) {
            let key = |c: &Coordinate| cell_key(&c.0, FamilyId(c.1), &c.2, c.3, commit_ts(c.4), b"");
            let order = |c: &Coordinate| {
                (c.0.clone(), c.1, c.2.clone(), std::cmp::Reverse(c.3), std::cmp::Reverse(c.4))
            };
            prop_assert_eq!(key(&a).cmp(&key(&b)), order(&a).cmp(&order(&b)));
            let k = key(&a);
            let row = escaped_len(&k).unwrap();
            let tail = parse_tail(&k[row..]).unwrap();
            prop_assert_eq!(tail.kind, EntryKind::Cell { timestamp: a.3, commit_ts: commit_ts(a.4) });
            prop_assert_eq!((tail.level, tail.family), (Level::Column, FamilyId(a.1)));
            let mut qualifier = Vec::new();
            unescape(&k[row + QUALIFIER_AT..row + tail.qualifier_end], &mut qualifier);
            prop_assert_eq!(qualifier, a.2);
        }

        #[test]
        fn tombstones_sort_before_the_cells_they_cover(c in coordinate(), from in any::<i64>(), to in any::<i64>()) {
            let timestamps = TimestampRange { from, to };
            let cell = cell_key(&c.0, FamilyId(c.1), &c.2, c.3, commit_ts(c.4), b"");
            let scopes = [
                (Scope::Row, Level::Row),
                (Scope::Family { family: FamilyId(c.1) }, Level::Family),
                (Scope::Column { family: FamilyId(c.1), qualifier: &c.2 }, Level::Column),
            ];
            for (scope, level) in scopes {
                let tombstone = TombstoneRef { row: &c.0, scope, timestamps, commit_ts: commit_ts(c.4) };
                let key = tombstone_key(tombstone).unwrap();
                prop_assert!(key < cell);
                let tail = parse_tail(&key[escaped_len(&key).unwrap()..]).unwrap();
                prop_assert_eq!(tail.level, level);
                prop_assert_eq!(tail.kind, EntryKind::Tombstone { timestamps, commit_ts: commit_ts(c.4) });
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let _ = escaped_len(&bytes);
            let _ = parse_tail(&bytes);
            unescape(&bytes, &mut Vec::new());
        }
    }
}
