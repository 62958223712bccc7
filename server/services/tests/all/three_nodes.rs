//! Three nodes over TCP: single-hop forwarding, leader failover and the identity checks between nodes.

use crate::world::request::stored;
use crate::world::request::*;
use crate::world::{DEADLINE, World, eventually};
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, TabletId};
use tidemark_proto::v1;
use tidemark_services::rpc::call::FORWARDED;
use tidemark_services::rpc::errors::from_status;
use tonic::metadata::MetadataValue;

const TABLET: TabletId = TabletId(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_serves_requests_and_returns_a_redirect() {
    let world = World::start(3).await;
    world.nodes[1]
        .tables()
        .create_table(create("t", &["h", "q"]))
        .await
        .unwrap();
    let leader = world.leader(TABLET).await;
    let other = world.other(TABLET).await;
    let mut data = other.data();

    let written = data
        .write(write("t", vec![put("a", "m", "q", 1, "1")]))
        .await
        .unwrap()
        .into_inner();
    let redirect = written.redirect.expect("the request was forwarded");
    assert_eq!(
        (redirect.tablet, redirect.node, &redirect.address),
        (TABLET.0, leader.id.0, &leader.address)
    );
    let rows = ["b", "i", "r"].map(|row| put(row, "m", "q", 1, row)).to_vec();
    let written = data.write(write("t", rows)).await.unwrap().into_inner();
    assert_eq!(written.rows_written, 3, "{:?}", written.failures);
    for node in &world.nodes {
        let rows = node
            .data()
            .read(read("t", &["a", "b", "i", "r"]))
            .await
            .unwrap()
            .into_inner()
            .rows;
        assert_eq!(format_cells(&rows), ["a=1", "b=b", "i=i", "r=r"]);
        let stream = node
            .data()
            .scan(v1::ScanRequest {
                rows_limit: 3,
                ..scan("t")
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            format_cells(&rows_of(drain(stream).await.unwrap())),
            ["a=1", "b=b", "i=i"]
        );
        let stream = node
            .data()
            .scan(v1::ScanRequest {
                reverse: true,
                ..scan("t")
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            format_cells(&rows_of(drain(stream).await.unwrap())),
            ["r=r", "i=i", "b=b", "a=1"]
        );
    }
    let digest = v1::DigestRequest {
        table: "t".into(),
        now_micros: 1,
        ..v1::DigestRequest::default()
    };
    let first = world.nodes[0].data().digest_ranges(digest.clone()).await;
    let first = digest_total(first).await.unwrap();
    assert_eq!((first.rows, first.cells, first.content_hash.len()), (4, 4, 16));
    for node in &world.nodes {
        let response = node.data().digest_ranges(digest.clone()).await;
        assert_eq!(digest_total(response).await.unwrap(), first);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_forwarded_at_most_once() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let leader = world.leader(TABLET).await;
    let other = world.other(TABLET).await;
    eventually("the follower has a replica and knows the leader", || {
        let known = tidemark_services::rpc::forward::leader_of(&other.context, TABLET);
        let replica = other.context.tablets.get(TABLET);
        known == Some(leader.id) && replica.is_some_and(|replica| replica.schema().is_some())
    })
    .await;
    let mut request = tonic::Request::new(read("t", &["a"]));
    request
        .metadata_mut()
        .insert(FORWARDED, MetadataValue::from_static("1"));
    let failure = from_status(&other.data().read(request).await.unwrap_err());
    assert_eq!(failure.error.kind(), ErrorKind::NotLeader);
    let hint = failure.hint.expect("it knows the leader");
    assert_eq!(
        (hint.tablet, hint.node, hint.address),
        (TABLET, leader.id, leader.address.clone())
    );
    // Any replica may serve a read with local consistency.
    let local = v1::ReadRequest {
        consistency: v1::Consistency::Local as i32,
        ..read("t", &["a"])
    };
    let mut request = tonic::Request::new(local);
    request
        .metadata_mut()
        .insert(FORWARDED, MetadataValue::from_static("1"));
    assert!(other.data().read(request).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_row_is_changed_through_any_node_and_counted_once() {
    let world = World::start(3).await;
    world.nodes[2].tables().create_table(create("t", &[])).await.unwrap();
    let count = |request_id: u8| v1::ReadModifyWriteRequest {
        table: "t".into(),
        row: "r".into(),
        rules: vec![v1::ReadModifyWriteRule {
            family: "m".into(),
            qualifier: "n".into(),
            rule: Some(v1::read_modify_write_rule::Rule::Increment(1)),
        }],
        request_id: vec![request_id; 16].into(),
        epoch: 0,
        commit_deadline_ms: 0,
        wait_for_peer_ms: None,
    };
    for (at, node) in world.nodes.iter().enumerate() {
        // Send the same request ID twice, as after a lost response.
        for _ in 0..2 {
            let response = node
                .data()
                .read_modify_write(count(at as u8))
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                stored(&response.row.unwrap().cells[0]),
                (at + 1).to_string().into_bytes()
            );
        }
    }
    let check = v1::CheckAndMutateRequest {
        table: "t".into(),
        row: "r".into(),
        on_match: vec![put_cell("m", "seen", Some(1), "yes")],
        ..v1::CheckAndMutateRequest::default()
    };
    for node in &world.nodes {
        assert!(
            node.data()
                .check_and_mutate(check.clone())
                .await
                .unwrap()
                .into_inner()
                .matched
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_through_another_node_keeps_its_order() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let other = world.other(TABLET).await;
    let request = |id: u64| v1::WriteStreamRequest {
        timeout_ms: 0,
        id,
        write: Some(write("t", vec![put("a", "m", "q", 1, &id.to_string())])),
    };
    let requests: Vec<_> = (0..100).map(request).collect();
    let mut responses = other
        .data()
        .write_stream(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    let mut count = 0;
    while let Some(response) = responses.message().await.unwrap() {
        let Some(v1::write_stream_response::Result::Response(response)) = response.result else {
            panic!("expected a successful response: {response:?}")
        };
        assert!(response.rows_written == 1 && response.redirect.is_some());
        count += 1;
    }
    assert_eq!(count, 100);
    let rows = other.data().read(read("t", &["a"])).await.unwrap().into_inner().rows;
    assert_eq!(format_cells(&rows), ["a=99"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_through_any_node_after_the_leader_died() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let dead = world.leader(TABLET).await;
    let alive: Vec<_> = world.nodes.iter().filter(|node| node.id != dead.id).collect();
    alive[0]
        .data()
        .write(write("t", vec![put("a", "m", "q", 1, "before")]))
        .await
        .unwrap();
    dead.kill().await;
    for (at, node) in alive.iter().enumerate() {
        let row = format!("b{at}");
        let writing = async {
            loop {
                match node
                    .data()
                    .write(write("t", vec![put(&row, "m", "q", 1, "after")]))
                    .await
                {
                    Ok(response) => return response.into_inner(),
                    // A put with an explicit timestamp is safe to retry, even after an unknown outcome.
                    Err(status) => {
                        let error = from_status(&status).error;
                        let expected = error.kind().is_retryable() || error.kind() == ErrorKind::UnknownOutcome;
                        assert!(expected, "{error}");
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let written = tokio::time::timeout(DEADLINE, writing).await.expect("writes resume");
        assert_eq!(written.rows_written, 1);
    }
    let rows = alive[1]
        .data()
        .read(read("t", &["a", "b0", "b1"]))
        .await
        .unwrap()
        .into_inner()
        .rows;
    assert_eq!(format_cells(&rows), ["a=before", "b0=after", "b1=after"]);
    let status = alive[0]
        .cluster()
        .cluster_status(v1::ClusterStatusRequest {
            tablets: true,
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    let down: Vec<_> = status.nodes.iter().filter(|n| !n.alive).map(|n| n.node).collect();
    assert_eq!(down, [dead.id.0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_another_cluster_or_for_another_node_are_rejected() {
    use tidemark_proto::internal::{PingRequest, RequestHeader, internode_client::InternodeClient};
    let world = World::start(1).await;
    let mut client = InternodeClient::new(world.nodes[0].channel());
    let header = |cluster: &str, to| PingRequest {
        header: Some(RequestHeader {
            cluster: cluster.into(),
            from: 9,
            to,
            region: 1,
            ..RequestHeader::default()
        }),
    };
    assert!(client.ping(header("test", 1)).await.is_ok());
    let mut of_another_region = header("test", 1);
    of_another_region.header.as_mut().unwrap().region = 2;
    let none = PingRequest { header: None };
    for wrong in [header("test", 2), header("other", 1), of_another_region, none] {
        let rejected = client.ping(wrong).await.unwrap_err();
        assert_eq!(from_status(&rejected).error.reason(), Reason::WrongNode);
    }
}

/// A node that lost its data directory and restarts with its old ID is rejected as sender and as receiver.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_incarnation_of_a_node_is_rejected_both_ways() {
    use tidemark_proto::internal::{PingRequest, RequestHeader, internode_client::InternodeClient};
    let world = World::start(2).await;
    let [one, two] = [&world.nodes[0], &world.nodes[1]];
    eventually("both nodes are in both catalog views", || {
        [one, two]
            .iter()
            .all(|node| node.context.catalog.view().nodes.len() == 2)
    })
    .await;
    assert!(
        one.context.nodes.ping(two.id).await.is_ok(),
        "the clients send the correct incarnations"
    );
    let mut client = InternodeClient::new(one.channel());
    let incarnation = |node: &crate::world::Node| node.context.identity.incarnation.clone();
    let header = |from_incarnation: &str, to_incarnation: &str| PingRequest {
        header: Some(RequestHeader {
            cluster: "test".into(),
            from: two.id.0,
            to: one.id.0,
            from_incarnation: from_incarnation.into(),
            to_incarnation: to_incarnation.into(),
            from_address: two.address.clone(),
            region: 1,
            ..RequestHeader::default()
        }),
    };
    let (mine, yours) = (incarnation(two), incarnation(one));
    assert!(client.ping(header(&mine, &yours)).await.is_ok());
    assert!(
        client.ping(header(&mine, "")).await.is_ok(),
        "the sender may not know the receiver's incarnation yet"
    );
    // INV-45: a copy has the right incarnation, but the original still answers.
    let mut from_copy = header(&mine, &yours);
    from_copy.header.as_mut().unwrap().from_address = "copy.example:7311".into();
    let rejected = client.ping(from_copy).await.unwrap_err();
    assert_eq!(from_status(&rejected).error.reason(), Reason::WrongNode);
    for (wiped, reason) in [
        (header(&mine, "new incarnation"), Reason::WrongNode),
        (header("new incarnation", &yours), Reason::NodeIdInUse),
        (header("new incarnation", ""), Reason::NodeIdInUse),
        (header("", ""), Reason::NodeIdInUse),
    ] {
        let rejected = from_status(&client.ping(wiped).await.unwrap_err()).error;
        assert_eq!(rejected.reason(), reason);
        // Only a rejection of the node's own incarnation is fatal.
        two.context.nodes.note_rejection(&rejected);
        let ended = tokio::time::timeout(Duration::ZERO, two.context.nodes.fatal_rejection()).await;
        assert_eq!(ended.is_ok(), reason == Reason::NodeIdInUse, "{rejected}");
    }
    let untouched = tokio::time::timeout(Duration::ZERO, one.context.nodes.fatal_rejection()).await;
    assert!(untouched.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_created_on_another_node_is_usable_immediately() {
    let world = World::start(3).await;
    for at in 0..3 {
        let (maker, user) = (&world.nodes[at], &world.nodes[(at + 1) % 3]);
        let name = format!("t{at}");
        maker.tables().create_table(create(&name, &[])).await.unwrap();
        let written = user
            .data()
            .write(write(&name, vec![put("a", "m", "q", 1, "x")]))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(written.rows_written, 1, "{written:?}");
    }
    eventually("every node knows all tables", || {
        world
            .nodes
            .iter()
            .all(|node| node.context.catalog.view().tables.len() == 3)
    })
    .await;
}

/// INV-22 and INV-23 through a node that forwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_deadlines_and_batch_request_ids_reach_the_leader() {
    let world = World::start(3).await;
    world.nodes[1].tables().create_table(create("t", &[])).await.unwrap();
    let leader = world.leader(TABLET).await;
    let mut data = world.other(TABLET).await.data();
    let request = |value: &str, request_id: u8, commit_deadline_ms| v1::WriteRequest {
        request_id: vec![request_id; 16].into(),
        commit_deadline_ms,
        ..write("t", vec![put("a", "m", "q", 1, value)])
    };

    let status = data.write(request("expired", 1, 1)).await.unwrap_err();
    let failure = from_status(&status);
    assert_eq!(failure.error.reason(), Reason::WriteExpired);
    assert_eq!(failure.hint.map(|hint| hint.node), Some(leader.id));
    let time = status.metadata().get(tidemark_proto::TIME_HEADER).unwrap();
    let deadline_ms = time.to_str().unwrap().parse::<u64>().unwrap() + 3_600_000;

    for (value, request_id) in [("first", 1), ("second", 2), ("first", 1)] {
        let response = data.write(request(value, request_id, deadline_ms)).await.unwrap();
        assert!(response.metadata().contains_key(tidemark_proto::TIME_HEADER));
        assert_eq!(response.into_inner().rows_written, 1);
    }
    let rows = data.read(read("t", &["a"])).await.unwrap().into_inner().rows;
    assert_eq!(stored(&rows[0].cells[0]), b"second");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_write_in_a_stream_reports_the_time_and_the_leader() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    // A follower that forwards an expired write names the leader, once it has reached one.
    let expired = v1::WriteStreamRequest {
        id: 1,
        write: Some(v1::WriteRequest {
            commit_deadline_ms: 1,
            ..write("t", vec![put("a", "m", "q", 1, "v")])
        }),
        timeout_ms: 5_000,
    };
    let reported = async {
        loop {
            let mut data = world.other(TABLET).await.data();
            let responses = data.write_stream(tokio_stream::iter([expired.clone()])).await;
            let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
            assert!(matches!(
                response.result,
                Some(v1::write_stream_response::Result::Error(_))
            ));
            if response.time_ms > 1 && response.leader.is_some_and(|leader| leader.tablet == TABLET.0) {
                return;
            }
        }
    };
    tokio::time::timeout(DEADLINE, reported).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_collects_the_probe_reports_of_its_region() {
    let world = World::start(3).await;
    world.nodes[0].tables().create_table(create("t", &[])).await.unwrap();
    let follower = world.other(TABLET).await;
    let probe = async |wait_ms: u32| {
        let tables = vec!["t".to_owned()];
        let response = follower.cluster().probe(v1::ProbeRequest { tables, wait_ms }).await;
        response.unwrap().into_inner()
    };
    assert!(probe(0).await.others.is_empty());
    let leader_is_reported = async {
        loop {
            let response = probe(5_000).await;
            let reports = response.others.iter().chain([&response]);
            let mut tables = reports.flat_map(|report| &report.tables);
            if tables.any(|table| table.writable == [TABLET.0]) && !response.others.is_empty() {
                break;
            }
        }
    };
    tokio::time::timeout(DEADLINE, leader_is_reported).await.unwrap();
}
