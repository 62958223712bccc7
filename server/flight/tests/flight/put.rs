//! `DoPut` on a region that loses nodes.

use crate::cluster::{Cluster, TIMEOUT, get, status};
use anyhow::{Context, Result};
use arrow_array::{ArrayRef, Int64Array, RecordBatch, StringArray, TimestampMicrosecondArray};
use arrow_flight::encode::FlightDataEncoderBuilder;
use arrow_flight::{FlightClient, FlightDescriptor};
use futures::{TryStreamExt, stream};
use serde_json::{Value, json};
use std::sync::Arc;
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tonic::Code;

const TIME: i64 = 1_700_000_000_000_000;

/// Writes `count` to one row of each tablet, and returns the result.
async fn put(flight: &mut FlightClient, descriptor: FlightDescriptor, count: i64) -> Result<Value> {
    let fields: [(&str, ArrayRef); 3] = [
        ("count", Arc::new(Int64Array::from(vec![count; 3]))),
        ("row", Arc::new(StringArray::from(vec!["a", "b", "c"]))),
        ("timestamp", Arc::new(TimestampMicrosecondArray::from(vec![TIME; 3]))),
    ];
    send(flight, descriptor, fields).await
}

async fn send(flight: &mut FlightClient, descriptor: FlightDescriptor, fields: [(&str, ArrayRef); 3]) -> Result<Value> {
    let batches = stream::iter([Ok(RecordBatch::try_from_iter(fields)?)]);
    let messages = FlightDataEncoderBuilder::new().with_flight_descriptor(Some(descriptor));
    let result = flight.do_put(messages.build(batches)).await?.try_next().await?;
    Ok(serde_json::from_slice(&result.context("no result")?.app_metadata)?)
}

/// The node itself rejects the first record, and the tablet rejects the third.
async fn put_with_invalid_records(flight: &mut FlightClient) -> Result<Value> {
    let times = TimestampMicrosecondArray::from(vec![-5, TIME, 3 * TIME, TIME]);
    let fields: [(&str, ArrayRef); 3] = [
        ("count", Arc::new(Int64Array::from(vec![1; 4]))),
        ("row", Arc::new(StringArray::from(vec!["a", "a", "b", "c"]))),
        ("timestamp", Arc::new(times)),
    ];
    send(flight, FlightDescriptor::new_path(vec!["t".to_owned()]), fields).await
}

#[tokio::test]
async fn invalid_records_are_skipped_and_listed_on_request() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &["b"]).await?;
    let mut flight = cluster.flight(0)?;
    let refused = put_with_invalid_records(&mut flight).await;
    assert_eq!(status(refused)?.code(), Code::InvalidArgument);

    flight.add_header("tidemark-skip-invalid", "true")?;
    let result = put_with_invalid_records(&mut flight).await?;
    assert_eq!([&result["records"], &result["cells"]], [&json!(2); 2]);
    assert_eq!(result["rejected"][0]["reason"], "TIMESTAMP_INVALID");
    assert_eq!(result["rejected"][0]["records"], json!([0, 2]));
    let stored = get(&mut flight, &json!({"table": "t", "columns": ["count"]})).await?;
    assert_eq!(stored, ["a", "c"].map(|row| json!([row, TIME, 1])));
    Ok(())
}

#[tokio::test]
async fn a_write_is_forwarded_and_outlasts_the_loss_of_a_leader() -> Result<()> {
    let mut cluster = Cluster::start(WorldOptions::one(3)).await?;
    cluster.create("t", &["b", "c"]).await?;
    let leader = wait_for("a leader", TIMEOUT, || async {
        let tablets = cluster.client.admin().cluster_status(true).await?.tablets;
        let tablet = tablets.iter().find(|tablet| tablet.table == "t");
        Ok((tablet.context("no tablet")?.leader as usize).checked_sub(1))
    })
    .await?;
    let mut flight = cluster.flight((leader + 1) % 3)?;
    let (path, all) = (
        FlightDescriptor::new_path(vec!["t".to_owned()]),
        json!({"records": 3, "cells": 3}),
    );
    assert_eq!(put(&mut flight, path.clone(), 1).await?, all);

    let misspelt = FlightDescriptor::new_cmd(json!({"table": "t", "wait_for_peer": 1}).to_string());
    assert_eq!(
        status(put(&mut flight, misspelt, 0).await)?.code(),
        Code::InvalidArgument
    );

    cluster.world.regions[0].nodes[leader].kill()?;
    assert_eq!(put(&mut flight, path, 2).await?, all);
    let stored = get(&mut flight, &json!({"table": "t", "columns": ["count"]})).await?;
    assert_eq!(stored, ["a", "b", "c"].map(|row| json!([row, TIME, 2])));
    Ok(())
}
