//! A single node through its gRPC listener: tables, data, errors and reflection.

use crate::world::request::stored;
use crate::world::request::*;
use crate::world::{DEADLINE, World};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use tidemark_base::cells::for_each_cell;
use tidemark_base::{BatchBuilder, ErrorKind, FamilyId, Reason};
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;
use tokio_stream::StreamExt;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_table_accepts_writes_immediately() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    let table = node
        .tables()
        .create_table(create("telemetry", &["g", "p"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((table.tablets, table.families.len(), table.peers.len()), (3, 1, 0));
    assert_eq!(table.families[0].id, FamilyId::derive("m", 0).0);

    let rows = vec![
        put("a", "m", "q", 1, "1"),
        put("z", "m", "q", 1, "3"),
        put("h", "m", "q", 1, "2"),
    ];
    let written = node.data().write(write("telemetry", rows)).await.unwrap().into_inner();
    assert_eq!(
        (written.rows_written, written.failures.len(), written.redirect),
        (3, 0, None)
    );

    let read = node
        .data()
        .read(read("telemetry", &["z", "nothing", "a"]))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(format_cells(&read.rows), ["a=1", "z=3"], "rows are in key order");

    let again = node.tables().create_table(create("telemetry", &[])).await.unwrap_err();
    assert_eq!(again.code(), Code::AlreadyExists);
    let listed = node
        .tables()
        .list_tables(v1::ListTablesRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(table.split_at, ["g", "p"]);
    let summary = v1::Table {
        split_at: Vec::new(),
        ..table
    };
    assert_eq!(listed.tables, [summary], "a listing omits the split keys");
    let routing = v1::GetRoutingRequest {
        table: "telemetry".into(),
    };
    let routing = node.tables().get_routing(routing).await.unwrap().into_inner();
    assert!(routing.tablets.iter().all(|tablet| tablet.leader == 1) && routing.nodes[0].address == node.address);

    let drop = v1::DropTableRequest {
        name: "telemetry".into(),
    };
    node.tables().drop_table(drop).await.unwrap();
    let gone = node
        .data()
        .read(crate::world::request::read("telemetry", &["a"]))
        .await
        .unwrap_err();
    assert_eq!(from_status(&gone).error.reason(), Reason::TableNotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_go_over_tablets_in_both_directions_with_limits_and_filters() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["c", "e"])).await.unwrap();
    let rows = ["a", "b", "c", "d", "e", "f"]
        .map(|row| put(row, "m", "q", 5, row))
        .to_vec();
    node.data().write(write("t", rows)).await.unwrap();
    let run = async |request: v1::ScanRequest| {
        let stream = node.data().scan(request).await.unwrap().into_inner();
        format_cells(&rows_of(drain(stream).await.unwrap())).concat()
    };
    assert_eq!(run(scan("t")).await, "a=ab=bc=cd=de=ef=f");
    let reverse = v1::ScanRequest {
        reverse: true,
        rows_limit: 4,
        ..scan("t")
    };
    assert_eq!(run(reverse).await, "f=fe=ed=dc=c");
    let ranges = v1::ScanRequest {
        ranges: vec![range("e", None), range("b", Some("d"))],
        ..scan("t")
    };
    assert_eq!(run(ranges.clone()).await, "b=bc=ce=ef=f");
    let one_tablet = v1::ScanRequest { tablet: 3, ..scan("t") };
    assert_eq!(run(one_tablet).await, "c=cd=d");
    let filter = v1::Filter {
        row_regex: "[bf]".into(),
        ..v1::Filter::default()
    };
    let filtered = v1::ScanRequest {
        filter: Some(filter),
        ..scan("t")
    };
    assert_eq!(run(filtered).await, "b=bf=f");

    let packed = v1::ScanRequest { packed: true, ..ranges };
    let messages = drain(node.data().scan(packed).await.unwrap().into_inner())
        .await
        .unwrap();
    let mut seen = Vec::new();
    for message in &messages {
        for_each_cell(&message.packed, |cell| {
            seen.push(String::from_utf8_lossy(cell.row).into_owned())
        })
        .unwrap();
    }
    assert_eq!(seen.concat(), "bcef");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packed_and_inline_reads_return_the_same_cells() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["c", "e"])).await.unwrap();
    let rows = ["a", "b", "c", "d", "e", "f"]
        .map(|row| put(row, "m", "q", 5, row))
        .to_vec();
    node.data().write(write("t", rows)).await.unwrap();
    let older = ["a", "d"].map(|row| put(row, "m", "q", 4, "older")).to_vec();
    node.data().write(write("t", older)).await.unwrap();
    // The latest cells of a few rows are read inline; everything else is read on a blocking thread.
    for (latest, expected) in [(Some(1), "a=a d=d f=f"), (None, "a=a,older d=d,older f=f")] {
        for packed in [false, true] {
            let filter = v1::Filter {
                latest,
                ..v1::Filter::default()
            };
            let request = v1::ReadRequest {
                filter: Some(filter),
                packed,
                ..read("t", &["f", "a", "d", "missing"])
            };
            let response = node.data().read(request).await.unwrap().into_inner();
            assert_eq!(
                (response.rows.is_empty(), response.packed.is_empty()),
                (packed, !packed)
            );
            let mut cells: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
            for part in &response.packed {
                for_each_cell(part, |cell| cells.push((cell.row.to_vec(), cell.value.to_vec()))).unwrap();
            }
            for row in &response.rows {
                let of = |cell: &v1::Cell| (row.key.to_vec(), stored(cell));
                cells.extend(row.cells.iter().map(of));
            }
            let format_cells: Vec<String> = cells
                .chunk_by(|a, b| a.0 == b.0)
                .map(|row| {
                    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                    let values: Vec<String> = row.iter().map(|(_, value)| text(value)).collect();
                    format!("{}={}", text(&row[0].0), values.join(","))
                })
                .collect();
            assert_eq!(format_cells.join(" "), expected, "latest {latest:?}, packed {packed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_scan_spans_many_messages_and_may_be_abandoned() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let value = "v".repeat(100_000);
    let rows: Vec<_> = (0..60).map(|i| put(&format!("{i:02}"), "m", "q", 5, &value)).collect();
    node.data().write(write("t", rows)).await.unwrap();
    let messages = drain(node.data().scan(scan("t")).await.unwrap().into_inner())
        .await
        .unwrap();
    assert!(messages.len() > 15, "{} messages", messages.len());
    let resumes: BTreeSet<_> = messages.iter().map(|message| message.resume_token.clone()).collect();
    assert!(resumes.len() > 15);
    assert_eq!(rows_of(messages).len(), 60);
    // The limit is eight concurrent scans, so twenty abandoned scans must release their permits.
    for _ in 0..20 {
        let left = async {
            loop {
                match node.data().scan(scan("t")).await {
                    Ok(stream) => return stream.into_inner().message().await.unwrap(),
                    Err(status) => assert_eq!(from_status(&status).error.kind(), ErrorKind::Busy, "{status}"),
                }
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(DEADLINE, left)
            .await
            .expect("abandoned scans release their permits")
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_of_ranges_reach_every_tablet_and_bad_rows_fail_alone() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    let rows = ["a", "k", "n", "z"].map(|row| put(row, "m", "q", 5, row)).to_vec();
    node.data().write(write("t", rows)).await.unwrap();
    let mixed = vec![
        put("b", "nope", "q", 5, "x"),
        delete_range("k", Some("o")),
        put("k", "m", "q", 6, "after"),
        put("", "m", "q", 5, "x"),
    ];
    let written = node.data().write(write("t", mixed)).await.unwrap().into_inner();
    assert_eq!(written.rows_written, 2);
    let reasons: Vec<_> = written
        .failures
        .iter()
        .map(|f| (f.index, Reason::from_name(&f.error.as_ref().unwrap().reason)))
        .collect();
    assert_eq!(reasons, [(0, Reason::FamilyNotFound), (3, Reason::RowInvalid)]);
    assert!(
        written.failures[0]
            .error
            .as_ref()
            .unwrap()
            .action
            .contains("tidemark table alter t")
    );
    let stream = node.data().scan(scan("t")).await.unwrap().into_inner();
    assert_eq!(
        format_cells(&rows_of(drain(stream).await.unwrap())),
        ["a=a", "k=after", "z=z"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_row_operations_apply_once_per_request_id() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    let check = v1::CheckAndMutateRequest {
        table: "t".into(),
        row: "r".into(),
        predicate: None,
        on_match: vec![put_cell("m", "q", Some(2), "second")],
        on_mismatch: vec![put_cell("m", "q", Some(1), "first")],
        request_id: vec![1; 16].into(),
        epoch: 0,
        commit_deadline_ms: 0,
        wait_for_peer_ms: None,
        if_unchanged: None,
    };
    let matched = async |request: &v1::CheckAndMutateRequest| {
        node.data()
            .check_and_mutate(request.clone())
            .await
            .unwrap()
            .into_inner()
            .matched
    };
    assert!(!matched(&check).await);
    assert!(!matched(&check).await, "the same request ID returns the same result");
    let fresh = v1::CheckAndMutateRequest {
        request_id: vec![].into(),
        ..check.clone()
    };
    assert!(matched(&fresh).await);
    let rows = node.data().read(read("t", &["r"])).await.unwrap().into_inner().rows;
    assert_eq!(format_cells(&rows), ["r=second", "r=first"]);

    let rule = |rule| v1::ReadModifyWriteRule {
        family: "m".into(),
        qualifier: "n".into(),
        rule: Some(rule),
    };
    let count = v1::ReadModifyWriteRequest {
        table: "t".into(),
        row: "r".into(),
        rules: vec![rule(v1::read_modify_write_rule::Rule::Increment(5))],
        request_id: vec![2; 16].into(),
        epoch: 0,
        commit_deadline_ms: 0,
        wait_for_peer_ms: None,
    };
    for _ in 0..2 {
        let row = node
            .data()
            .read_modify_write(count.clone())
            .await
            .unwrap()
            .into_inner()
            .row
            .unwrap();
        assert_eq!((&row.key[..], &stored(&row.cells[0])[..]), (&b"r"[..], &b"5"[..]));
        assert_eq!(row.cells[0].family, "m");
    }
    let unlike = v1::ReadModifyWriteRequest {
        rules: vec![v1::ReadModifyWriteRule {
            qualifier: "q".into(),
            ..count.rules[0].clone()
        }],
        request_id: vec![].into(),
        ..count.clone()
    };
    let rejected = node.data().read_modify_write(unlike).await.unwrap_err();
    assert_eq!(from_status(&rejected).error.reason(), Reason::NotACounter);
    let bad_request_id = v1::ReadModifyWriteRequest {
        request_id: vec![1; 15].into(),
        ..count
    };
    assert_eq!(
        node.data().read_modify_write(bad_request_id).await.unwrap_err().code(),
        Code::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_stream_preserves_order_and_responds_to_each_request() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    let request = |id: u64| {
        let mut builder = BatchBuilder::new();
        for row in ["a", "z"] {
            builder.begin_row(row.as_bytes()).unwrap();
            builder
                .put(FamilyId::derive("m", 0), b"q", 7, id.to_string().as_bytes())
                .unwrap();
            builder.end_row().unwrap();
        }
        v1::WriteStreamRequest {
            timeout_ms: 0,
            id,
            write: Some(v1::WriteRequest {
                table: "t".into(),
                packed: builder.finish().unwrap().bytes().clone(),
                ..v1::WriteRequest::default()
            }),
        }
    };
    let bad = v1::WriteStreamRequest {
        timeout_ms: 0,
        id: 1_000,
        write: Some(write("nowhere", vec![put("a", "m", "q", 1, "x")])),
    };
    let requests: Vec<_> = (0..300).map(request).chain([bad]).collect();
    let mut responses = node
        .data()
        .write_stream(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    let mut seen = BTreeSet::new();
    while let Some(response) = responses.next().await {
        let response = response.unwrap();
        match response.result.unwrap() {
            v1::write_stream_response::Result::Response(response) => {
                assert_eq!((response.rows_written, response.failures.len()), (2, 0));
            }
            v1::write_stream_response::Result::Error(error) => {
                assert_eq!(
                    (response.id, error.reason.as_str()),
                    (1_000, Reason::TableNotFound.name())
                );
            }
        }
        assert!(seen.insert(response.id));
    }
    assert_eq!(seen.len(), 301);
    // All puts have the same coordinate, so the last one submitted wins with the greatest commit timestamp.
    let rows = node
        .data()
        .read(read("t", &["a", "z"]))
        .await
        .unwrap()
        .into_inner()
        .rows;
    assert_eq!(format_cells(&rows), ["a=299", "z=299"]);
}

/// INV-67.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_stream_for_another_cluster_has_no_effect() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let mut request = tonic::Request::new(tokio_stream::iter([v1::WriteStreamRequest {
        timeout_ms: 0,
        id: 1,
        write: Some(write("t", vec![put("a", "m", "q", 1, "x")])),
    }]));
    let other = "other".parse().unwrap();
    request
        .metadata_mut()
        .insert(tidemark_proto::EXPECT_CLUSTER_HEADER, other);
    let status = node.data().write_stream(request).await.unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::WrongCluster);
    let read = node.data().read(read("t", &["a"])).await.unwrap();
    assert!(read.get_ref().rows.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn families_are_added_and_dropped() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    let alter = v1::AlterTableRequest {
        name: "t".into(),
        add_families: vec![v1::Family {
            max_versions: Some(1),
            ..family("x")
        }],
        ..v1::AlterTableRequest::default()
    };
    let table = node.tables().alter_table(alter).await.unwrap().into_inner();
    assert_eq!(table.families.len(), 2);
    let rows = vec![put("a", "x", "q", 1, "old"), put("z", "x", "q", 1, "old")];
    assert_eq!(
        node.data()
            .write(write("t", rows))
            .await
            .unwrap()
            .into_inner()
            .rows_written,
        2
    );
    let rows = vec![put("a", "x", "q", 2, "new"), put("z", "x", "q", 2, "new")];
    assert_eq!(
        node.data()
            .write(write("t", rows))
            .await
            .unwrap()
            .into_inner()
            .rows_written,
        2
    );
    let rows = node
        .data()
        .read(read("t", &["a", "z"]))
        .await
        .unwrap()
        .into_inner()
        .rows;
    assert_eq!(format_cells(&rows), ["a=new", "z=new"]);
    let drop = v1::AlterTableRequest {
        name: "t".into(),
        drop_families: vec!["x".into()],
        ..v1::AlterTableRequest::default()
    };
    node.tables().alter_table(drop).await.unwrap();
    let rows = node
        .data()
        .read(read("t", &["a", "z"]))
        .await
        .unwrap()
        .into_inner()
        .rows;
    assert!(rows.is_empty(), "{rows:?}");
}

/// The time of a limit change is stored in the table and decides which cells are hidden.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_wrong_clock_changes_no_table() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &[])).await.unwrap();
    let alter = || v1::AlterTableRequest {
        name: "t".into(),
        set_families: vec![v1::FamilyChange {
            name: "m".into(),
            max_versions: Some(1),
            ..v1::FamilyChange::default()
        }],
        ..v1::AlterTableRequest::default()
    };
    node.context.clock_verdict.distrust("a day ahead of the other nodes");
    let rejected = from_status(&node.tables().alter_table(alter()).await.unwrap_err()).error;
    assert_eq!(
        (rejected.kind(), rejected.reason()),
        (ErrorKind::Unavailable, Reason::ClockSkew)
    );
    assert!(rejected.message().contains("a day ahead") && rejected.delay().is_some());
    node.context.clock_verdict.trust();
    let table = node.tables().alter_table(alter()).await.unwrap().into_inner();
    assert_eq!(table.families[0].max_versions, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_requests_get_clear_errors() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("telemetry", &[])).await.unwrap();
    let mut data = node.data();
    let reason = |status: tonic::Status| {
        let error = from_status(&status).error;
        (status.code(), error.reason(), error.next_action().to_owned())
    };
    let (code, reason_code, action) = reason(
        data.write(write("telemetri", vec![put("a", "m", "q", 1, "x")]))
            .await
            .unwrap_err(),
    );
    assert_eq!((code, reason_code), (Code::NotFound, Reason::TableNotFound));
    assert!(action.contains("telemetry"), "{action}");
    let filter = |filter| v1::ScanRequest {
        filter: Some(filter),
        ..scan("telemetry")
    };
    let unknown = v1::Filter {
        families: vec!["nope".into()],
        ..v1::Filter::default()
    };
    assert_eq!(
        reason(data.scan(filter(unknown)).await.unwrap_err()).1,
        Reason::FamilyNotFound
    );
    let broken = v1::Filter {
        row_regex: "(".into(),
        ..v1::Filter::default()
    };
    assert_eq!(
        reason(data.scan(filter(broken)).await.unwrap_err()).1,
        Reason::FilterInvalid
    );
    let wrong_tablet = v1::ScanRequest {
        tablet: 77,
        ..scan("telemetry")
    };
    assert_eq!(
        reason(data.scan(wrong_tablet).await.unwrap_err()).1,
        Reason::TabletNotFound
    );
    let damaged = v1::WriteRequest {
        packed: "not a batch".into(),
        ..write("telemetry", vec![])
    };
    assert_eq!(reason(data.write(damaged).await.unwrap_err()).0, Code::InvalidArgument);
    assert_eq!(
        reason(data.write(write("telemetry", vec![])).await.unwrap_err()).1,
        Reason::RequestInvalid
    );
    let mut far = data
        .write(write("telemetry", vec![put("a", "m", "q", i64::MAX, "x")]))
        .await
        .unwrap()
        .into_inner();
    let failure = far.failures.remove(0).error.unwrap();
    assert_eq!(
        (far.rows_written, failure.kind.as_str()),
        (0, "INVALID_ARGUMENT"),
        "{failure:?}"
    );
    let mut late = tonic::Request::new(read("telemetry", &["a"]));
    late.set_timeout(std::time::Duration::from_nanos(1));
    let late = data.read(late).await.unwrap_err();
    assert!(
        matches!(late.code(), Code::DeadlineExceeded | Code::Cancelled),
        "{late}"
    );

    let probe = async || {
        let tables = ["telemetry", "missing", "telemetry"].map(String::from).into();
        let response = node.cluster().probe(v1::ProbeRequest { tables, wait_ms: 0 }).await;
        let response = response.unwrap().into_inner();
        assert_eq!(response.tables.len(), 1);
        (response.disk_low, response.tables[0].writable.is_empty())
    };
    assert_eq!(probe().await, (false, false));
    node.info.disk_low.store(true, Ordering::Relaxed);
    assert_eq!(probe().await, (true, true));
    let full = data
        .write(write("telemetry", vec![put("a", "m", "q", 1, "x")]))
        .await
        .unwrap_err();
    assert_eq!(from_status(&full).error.kind(), ErrorKind::StorageFull);
    assert!(data.read(read("telemetry", &["a"])).await.is_ok(), "reads still work");
    node.info.disk_low.store(false, Ordering::Relaxed);
    assert!(
        data.write(write("telemetry", vec![put("a", "m", "q", 1, "x")]))
            .await
            .is_ok()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_and_health_are_served() {
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::{ServerReflectionRequest, server_reflection_request, server_reflection_response};
    let world = World::start(1).await;
    let node = &world.nodes[0];
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(server_reflection_request::MessageRequest::ListServices(String::new())),
    };
    let mut client = ServerReflectionClient::new(node.channel());
    let mut responses = client
        .server_reflection_info(tokio_stream::once(request))
        .await
        .unwrap()
        .into_inner();
    let response = responses.next().await.unwrap().unwrap().message_response.unwrap();
    let server_reflection_response::MessageResponse::ListServicesResponse(list) = response else {
        panic!("a list of services")
    };
    let names: BTreeSet<_> = list.service.into_iter().map(|service| service.name).collect();
    for name in [
        "Data",
        "Tables",
        "Replication",
        "DisasterRecovery",
        "Review",
        "Cluster",
        "Access",
    ] {
        assert!(names.contains(&format!("tidemark.v1.{name}")), "{names:?}");
    }
    let check = HealthCheckRequest {
        service: "tidemark.v1.Data".into(),
    };
    let health = HealthClient::new(node.channel())
        .check(check)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(health.status, 1, "SERVING");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_are_registered_and_cluster_status_is_reported() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    let peer = v1::Peer {
        name: "west".into(),
        region_id: 2,
        addresses: vec!["127.0.0.1:9".into()],
    };
    let add = v1::AddPeerRequest {
        peer: Some(peer.clone()),
    };
    node.replication().add_peer(add).await.unwrap();
    let listed = node
        .replication()
        .list_peers(v1::ListPeersRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(listed.peers, vec![peer]);
    let status = v1::ReplicationStatusRequest {
        table: "t".into(),
        tablets: true,
        confirm: false,
        latest_catalog: false,
    };
    let unreplicated = node.replication().replication_status(status).await.unwrap_err();
    assert_eq!(unreplicated.code(), Code::FailedPrecondition, "{unreplicated}");
    let enable = v1::EnableReplicationRequest {
        table: "t".into(),
        peer: "west".into(),
        options: None,
        dry_run: false,
    };
    let unreachable = node.replication().enable_replication(enable).await.unwrap_err();
    assert_eq!(
        from_status(&unreachable).error.kind(),
        ErrorKind::Unavailable,
        "{unreachable}"
    );
    let remove = v1::RemovePeerRequest { name: "west".into() };
    node.replication().remove_peer(remove).await.unwrap();

    let status = node
        .cluster()
        .cluster_status(v1::ClusterStatusRequest {
            tablets: true,
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (status.region.as_str(), status.region_id, status.catalog_leader),
        ("east", 1, 1)
    );
    assert_eq!(
        (status.nodes.len(), status.nodes[0].alive, status.nodes[0].leaders),
        (1, true, 2)
    );
    assert!(
        status
            .tablets
            .iter()
            .all(|tablet| tablet.leader == 1 && tablet.error.is_empty())
    );
    let metrics = node.metrics.encode();
    assert!(
        metrics.contains("tidemark_grpc_requests_total{method=\"Cluster.ClusterStatus\",kind=\"OK\"}"),
        "{metrics}"
    );
}
