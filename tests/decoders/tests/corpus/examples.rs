//! Corpus examples from public encoders. Private encoders write theirs in their crate's `decoders_tests.rs`.

use bytes::Bytes;
use prost::Message;
use tidemark_base::aggregate::{GroupKey, Number, Sample, SampleValue, Stats, Sum, pack_groups};
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::resume::{CellPosition, ResumeToken};
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::schema::Layout;
use tidemark_base::{
    BatchBuilder, CommitTs, FamilyId, FamilySettings, Hlc, PackedBatch, RegionId, RowRange, Scope, TableSchema,
    TimestampRange,
};
use tidemark_decoders::corpus::{self, Example};
use tidemark_engine::series::{Merger, PointBuilder};
use tidemark_engine::{EntryBatch, key, range_entry};
use tidemark_node::identity::Identity;
use tidemark_replication::batch::{self, BatchRecord};
use tidemark_replication::{IncomingReport, LinkCounters, NodeReport, RpoReport, ShipCodec, StreamState, StreamStatus};
use tidemark_tablet::{FeedEntry, RemoteBatch, RemotePart, StreamId};

#[test]
fn the_corpus_holds_what_is_written_today() {
    let family = FamilyId(0x8000_0001);
    let range = range_entry::RangeTombstone {
        rows: tidemark_base::RowRange {
            start: Bytes::from_static(b"a\0b"),
            end: Some(Bytes::from_static(b"c")),
        },
        family: Some(family),
        timestamps: TimestampRange::ALL,
        commit_ts: commit_ts(5),
    };
    let limit = tidemark_base::VersionLimit {
        rows: range.rows.clone(),
        family,
        max_versions: Some(3),
        commit_ts: commit_ts(5),
    };
    corpus::holds(&[
        ("packed-batch", "all-kinds-listed", batch().bytes().to_vec()),
        ("packed-cells", "three", cells()),
        ("packed-groups", "two", groups()),
        ("resume-token", "inside-a-row", resume_token()),
        ("schema", "series", schema()),
        (
            "engine-key",
            "cell",
            key::cell_key(b"a\0b", family, b"q\0", 5, commit_ts(7), b"v"),
        ),
        ("engine-key", "range", range.key()),
        ("engine-key", "limit", range_entry::limit_key(&limit)),
        ("entry-batch", "cell-tombstone-limit", entry_batch(&limit)),
        ("ship-batch", "two-records-listed", ship_batch()),
        ("ship-batch", "lz4", compressed_ship_batch(ShipCodec::Lz4, 400)),
        ("ship-batch", "zstd", compressed_ship_batch(ShipCodec::Zstd, 1_200)),
        ("feed-entry", "write-listed", feed_entry()),
        ("remote-batch", "two-rows-listed", remote_batch()),
        ("node-report", "one-of-each", node_report()),
        ("identity", "with-version", identity()),
    ]);
    corpus::holds(&series_records());
}

fn commit_ts(n: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc(n),
        region: RegionId(1),
    }
}

fn entry_batch(limit: &tidemark_base::VersionLimit) -> Vec<u8> {
    let cell = RowEntry::Cell {
        row: "r1".into(),
        family: limit.family,
        qualifier: "q".into(),
        timestamp: 5,
        commit_ts: commit_ts(7),
        value: "v".into(),
    };
    let tombstone = RowEntry::Tombstone {
        row: "r2".into(),
        scope: OwnedScope::Row,
        timestamps: TimestampRange::ALL,
        commit_ts: commit_ts(6),
    };
    EntryBatch::from_entries(&[cell, tombstone, RowEntry::Limit(limit.clone())])
        .bytes()
        .to_vec()
}

fn batch() -> PackedBatch {
    let family = FamilyId(0x8000_0001);
    let mut batch = BatchBuilder::new();
    batch.begin_row(b"device/7").unwrap();
    batch.delete(Scope::Row, TimestampRange { from: 0, to: 9 }).unwrap();
    batch.delete(Scope::Family { family }, TimestampRange::ALL).unwrap();
    batch
        .delete(
            Scope::Column {
                family,
                qualifier: b"q",
            },
            TimestampRange::one(3),
        )
        .unwrap();
    batch.put(family, b"q", 5, b"value").unwrap();
    batch.end_row().unwrap();
    let range = RowRange {
        start: Bytes::from_static(b"a"),
        end: Some(Bytes::from_static(b"b")),
    };
    batch.push_range_delete(&range, TimestampRange::ALL).unwrap();
    batch.finish().unwrap()
}

fn resume_token() -> Vec<u8> {
    let cell = CellPosition {
        family: "m".into(),
        qualifier: "q".into(),
        timestamp: 5,
        versions: 2,
        cells: 9,
    };
    let token = ResumeToken {
        request: 7,
        rows: 3,
        row: "b".into(),
        inside: Some(cell),
    };
    tidemark_records::resume::encode(&token).to_vec()
}

fn cells() -> Vec<u8> {
    let mut cells = CellsBuilder::new();
    for (row, qualifier, timestamp) in [("a", "q", 2), ("a", "q", 1), ("b", "q", 1)] {
        cells.push(PackedCell {
            row: row.as_bytes(),
            family: FamilyId(0x8000_0001),
            qualifier: qualifier.as_bytes(),
            timestamp,
            value: b"v",
        });
    }
    cells.finish().to_vec()
}

fn groups() -> Vec<u8> {
    let (number, sum) = (Number::Integer(7), Sum::from_parts(Number::Float(7.5), 0.0));
    let sample = |value| Some(Sample { timestamp: 9, value });
    let stats = Stats {
        count: 2,
        sum: Some(sum),
        max: Some(number),
        first: sample(SampleValue::Number(number)),
        last: sample(SampleValue::String("on".into())),
        ..Stats::default()
    };
    let key = |row: &'static str| GroupKey::before(row.into(), 5);
    pack_groups(&[(key("a"), stats), (key("b"), Stats::default())]).to_vec()
}

fn schema() -> Vec<u8> {
    let mut family = FamilySettings::new("m", 0);
    (family.ttl_micros, family.max_versions) = (Some(60_000_000), Some(9));
    let mut schema = TableSchema::new(RegionId(1));
    schema.peers = vec![RegionId(2)];
    let series = FamilySettings {
        layout: Layout::Series {
            block_micros: 3_600_000_000,
        },
        ..FamilySettings::new("s", 1)
    };
    schema.families = vec![family, series];
    tidemark_records::schema::encode(&schema)
}

/// A point, a block with float, text and sparse columns, and a point concatenated with a block.
fn series_records() -> Vec<Example> {
    let point = |timestamp: i64, text: &str| {
        let mut point = PointBuilder::new(timestamp, commit_ts(timestamp as u64));
        point.push(b"f", &(timestamp as f64 / 10.0).to_be_bytes());
        point.push(b"text", text.as_bytes());
        if timestamp % 3 == 0 {
            point.push(b"holes", b"some value");
        }
        point.finish()
    };
    let ticks: Vec<Vec<u8>> = (1..12).map(|n| point(n * 1_000, &format!("2{}.5", n % 4))).collect();
    let block = Merger::new().merge(ticks.iter().map(Vec::as_slice)).unwrap();
    let mut joined = vec![3];
    for value in [&block, &point(99_000, "on")] {
        joined.extend_from_slice(&(value.len() as u32).to_le_bytes());
        joined.extend_from_slice(value);
    }
    vec![
        ("series-record", "point", point(5_000, "20.5")),
        ("series-record", "block-2", block),
        ("series-record", "joined", joined),
    ]
}

fn feed_entry() -> Vec<u8> {
    let offsets = Some(vec![0, 3]);
    let batch = batch();
    let first = commit_ts(0x0102);
    let request_id = Some(tidemark_tablet::WriteRequestId::Batch([7; 16]));
    let entry = FeedEntry::Write {
        first,
        offsets,
        request_id,
        batch,
    };
    entry.encode().to_vec()
}

fn ship_batch() -> Vec<u8> {
    let record = |seq, body: Vec<u8>, unreadable: Option<&str>| BatchRecord {
        seq,
        body: body.into(),
        unreadable: unreadable.map(str::to_owned),
    };
    batch::encode_batch(&[
        record(4, feed_entry(), None),
        record(6, b"??".to_vec(), Some("its checksum")),
    ])
}

fn remote_batch() -> Vec<u8> {
    let part = RemotePart {
        seq: 2,
        first: commit_ts(0x40),
        offsets: vec![1, 4],
        request_id: None,
        batch: batch(),
    };
    let batch = RemoteBatch {
        stream: StreamId {
            region: RegionId(2),
            tablet: 9,
        },
        link: 0,
        range: RowRange::all(),
        first_seq: 1,
        last_seq: 3,
        closed_hlc: Hlc(7),
        closed_epoch: 0,
        history: Default::default(),
        parts: vec![part],
        unreadable: Vec::new(),
        retention: Vec::new(),
        entries: Vec::new(),
    };
    batch.encode().to_vec()
}

/// Prefixed with the uncompressed length, which the message normally carries.
fn compressed_ship_batch(expected: ShipCodec, body_bytes: usize) -> Vec<u8> {
    let record = BatchRecord {
        seq: 4,
        body: vec![b'x'; body_bytes].into(),
        unreadable: None,
    };
    let run = batch::encode_batch(&[record]);
    let declared = u16::try_from(run.len()).unwrap();
    let (codec, packed) = batch::compress(run);
    assert_eq!(codec, expected);
    [&declared.to_le_bytes()[..], &packed].concat()
}

/// One of each kind of line.
fn node_report() -> Vec<u8> {
    let (table, peer) = (|| "telemetry".to_owned(), || "west".to_owned());
    let stream = StreamStatus {
        table: table(),
        peer: peer(),
        tablet: 7,
        term: 2,
        state: StreamState::Lagging.into(),
        cause: "the peer is slow".into(),
        action: "wait".into(),
        lag_ms: u64::MAX,
        lag_exact: true,
        backlog_records: 1,
        backlog_bytes: 2,
        acked_seq: 3,
        last_seq: 4,
        acknowledged_through_micros: -1,
        ..StreamStatus::default()
    };
    let link = LinkCounters {
        table: table(),
        peer: peer(),
        rows_shipped: 5,
        ..LinkCounters::default()
    };
    let incoming = IncomingReport {
        table: table(),
        peer: peer(),
        tablet: 7,
        term: 2,
        covered: true,
        applied_hlc: 9,
        complete_hlc: 8,
        rows_quarantined: 1,
        rows_applied: 6,
    };
    let heard = RpoReport {
        table: table(),
        peer: peer(),
        tablet: 9,
        start: Bytes::from_static(&[0, 255]),
        end: None,
        rpo_ms: 5,
        rpo_exact: false,
        applied: Default::default(),
        complete: Default::default(),
    };
    let report = NodeReport {
        node: 3,
        streams: vec![stream],
        links: vec![link],
        incoming: vec![incoming],
        rpo: vec![heard],
        ..NodeReport::default()
    };
    report.encode_to_vec()
}

/// The identity file of a node's data directory.
fn identity() -> Vec<u8> {
    let identity = Identity {
        format: 1,
        cluster: "tides".into(),
        region: "east".into(),
        region_id: 1,
        node: 3,
        zone: "a".into(),
        catalog_id: None,
        incarnation: "ab".into(),
        log_begun: true,
        cluster_version: Default::default(),
    };
    serde_json::to_vec(&identity).unwrap()
}
