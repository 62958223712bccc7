//! Tests of the packed batch: the golden example, each limit at n-1, n and n+1, and malformed input.

use super::*;
use crate::{Reason, RowRange};
use proptest::prelude::*;

const F: FamilyId = FamilyId(0x8000_0001);

fn one_put(row: &[u8], qualifier: &[u8], timestamp: i64, value: &[u8]) -> Result<PackedBatch> {
    let mut b = BatchBuilder::new();
    b.begin_row(row)?;
    b.put(F, qualifier, timestamp, value)?;
    b.end_row()?;
    Ok(b.finish().unwrap())
}

#[test]
fn golden() {
    let mut b = BatchBuilder::new();
    b.begin_row(b"dev1").unwrap();
    b.put(F, b"t", 5, b"21.5").unwrap();
    b.put(F, b"h", 5, b"40").unwrap();
    b.delete(
        Scope::Column {
            family: F,
            qualifier: b"u",
        },
        TimestampRange::one(7),
    )
    .unwrap();
    b.end_row().unwrap();
    b.push_range_delete(
        &RowRange {
            start: "x".into(),
            end: Some("y".into()),
        },
        TimestampRange { from: 0, to: 1 },
    )
    .unwrap();
    let batch = b.finish().unwrap();
    #[rustfmt::skip]
    let expected: &[u8] = &[
        b'T', 2, 0, 2, 1, 1, 0, 0, 0x80, 2, 0, 1, b't', 0, 1, b'h',
        0, 4, b'd', b'e', b'v', b'1', 3, 39, 0, 0, 0,
        5, 0, 5, 0, 0, 0, 0, 0, 0, 0, 4, b'2', b'1', b'.', b'5',
        0x81, 2, b'4', b'0',
        2, 0, 1, b'u', 7, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0,
        1, 1, b'x', 1, 1, b'y', 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0,
    ];
    assert_eq!(&batch.bytes()[..batch.bytes().len() - 4], expected);
    let sum = crc32c::crc32c(expected).to_le_bytes();
    assert_eq!(&batch.bytes()[expected.len()..], sum);
    assert_eq!(PackedBatch::parse(batch.bytes().clone()).unwrap(), batch);
}

#[test]
fn other_formats_are_rejected() {
    let mut builder = BatchBuilder::new();
    builder
        .push_range_delete(&RowRange::all(), TimestampRange::ALL)
        .unwrap();
    let bytes = builder.finish().unwrap().bytes().clone();
    for (format, reason) in [(1, Reason::MessageMalformed), (3, Reason::Unsupported)] {
        let mut content = bytes[..bytes.len() - 4].to_vec();
        content[1] = format;
        assert_eq!(PackedBatch::parse(with_checksum(content)).unwrap_err().reason(), reason);
    }
}

/// Row, qualifier, timestamp, value.
type Cell = (Vec<u8>, Vec<u8>, i64, Vec<u8>);

fn puts_of(batch: &PackedBatch) -> Vec<Cell> {
    let mut out = Vec::new();
    for row in batch.rows() {
        let RowRef::Mutation { row, mutations } = row else {
            continue;
        };
        for mutation in mutations {
            if let MutationRef::Put {
                qualifier,
                timestamp,
                value,
                ..
            } = mutation
            {
                out.push((row.to_vec(), qualifier.to_vec(), timestamp, value.to_vec()));
            }
        }
    }
    out
}

/// For points with the same metrics, a cell costs its value, a length and an opcode. The timestamp is stored once.
#[test]
fn a_point_stores_its_timestamp_and_columns_once() {
    let build = |points: u64| {
        let mut b = BatchBuilder::new();
        for point in 0..points {
            b.begin_row(&point.to_be_bytes()).unwrap();
            for metric in 0..10u8 {
                let qualifier = [b"metric-".as_slice(), &[b'0' + metric]].concat();
                b.put(F, &qualifier, 1_000 + point as i64, &[metric; 8]).unwrap();
            }
            b.end_row().unwrap();
        }
        b.finish().unwrap().bytes().len()
    };
    let row_head = 1 + 9 + 1 + 4;
    assert_eq!(build(101) - build(100), row_head + 10 * (1 + 1 + 8) + 1 + 8);
}

/// Columns that never repeat fill the dictionary; further ones are written inline.
#[test]
fn columns_beyond_the_dictionary_round_trip() {
    let mut b = BatchBuilder::new();
    let mut put = Vec::new();
    for n in 0..2_000u32 {
        let row = [b"r".as_slice(), &n.to_be_bytes()].concat();
        b.begin_row(&row).unwrap();
        // A new column, a repeating one, and one that is too long for the dictionary.
        for qualifier in [n.to_be_bytes().to_vec(), b"same".to_vec(), vec![b'l'; 65]] {
            let timestamp = i64::from(n % 3);
            b.put(F, &qualifier, timestamp, b"v").unwrap();
            put.push((row.clone(), qualifier, timestamp, b"v".to_vec()));
        }
        b.end_row().unwrap();
    }
    let bound = b.bytes_len();
    let batch = b.finish().unwrap();
    assert!(batch.bytes().len() <= bound);
    assert_eq!(batch.dictionary.columns.len(), COLUMNS_MAX);
    let parsed = PackedBatch::parse(batch.bytes().clone()).unwrap();
    assert_eq!(puts_of(&parsed), put);
    let part = parsed.subset(|row| row == 700).unwrap();
    assert_eq!(
        puts_of(&PackedBatch::parse(part.bytes().clone()).unwrap()),
        put[2_100..2_103]
    );
}

#[test]
fn invalid_dictionary_indexes_are_rejected() {
    let content = |columns: &[u8], body: &[u8]| {
        let mut out = vec![b'T', 2, 0, 1, 1, 1, 0, 0, 0x80];
        out.extend_from_slice(columns);
        out.extend_from_slice(&[0, 1, b'r', 1, body.len() as u8, 0, 0, 0]);
        out.extend_from_slice(body);
        with_checksum(out)
    };
    let put = |op: &[u8]| [op, &[5, 0, 0, 0, 0, 0, 0, 0, 1, b'v']].concat();
    let one = &[1, 0, 1, b'q'];
    assert!(PackedBatch::parse(content(one, &put(&[OP_PUT_INDEXED, 0]))).is_ok());
    for (columns, body) in [
        (&one[..], put(&[OP_PUT_INDEXED, 1])),
        (&[0], put(&[OP_PUT_INDEXED, 0])),
        // There is no previous put to take the timestamp from.
        (one, vec![OP_PUT_SAME_TIMESTAMP, 1, b'v']),
        // A family index out of range; a column count over the limit; a column count beyond the input.
        (&[1, 1, 1, b'q'], put(&[OP_PUT_INDEXED, 0])),
        (&[129, 1], put(&[OP_PUT_INDEXED, 0])),
        (&[100, 0, 1, b'q'], put(&[OP_PUT_INDEXED, 0])),
        // A dictionary qualifier over the length limit.
        (&[&[1, 0, 65][..], &[b'q'; 65]].concat(), put(&[OP_PUT_INDEXED, 0])),
    ] {
        let error = PackedBatch::parse(content(columns, &body)).unwrap_err();
        assert_eq!(error.reason(), Reason::MessageMalformed, "{columns:?} {body:?}");
    }
}

/// A two-byte put expands to a cell with its row key and qualifier. Builder and parser both limit the expanded size.
#[test]
fn the_expanded_size_is_limited() {
    let row = vec![b'r'; limits::ROW_BYTES_MAX];
    let puts = 1_024;
    let cell = limits::ROW_BYTES_MAX + 2 + limits::MUTATION_OVERHEAD_BYTES;
    let fit = limits::BATCH_EXPANDED_BYTES_MAX / (cell * puts);
    let mut b = BatchBuilder::new();
    let add = |b: &mut BatchBuilder| {
        b.begin_row(&row).unwrap();
        for n in 0..puts {
            b.put(F, &((n % 128) as u16).to_be_bytes(), (n / 128) as i64, b"")
                .unwrap();
        }
        b.end_row()
    };
    for _ in 0..fit {
        add(&mut b).unwrap();
    }
    assert_eq!(add(&mut b).unwrap_err().reason(), Reason::BatchTooLarge);
    let batch = b.finish().unwrap();
    assert!(
        batch.bytes().len() < 128 << 10,
        "{} bytes for 28 MiB",
        batch.bytes().len()
    );
    assert!(PackedBatch::parse(batch.bytes().clone()).is_ok());
    // The same batch with one more row, assembled by hand.
    let body = &batch.bytes()[batch.body..batch.bytes().len() - 4];
    let one = &body[..body.len() / fit];
    let dictionary = &batch.bytes()[batch.dictionary_at..batch.body];
    let summary = batch.summary;
    let larger = assemble(dictionary, fit + 1, false, summary, &[body, one].concat());
    assert_eq!(
        PackedBatch::parse(larger.bytes().clone()).unwrap_err().reason(),
        Reason::BatchTooLarge
    );
}

#[test]
fn parsing_summarises_the_batch() {
    let parsed = |build: &dyn Fn(&mut BatchBuilder)| {
        let mut b = BatchBuilder::new();
        b.begin_row(b"r").unwrap();
        build(&mut b);
        b.end_row().unwrap();
        b.begin_row(b"a").unwrap();
        b.put(F, b"q", 3, b"v").unwrap();
        b.end_row().unwrap();
        PackedBatch::parse(b.finish().unwrap().bytes().clone()).unwrap()
    };
    let put = |b: &mut BatchBuilder, qualifier: &[u8], timestamp| b.put(F, qualifier, timestamp, b"v").unwrap();
    let rising = parsed(&|b| {
        [(b"a", 9), (b"b", 2), (b"b", 4)]
            .iter()
            .for_each(|(q, v)| put(b, *q, *v))
    });
    assert_eq!((rising.is_ascending_puts(), rising.timestamp_max()), (true, 9));
    let twice = parsed(&|b| [(b"a", 2), (b"a", 2)].iter().for_each(|(q, v)| put(b, *q, *v)));
    assert!(!twice.is_ascending_puts(), "one coordinate twice");
    let falling = parsed(&|b| [(b"b", 2), (b"a", 12)].iter().for_each(|(q, v)| put(b, *q, *v)));
    assert_eq!((falling.is_ascending_puts(), falling.timestamp_max()), (false, 12));
    assert_eq!(falling.timestamp_min(), 2);
    let deletes = parsed(&|b| b.delete(Scope::Row, TimestampRange::ALL).unwrap());
    assert_eq!((deletes.is_ascending_puts(), deletes.timestamp_max()), (false, 3));
    // A subset inherits the summary of the whole batch. A batch that was built but not parsed has no summary.
    assert!(rising.subset(|row| row == 1).unwrap().timestamp_max() >= 3);
    let built = one_put(b"r", b"q", 5, b"v").unwrap();
    assert!(!built.is_ascending_puts() && built.timestamp_max() >= 5);
}

#[test]
fn limits_at_their_edges() {
    let long = |n: usize| vec![b'k'; n];
    for (len, good) in [
        (limits::ROW_BYTES_MAX - 1, true),
        (limits::ROW_BYTES_MAX, true),
        (limits::ROW_BYTES_MAX + 1, false),
    ] {
        assert_eq!(one_put(&long(len), b"q", 1, b"").is_ok(), good, "row of {len}");
    }
    let max = limits::QUALIFIER_BYTES_MAX;
    for (len, good) in [(max - 1, true), (max, true), (max + 1, false)] {
        assert_eq!(one_put(b"r", &long(len), 1, b"").is_ok(), good, "qualifier of {len}");
    }
    let max = limits::VALUE_BYTES_MAX;
    for (len, good) in [(max - 1, true), (max, true), (max + 1, false)] {
        assert_eq!(one_put(b"r", b"q", 1, &long(len)).is_ok(), good, "value of {len}");
    }
    assert_eq!(one_put(b"", b"q", 1, b"").unwrap_err().reason(), Reason::RowInvalid);
    assert_eq!(
        one_put(b"r", b"q", -2, b"").unwrap_err().reason(),
        Reason::TimestampInvalid
    );
}

#[test]
fn a_row_mutation_at_its_bound() {
    // Row header: kind 1 + key slice 2 + mutations 1 + length 4 = 8. First put: op, column, timestamp, value length.
    // Second put: op, value length.
    let with_second_value = |len: usize| {
        let mut b = BatchBuilder::new();
        b.begin_row(b"r").unwrap();
        b.put(F, b"a", 1, &vec![0; limits::VALUE_BYTES_MAX]).unwrap();
        b.put(F, b"b", 1, &vec![0; len]).unwrap();
        b.end_row().map(|()| b.finish().unwrap())
    };
    let overhead = 8 + (1 + 1 + 8 + 4) + (1 + 4);
    let fits = limits::ROW_MUTATION_BYTES_MAX - limits::VALUE_BYTES_MAX - overhead;
    assert!(with_second_value(fits - 1).is_ok());
    let batch = with_second_value(fits).unwrap();
    assert!(PackedBatch::parse(batch.bytes().clone()).is_ok());
    assert_eq!(with_second_value(fits + 1).unwrap_err().reason(), Reason::RowTooLarge);
}

#[test]
fn too_many_rows() {
    let mut b = BatchBuilder::new();
    for n in 0..limits::BATCH_ROWS_MAX {
        b.begin_row(&n.to_be_bytes()).unwrap();
        b.put(F, b"", 1, b"").unwrap();
        b.end_row().unwrap();
    }
    assert_eq!(b.begin_row(b"one more").unwrap_err().reason(), Reason::BatchTooLarge);
    let batch = b.finish().unwrap();
    assert_eq!(
        PackedBatch::parse(batch.bytes().clone()).unwrap().rows_len(),
        limits::BATCH_ROWS_MAX
    );
}

/// An oversized batch would be committed, and then no replica could parse it.
#[test]
fn range_deletes_count_towards_the_size_of_a_batch() {
    let mut b = BatchBuilder::new();
    let range = RowRange {
        start: vec![b'a'; limits::ROW_BYTES_MAX].into(),
        end: Some(vec![b'b'; limits::ROW_BYTES_MAX].into()),
    };
    let rejected = loop {
        let before = b.bytes_len();
        if let Err(error) = b.push_range_delete(&range, TimestampRange::ALL) {
            break error;
        }
        let added = b.bytes_len() - before;
        assert_eq!(added, 2 + 2 * (2 + limits::ROW_BYTES_MAX) + 16);
    };
    assert_eq!(rejected.reason(), Reason::BatchTooLarge);
    let rows = b.rows_len();
    assert_eq!(rows, limits::BATCH_BYTES_MAX / (2 * limits::ROW_BYTES_MAX + 22));
    let batch = b.finish().unwrap();
    assert_eq!(PackedBatch::parse(batch.bytes().clone()).unwrap().rows_len(), rows);
}

#[test]
fn a_rejected_row_leaves_the_batch_as_it_was() {
    let mut b = BatchBuilder::new();
    b.begin_row(b"a").unwrap();
    b.put(F, b"q", 1, b"v").unwrap();
    b.end_row().unwrap();
    b.begin_row(b"b").unwrap();
    assert!(b.end_row().is_err());
    let batch = b.finish().unwrap();
    assert_eq!(
        batch.rows().map(|r| r.key().to_vec()).collect::<Vec<_>>(),
        vec![b"a".to_vec()]
    );
}

#[test]
fn subsets_keep_bytes_and_flags() {
    let mut b = BatchBuilder::new();
    for (row, timestamp) in [(&b"a"[..], 1), (b"b", SERVER_TIMESTAMP), (b"c", 3)] {
        b.begin_row(row).unwrap();
        b.put(F, b"q", timestamp, b"v").unwrap();
        b.end_row().unwrap();
    }
    let batch = b.finish().unwrap();
    assert!(batch.has_server_timestamps());
    let some = batch.subset(|i| i != 1).unwrap();
    assert!(!some.has_server_timestamps());
    let again = PackedBatch::parse(some.bytes().clone()).unwrap();
    assert_eq!(
        again.rows().map(|r| r.key().to_vec()).collect::<Vec<_>>(),
        vec![b"a".to_vec(), b"c".to_vec()]
    );
    assert!(batch.subset(|_| false).is_none());
}

#[test]
fn a_flipped_bit_is_found() {
    let batch = one_put(b"row", b"q", 1, b"value").unwrap();
    for bit in 0..batch.bytes().len() * 8 {
        let mut bytes = batch.bytes().to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(PackedBatch::parse(bytes.into()).is_err(), "bit {bit}");
    }
}

fn with_checksum(mut content: Vec<u8>) -> Bytes {
    let sum = crc32c::crc32c(&content).to_le_bytes();
    content.extend_from_slice(&sum);
    content.into()
}

proptest! {
    #[test]
    fn arbitrary_bytes_with_a_right_checksum_never_panic(tail in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut content = MAGIC.to_vec();
        content.extend_from_slice(&tail);
        if let Ok(batch) = PackedBatch::parse(with_checksum(content)) {
            for row in batch.rows() {
                if let RowRef::Mutation { mutations, .. } = row { mutations.for_each(drop) }
            }
        }
    }

    #[test]
    fn mutated_good_bytes_never_panic(at in 0usize..60, byte in any::<u8>()) {
        let batch = one_put(b"row", b"qualifier", 1, b"some value that is longer").unwrap();
        let mut content = batch.bytes()[..batch.bytes().len() - 4].to_vec();
        let at = at % content.len();
        content[at] = byte;
        let _ = PackedBatch::parse(with_checksum(content));
    }
}

/// INV-100: storage repeats the escaped key for a delete too.
#[test]
fn deletes_and_zero_bytes_count_towards_the_expanded_size() {
    let build = |deletes: usize| {
        let mut b = BatchBuilder::new();
        b.begin_row(&[0; limits::ROW_BYTES_MAX]).unwrap();
        (0..deletes).for_each(|_| b.delete(Scope::Row, TimestampRange::ALL).unwrap());
        b.end_row().map(|()| b.finish().unwrap())
    };
    let each = 2 * limits::ROW_BYTES_MAX + limits::MUTATION_OVERHEAD_BYTES;
    let fit = limits::BATCH_EXPANDED_BYTES_MAX / each;
    let built = build(fit).unwrap();
    let parsed = PackedBatch::parse(built.bytes().clone()).unwrap();
    for batch in [&built, &parsed, &parsed.subset(|_| true).unwrap()] {
        assert_eq!(batch.expanded_bytes(), fit * each);
    }
    assert_eq!(build(fit + 1).unwrap_err().reason(), Reason::RowTooLarge);
}

proptest! {
    /// The shortcut for points must give what decoding each cell gives.
    #[test]
    fn points_are_parsed_and_read_like_other_rows(
        rows in proptest::collection::vec(
            (proptest::collection::vec((1..3u32, 0..3usize, 0..12u8), 1..3), -1..4i64),
            1..12,
        ),
    ) {
        let mut builder = BatchBuilder::default();
        for (cells, timestamp) in &rows {
            builder.begin_row(b"r\0").unwrap();
            for &(family, name, oddity) in cells {
                let (timestamp, value) = (timestamp + i64::from(oddity == 0), [oddity; 18]);
                let length = [8, 7, 18].get(usize::from(oddity)).unwrap_or(&8);
                builder.put(FamilyId(family), ["", "b", "ab"][name].as_bytes(), timestamp, &value[..*length]).unwrap();
            }
            builder.end_row().unwrap();
        }
        let batch = PackedBatch::parse(builder.finish().unwrap().bytes().clone()).unwrap();
        let (mut shape, mut last_columns) = (PointShape::default(), Vec::new());
        let (mut expanded, mut timestamps) = (0, Vec::new());
        for row in batch.rows() {
            expanded += row_expanded_bytes(&row);
            let RowRef::Mutation { row, mutations } = row else { unreachable!() };
            timestamps.extend(mutations.clone().filter_map(|mutation| match mutation {
                MutationRef::Put { timestamp, .. } => Some(timestamp),
                MutationRef::Delete { .. } => None,
            }));
            let Some(point) = mutations.as_point() else { continue };
            let puts = point.cells(row, crate::CommitTs::MIN).map(|cell| MutationRef::Put {
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                value: cell.value,
            });
            prop_assert_eq!(Vec::from_iter(puts), Vec::from_iter(mutations));
            let columns = Vec::from_iter(point.columns());
            prop_assert_eq!(shape.change_to(&point), columns != last_columns);
            last_columns = columns;
        }
        prop_assert_eq!(batch.expanded_bytes(), expanded);
        prop_assert_eq!(Some(&batch.timestamp_max()), timestamps.iter().max());
        let explicit = timestamps.iter().filter(|timestamp| **timestamp != SERVER_TIMESTAMP);
        prop_assert_eq!(batch.timestamp_min(), explicit.min().copied().unwrap_or(i64::MAX));
    }
}
