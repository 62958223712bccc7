//! Schemas, endpoints, tickets, the list of tables and the status action.

use crate::cluster::{Cluster, TIMEOUT, channel, descriptor, get, names, read, status, table_status, tickets};
use anyhow::Result;
use arrow_flight::{FlightClient, FlightDescriptor, FlightInfo};
use futures::TryStreamExt;
use serde_json::{Value, json};
use tidemark_client::{Client, ClientOptions, Family, RowMutation, TableChange, TableSpec, Timestamp, ValueType};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::{http_get, wait_for};
use tonic::Code;

/// Table `t` with three tablets and a hidden family. Only the last of 150 rows has the column `rare`.
async fn fleet() -> Result<(Cluster, FlightClient)> {
    let cluster = Cluster::start(WorldOptions::one(1)).await?;
    cluster.create("t", &["d050", "d100"]).await?;
    let change = TableChange::default().add_families([Family::new("_own")]);
    cluster.client.admin().alter_table("t", change).await?;
    let row = |n: u32| RowMutation::new(format!("d{n:03}")).put("m", "temp", Timestamp::from_micros(10), f64::from(n));
    let mut rows: Vec<RowMutation> = (0..149).map(row).collect();
    rows.push(row(149).put("m", "rare", Timestamp::from_micros(20), 0.5).put(
        "_own",
        "x",
        Timestamp::from_micros(10),
        "x",
    ));
    cluster.client.table("t").mutate_rows(&rows).await.into_result()?;
    let flight = cluster.flight(0)?;
    Ok((cluster, flight))
}

#[tokio::test]
async fn a_flight_has_exactly_the_selected_columns_and_one_endpoint_per_tablet() -> Result<()> {
    let (cluster, mut flight) = fleet().await?;
    let info = flight
        .get_flight_info(FlightDescriptor::new_path(vec!["t".into()]))
        .await?;
    assert_eq!(
        names(&info.clone().try_decode_schema()?),
        ["row", "timestamp", "rare", "temp"]
    );
    let mut counts = Vec::new();
    for ticket in tickets(&info)? {
        counts.push(get(&mut flight, &ticket).await?.len());
    }
    assert_eq!(counts, [50, 50, 51]);
    let metadata: Value = serde_json::from_slice(&info.endpoint[0].app_metadata)?;
    assert_eq!(metadata["leader"], cluster.world.regions[0].addresses()[0]);

    for (command, fields) in [
        (json!({"table": "t", "until": {"micros": 20}}), &["temp"][..]),
        (json!({"table": "t", "prefix": "d0"}), &["temp"]),
        (json!({"table": "t", "prefix": "e"}), &[]),
        (
            json!({"table": "t", "columns": ["m:temp", "absent"]}),
            &["m:temp", "absent"],
        ),
        (
            json!({"table": "t", "columns": ["m:temp"], "families": ["m", "_own"]}),
            &["m:temp", "_own:x", "rare"],
        ),
    ] {
        let schema = flight.get_schema(descriptor(&command)).await?;
        assert_eq!(&names(&schema)[2..], fields, "{command}");
    }

    let some = json!({"table": "t", "rows": ["d149", "d001", "d060", "d149"], "start": "d002"});
    assert_eq!(flight.get_flight_info(descriptor(&some)).await?.endpoint.len(), 2);
    let expected = json!([
        ["d060", 10, null, 60.0],
        ["d149", 10, null, 149.0],
        ["d149", 20, 0.5, null]
    ]);
    assert_eq!(read(&mut flight, &some).await?, expected);
    assert_eq!(Value::from(get(&mut flight, &some).await?), expected);
    for nothing in [
        json!({"table": "t", "rows": []}),
        json!({"table": "t", "columns": []}),
        json!({"table": "t", "families": []}),
        json!({"table": "t", "families": [], "form": "long"}),
        json!({"table": "t", "columns": [], "aggregate": {}}),
        json!({"table": "t", "prefix": "d0", "start": "d1", "form": "long"}),
        json!({"table": "t", "since": {"micros": 10}, "until": {"micros": 10}, "columns": ["temp"]}),
    ] {
        assert_eq!(read(&mut flight, &nothing).await?, json!([]), "{nothing}");
    }
    let (_, metrics) = http_get(&cluster.world.regions[0].nodes[0].spec().admin, "/metrics").await?;
    assert!(metrics.contains("FlightService.DoGet"));
    Ok(())
}

#[tokio::test]
async fn tables_are_listed_with_declared_and_sampled_columns() -> Result<()> {
    let (cluster, mut flight) = fleet().await?;
    cluster.create("empty", &[]).await?;
    cluster.create("cased", &[]).await?;
    let row = RowMutation::new("r").put("m", "t", Timestamp::from_micros(1), 1.0).put(
        "m",
        "T",
        Timestamp::from_micros(1),
        2.0,
    );
    cluster.client.table("cased").mutate_row(row).await?;
    let refused = status(get(&mut flight, &json!({"table": "cased"})).await)?;
    assert!(refused.message().contains("ignores case"), "{refused}");
    let listed: Vec<FlightInfo> = flight.list_flights("").await?.try_collect().await?;
    let paths = listed.iter().flat_map(|info| &info.flight_descriptor);
    assert_eq!(
        paths.map(|d| d.path.concat()).collect::<Vec<_>>(),
        ["cased", "empty", "t"]
    );
    // The sample has a timeout, which a busy machine may exceed.
    let schema = wait_for("a sample", TIMEOUT, || async {
        let listed: Vec<FlightInfo> = cluster.flight(0)?.list_flights("t").await?.try_collect().await?;
        let schema = listed[0].clone().try_decode_schema()?;
        let source = schema.metadata().get("tidemark.columns");
        Ok(source.is_some_and(|source| source == "sampled").then_some(schema))
    });
    assert_eq!(names(&schema.await?), ["row", "timestamp", "count", "note", "temp"]);
    assert_eq!(get(&mut flight, &tickets(&listed[2])?[0]).await?.len(), 151);
    Ok(())
}

#[tokio::test]
async fn errors_have_their_reason_and_next_step_in_the_message() -> Result<()> {
    let (cluster, mut flight) = fleet().await?;
    let many = (0..4_097).fold(RowMutation::new("many"), |row, n| {
        row.put("m", format!("c{n}"), Timestamp::from_micros(1), 1.0)
    });
    cluster.client.table("t").mutate_row(many).await?;
    for (command, parts) in [
        (json!({"table": "t"}), ["FILTER_INVALID", "long form"]),
        (json!({"table": "u"}), ["TABLE_NOT_FOUND", "ListFlights"]),
        (json!({"table": "t", "prefx": "d"}), ["REQUEST_INVALID", "`prefix`"]),
        (
            json!({"table": "t", "families": ["n"], "form": "long"}),
            ["FAMILY_NOT_FOUND", "use one of those families"],
        ),
        (
            json!({"table": "t", "since": {"micros": 2}, "until": 0, "form": "long"}),
            ["REQUEST_INVALID", "swap"],
        ),
        (
            json!({"table": "t", "aggregate": {"every": "often"}}),
            ["FILTER_INVALID", "15m"],
        ),
    ] {
        let planning = status(flight.get_flight_info(descriptor(&command)).await)?;
        for status in [planning, status(get(&mut flight, &command).await)?] {
            assert!(parts.iter().all(|part| status.message().contains(part)), "{status}");
        }
    }

    let old = tickets(
        &flight
            .get_flight_info(descriptor(&json!({"table": "t", "prefix": "d"})))
            .await?,
    )?;
    let admin = cluster.client.admin();
    admin.drop_table("t").await?;
    admin
        .create_table(TableSpec::new("t", [Family::typed("m", ValueType::Int64)]))
        .await?;
    assert_eq!(
        status(get(&mut flight, &old[0]).await)?.code(),
        Code::FailedPrecondition
    );
    Ok(())
}

#[tokio::test]
async fn a_ticket_works_in_a_standby_region_whose_status_says_that_it_takes_no_writes() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::two(1)).await?;
    cluster.create("t", &["k"]).await?;
    let row = RowMutation::new("z").put("m", "temp", Timestamp::from_micros(1), 1.5);
    cluster.client.table("t").mutate_row(row).await?;
    let mut east = cluster.flight(0)?;
    let alone = table_status(&mut east, "t").await?;
    assert_eq!([&alone["epoch"], &alone["owner"]], [&json!(0), &Value::Null]);

    let regions = &cluster.world.regions;
    let other = Client::connect(ClientOptions::single(regions[1].addresses())?).await?;
    for (client, peer) in [(&cluster.client, &regions[1]), (&other, &regions[0])] {
        let peer = tidemark_client::Peer::new(&peer.name, peer.id.into(), peer.addresses());
        client.admin().add_peer(peer).await?;
    }
    let admin = cluster.client.admin();
    admin.enable_replication("t", "west").await?;
    wait_for("the change of mode", TIMEOUT, || async {
        Ok(Some(
            admin
                .set_mode("t", tidemark_client::ReplicationMode::ActivePassive)
                .await?,
        ))
    })
    .await?;
    let west = channel(&regions[1].addresses()[0], None)?;
    let standby = wait_for("a complete standby", TIMEOUT, || async {
        let status = table_status(&mut FlightClient::new(west.clone()), "t").await?;
        Ok((status["complete"] == true && status["writable"] == false).then_some(status))
    })
    .await?;
    assert_eq!([&standby["region"], &standby["owner"]], ["west", "east"]);
    wait_for("a writable primary", TIMEOUT, || async {
        let status = table_status(&mut cluster.flight(0)?, "t").await?;
        Ok((status["writable"] == true && status["epoch"] == standby["epoch"]).then_some(()))
    })
    .await?;
    let issued = tickets(&east.get_flight_info(descriptor(&json!({"table": "t"}))).await?)?;
    assert_eq!(
        get(&mut FlightClient::new(west), &issued[1]).await?,
        [json!(["z", 1, 1.5])]
    );
    Ok(())
}
