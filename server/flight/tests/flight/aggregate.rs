//! Aggregates as record batches.

use crate::cluster::{Cluster, Reader, descriptor, get, names, read, status};
use anyhow::Result;
use serde_json::{Value, json};
use tidemark_client::{RowMutation, Timestamp};
use tidemark_harness::WorldOptions;
use tonic::Code;

const HOUR: i64 = 3_600_000_000;

#[tokio::test]
async fn groups_have_the_requested_functions_across_tablets() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &["b"]).await?;
    let temps = [(1, 4.0), (2, 1.0), (3, f64::NAN), (4, 10.0), (5, 5.0), (23 * HOUR, 7.0)];
    let a = temps.iter().fold(RowMutation::new("a"), |row, (at, temp)| {
        row.put("m", "temp", Timestamp::from_micros(*at), *temp)
    });
    let b = RowMutation::new("b")
        .put("m", "temp", Timestamp::from_micros(9), 3.0)
        .put("m", "note", Timestamp::from_micros(9), "ok");
    cluster.client.table("t").mutate_rows(&[a, b]).await.into_result()?;
    let mut flight = cluster.flight(0)?;

    let hourly = json!({"table": "t", "aggregate": {"every": "1h"}});
    let schema = flight.get_schema(descriptor(&hourly)).await?;
    assert_eq!(
        names(&schema).join(" "),
        "row timestamp column count sum mean min max first last"
    );
    let expected = json!([
        ["a", 0, "temp", 4, 20.0, 5.0, 1.0, 10.0, 4.0, 5.0],
        ["a", 23 * HOUR, "temp", 1, 7.0, 7.0, 7.0, 7.0, 7.0, 7.0],
        ["b", 0, "note", 1, null, null, null, null, null, null],
        ["b", 0, "temp", 1, 3.0, 3.0, 3.0, 3.0, 3.0, 3.0],
    ]);
    assert_eq!(read(&mut flight, &hourly).await?, expected);

    let daily = json!({"every": "1d", "timezone": "+02:00", "by_row": false, "functions": ["sum"]});
    let daily = json!({"table": "t", "columns": ["m:temp"], "aggregate": daily});
    let expected = json!([[-2 * HOUR, "m:temp", 23.0], [22 * HOUR, "m:temp", 7.0]]);
    assert_eq!(read(&mut flight, &daily).await?, expected);

    let mut warm = json!({
        "table": "t", "prefix": "a", "until": {"micros": HOUR}, "where": [{"op": ">", "value": 4}],
        "aggregate": {"functions": ["max", "count"]},
    });
    assert_eq!(read(&mut flight, &warm).await?, json!([["a", "temp", 10.0, 2]]));
    warm["where"][0]["column"] = "temp".into();
    assert_eq!(status(read(&mut flight, &warm).await)?.code(), Code::InvalidArgument);
    Ok(())
}

#[tokio::test]
async fn results_keep_the_type_of_their_columns_and_are_never_rounded() -> Result<()> {
    const LARGE: i64 = 40_000_000_000_000_001;
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &[]).await?;
    let row = |key, first: i64, last: i64| {
        let counts = RowMutation::new(key)
            .put("m", "count", Timestamp::from_micros(1), first)
            .put("m", "count", Timestamp::from_micros(2), last);
        counts
            .put("m", "note", Timestamp::from_micros(1), "on")
            .put("m", "note", Timestamp::from_micros(2), "off")
    };
    let rows = [row("a", LARGE + 2, LARGE), row("b", i64::MAX, 1)];
    cluster.client.table("t").mutate_rows(&rows).await.into_result()?;
    let mut flight = cluster.flight(0)?;
    let command = |row: &str, columns: &[&str]| {
        let functions = ["sum", "min", "max", "first", "last"];
        json!({"table": "t", "rows": [row], "columns": columns, "aggregate": {"functions": functions}})
    };

    let integers = json!([["a", "count", 2 * LARGE + 2, LARGE, LARGE + 2, LARGE + 2, LARGE]]);
    assert_eq!(read(&mut flight, &command("a", &["count"])).await?, integers);
    let strings = json!([["a", "note", null, null, null, "on", "off"]]);
    assert_eq!(read(&mut flight, &command("a", &["note"])).await?, strings);
    for inexact in [command("a", &["count", "temp"]), command("b", &["count"])] {
        let status = status(read(&mut flight, &inexact).await)?;
        assert!(status.message().starts_with("TYPE_MISMATCH"), "{status}");
    }
    Ok(())
}

#[tokio::test]
async fn an_aggregate_resumes_after_every_batch() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &["b"]).await?;
    let row = |key| {
        (0..3_000).fold(RowMutation::new(key), |row, at| {
            row.put("m", "count", Timestamp::from_micros(at), at)
        })
    };
    cluster
        .client
        .table("t")
        .mutate_rows(&[row("a"), row("b")])
        .await
        .into_result()?;
    let mut flight = cluster.flight(0)?;
    let mut command = json!({"table": "t", "aggregate": {"every": "1us", "functions": ["sum"]}});
    let groups = |key: &'static str| (0..3_000).map(move |at| json!([key, at, "count", f64::from(at)]));
    let expected: Vec<Value> = groups("a").chain(groups("b")).collect();

    let mut reader = Reader::open(&mut flight, &command).await?;
    let (mut received, mut batches) = (0, 0);
    while received < expected.len() {
        let (records, position) = reader.next_records().await?;
        assert_eq!(records, expected[received..received + records.len()]);
        (received, batches) = (received + records.len(), batches + 1);
        command["after"] = position;
        assert_eq!(get(&mut flight, &command).await?, expected[received..]);
    }
    assert!(batches > 1);
    command["after"] = json!({"row": "a"});
    assert_eq!(status(get(&mut flight, &command).await)?.code(), Code::InvalidArgument);
    Ok(())
}
