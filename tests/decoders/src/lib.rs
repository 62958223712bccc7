//! # tidemark-decoders: fuzz targets for every decoder of untrusted bytes
//!
//! Lists the decoders that read bytes from clients, peers, other nodes and disks.
//!
//! ```text
//! tests/corpus/       `cargo test`: the committed corpus and thousands of mutations of it, in seconds
//! src/bin/fuzz.rs     coverage-guided fuzzing with libFuzzer: `./x fuzz [TARGET] --seconds N`
//! corpus/<target>/    examples, kept forever; each `good-*` must decode, and each decoder needs one
//! ```
//! A decoder fails if it panics, allocates without bound, or does not round-trip. Crates list their private decoders in
//! a `decoders` module, and tests/tidy reports any that are missing.

pub mod corpus;
mod requests;

use bytes::Bytes;
use prost::Message;
use tidemark_base::aggregate::{self, Decoding};
use tidemark_base::{ColumnTypes, PackedBatch, ValueType, cells};
use tidemark_engine::series::{ByteOrder, DecodeScratch, Merger, Points, for_each_segment};
use tidemark_engine::{EntryBatch, key, range_entry};
use tidemark_mapping::{Envelope, Mapper, MessageFormat, Options};
use tidemark_records::{resume, schema};
use tidemark_replication::{NodeReport, ShipCodec, batch, receive::partition};

/// A target, a decoder name, and a function that returns whether the bytes were valid. The decoders of a target share
/// its corpus and fuzz inputs.
pub type Decoder = (&'static str, &'static str, fn(&[u8]) -> bool);

const PUBLIC_DECODERS: &[Decoder] = &[
    ("packed-batch", "batch", packed_batch),
    ("packed-cells", "cells", packed_cells),
    ("packed-groups", "groups", |b| {
        aggregate::unpack_groups(b, |_, _| {}).is_ok()
    }),
    ("schema", "schema", schema),
    ("line-protocol", "lines", line_protocol),
    ("resume-token", "token", resume_token),
    ("engine-key", "cell", cell_key),
    ("engine-key", "range", |b| {
        range_entry::RangeTombstone::decode(b).is_ok()
    }),
    ("engine-key", "limit", |b| range_entry::decode_limit(b).is_ok()),
    ("entry-batch", "entry batch", entry_batch),
    ("series-record", "point", point),
    ("series-record", "any", series_record),
    ("ship-batch", "batch", ship_batch),
    ("ship-batch", "zstd batch", |bytes| {
        compressed_ship_batch(ShipCodec::Zstd, bytes)
    }),
    ("ship-batch", "LZ4 batch", |bytes| {
        compressed_ship_batch(ShipCodec::Lz4, bytes)
    }),
    ("node-report", "report", node_report),
    ("catalog-file", "file", catalog_file),
];

/// All decoders.
pub fn decoders() -> Vec<Decoder> {
    let lists = [
        PUBLIC_DECODERS,
        requests::DECODERS,
        tidemark_consensus::decoders::DECODERS,
        tidemark_tablet::decoders::DECODERS,
        tidemark_catalog::decoders::DECODERS,
        tidemark_access::decoders::DECODERS,
        tidemark_backup::decoders::DECODERS,
        tidemark_flight::decoders::DECODERS,
        tidemark_hbase::decoders::DECODERS,
    ];
    lists.concat()
}

/// Appends a valid checksum, so that the input reaches the code behind the checksum test.
fn with_checksum(bytes: &[u8]) -> Bytes {
    let mut out = bytes.to_vec();
    out.extend_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
    out.into()
}

/// A parsed batch must support iteration, subsetting and reparsing.
fn packed_batch(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    let parsed = [
        Bytes::copy_from_slice(bytes),
        with_checksum(bytes),
        with_checksum(content),
    ]
    .map(PackedBatch::parse);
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
    for bytes in [with_checksum(bytes), with_checksum(content)] {
        let _ = cells::for_each_cell(&bytes, |cell| {
            std::hint::black_box(cell);
        });
    }
    cells::for_each_cell(bytes, |_| {}).is_ok()
}

fn schema(bytes: &[u8]) -> bool {
    let Ok(schema) = schema::decode(bytes) else {
        return false;
    };
    assert_eq!(schema::decode(&schema::encode(&schema)), Ok(schema));
    true
}

/// Valid if a family of numbers or one of texts can hold a point of the body.
fn line_protocol(body: &[u8]) -> bool {
    let mut points = 0;
    for kind in [ValueType::Float64, ValueType::String] {
        let families = vec![("m".to_owned(), ColumnTypes::all(kind))];
        let options = Options {
            message_format: Some(MessageFormat::LineProtocol),
            record_time: true,
            force_time_unit: true,
            ..Options::default()
        };
        let mapper = Mapper::new(&options, families);
        let defaults = Envelope {
            time_micros: Some(1_700_000_000_000_000),
            ..Envelope::default()
        };
        let _ = mapper.expect("the table has one family").map_within(
            body,
            defaults,
            |_| true,
            |mapped| points += usize::from(mapped.is_ok()),
        );
    }
    points > 0
}

fn resume_token(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    if let Ok(token) = resume::decode(&with_checksum(content)) {
        assert_eq!(resume::decode(&resume::encode(&token)), Ok(token));
    }
    resume::decode(bytes).is_ok()
}

/// The key of a cell or tombstone.
fn cell_key(bytes: &[u8]) -> bool {
    let Ok(row_end) = key::escaped_len(bytes) else {
        return false;
    };
    let mut row = Vec::new();
    key::unescape(&bytes[..row_end], &mut row);
    key::parse_tail(&bytes[row_end..]).is_ok()
}

/// Clipping must keep an entry batch valid.
fn entry_batch(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    if let Ok(entry_batch) = EntryBatch::decode(with_checksum(content)) {
        let clipped = entry_batch.clip(&tidemark_base::RowRange::prefix(b"r"));
        assert_eq!(EntryBatch::decode(clipped.bytes().clone()).as_ref(), Ok(&clipped));
        if entry_batch.validate().is_ok() {
            assert_eq!(clipped.validate(), Ok(()));
        }
    }
    EntryBatch::decode(Bytes::copy_from_slice(bytes)).is_ok_and(|entry_batch| entry_batch.validate().is_ok())
}

/// The record that one row mutation wrote.
fn point(bytes: &[u8]) -> bool {
    Points::parse(bytes).is_ok_and(|points| points.columns().all(|column| column.is_ok()))
}

/// A point, a block, or a concatenation of them. The decoded entries must have one canonical encoding.
fn series_record(bytes: &[u8]) -> bool {
    let content = &bytes[..bytes.len().saturating_sub(4)];
    let mut merger = Merger::new();
    let mut read = false;
    for value in [
        Bytes::copy_from_slice(bytes),
        with_checksum(bytes),
        with_checksum(content),
    ] {
        numbers_of_columns(&value);
        let Ok(row_entries) = merger.union([&value[..]]) else {
            continue;
        };
        read = true;
        if row_entries.is_empty() {
            continue;
        }
        let block = merger.encode(&row_entries);
        let again = merger.union([&block[..]]).expect("an encoded block decodes");
        assert_eq!(again.len(), row_entries.len());
        assert_eq!(merger.encode(&again), block, "a set of entries has one encoding");
    }
    read
}

/// The columnar decoders that aggregates use.
fn numbers_of_columns(value: &[u8]) {
    let (mut scratch, mut floats, mut integers) = (DecodeScratch::default(), Vec::new(), Vec::new());
    let (mut timestamps, mut positions) = (Vec::new(), Vec::new());
    let _ = for_each_segment(value, |segment| {
        segment.timestamps(&mut timestamps)?;
        for column in segment.columns() {
            for decoding in [Decoding::Float, Decoding::Integer] {
                let _ = column.summary(decoding, &timestamps);
            }
            let counts = |read: bool, found: usize| assert!(!read || found == column.cells(), "a number for each cell");
            counts(column.floats(ByteOrder::Big, &mut floats, &mut scratch)?, floats.len());
            let mut texts = Vec::new();
            counts(column.texts(&mut texts, &mut scratch)?, texts.len());
            counts(
                column.integers(ByteOrder::Little, &mut integers, &mut scratch)?,
                integers.len(),
            );
            column.positions(&mut positions, &mut scratch)?;
            assert!(
                positions.iter().all(|at| (*at as usize) < timestamps.len()),
                "a timestamp for each cell"
            );
        }
        Ok(())
    });
}

/// A ship batch and each feed record in it.
fn ship_batch(bytes: &[u8]) -> bool {
    let records = batch::decode_batch(&Bytes::copy_from_slice(bytes));
    records.is_ok_and(|records| {
        let _ = partition::decode_records(records);
        true
    })
}

/// A compressed ship batch. A two-byte prefix stands in for the uncompressed length, which the message normally
/// carries.
fn compressed_ship_batch(codec: ShipCodec, bytes: &[u8]) -> bool {
    let Some((declared, packed)) = bytes.split_first_chunk() else {
        return false;
    };
    let declared = u64::from(u16::from_le_bytes(*declared));
    let unpacked = batch::decompress(codec, &Bytes::copy_from_slice(packed), declared);
    unpacked.is_ok_and(|run| ship_batch(&run))
}

/// A decoded report must round-trip.
fn node_report(bytes: &[u8]) -> bool {
    let Ok(report) = NodeReport::decode(bytes) else {
        return false;
    };
    assert_eq!(NodeReport::decode(&report.encode_to_vec()[..]), Ok(report));
    true
}

fn catalog_file(bytes: &[u8]) -> bool {
    // Prefer tmpfs, because a busy disk would take milliseconds per input.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.expect("a temporary directory can be created");
    tidemark_catalog::decoders::is_catalog_file(dir.path(), bytes)
}
