//! Corpus examples of gRPC messages, with a value in every field that the services convert.

use bytes::Bytes;
use prost::Message;
use tidemark_base::{BatchBuilder, FamilySettings};
use tidemark_decoders::corpus::{self, Example};
use tidemark_proto::{internal, region, replication, v1};
use tidemark_replication::{PeerCall, PeerReply, TabletCall, TabletReply};

fn example(target: &'static str, name: &'static str, message: &impl Message) -> Example {
    (target, name, message.encode_to_vec())
}

fn filter() -> Option<v1::Filter> {
    use v1::{compare, qualifier_filter, value_filter};
    Some(v1::Filter {
        families: vec!["m".into()],
        qualifier: Some(v1::QualifierFilter {
            filter: Some(qualifier_filter::Filter::Range(v1::QualifierRange {
                start: "a".into(),
                end: Some("b".into()),
            })),
        }),
        timestamps: timestamps(),
        latest: Some(3),
        value: Some(v1::ValueFilter {
            filter: Some(value_filter::Filter::Compare(v1::Compare {
                op: compare::Op::Less as i32,
                data: Some(compare::Data::Operand("x".into())),
            })),
        }),
        row_regex: "d.*".into(),
        row_sample_per_million: Some(5),
        cells_per_row: Some(9),
        strip_values: true,
        ..v1::Filter::default()
    })
}

/// The filter variants that `filter` does not use.
fn other_filter() -> Option<v1::Filter> {
    use v1::{qualifier_filter, value_filter};
    let qualifiers = vec!["t".into(), "h".into()];
    Some(v1::Filter {
        qualifier: Some(v1::QualifierFilter {
            filter: Some(qualifier_filter::Filter::Exact(v1::Qualifiers { qualifiers })),
        }),
        value: Some(v1::ValueFilter {
            filter: Some(value_filter::Filter::Regex("2[0-9]+".into())),
        }),
        ..v1::Filter::default()
    })
}

fn timestamps() -> Option<v1::TimestampRange> {
    Some(v1::TimestampRange {
        start: Some(1),
        end: Some(9),
        any_year: true,
    })
}

fn range() -> v1::RowRange {
    v1::RowRange {
        start: "a".into(),
        end: Some("x".into()),
    }
}

fn mutations() -> Vec<v1::Mutation> {
    use v1::mutation::Mutation;
    let put = v1::Put {
        family: "m".into(),
        qualifier: "t".into(),
        timestamp: Some(5),
        data: Some(v1::put::Data::Value("20.5".into())),
    };
    let column = v1::DeleteFromColumn {
        family: "m".into(),
        qualifier: "h".into(),
        timestamps: timestamps(),
    };
    let family = v1::DeleteFromFamily {
        family: "s".into(),
        timestamps: None,
    };
    let row = v1::DeleteFromRow {
        timestamps: timestamps(),
    };
    let all = [
        Mutation::DeleteFromRow(row),
        Mutation::DeleteFromFamily(family),
        Mutation::DeleteFromColumn(column),
        Mutation::Put(put),
    ];
    all.map(|mutation| v1::Mutation {
        mutation: Some(mutation),
    })
    .into()
}

#[test]
fn writes() {
    let delete = v1::RangeDelete {
        all_rows: false,
        range: Some(range()),
        timestamps: timestamps(),
    };
    let rows = vec![
        v1::RowMutation {
            row: "device/7".into(),
            mutations: mutations(),
            delete_range: None,
        },
        v1::RowMutation {
            delete_range: Some(delete),
            ..v1::RowMutation::default()
        },
    ];
    let mut batch = BatchBuilder::new();
    for row in [&b"device/7"[..], b"sensor/1"] {
        batch.begin_row(row).unwrap();
        batch.put(FamilySettings::new("m", 0).id, b"t", 5, b"20.5").unwrap();
        batch.end_row().unwrap();
    }
    let write = |rows, packed| v1::WriteRequest {
        table: "telemetry".into(),
        rows,
        packed,
        ..v1::WriteRequest::default()
    };
    let packed = batch.finish().unwrap().bytes().clone();
    corpus::holds(&[
        example("data-request", "write", &write(rows, Bytes::new())),
        example("data-request", "write-packed", &write(Vec::new(), packed)),
    ]);
}

#[test]
fn reads() {
    let read = v1::ReadRequest {
        table: "telemetry".into(),
        rows: vec!["device/7".into()],
        filter: filter(),
        ..v1::ReadRequest::default()
    };
    let scan = v1::ScanRequest {
        table: "telemetry".into(),
        ranges: vec![range()],
        filter: other_filter(),
        rows_limit: 10,
        reverse: true,
        ..v1::ScanRequest::default()
    };
    let aggregate = v1::AggregateRequest {
        table: "telemetry".into(),
        ranges: vec![range()],
        filter: filter(),
        interval: Some(v1::aggregate_request::Interval::BucketMicros(60_000_000)),
        by_row: true,
        ..v1::AggregateRequest::default()
    };
    let digest = v1::DigestRequest {
        table: "telemetry".into(),
        ranges: vec![range()],
        now_micros: 7,
        ..v1::DigestRequest::default()
    };
    corpus::holds(&[
        example("data-request", "read", &read),
        example("data-request", "scan", &scan),
        example("data-request", "aggregate", &aggregate),
        example("data-request", "digest", &digest),
    ]);
}

#[test]
fn changes_that_read() {
    use v1::read_modify_write_rule::Rule;
    let check = v1::CheckAndMutateRequest {
        table: "telemetry".into(),
        row: "device/7".into(),
        predicate: filter(),
        on_match: mutations(),
        on_mismatch: mutations(),
        if_unchanged: None,
        request_id: vec![7; 16].into(),
        epoch: 1,
        commit_deadline_ms: 0,
        wait_for_peer_ms: None,
    };
    let rules = [Rule::Append("xy".into()), Rule::Increment(-1)];
    let rules = rules.map(|rule| v1::ReadModifyWriteRule {
        family: "m".into(),
        qualifier: "t".into(),
        rule: Some(rule),
    });
    let change = v1::ReadModifyWriteRequest {
        table: "telemetry".into(),
        row: "device/7".into(),
        rules: rules.into(),
        request_id: vec![7; 16].into(),
        epoch: 1,
        commit_deadline_ms: 0,
        wait_for_peer_ms: None,
    };
    corpus::holds(&[
        example("data-request", "check-and-mutate", &check),
        example("data-request", "read-modify-write", &change),
    ]);
}

#[test]
fn administration() {
    let family = v1::Family {
        name: "m".into(),
        ttl_ms: Some(1_500),
        max_versions: Some(3),
        compression: v1::Compression::Zstd as i32,
        id: 0,
        layout: v1::Layout::Series as i32,
        block_ms: Some(60_000),
        value_type: v1::ValueType::Float64.into(),
        column_types: vec![v1::ColumnType {
            encoding: 0,
            other_types: Vec::new(),
            is_inferred: false,
            qualifier: "state".into(),
            value_type: v1::ValueType::String.into(),
        }],
        ..v1::Family::default()
    };
    let create = v1::CreateTableRequest {
        rollup: None,
        name: "telemetry".into(),
        families: vec![family.clone()],
        split_at: vec!["k".into()],
        max_future_ms: 60_000,
        is_restore: false,
        history_ms: None,
        changes_ms: None,
        is_local: false,
        is_benchmark: false,
        precision: None,
        if_not_exists: true,
    };
    let alter = v1::AlterTableRequest {
        rollup: None,
        end_rollup: false,
        name: "telemetry".into(),
        add_families: vec![family],
        set_families: vec![v1::FamilyChange {
            name: "m".into(),
            ttl_ms: Some(1_000),
            remove_max_versions: true,
            ..Default::default()
        }],
        drop_families: vec!["s".into()],
        max_future_ms: Some(60_000),
        max_rpo_ms: None,
        rpo_throttle: None,
        precision: None,
        history_ms: None,
        changes_ms: None,
        loaded_from_micros: None,
        end_restore: false,
        is_local: None,
        restored_table_id: 0,
    };
    let peer = v1::Peer {
        name: "west".into(),
        region_id: 2,
        addresses: vec!["127.0.0.1:7401".into(), "[::1]:7401".into()],
    };
    corpus::holds(&[
        example("admin-request", "create-table", &create),
        example("admin-request", "alter-table", &alter),
        example("admin-request", "add-peer", &v1::AddPeerRequest { peer: Some(peer) }),
    ]);
}

fn east() -> Option<region::RegionId> {
    Some(region::RegionId {
        name: "east".into(),
        id: 1,
        cluster_id: "c1".into(),
    })
}

#[test]
fn between_regions() {
    let identity = region::IdentifyResponse {
        region: east(),
        version: "0.1".into(),
        caller_registered: true,
        links: vec![region::LinkNote {
            ownership: None,
            table_id: 4,
            token: 6,
            expired: true,
            responder_rolled_back: Some(true),
            other_peers: vec!["north".into()],
            families: Some(r#"{"v":1,"families":{"live":[],"next_generations":{"m":1},"max_future_micros":9}}"#.into()),
            schema_held: true,
        }],
        cluster_version: Default::default(),
    };
    let release = region::ReleaseTableRequest {
        from: east(),
        table: "telemetry".into(),
    };
    corpus::holds(&[
        example(
            "region-message",
            "identify",
            &region::IdentifyRequest {
                from: east(),
                fingerprints: vec![7],
                linearizable: true,
            },
        ),
        example("region-message", "identity", &identity),
        example("region-message", "release", &release),
    ]);
}

#[test]
fn a_ship_request() {
    let ship = region::ShipRequest {
        from: east(),
        table: "telemetry".into(),
        tablet: 7,
        range_start: "a".into(),
        range_end: Some("k".into()),
        first_seq: 3,
        last_seq: 9,
        acked_seq: 2,
        prev_hlc: 6,
        codec: 1,
        records: "a run".into(),
        records_bytes: 100,
        lag_ms: 12,
        lag_exact: true,
        from_table: 4,
        to_table: 5,
        token: 6,
        // Zero is not encoded, so the stored example stays valid.
        lag_at_ms: 0,
        unacked_lag_ms: 0,
        copy_scope: Default::default(),
    };
    corpus::holds(&[example("region-message", "ship", &ship)]);
}

#[test]
fn calls_and_their_replies() {
    let call = region::CallRequest {
        from: east(),
        peer_call: Some(PeerCall::JoinRound(replication::JoinRequest {
            table: "telemetry".into(),
            round: 6,
            plan: "{}".into(),
            families: "[]".into(),
            split_at: vec!["k".into()],
        })),
    };
    let reply = region::CallResponse {
        peer_reply: Some(PeerReply::Heartbeat(replication::HeartbeatResponse {
            responded_at_ms: 9,
            known: vec![2, 3],
        })),
    };
    let tablet_call = internal::CallTabletRequest {
        header: None,
        tablet: 7,
        tablet_call: Some(TabletCall::Salvage(replication::ListPosition {
            tablet: 7,
            from: "a".into(),
            skip: 2,
        })),
    };
    let tablet_reply = internal::CallTabletResponse {
        tablet_reply: Some(TabletReply::Page(replication::TabletPage {
            entry_batches: vec!["a chunk".into()],
            visible: vec![true],
            next: Some("k".into()),
        })),
    };
    corpus::holds(&[
        example("region-message", "call", &call),
        example("region-message", "reply", &reply),
        example("region-message", "tablet-call", &tablet_call),
        example("region-message", "tablet-reply", &tablet_reply),
    ]);
}

#[test]
fn an_error_between_regions() {
    let error = v1::Error {
        kind: "UNAVAILABLE".into(),
        reason: "CATALOG_NOT_READY".into(),
        object: "table telemetry".into(),
        message: "n2 is away".into(),
        action: "start it".into(),
        retry_after_ms: 500,
    };
    corpus::holds(&[example("region-message", "error", &error)]);
}
