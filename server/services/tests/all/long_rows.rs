//! Rows that span many messages: resume tokens, and the size of responses.

use crate::world::World;
use crate::world::request::*;
use tidemark_base::Reason;
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;

fn coordinates(messages: &[v1::ScanResponse]) -> Vec<String> {
    let rows = messages.iter().flat_map(|message| &message.rows);
    let cells = rows.flat_map(|row| row.cells.iter().map(move |cell| (row, cell)));
    cells
        .map(|(row, cell)| format!("{:?} {:?} {}", row.key, cell.qualifier, cell.timestamp))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_resumes_from_every_token_on_any_node() {
    let world = World::start(3).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["c"])).await.unwrap();
    // Two cells fill a message.
    let value = "v".repeat(100_000);
    for row in ["a", "b", "c", "d"] {
        let column = |qualifier| {
            (1..4)
                .map(|timestamp| put(row, "m", qualifier, timestamp, &value))
                .collect::<Vec<_>>()
        };
        let response = node.data().write(write("t", [column("p"), column("q")].concat())).await;
        assert!(response.unwrap().into_inner().failures.is_empty());
    }
    let run = async |node: usize, request| {
        let stream = world.nodes[node % 3].data().scan(request).await.unwrap();
        drain(stream.into_inner()).await.unwrap()
    };
    for reverse in [false, true] {
        let request = v1::ScanRequest {
            filter: Some(v1::Filter {
                latest: Some(2),
                cells_per_row: Some(3),
                ..v1::Filter::default()
            }),
            rows_limit: 3,
            reverse,
            ..scan("t")
        };
        let messages = run(0, request.clone()).await;
        assert_eq!(coordinates(&messages).len(), 9);
        assert!(messages.iter().any(|message| message.row_continues));
        for (at, message) in messages.iter().enumerate() {
            let resumed = v1::ScanRequest {
                resume_token: message.resume_token.clone(),
                ..request.clone()
            };
            let rest = coordinates(&messages[at + 1..]);
            assert_eq!(coordinates(&run(at, resumed.clone()).await), rest, "message {at}");
            let restarted = v1::ScanRequest {
                restart_row: true,
                ..resumed
            };
            let whole_rows = coordinates(&run(at + 1, restarted).await);
            assert!(whole_rows.ends_with(&rest) && whole_rows.len() == rest.len().next_multiple_of(3));
        }
        let other = v1::ScanRequest {
            resume_token: messages.last().unwrap().resume_token.clone(),
            ..scan("t")
        };
        let status = node.data().scan(other).await.unwrap_err();
        assert_eq!(from_status(&status).error.reason(), Reason::RequestInvalid);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_a_default_client_could_not_receive_fails_with_advice() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["b"])).await.unwrap();
    let value = "v".repeat(1 << 20);
    for (row, timestamp) in [("a", 1), ("a", 2), ("a", 3), ("b", 1), ("b", 2)] {
        let rows = vec![put(row, "m", "q", timestamp, &value)];
        node.data().write(write("t", rows)).await.unwrap();
    }
    node.data().read(read("t", &["a"])).await.unwrap();
    let small = v1::ReadRequest {
        response_bytes_max: 1 << 20,
        ..read("t", &["a"])
    };
    for request in [read("t", &["a", "b"]), small] {
        let error = from_status(&node.data().read(request).await.unwrap_err()).error;
        assert_eq!(error.reason(), Reason::ResponseTooLarge);
        assert!(error.next_action().contains("scan"));
    }
}
