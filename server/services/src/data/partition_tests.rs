//! Tests that partitioning delivers every row to its tablet, in order and with its request index.

use super::*;
use proptest::prelude::*;
use tidemark_base::{FamilySettings, MutationRef, Reason, RegionId};

struct Map(Vec<(TabletId, RowRange)>);

impl Map {
    fn at(bounds: &[&[u8]]) -> Map {
        let mut ranges = Vec::new();
        let mut start: &[u8] = b"";
        for end in bounds {
            ranges.push((start, Some(*end)));
            start = end;
        }
        ranges.push((start, None));
        let range = |(start, end): (&[u8], Option<&[u8]>)| RowRange {
            start: start.to_vec().into(),
            end: end.map(|end| end.to_vec().into()),
        };
        Map(ranges
            .into_iter()
            .enumerate()
            .map(|(i, r)| (TabletId(i as u64 + 2), range(r)))
            .collect())
    }
}

impl RowMap for Map {
    fn route(&self, row: &[u8]) -> Option<(TabletId, &RowRange)> {
        self.0
            .iter()
            .find(|(_, range)| range.contains(row))
            .map(|(id, range)| (*id, range))
    }
    fn overlapping(&self, range: &RowRange) -> Vec<(TabletId, &RowRange)> {
        self.0
            .iter()
            .filter(|(_, r)| r.overlaps(range))
            .map(|(id, r)| (*id, r))
            .collect()
    }
}

fn schema() -> TableSchema {
    TableSchema {
        families: vec![FamilySettings::new("m", 0)],
        ..TableSchema::new(RegionId(1))
    }
}

fn put(row: &[u8], family: &str) -> v1::RowMutation {
    v1::RowMutation {
        row: row.to_vec().into(),
        mutations: vec![v1::Mutation {
            mutation: Some(v1::mutation::Mutation::Put(v1::Put {
                family: family.into(),
                qualifier: "q".into(),
                timestamp: Some(1),
                data: Some(v1::put::Data::Value(row.to_vec().into())),
            })),
        }],
        delete_range: None,
    }
}

fn delete(start: &[u8], end: Option<&[u8]>) -> v1::RowMutation {
    v1::RowMutation {
        delete_range: Some(v1::RangeDelete {
            all_rows: false,
            range: Some(v1::RowRange {
                start: start.to_vec().into(),
                end: end.map(|end| end.to_vec().into()),
            }),
            timestamps: None,
        }),
        ..v1::RowMutation::default()
    }
}

/// Lists the (request index, key) pairs of each tablet, in sub-batch order.
fn shape(partitioned: &Partitioned) -> Vec<(u64, Vec<(u32, String)>)> {
    let show = |row: RowRef<'_>| match row {
        RowRef::Mutation { row, mutations } => {
            assert!(mutations.count() > 0);
            String::from_utf8_lossy(row).into_owned()
        }
        RowRef::RangeDelete { start, end, .. } => {
            let end = end.map(String::from_utf8_lossy).unwrap_or_default();
            format!("{}..{end}", String::from_utf8_lossy(start))
        }
    };
    let rows = |sub_batches: &Vec<SubBatch>| {
        let each = sub_batches
            .iter()
            .flat_map(|sub_batch| sub_batch.request_rows().zip(sub_batch.batch.rows().map(show)));
        each.collect::<Vec<_>>()
    };
    partitioned
        .tablets
        .iter()
        .map(|(id, sub_batches)| (id.0, rows(sub_batches)))
        .collect()
}

fn packed(rows: &[v1::RowMutation]) -> PackedBatch {
    let partitioned = partition_rows(rows, &schema(), "t", &Map::at(&[]));
    partitioned.tablets[&TabletId(2)][0].batch.clone()
}

fn owned(list: &[(u32, &str)]) -> Vec<(u32, String)> {
    list.iter().map(|(index, key)| (*index, (*key).to_owned())).collect()
}

#[test]
fn rows_go_to_their_tablets_in_order_and_bad_ones_fail_alone() {
    let rows = [
        put(b"a", "m"),
        put(b"z", "m"),
        put(b"b", "nope"),
        delete(b"c", Some(b"q")),
        put(b"", "m"),
        put(b"c", "m"),
    ];
    let partitioned = partition_rows(&rows, &schema(), "t", &Map::at(&[b"m"]));
    let expected = vec![
        (2, owned(&[(0, "a"), (3, "c..m"), (5, "c")])),
        (3, owned(&[(1, "z"), (3, "m..q")])),
    ];
    assert_eq!(shape(&partitioned), expected);
    let reasons: Vec<_> = partitioned.failures.iter().map(|(i, e)| (*i, e.reason())).collect();
    assert_eq!(reasons, [(2, Reason::FamilyNotFound), (4, Reason::RowInvalid)]);
    assert_eq!(partitioned.rows, 6);
}

/// A rejected range delete must not be partially applied.
#[test]
fn a_range_delete_with_too_long_an_end_reaches_no_tablet() {
    let map = Map::at(&[b"m"]);
    let failures = |len: usize| {
        let partitioned = partition_rows(&[delete(b"a", Some(&vec![b'z'; len][..]))], &schema(), "t", &map);
        let reasons: Vec<Reason> = partitioned.failures.values().map(|e| e.reason()).collect();
        (partitioned.tablets.len(), reasons)
    };
    assert_eq!(failures(limits::ROW_BYTES_MAX), (2, vec![]));
    let rejected = vec![Reason::RowTooLarge];
    assert_eq!(failures(limits::ROW_BYTES_MAX + 1), (0, rejected));
}

#[test]
fn a_packed_batch_for_one_tablet_is_not_copied() {
    let batch = packed(&[put(b"n", "m"), delete(b"m", Some(b"x")), put(b"o", "m")]);
    let partitioned = partition_packed(batch.clone(), &Map::at(&[b"m", b"x"])).unwrap();
    let sub_batch = &partitioned.tablets[&TabletId(3)][0];
    assert_eq!(sub_batch.batch.bytes().as_ptr(), batch.bytes().as_ptr());
    assert_eq!(sub_batch.request_rows().collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
fn a_packed_batch_for_two_tablets_is_partitioned() {
    let batch = packed(&[put(b"a", "m"), put(b"z", "m"), delete(b"b", None), put(b"c", "m")]);
    let partitioned = partition_packed(batch, &Map::at(&[b"m"])).unwrap();
    let expected = vec![
        (2, owned(&[(0, "a"), (2, "b..m"), (3, "c")])),
        (3, owned(&[(1, "z"), (2, "m..")])),
    ];
    assert_eq!(shape(&partitioned), expected);
}

#[test]
fn rows_that_overflow_a_batch_start_another() {
    let value = vec![0u8; 6 << 20];
    let row = |key: &str| {
        let mut row = put(key.as_bytes(), "m");
        let Some(v1::mutation::Mutation::Put(put)) = &mut row.mutations[0].mutation else {
            unreachable!("put() makes a put")
        };
        put.data = Some(v1::put::Data::Value(value.clone().into()));
        row
    };
    let rows = [row("a"), row("b"), row("c")];
    let partitioned = partition_rows(&rows, &schema(), "t", &Map::at(&[]));
    assert!(partitioned.failures.is_empty());
    let sub_batches: Vec<Vec<u32>> = partitioned.tablets[&TabletId(2)]
        .iter()
        .map(|p| p.request_rows().collect())
        .collect();
    assert_eq!(sub_batches, [vec![0, 1], vec![2]]);
}

proptest! {
    /// Packed and protobuf rows are partitioned identically, and no row is lost, duplicated or reordered.
    #[test]
    fn packed_and_protobuf_rows_are_partitioned_identically(
        keys in proptest::collection::vec((proptest::collection::vec(1u8..6, 1..3), any::<bool>()), 1..20),
        bounds in proptest::collection::btree_set(proptest::collection::vec(1u8..6, 1..3), 0..4),
    ) {
        let bounds: Vec<&[u8]> = bounds.iter().map(Vec::as_slice).collect();
        let map = Map::at(&bounds);
        let rows: Vec<_> = keys
            .iter()
            .map(|(key, range)| if *range { delete(key, Some(&[9])) } else { put(key, "m") })
            .collect();
        let readable = partition_rows(&rows, &schema(), "t", &map);
        let from_packed = partition_packed(packed(&rows), &map).unwrap();
        prop_assert_eq!(shape(&readable), shape(&from_packed));
        for (tablet, sub_batches) in &from_packed.tablets {
            let range = &map.0[tablet.0 as usize - 2].1;
            for sub_batch in sub_batches {
                let parsed = PackedBatch::parse(sub_batch.batch.bytes().clone()).unwrap();
                prop_assert_eq!(parsed.rows_len(), sub_batch.request_rows().count());
                prop_assert!(sub_batch.batch.rows().all(|row| range.contains(row.key())));
                prop_assert!(sub_batch.request_rows().is_sorted());
            }
        }
        let puts = |partitioned: &Partitioned| -> usize {
            let rows = partitioned.tablets.values().flatten().flat_map(|sub_batch| sub_batch.batch.rows());
            rows.filter(|row| match row {
                RowRef::Mutation { mutations, .. } => mutations.clone().all(|m| matches!(m, MutationRef::Put { .. })),
                RowRef::RangeDelete { .. } => false,
            })
            .count()
        };
        prop_assert_eq!(puts(&from_packed), keys.iter().filter(|(_, range)| !range).count());
    }
}
