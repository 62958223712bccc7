//! Scans through real nodes: long rows, conditions, and resuming.

use crate::cluster::{Cluster, Reader, get, read, status};
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tidemark_client::{RowMutation, Timestamp};
use tidemark_harness::WorldOptions;
use tonic::Code;

const TICKS: i64 = 320;

/// The row and timestamp of each record.
fn keys(records: &[Value], timestamp_field: usize) -> Vec<Value> {
    let key = |record: &Value| json!([record[0], record[timestamp_field]]);
    records.iter().map(key).collect()
}

/// INV-84 across nodes: two of the three get the pages of each tablet from its leader.
#[tokio::test]
async fn every_node_returns_a_row_that_is_longer_than_a_page_and_resumes_within_it() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(3)).await?;
    cluster.create("t", &["c", "d"]).await?;
    let (table, note) = (cluster.client.table("t"), "x".repeat(64 << 10));
    let cell =
        |row: &str, tick: i64| RowMutation::new(row).put("m", "note", Timestamp::from_micros(tick), note.as_str());
    let mut cells = vec![("a", 1)];
    cells.extend((1..=TICKS).map(|tick| ("b", tick)));
    cells.extend([("bb", 1), ("e", 1)]);
    for chunk in cells.chunks(32) {
        let rows: Vec<RowMutation> = chunk.iter().map(|(row, tick)| cell(row, *tick)).collect();
        table.mutate_rows(&rows).await.into_result()?;
    }
    let expected: Vec<Value> = cells.iter().map(|(row, tick)| json!([row, tick])).collect();

    for (node, form, timestamp_field) in [(0, "wide", 1), (1, "long", 3), (2, "wide", 1)] {
        let mut ticket = json!({"table": "t", "columns": ["note"], "form": form});
        let mut reader = Reader::open(&mut cluster.flight(node)?, &ticket).await?;
        let mut records = reader.next_records().await?.0;
        let (second, position) = reader.next_records().await?;
        records.extend(second);
        let received = records.len();
        ensure!(position["row"] == "b", "{position} is not within the long row");
        records.extend(reader.rest().await?);
        assert_eq!(keys(&records, timestamp_field), expected);

        ticket["after"] = position;
        let rest = get(&mut cluster.flight((node + 1) % 3)?, &ticket).await?;
        assert_eq!(keys(&rest, timestamp_field), expected[received..]);
    }
    Ok(())
}

#[tokio::test]
async fn the_records_of_a_family_do_not_depend_on_the_columns() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &[]).await?;
    let cell = |(row, column, tick)| RowMutation::new(row).put("m", column, Timestamp::from_micros(tick), 1.5);
    let rows = [("a", "hum", 1), ("b", "temp", 2), ("b", "hum", 2), ("b", "hum", 3)].map(cell);
    cluster.client.table("t").mutate_rows(&rows).await.into_result()?;
    for (columns, limit, expected) in [
        (
            json!(["temp"]),
            9,
            json!([["a", 1, null], ["b", 2, 1.5], ["b", 3, null]]),
        ),
        (json!([]), 9, json!([["a", 1], ["b", 2], ["b", 3]])),
        (json!(["temp"]), 1, json!([["a", 1, null]])),
    ] {
        let ticket = json!({"table": "t", "columns": columns, "records_of": "m", "limit": limit});
        assert_eq!(json!(get(&mut cluster.flight(0)?, &ticket).await?), expected);
    }
    Ok(())
}

#[tokio::test]
async fn conditions_keep_whole_records_or_single_cells() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &[]).await?;
    let large = (1i64 << 53) + 1;
    let mut row = RowMutation::new("r").put("m", "count", Timestamp::from_micros(4), 4i64);
    for (tick, temp, count) in [(1, 10.0, large), (2, 30.0, large - 1), (3, f64::NAN, 3)] {
        row = row.put("m", "temp", Timestamp::from_micros(tick), temp).put(
            "m",
            "count",
            Timestamp::from_micros(tick),
            count,
        );
    }
    cluster.client.table("t").mutate_row(row).await?;
    let mut flight = cluster.flight(0)?;
    let counts = |condition: Value| json!({"table": "t", "columns": ["count"], "where": [condition]});

    let hot = json!({"column": "temp", "op": ">", "value": 20});
    let other = json!({"column": "temp", "op": "!=", "value": 30});
    let exact = json!({"column": "count", "op": "=", "value": large});
    for (condition, expected) in [
        (hot.clone(), json!([["r", 2, large - 1]])),
        (other, json!([["r", 1, large], ["r", 3, 3]])),
        (exact, json!([["r", 1, large]])),
    ] {
        assert_eq!(read(&mut flight, &counts(condition)).await?, expected);
    }

    let between = json!([{"op": ">", "value": 3}, {"op": "<=", "value": 10}]);
    let cells = read(&mut flight, &json!({"table": "t", "form": "long", "where": between})).await?;
    let temp = json!(["r", "m", "temp", 1, 10.0, null, null, null, null]);
    let count = json!(["r", "m", "count", 4, null, 4, null, null, null]);
    assert_eq!(cells, json!([temp, count]));

    for invalid in [
        counts(json!({"op": ">", "value": 1})),
        counts(json!({"column": "temp", "op": "=", "value": "10"})),
        json!({"table": "t", "form": "long", "where": [hot]}),
        json!({"table": "t", "after": {"bucket": 1}}),
    ] {
        let code = status(get(&mut flight, &invalid).await)?.code();
        assert_eq!(code, Code::InvalidArgument, "{invalid}");
    }
    Ok(())
}
