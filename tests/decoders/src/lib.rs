//! # tidemark-decoders: whatever the bytes, a decoder returns
//!
//! Every decoder that reads bytes from outside (clients, peers, other nodes, disks), by name, in one list. Two things run
//! them:
//!
//! ```text
//! tests/corpus/       in `cargo test`: the committed corpus and thousands of mutations of it, in seconds
//! src/bin/fuzz.rs     libFuzzer, guided by coverage, for as long as one likes: `./x fuzz [TARGET] --seconds N`
//! corpus/<target>/    examples, old ones for ever; `good-*` must decode, and each decoder has one that it reads
//! ```
//! A decoder may panic only if it is wrong: it panics itself, allocates without bound, or does not read back what it wrote.
//! Crates with private decoders list them in their `decoders` module. tests/tidy knows who is missing in these lists.

pub mod corpus;
mod requests;

use bytes::Bytes;
use tidemark_base::codec::Reader;
use tidemark_base::{PackedBatch, ReadFilter, TableSchema, cells};
use tidemark_engine::key;
use tidemark_engine::series::{ByteOrder, DecodeScratch, Merger, TickRef, for_each_segment};
use tidemark_replication::{NodeReport, ShipCodec, batch, receive::partition};

/// A target, what is decoded, and a function that decodes it and says whether the bytes were that. A target's decoders get the
/// same bytes; it has a corpus, and the fuzzer runs it.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

const HERE: &[Decoder] = &[
    ("packed-batch", "batch", packed_batch),
    ("packed-cells", "cells", packed_cells),
    ("schema", "schema", schema),
    ("filter", "filter", filter),
    ("engine-key", "cell", cell_key),
    ("engine-key", "range", |b| key::RangeTombstone::decode(b).is_ok()),
    ("series-record", "tick", tick),
    ("series-record", "any", series_record),
    ("region-run", "run", region_run),
    ("region-run", "compressed run", compressed_run),
    ("node-report", "report", node_report),
    ("catalog-file", "file", catalog_file),
];

/// All of them.
pub fn decoders() -> Vec<Decoder> {
    let lists = [
        HERE,
        requests::DECODERS,
        tidemark_consensus::decoders::DECODERS,
        tidemark_tablet::decoders::DECODERS,
        tidemark_catalog::decoders::DECODERS,
    ];
    lists.concat()
}

/// The bytes with the checksum that they ought to have, so that what lies behind the checksum is reached, too.
fn with_sum(bytes: &[u8]) -> Bytes {
    let mut out = bytes.to_vec();
    out.extend_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
    out.into()
}

/// What is read can be walked, cut and read again.
fn packed_batch(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    let parsed = [Bytes::copy_from_slice(bytes), with_sum(bytes), with_sum(content)].map(PackedBatch::parse);
    for batch in parsed.iter().flatten() {
        assert_eq!(batch.rows().count(), batch.rows_len());
        for row in batch.rows() {
            if let tidemark_base::RowRef::Mutation { mutations, .. } = row {
                let promised = mutations.size_hint().0;
                assert_eq!(mutations.count(), promised, "a checked batch ends early");
            }
        }
        let odd = batch.subset(|row| row % 2 == 1);
        assert_eq!(odd.map_or(0, |odd| odd.rows_len()), batch.rows_len() / 2);
        let normal = tidemark_base::normalize::normalize(batch, 1);
        if let Ok(normal) = normal {
            assert!(!normal.has_server_timestamps());
            assert_eq!(PackedBatch::parse(normal.bytes().clone()).as_ref(), Ok(&normal));
        }
    }
    parsed[0].is_ok()
}

fn packed_cells(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    for bytes in [with_sum(bytes), with_sum(content)] {
        let _ = cells::for_each_cell(&bytes, |cell| {
            std::hint::black_box(cell);
        });
    }
    cells::for_each_cell(bytes, |_| {}).is_ok()
}

fn schema(bytes: &[u8]) -> bool {
    let Ok(schema) = TableSchema::decode(bytes) else {
        return false;
    };
    assert_eq!(TableSchema::decode(&schema.encode()), Ok(schema));
    true
}

fn filter(bytes: &[u8]) -> bool {
    let Ok(filter) = ReadFilter::decode(&mut Reader::new(bytes)) else {
        return false;
    };
    let mut again = Vec::new();
    filter.encode(&mut again);
    assert_eq!(ReadFilter::decode(&mut Reader::new(&again)), Ok(filter));
    true
}

/// The key of a cell, or of a delete.
fn cell_key(bytes: &[u8]) -> bool {
    let Ok(row_end) = key::escaped_len(bytes) else {
        return false;
    };
    let mut row = Vec::new();
    key::unescape(&bytes[..row_end], &mut row);
    key::parse_tail(&bytes[row_end..]).is_ok()
}

/// What one row mutation wrote.
fn tick(bytes: &[u8]) -> bool {
    TickRef::parse(bytes).is_ok_and(|tick| tick.for_each(|_, _| {}).is_ok())
}

/// A tick, a block, or several behind each other: what is read has one form, and comes to the same however it is read.
fn series_record(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    let mut merger = Merger::new();
    let mut read = false;
    for value in [Bytes::copy_from_slice(bytes), with_sum(bytes), with_sum(content)] {
        numbers_of_columns(&value);
        let Ok(row_entries) = merger.union([&value[..]]) else {
            continue;
        };
        read = true;
        if row_entries.is_empty() {
            continue;
        }
        let block = merger.encode(&row_entries);
        let again = merger.union([&block[..]]).expect("what was encoded is read");
        assert_eq!(again.len(), row_entries.len());
        assert_eq!(merger.encode(&again), block, "a set of facts has one block");
    }
    read
}

/// The ways around cells, which aggregates take.
fn numbers_of_columns(value: &[u8]) {
    let (mut scratch, mut floats, mut integers) = (DecodeScratch::default(), Vec::new(), Vec::new());
    let (mut timestamps, mut positions) = (Vec::new(), Vec::new());
    let _ = for_each_segment(value, |segment| {
        segment.timestamps(&mut timestamps)?;
        for column in segment.columns() {
            let counts = |read: bool, found: usize| assert!(!read || found == column.cells(), "a number for each cell");
            counts(column.floats(ByteOrder::Big, &mut floats, &mut scratch)?, floats.len());
            counts(column.texts(&mut floats, &mut scratch)?, floats.len());
            counts(
                column.integers(ByteOrder::Little, &mut integers, &mut scratch)?,
                integers.len(),
            );
            column.positions(&mut positions, &mut scratch)?;
            assert!(
                positions.iter().all(|at| (*at as usize) < timestamps.len()),
                "a tick for each cell"
            );
        }
        Ok(())
    });
}

/// A run of feed records as a peer sends it, and each record in it.
fn region_run(bytes: &[u8]) -> bool {
    let records = batch::decode_run(&Bytes::copy_from_slice(bytes));
    records.is_ok_and(|records| {
        let _ = partition::decode_records(records);
        true
    })
}

/// The same, compressed. Its length comes with the message: here it is what the bytes before them say.
fn compressed_run(bytes: &[u8]) -> bool {
    let Some((declared, packed)) = bytes.split_first_chunk() else {
        return false;
    };
    let declared = u64::from(u16::from_le_bytes(*declared));
    let unpacked = batch::decompress(ShipCodec::Zstd, &Bytes::copy_from_slice(packed), declared);
    unpacked.is_ok_and(|run| region_run(&run))
}

/// What is read is written back as the same report.
fn node_report(bytes: &[u8]) -> bool {
    let Ok(report) = NodeReport::decode(bytes) else {
        return false;
    };
    assert_eq!(NodeReport::decode(&report.encode()), Ok(report));
    true
}

fn catalog_file(bytes: &[u8]) -> bool {
    // In memory where there is such a place: on a busy disk it would take milliseconds.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.expect("the machine has room for a small file");
    tidemark_catalog::decoders::is_catalog_file(dir.path(), bytes)
}
