//! Tests that partitioning sends every row to exactly the tablet that owns it, with its commit timestamp.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tidemark_base::{FamilyId, Hlc, RegionId, TimestampRange};

const FAMILY: FamilyId = FamilyId(0x8000_0001);

fn range(start: &str, end: &str) -> RowRange {
    RowRange {
        start: Bytes::copy_from_slice(start.as_bytes()),
        end: (!end.is_empty()).then(|| Bytes::copy_from_slice(end.as_bytes())),
    }
}

fn commit_ts(hlc: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc(hlc),
        region: RegionId(1),
    }
}

#[derive(Clone, Debug)]
enum Row {
    Put(Vec<u8>),
    DeleteRange(Vec<u8>, Option<Vec<u8>>),
}

fn batch(rows: &[Row]) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    for row in rows {
        match row {
            Row::Put(key) => {
                builder.begin_row(key).unwrap();
                builder.put(FAMILY, b"a", 1, b"x").unwrap();
                builder.put(FAMILY, b"b", 2, b"y").unwrap();
                builder.end_row().unwrap();
            }
            Row::DeleteRange(start, end) => {
                let range = RowRange {
                    start: start.clone().into(),
                    end: end.clone().map(Bytes::from),
                };
                builder.push_range_delete(&range, TimestampRange::ALL).unwrap();
            }
        }
    }
    builder.finish().unwrap()
}

fn ship_batch(range: RowRange, records: Vec<Decoded>) -> ShipBatch {
    ShipBatch {
        stream: StreamId {
            region: RegionId(1),
            tablet: 9,
        },
        link: 4,
        range,
        first_seq: 1,
        last_seq: 9,
        acked_seq: 0,
        prev_hlc: Hlc::MIN,
        decoded: DecodedBatch {
            closed_hlc: Hlc(500),
            records,
            ..DecodedBatch::default()
        },
    }
}

fn write(seq: u64, first: u64, offsets: &[u32], rows: &[Row]) -> Decoded {
    Decoded::Write {
        seq,
        first: commit_ts(first),
        offsets: offsets.to_vec(),
        request_id: None,
        batch: batch(rows),
        body: Bytes::from_static(b"body"),
    }
}

fn tablets() -> Vec<(TabletId, RowRange)> {
    vec![
        (TabletId(2), range("", "c")),
        (TabletId(3), range("c", "k")),
        (TabletId(4), range("k", "")),
    ]
}

fn put(key: &str) -> Row {
    Row::Put(key.as_bytes().to_vec())
}

#[test]
fn every_tablet_gets_the_whole_range_of_sequences_also_without_rows() {
    let close = Decoded::Close {
        seq: 9,
        commit_ts: commit_ts(500),
    };
    let batches = partition_batch(ship_batch(RowRange::all(), vec![close]), &tablets());
    assert_eq!(batches.len(), 3);
    for (_, batch) in batches {
        assert_eq!((batch.first_seq, batch.last_seq, batch.closed_hlc), (1, 9, Hlc(500)));
        assert!(batch.parts.is_empty() && batch.unreadable.is_empty());
    }
}

#[test]
fn rows_go_to_their_tablet_with_their_commit_timestamps() {
    let record = write(3, 100, &[0, 2, 5], &[put("k"), put("b"), put("z")]);
    let batches = partition_batch(ship_batch(RowRange::all(), vec![record]), &tablets());
    let parts = |at: usize| batches[at].1.parts.clone();
    assert_eq!(parts(0)[0].offsets, [2]);
    assert!(parts(1).is_empty());
    assert_eq!(
        (parts(2)[0].offsets.clone(), parts(2)[0].seq, parts(2)[0].first),
        (vec![0, 5], 3, commit_ts(100))
    );
    let keys: Vec<Vec<u8>> = parts(2)[0].batch.rows().map(|row| row.key().to_vec()).collect();
    assert_eq!(keys, [b"k".to_vec(), b"z".to_vec()]);
}

#[test]
fn a_batch_for_one_tablet_is_not_copied() {
    let record = write(1, 100, &[0, 1], &[put("d"), put("e")]);
    let Decoded::Write { batch, .. } = &record else {
        unreachable!()
    };
    let bytes = batch.bytes().clone();
    let batches = partition_batch(ship_batch(RowRange::all(), vec![record]), &tablets());
    assert_eq!(batches[1].1.parts[0].batch.bytes().as_ptr(), bytes.as_ptr());
}

#[test]
fn a_range_delete_is_clipped_and_keeps_its_commit_ts() {
    let record = write(
        1,
        100,
        &[0, 1],
        &[put("a"), Row::DeleteRange(b"b".to_vec(), Some(b"m".to_vec()))],
    );
    let batches = partition_batch(ship_batch(RowRange::all(), vec![record]), &tablets());
    let ranges: Vec<(Vec<u8>, Option<Vec<u8>>, u32)> = batches
        .iter()
        .flat_map(|(_, batch)| &batch.parts)
        .flat_map(|part| {
            part.batch
                .rows()
                .zip(part.offsets.clone())
                .filter_map(|(row, offset)| match row {
                    RowRef::RangeDelete { start, end, .. } => Some((start.to_vec(), end.map(<[u8]>::to_vec), offset)),
                    RowRef::Mutation { .. } => None,
                })
                .collect::<Vec<_>>()
        })
        .collect();
    let expected = [("b", "c"), ("c", "k"), ("k", "m")]
        .map(|(start, end)| (start.as_bytes().to_vec(), Some(end.as_bytes().to_vec()), 1));
    assert_eq!(ranges, expected);
    assert_eq!(batches[0].1.parts[0].offsets, [0, 1]);
}

#[test]
fn an_unroutable_record_is_quarantined_whole() {
    let outside = write(4, 100, &[0, 1], &[put("d"), put("l")]);
    let lost = Decoded::Unreadable(UnreadableRecord {
        seq: 5,
        cause: "sum".into(),
        bytes: Some(Bytes::new()),
    });
    let batches = partition_batch(ship_batch(range("c", "m"), vec![outside, lost]), &tablets()[1..2]);
    let seqs: Vec<u64> = batches[0].1.unreadable.iter().map(|record| record.seq).collect();
    assert_eq!(seqs, [4, 5]);
    assert!(batches[0].1.parts.is_empty());
}

/// INV-59.
#[test]
fn an_inherited_record_is_clipped_to_its_stream() {
    let delete = |start: &str, end: &str| Row::DeleteRange(start.into(), Some(end.into()));
    let rows = [put("d"), put("h"), delete("a", "z"), delete("h", "j"), put("x")];
    let records = vec![write(4, 100, &[0, 1, 2, 3, 4], &rows), write(5, 200, &[0], &[put("j")])];
    let batches = partition_batch(ship_batch(range("c", "g"), records), &tablets()[1..2]);
    let [(_, RemoteBatch { parts, unreadable, .. })] = &batches[..] else {
        panic!("{batches:?}");
    };
    assert!(unreadable.is_empty());
    assert_eq!((parts.len(), &parts[0].offsets[..]), (1, &[0, 2][..]));
    assert_eq!(parts[0].batch.bytes(), batch(&[put("d"), delete("c", "g")]).bytes());
}

/// A batch stores each column name once, so a re-encoded subset of its rows can be larger than the whole.
#[test]
fn a_part_too_large_to_re_encode_is_still_applied() {
    let long: Vec<String> = (0..128).map(|n| format!("{n:064}")).collect();
    let short: Vec<String> = (0..128).map(|n| format!("{n}")).collect();
    let mut builder = BatchBuilder::new();
    let mut write = |key: &str, first: &[String], times: i64| {
        builder.begin_row(key.as_bytes()).unwrap();
        let rest = (0..times).flat_map(|timestamp| long.iter().map(move |column| (timestamp, column)));
        for (timestamp, column) in first.iter().map(|column| (0, column)).chain(rest) {
            builder.put(FAMILY, column.as_bytes(), timestamp, &[b'v'; 50]).unwrap();
        }
        builder.end_row().unwrap();
    };
    write("a", &[], 1);
    write("d", &short, 650);
    write("e", &[], 650);
    builder
        .push_range_delete(&range("b", "m"), TimestampRange::ALL)
        .unwrap();
    let record = Decoded::Write {
        seq: 1,
        first: commit_ts(100),
        offsets: vec![0, 1, 2, 3],
        request_id: None,
        batch: builder.finish().unwrap(),
        body: Bytes::new(),
    };
    let batches = partition_batch(ship_batch(RowRange::all(), vec![record]), &tablets());
    let causes: Vec<_> = batches.iter().flat_map(|(_, batch)| &batch.unreadable).collect();
    assert!(causes.is_empty(), "{causes:?}");
    let part = &batches[1].1.parts[0];
    assert_eq!(part.offsets, [1, 2, 3]);
    assert_eq!(PackedBatch::parse(part.batch.bytes().clone()).unwrap().rows_len(), 3);
}

/// INV-40: the record's rows are unknown, so no tablet's watermark may pass it.
#[test]
fn a_bad_record_is_quarantined_at_every_tablet_and_stored_once() {
    let lost = Decoded::Unreadable(UnreadableRecord {
        seq: 5,
        cause: "sum".into(),
        bytes: Some(Bytes::from_static(b"evidence")),
    });
    let batches = partition_batch(ship_batch(RowRange::all(), vec![lost]), &tablets());
    let pins: Vec<(u64, Option<&[u8]>)> = batches
        .iter()
        .flat_map(|(_, batch)| &batch.unreadable)
        .map(|record| (record.seq, record.bytes.as_deref()))
        .collect();
    assert_eq!(pins, [(5, Some(&b"evidence"[..])), (5, None), (5, None)]);
    let cause = &batches[2].1.unreadable[0].cause;
    assert!(
        cause.contains(&TabletId(2).to_string()) && cause.contains("sum"),
        "{cause}"
    );
    assert!(batches.iter().all(|(_, batch)| batch.link == 4));
}

#[test]
fn an_undecodable_record_counts_as_a_write_and_closes_no_timestamp() {
    let garbage = BatchRecord {
        seq: 1,
        body: Bytes::from_static(b"\xff\xff"),
        unreadable: None,
    };
    let shipped = decode_records(vec![garbage]);
    assert!(matches!(shipped.records[0], Decoded::Unreadable(_)));
    assert_eq!((shipped.closed_hlc, shipped.oldest_rows_ms), (Hlc::MIN, Some(0)));
}

/// INV-77, INV-78
#[test]
fn every_tablet_gets_the_epoch_and_only_the_rows_tablet_gets_the_request_id() {
    let request_id = Some(WriteRequestId::Batch([7; 16]));
    let entry = FeedEntry::Write {
        first: CommitTs {
            epoch: 3,
            ..commit_ts(5)
        },
        offsets: None,
        request_id,
        batch: batch(&[put("d")]),
    };
    let record = BatchRecord {
        seq: 9,
        body: entry.encode(),
        unreadable: None,
    };
    let mut shipped = ship_batch(RowRange::all(), Vec::new());
    shipped.decoded = decode_records(vec![record]);
    let batches = partition_batch(shipped, &tablets());
    assert!(batches.iter().all(|(_, batch)| batch.closed_epoch == 3));
    let request_ids = batches
        .iter()
        .map(|(_, batch)| batch.parts.first().and_then(|part| part.request_id));
    assert_eq!(request_ids.collect::<Vec<_>>(), [None, request_id, None]);
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(b'a'..b'e', 1..4)
}

fn row() -> impl Strategy<Value = Row> {
    let delete = (key(), proptest::option::of(key())).prop_map(|(start, end)| match end {
        Some(end) if end <= start => Row::DeleteRange(start, None),
        end => Row::DeleteRange(start, end),
    });
    prop_oneof![3 => key().prop_map(Row::Put), 1 => delete]
}

/// The offsets of the rows that affect each probe key.
fn touched(batch: &PackedBatch, offsets: &[u32], only: &RowRange) -> BTreeMap<Vec<u8>, Vec<u32>> {
    let mut probes = vec![b"a".to_vec(), b"e".to_vec()];
    for a in b'a'..b'e' {
        for b in b'a'..b'e' {
            probes.push(vec![a, b]);
            probes.push(vec![a, b, b'a']);
            probes.push(vec![a]);
        }
    }
    let mut out: BTreeMap<Vec<u8>, Vec<u32>> = BTreeMap::new();
    for probe in probes.into_iter().filter(|probe| only.contains(probe)) {
        let hit = out.entry(probe.clone()).or_default();
        hit.clear();
        for (row, offset) in batch.rows().zip(offsets) {
            let covers = match row {
                RowRef::Mutation { row, .. } => row == probe,
                RowRef::RangeDelete { start, end, .. } => probe[..] >= *start && end.is_none_or(|end| probe[..] < *end),
            };
            if covers {
                hit.push(*offset);
            }
        }
    }
    out
}

proptest! {
    /// For every key, the parts contain exactly the mutations of the original batch.
    #[test]
    fn the_parts_are_equivalent_to_the_batch(
        rows in proptest::collection::vec(row(), 1..12),
        mut splits in proptest::collection::btree_set(key(), 0..5),
    ) {
        splits.insert(Vec::new());
        let starts: Vec<Vec<u8>> = splits.into_iter().collect();
        let tablets: Vec<(TabletId, RowRange)> = starts.iter().enumerate().map(|(n, start)| {
            let end = starts.get(n + 1).cloned().map(Bytes::from);
            (TabletId(n as u64 + 2), RowRange { start: start.clone().into(), end })
        }).collect();
        let offsets: Vec<u32> = (0..rows.len() as u32).map(|n| n * 3).collect();
        let whole = batch(&rows);
        let batches = partition_batch(ship_batch(RowRange::all(), vec![write(1, 10, &offsets, &rows)]), &tablets);
        for ((_, range), (_, batch)) in tablets.iter().zip(&batches) {
            prop_assert!(batch.unreadable.is_empty());
            let expected = touched(&whole, &offsets, range);
            let got = match batch.parts.first() {
                Some(part) => {
                    prop_assert_eq!(part.batch.rows_len(), part.offsets.len());
                    prop_assert!(PackedBatch::parse(part.batch.bytes().clone()).is_ok());
                    touched(&part.batch, &part.offsets, range)
                }
                None => expected.keys().map(|key| (key.clone(), Vec::new())).collect(),
            };
            prop_assert_eq!(got, expected);
        }
    }
}

/// INV-66.
#[test]
fn records_that_expand_are_shipped_alone() {
    let coalescible = |puts: i64| {
        let mut builder = BatchBuilder::new();
        builder.begin_row(&[b'r'; 4_096]).unwrap();
        (0..puts).for_each(|timestamp| builder.put(FAMILY, b"q", timestamp, b"").unwrap());
        builder.end_row().unwrap();
        let record = Decoded::Write {
            seq: 1,
            first: commit_ts(1),
            offsets: vec![0],
            request_id: None,
            batch: builder.finish().unwrap(),
            body: Bytes::new(),
        };
        ship_batch(RowRange::all(), vec![record; 3]).decoded.coalescible_len()
    };
    assert_eq!([10, 3_500, 7_000].map(coalescible), [3, 2, 1]);
}
