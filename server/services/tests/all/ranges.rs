//! The bounds of ranges as a stock gRPC client sends them: defaults read widely, but never delete widely.

use crate::world::World;
use crate::world::request::*;
use tidemark_base::{BatchBuilder, Reason, RowRange, TimestampRange};
use tidemark_proto::v1;
use tidemark_services::rpc::errors::from_status;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_end_key_extends_a_scan_but_not_a_delete() {
    let world = World::start(1).await;
    let node = &world.nodes[0];
    node.tables().create_table(create("t", &["m"])).await.unwrap();
    let rows = ["a", "r1"].map(|row| put(row, "m", "q", 5, "v")).to_vec();
    node.data().write(write("t", rows)).await.unwrap();
    let without_range = |all_rows| v1::RowMutation {
        delete_range: Some(v1::RangeDelete {
            all_rows,
            ..v1::RangeDelete::default()
        }),
        ..v1::RowMutation::default()
    };
    let deletes = vec![
        without_range(false),
        delete_range("", Some("")),
        delete_range("r", Some("")),
        delete_range("r", Some("a")),
    ];
    let failures = node
        .data()
        .write(write("t", deletes))
        .await
        .unwrap()
        .into_inner()
        .failures;
    let reasons: Vec<_> = failures
        .into_iter()
        .map(|failure| failure.error.unwrap().reason)
        .collect();
    assert_eq!(
        reasons,
        [
            "REQUEST_INVALID",
            "REQUEST_INVALID",
            "REQUEST_INVALID",
            "REQUEST_INVALID"
        ]
    );

    let mut batch = BatchBuilder::new();
    batch.push_range_delete(&RowRange::all(), TimestampRange::ALL).unwrap();
    let packed = v1::WriteRequest {
        packed: batch.finish().unwrap().bytes().clone(),
        ..write("t", vec![])
    };
    let status = node.data().write(packed).await.unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::RequestInvalid);

    let cells = async |start, end| -> Result<Vec<String>, tonic::Status> {
        let request = v1::ScanRequest {
            ranges: vec![range(start, Some(end))],
            ..scan("t")
        };
        let stream = node.data().scan(request).await?.into_inner();
        Ok(format_cells(&rows_of(drain(stream).await?)))
    };
    assert_eq!(cells("r", "").await.unwrap(), ["r1=v"]);
    let status = cells("r", "a").await.unwrap_err();
    assert_eq!(from_status(&status).error.reason(), Reason::RequestInvalid);

    node.data().write(write("t", vec![without_range(true)])).await.unwrap();
    assert!(cells("", "").await.unwrap().is_empty());
}
