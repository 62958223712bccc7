//! Compares cursors over a head in memory with a sorted map.

use super::*;
use crate::key::row_prefix;
use crate::series::PointBuilder;
use crate::series::journal::Writes;
use crate::series::point::Points;
use crate::series::record_key::push_record_key;
use proptest::prelude::*;
use std::collections::BTreeMap;
use tidemark_base::CommitTs;

#[derive(Clone, Copy, Debug)]
struct Put {
    row: u8,
    family: u32,
    /// The time block starts here.
    start: i64,
    value_len: usize,
}

/// The timestamps of each record.
type Model = BTreeMap<Vec<u8>, Vec<i64>>;

fn record_key(put: Put) -> Vec<u8> {
    let mut key = Vec::new();
    push_record_key(&mut key, &[put.row], FamilyId(put.family), put.start);
    key
}

fn commit(head: &MemoryHead, model: &mut Model, puts: &[Put]) {
    let mut writes = Writes::default();
    for &put in puts {
        let timestamps = model.entry(record_key(put)).or_default();
        let mut point = PointBuilder::new(timestamps.len() as i64, CommitTs::MIN);
        let mut header = Vec::new();
        timestamps.push(timestamps.len() as i64);
        point.push(b"q", &vec![7; put.value_len]);
        let body = point.encode(&mut header);
        writes.push(Write {
            row: &row_prefix(&[put.row]),
            family: FamilyId(put.family),
            start: put.start,
            header: &header,
            body,
        });
    }
    head.append(writes.bytes(), |_| {}).unwrap();
}

fn current(cursor: &mut HeadCursor) -> Option<(Vec<u8>, Vec<i64>)> {
    let mut timestamps = Vec::new();
    cursor.for_each_part(&mut |part| timestamps.extend(Points::parse(part).unwrap().iter().map(|p| p.timestamp())));
    Some((cursor.key()?.to_vec(), timestamps))
}

fn puts(count: usize) -> impl Strategy<Value = Vec<Put>> {
    let start = prop_oneof![Just(0), -20..20i64];
    let value_len = prop_oneof![9 => Just(8), 1 => 0..3usize];
    let put = (0..6u8, 1..3u32, start, value_len).prop_map(|(row, family, start, value_len)| Put {
        row,
        family,
        start,
        value_len,
    });
    proptest::collection::vec(put, 0..count)
}

proptest! {
    /// INV-106: a cursor shows exactly the commits before it.
    #[test]
    fn a_cursor_sees_its_snapshot_in_key_order(
        commits in proptest::collection::vec(puts(200), 1..5),
        moves in puts(30),
        (first, rows) in (0..3u8, 0..5u8),
    ) {
        let total = Arc::new(AtomicU64::new(0));
        let (head, mut model) = (Arc::new(MemoryHead::new(total.clone())), Model::new());
        let lower = row_prefix(&[first]);
        let upper = if rows == 0 { row_prefix(&[first, 0]) } else { row_prefix(&[first + rows]) };
        let mut snapshots = Vec::new();
        for puts in &commits {
            commit(&head, &mut model, puts);
            let only_row = (rows == 0).then_some(lower.len());
            let mut cursor = HeadCursor::new(head.clone(), Some(&lower), Some(&upper), only_row, true);
            if puts.len() % 2 == 0 {
                cursor.seek(&[]).unwrap();
            }
            snapshots.push((cursor, Model::from_iter(model.range(lower.clone()..upper.clone()).map(|(k, v)| (k.clone(), v.clone())))));
        }
        for (mut cursor, model) in snapshots {
            let owned = |(key, timestamps): (&Vec<u8>, &Vec<i64>)| (key.clone(), timestamps.clone());
            for put in &moves {
                let key = record_key(*put);
                let target = &key[..key.len() - put.value_len % 8 * 6];
                cursor.seek(target).unwrap();
                prop_assert_eq!(current(&mut cursor), model.range(target.to_vec()..).next().map(owned));
                cursor.seek_before(Some(target)).unwrap();
                prop_assert_eq!(current(&mut cursor), model.range(..target.to_vec()).next_back().map(owned));
            }
            cursor.seek_before(None).unwrap();
            prop_assert_eq!(current(&mut cursor), model.last_key_value().map(owned));
        }
        prop_assert_eq!(total.load(Ordering::Relaxed), head.bytes());
        drop(head);
        prop_assert_eq!(total.load(Ordering::Relaxed), 0);
    }
}
