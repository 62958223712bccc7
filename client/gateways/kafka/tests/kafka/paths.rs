//! One mapping gives the same cells in Kafka, `import` and HTTP.

use crate::fixture::{Broker, DEAD_LETTERS, Ingest, TABLE, TIMEOUT, connect};
use anyhow::{Result, anyhow, ensure};
use futures::TryStreamExt;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tidemark_client::{Client, Family, Row, ScanRequest, TableSpec, ValueType};
use tidemark_harness::world::binary;
use tidemark_harness::{LoopbackNet, World, WorldOptions};
use tokio::process::Command;

const MESSAGES: usize = 300;
const MAPPING: &str = "
records = '$.data[*]'
row = '{site.id}/{device}'
time-column = 'at'
time-unit = 'ms'
exclude = ['debug']
unquote = ['quoted']
rename = ['info.*=meta:*']
";

/// The members of a record. Each name has one type, because the first value decides a column's.
fn readings() -> impl Strategy<Value = Value> {
    let member = prop_oneof![
        any::<i32>().prop_map(|n| ("level", json!(f64::from(n) / 64.0))),
        any::<u8>().prop_map(|n| ("count", json!((1_i64 << 60) + 2 * i64::from(n) + 1))),
        any::<bool>().prop_map(|on| ("motor", json!({"on": on, "phases": [1, null, 2.5]}))),
        "[0-9.é\"\\\\\n ]{1,6}".prop_map(|text| ("label", json!(text))),
        any::<i16>().prop_map(|n| ("quoted", json!(n.to_string()))),
        "[a-c]".prop_map(|text| ("info", json!({"model": text}))),
        Just(("debug", json!([{"x": 1}]))),
        Just(("events", json!([{"x": 1}]))),
        Just(("absent", Value::Null)),
        Just(("at", json!(5))),
        Just(("device", Value::Null)),
    ];
    prop::collection::vec(member, 0..6).prop_map(Value::from_iter)
}

/// Messages whose records each have a time of their own, unless a reading has replaced it with an invalid one.
fn messages() -> Result<Vec<String>> {
    let strategy = prop::collection::vec(prop::collection::vec(readings(), 0..4), MESSAGES);
    let tree = strategy.new_tree(&mut TestRunner::default());
    let mut at = 1_700_000_000_000_i64;
    let mut complete = |mut record: Value| {
        at += 1;
        for (name, value) in [("at", json!(at)), ("device", json!(at % 7))] {
            record
                .as_object_mut()
                .map(|members| members.entry(name).or_insert(value));
        }
        record
    };
    let messages = tree.map_err(|reason| anyhow!("{reason}"))?.current().into_iter();
    let message = |records: Vec<Value>| {
        let data: Vec<Value> = records.into_iter().map(&mut complete).collect();
        json!({"site": {"id": "s"}, "data": data}).to_string()
    };
    Ok(messages.map(message).collect())
}

async fn cells(client: &Client, table: &str) -> Result<Vec<String>> {
    let rows: Vec<Row> = client.table(table).scan(ScanRequest::all()).try_collect().await?;
    let mut cells = Vec::new();
    for row in &rows {
        let text = |cell: &tidemark_client::Cell| {
            let (key, value) = (&row.key, cell.typed());
            format!(
                "{key:?} {}:{:?} {} {value:?}",
                cell.family,
                cell.qualifier,
                cell.timestamp.as_micros()
            )
        };
        cells.extend(row.cells.iter().map(text));
    }
    Ok(cells)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_messages_give_the_same_cells_on_all_paths() -> Result<()> {
    let (net, directory, broker) = (LoopbackNet::claim()?, tempfile::tempdir()?, Broker::start()?);
    let (http, dir) = (format!("{}:8086", net.ip(1)), directory.path().display());
    let options = WorldOptions {
        extra_config: format!("[influx]\nlisten = '{http}'\nmappings = '{dir}'\n"),
        ..WorldOptions::one(1)
    };
    let world = World::start(options).await?;
    let client = connect(&world.regions[0]).await?;
    for table in [TABLE, "imported", "posted"] {
        let mut m = Family::typed("m", ValueType::Float64);
        (m.types.is_automatic, m.types.is_default_family) = (true, true);
        let spec = TableSpec::new(table, [m, Family::typed("meta", ValueType::String)]);
        client.admin().create_table(spec).await?;
    }
    let (mapping, file, messages) = (format!("{dir}/own.toml"), format!("{dir}/all.jsonl"), messages()?);
    std::fs::write(&mapping, MAPPING)?;
    std::fs::write(&file, messages.join("\n"))?;

    let flags = [
        "--commit",
        "local",
        "--dead-letter-topic",
        DEAD_LETTERS,
        "--mapping",
        &mapping,
    ];
    let ingest = Ingest::start(&broker, &world.regions, &flags)?;
    let (agent, mut refused) = (reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build()?, 0);
    for message in &messages {
        broker.send(0, "", Some(message)).await?;
        let request = agent.post(format!("http://{http}/write?db=posted&mapping=own"));
        let status = request.body(message.clone()).send().await?.status().as_u16();
        ensure!(status == 204 || status == 400, "{status} for {message}");
        refused += usize::from(status == 400);
    }
    let mut import = Command::new(binary("tidemark")?);
    import
        .env_clear()
        .kill_on_drop(true)
        .args(["--address", &world.regions[0].addresses()[0]]);
    import.args([
        "import",
        &file,
        "--table",
        "imported",
        "--mapping",
        &mapping,
        "--on-error",
        "skip",
    ]);
    let output = tokio::time::timeout(TIMEOUT, import.output()).await??;
    broker.wait_committed(MESSAGES as i64).await?;
    ingest.stop().await?;

    let expected = cells(&client, TABLE).await?;
    ensure!(expected.len() > MESSAGES && refused > 0 && broker.dead_letters()?.len() == refused);
    for table in ["posted", "imported"] {
        let found = cells(&client, table).await?;
        let difference = found.iter().zip(&expected).find(|(found, expected)| found != expected);
        ensure!(found == expected, "{table}: {difference:?}; the import: {output:?}");
    }
    Ok(())
}
