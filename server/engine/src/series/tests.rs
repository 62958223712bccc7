//! Tests of series blocks: comparison with a naive set, the merge laws and corruption handling.

use super::*;
use proptest::prelude::*;
use proptest::sample::Index;
use std::collections::BTreeSet;
use tidemark_base::aggregate::Number;
use tidemark_base::{CommitTs, Hlc, RegionId};

/// The model of an entry.
type RowEntry = (Vec<u8>, i64, CommitTs, Vec<u8>);
type Set = BTreeSet<RowEntry>;

fn list(column_set: &ColumnSet) -> Set {
    let mut set = Set::new();
    for column in column_set.columns() {
        for (point, inline) in column.points.iter().zip(&column.values) {
            let point = column_set.points()[*point as usize];
            let value = inline.with_bytes(column_set.arena(), <[u8]>::to_vec);
            let new = set.insert((column.qualifier.clone(), point.timestamp, point.commit_ts, value));
            assert!(new, "a normalised set has no duplicates");
        }
    }
    assert_eq!(set.len(), column_set.len());
    set
}

fn decode(block: &[u8]) -> Set {
    list(&Merger::new().union([block]).unwrap())
}

fn merge(values: &[Vec<u8>]) -> Vec<u8> {
    Merger::new().merge(values.iter().map(|v| &v[..])).unwrap()
}

/// Returns an encoded point and its entries.
fn point(timestamp: i64, commit_ts: CommitTs, cells: &[(Vec<u8>, Vec<u8>)]) -> (Vec<u8>, Set) {
    let mut builder = PointBuilder::new(timestamp, commit_ts);
    let mut set = Set::new();
    for (qualifier, value) in cells {
        builder.push(qualifier, value);
        set.insert((qualifier.clone(), timestamp, commit_ts, value.clone()));
    }
    (builder.finish(), set)
}

fn any_value() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => (0i32..500).prop_map(|m| (f64::from(m) / 10.0).to_be_bytes().to_vec()),
        2 => (0i64..500).prop_map(|m| m.to_be_bytes().to_vec()),
        2 => (-500i32..500).prop_map(|m| (f64::from(m) / 10.0).to_string().into_bytes()),
        1 => (-500i32..500).prop_map(|m| format!(" {m} ").into_bytes()),
        1 => proptest::collection::vec(any::<u8>(), 0..20),
    ]
}

fn any_commit_ts() -> impl Strategy<Value = CommitTs> {
    (0u32..2, 0u64..4, 0u64..3, 0u16..3).prop_map(|(epoch, ms, count, region)| CommitTs {
        epoch,
        hlc: Hlc(ms << 16 | count),
        region: RegionId(region),
    })
}

/// Uses few coordinates and commit timestamps, so that overwrites, duplicates and conflicts occur.
fn any_point() -> impl Strategy<Value = (Vec<u8>, Set)> {
    let cells = proptest::collection::btree_map(proptest::collection::vec(97u8..101, 0..2), any_value(), 1..5);
    (0i64..12, any_commit_ts(), cells).prop_map(|(timestamp, commit_ts, cells)| {
        let cells: Vec<_> = cells.into_iter().collect();
        point(timestamp * 1_000_000 - 3_000_000, commit_ts, &cells)
    })
}

/// Generates points and blocks.
fn any_stored() -> impl Strategy<Value = (Vec<u8>, Set)> {
    let block = proptest::collection::vec(any_point(), 1..8).prop_map(|points| {
        let mut merger = Merger::new();
        let column_set = merger.union(points.iter().map(|(bytes, _)| &bytes[..])).unwrap();
        (merger.encode(&column_set), list(&column_set))
    });
    prop_oneof![3 => any_point(), 1 => block]
}

fn union(all: &[(Vec<u8>, Set)]) -> Set {
    all.iter().flat_map(|(_, set)| set.iter().cloned()).collect()
}

proptest! {
    #[test]
    fn a_block_holds_exactly_the_merged_entries(all in proptest::collection::vec(any_stored(), 1..20)) {
        let block = merge(&all.iter().map(|(bytes, _)| bytes.clone()).collect::<Vec<_>>());
        prop_assert_eq!(decode(&block), union(&all));
    }

    /// O1, byte for byte: in any order, with any grouping and any duplicates.
    #[test]
    fn merging_is_associative_commutative_and_idempotent(
        all in proptest::collection::vec(any_stored(), 1..14),
        steps in proptest::collection::vec((any::<Index>(), any::<Index>(), any::<bool>()), 0..30),
    ) {
        let values: Vec<Vec<u8>> = all.into_iter().map(|(bytes, _)| bytes).collect();
        let whole = merge(&values);
        let mut left = values;
        for (a, b, keep) in steps {
            let (a, b) = (a.index(left.len()), b.index(left.len()));
            let merged = merge(&[left[a].clone(), left[b].clone()]);
            if keep {
                left.push(merged);
            } else {
                left[a] = merged;
                if a != b {
                    left.swap_remove(b);
                }
            }
        }
        left.push(whole.clone());
        prop_assert_eq!(merge(&left), whole);
    }

    /// Regular points are read by offset, and a block with the same entries is not.
    #[test]
    fn regular_points_give_the_same_block_as_any_other_input(
        points in proptest::collection::vec((0i64..400, any_commit_ts(), 0i32..500), 1..200),
    ) {
        let all: Vec<_> = points.into_iter().map(|(timestamp, commit_ts, m)| {
            let (t, s) = ((f64::from(m) / 10.0).to_be_bytes().to_vec(), vec![m as u8; 9]);
            point(timestamp, commit_ts, &[(b"t".to_vec(), t), (b"s".to_vec(), s), (vec![], vec![])])
        }).collect();
        let block = merge(&all.iter().map(|(bytes, _)| bytes.clone()).collect::<Vec<_>>());
        prop_assert_eq!(decode(&block), union(&all));
        prop_assert_eq!(merge(std::slice::from_ref(&block)), block);
    }

    #[test]
    fn retain_keeps_exactly_the_chosen_entries(
        all in proptest::collection::vec(any_stored(), 1..12), pattern in any::<u64>(),
    ) {
        let mut merger = Merger::new();
        let mut column_set = merger.union(all.iter().map(|(bytes, _)| &bytes[..])).unwrap();
        let mut expected = Set::new();
        let mut at = 0u32;
        column_set.retain(|qualifier, point, inline, arena| {
            at += 1;
            let keep = pattern >> (at % 31 * 2) & 3 != 0;
            let value = inline.with_bytes(arena, <[u8]>::to_vec);
            expected.extend(keep.then(|| (qualifier.to_vec(), point.timestamp, point.commit_ts, value)));
            keep
        });
        prop_assert_eq!(list(&column_set), expected.clone());
        let block = merger.encode(&column_set);
        prop_assert_eq!(decode(&block), expected);
        prop_assert_eq!(merge(std::slice::from_ref(&block)), block);
    }

    /// Columnar decoding agrees with cell-by-cell decoding.
    #[test]
    fn numeric_columns_match_the_cells(all in proptest::collection::vec(any_point(), 1..30)) {
        let block = merge(&all.iter().map(|(bytes, _)| bytes.clone()).collect::<Vec<_>>());
        let mut seen = BTreeSet::new();
        let mut expected = BTreeSet::new();
        let (mut timestamps, mut positions, mut floats) = (Vec::new(), Vec::new(), Vec::new());
        let mut scratch = DecodeScratch::default();
        for_each_segment(&block, |segment| {
            segment.timestamps(&mut timestamps)?;
            for column in segment.columns() {
                column.positions(&mut positions, &mut scratch)?;
                assert_eq!(positions.len(), column.cells());
                let eight = column.floats(ByteOrder::Big, &mut floats, &mut scratch)?;
                let mut numbers = Vec::new();
                if column.texts(&mut numbers, &mut scratch)? {
                    floats = numbers.iter().map(|number| number.map_or(f64::NAN, Number::to_f64)).collect();
                } else if !eight {
                    continue;
                }
                assert_eq!(floats.len(), column.cells());
                for (position, float) in positions.iter().zip(&floats) {
                    seen.insert((column.qualifier().to_vec(), timestamps[*position as usize], float.to_bits()));
                }
                for (q, v, _, value) in union(&all).iter().filter(|entry| entry.0 == column.qualifier()) {
                    let float = if eight {
f64::from_be_bytes(value[..].try_into().unwrap())
} else {
Number::from_decimal(value).map_or(f64::NAN, Number::to_f64)
};
                    expected.insert((q.clone(), *v, float.to_bits()));
                }
            }
            Ok(())
        }).unwrap();
        prop_assert_eq!(seen, expected);
    }

    #[test]
    fn a_corrupt_block_is_rejected_or_read_without_a_panic(
        all in proptest::collection::vec(any_stored(), 1..8),
        at in any::<Index>(), flip in 1u8..=255, cut in any::<Index>(), reseal in any::<bool>(),
    ) {
        let mut block = merge(&all.into_iter().map(|(bytes, _)| bytes).collect::<Vec<_>>());
        if !reseal {
            let at = at.index(block.len());
            block[at] ^= flip;
            prop_assert!(Merger::new().merge([&block[..]]).is_err());
            return Ok(());
        }
        // Corruption with a valid checksum, as a faulty encoder or an attacker would produce.
        block.truncate(block.len() - 4);
        let at = at.index(block.len() - 1) + 1;
        block[at] ^= flip;
        block.truncate(cut.index(block.len()).max(1).max(at));
        block::append_checksum(&mut block, 0);
        let _ = Merger::new().merge([&block[..]]);
        let mut scratch = DecodeScratch::default();
        let _ = for_each_segment(&block, |segment| {
            for column in segment.columns() {
                let _ = column.integers(ByteOrder::Little, &mut Vec::new(), &mut scratch);
                let _ = column.floats(ByteOrder::Big, &mut Vec::new(), &mut scratch);
                let _ = column.texts(&mut Vec::new(), &mut scratch);
            }
            segment.timestamps(&mut Vec::new())
        });
    }

    #[test]
    fn arbitrary_segments_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
        let mut block = vec![block::BLOCK, bytes.len() as u8];
        block.append(&mut bytes);
        block::append_checksum(&mut block, 0);
        let _ = Merger::new().merge([&block[..]]);
    }
}

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc(hlc),
        region: RegionId(1),
    }
}

#[test]
fn an_epoch_costs_bytes_per_segment_and_none_per_point() {
    let size = |epoch| {
        let mut column_set = ColumnSet::new();
        for i in 0..100i64 {
            let commit_ts = CommitTs {
                epoch,
                ..commit_ts((i as u64) << 16)
            };
            column_set.push(
                b"q",
                Point {
                    timestamp: i * 1_000,
                    commit_ts,
                },
                &i.to_be_bytes(),
            );
        }
        column_set.normalize();
        Encoder::new().encode(&column_set).len()
    };
    assert!(size(0x3_0001) <= size(0) + 3);
}

#[test]
fn long_blocks_are_split_into_segments_and_round_trip() {
    let mut column_set = ColumnSet::new();
    let n = limits::POINTS_MAX as i64 * 2 + 5;
    for i in (0..n).rev() {
        let at = Point {
            timestamp: i * 10,
            commit_ts: commit_ts(i as u64 % 7),
        };
        column_set.push(b"q", at, &i.to_be_bytes());
    }
    column_set.normalize();
    let block = Encoder::new().encode(&column_set);
    let mut segments = Vec::new();
    for_each_segment(&block, |segment| {
        segments.push(segment.points_len());
        Ok(())
    })
    .unwrap();
    assert_eq!(segments, [limits::POINTS_MAX, limits::POINTS_MAX, 5]);
    assert_eq!(decode(&block), list(&column_set));
}

#[test]
fn wide_points_and_large_values_are_split_into_segments() {
    let mut column_set = ColumnSet::new();
    let at = |timestamp| Point {
        timestamp,
        commit_ts: commit_ts(9),
    };
    for i in 0..limits::CELLS_MAX as u32 + 3 {
        column_set.push(&i.to_be_bytes(), at(5), b"1");
    }
    for timestamp in 6..9 {
        column_set.push(
            b"large",
            at(timestamp),
            &vec![timestamp as u8; limits::SEGMENT_VALUES_BYTES],
        );
    }
    column_set.normalize();
    let block = Encoder::new().encode(&column_set);
    let mut segments = Vec::new();
    for_each_segment(&block, |segment| {
        segments.push((segment.points_len(), segment.columns().len()));
        Ok(())
    })
    .unwrap();
    assert_eq!(segments, [(1, limits::CELLS_MAX), (1, 3), (1, 1), (1, 1), (1, 1)]);
    assert_eq!(Merger::new().merge([&block[..], &block[..]]).unwrap(), block);
    assert_eq!(decode(&block).len(), limits::CELLS_MAX + 6);
}

#[test]
fn two_values_with_one_commit_ts_are_both_kept() {
    let (a, _) = point(
        5,
        commit_ts(1),
        &[(b"q".to_vec(), b"1".to_vec()), (b"r".to_vec(), b"7".to_vec())],
    );
    let (b, _) = point(5, commit_ts(1), &[(b"q".to_vec(), b"2".to_vec())]);
    let block = merge(&[a, b]);
    let column_set = Merger::new().union([&block[..]]).unwrap();
    assert_eq!(column_set.len(), 3);
    assert_eq!(column_set.points().len(), 2, "the point appears twice in the table");
}

/// docs/internals/formats/series-block.md explains these bytes.
#[test]
fn golden() {
    let points = [
        (1_000_000i64, 20.5f64, "on"),
        (2_000_000, 20.6, "on"),
        (3_000_000, 20.4, "standby"),
    ];
    let points: Vec<Vec<u8>> = points
        .iter()
        .zip(0..)
        .map(|((timestamp, temperature, state), i)| {
            let mut point = PointBuilder::new(*timestamp, commit_ts((5_000 << 16) + i));
            point.push(b"s", state.as_bytes());
            point.push(b"t", &temperature.to_be_bytes());
            point.finish()
        })
        .collect();
    let block = merge(&points);
    let expected: &[u8] = &[
        2, 58, // one segment of 58 bytes
        3, 2, 23, // three points, two columns, a table of 23 bytes
        0x08, 0xc0, 0x84, 0x3d, 0x80, 0x89, 0x7a, 2, 2, 0x21, // timestamps: level, unit and base 10^6
        0, 0, 0x90, 0x4e, 0, // absolute milliseconds: level 5,000, zero-width residuals
        0, 2, 2, 0x21, // counters: level 1, residuals -1 0 1
        1, 0, 1, 1, // one run of epoch 0, one of region 1
        1, b's', 8, 16, // `s`: every point, coding 1 (dictionary), 16 bytes
        1, b't', 32, 8, // `t`: every point, coding 4 (decimals, big endian), 8 bytes
        2, 2, b'o', b'n', 7, b's', b't', b'a', b'n', b'd', b'b', b'y', 0, 0, 65,
        0x0c, // entries, Rice indexes 0 0 1
        1, 0, 0, 0, 0x9a, 3, 2, 0x18, // one digit, no offsets or exceptions: level 205, residuals 0 1 -1
        4, 0x9b, 0x42, 0x1a,
    ];
    println!("{block:02x?}");
    assert_eq!(block, expected);
    assert_eq!(decode(&block).len(), 6);
}
