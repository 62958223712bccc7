//! INV-64 for Flight: every method as every kind of caller, over TLS.

use crate::cluster::{Cluster, Reader, TIMEOUT, channel, descriptor, get, status, table_status};
use crate::failures::write_large_rows;
use anyhow::Result;
use arrow_flight::error::FlightError;
use arrow_flight::{FlightClient, FlightData, FlightDescriptor, FlightInfo};
use futures::{TryStreamExt, stream};
use serde_json::json;
use tidemark_client::Permission;
use tidemark_harness::ready::wait_for;
use tidemark_harness::{TlsFiles, WorldOptions};
use tonic::Code;

const METHODS: [&str; 10] = [
    "ListActions",
    "Handshake",
    "PollFlightInfo",
    "DoExchange",
    "ListFlights",
    "DoAction",
    "GetFlightInfo",
    "GetSchema",
    "DoGet",
    "DoPut",
];

fn connect(cluster: &Cluster, tls: TlsFiles) -> Result<FlightClient> {
    Ok(FlightClient::new(channel(
        &cluster.world.regions[0].addresses()[0],
        Some(tls),
    )?))
}

/// A client with a certificate, and this grant.
async fn granted(cluster: &Cluster, name: &str, permission: Permission, table: Option<&str>) -> Result<FlightClient> {
    cluster
        .client
        .admin()
        .grant(&format!("cert:{name}"), &[permission], table)
        .await?;
    connect(cluster, cluster.world.certs()?.client(name)?)
}

/// Calls a method for table `t`.
async fn call(flight: &mut FlightClient, method: &str) -> Result<()> {
    let (command, path) = (json!({"table": "t"}), FlightDescriptor::new_path(vec!["t".into()]));
    let data = stream::iter([Ok::<_, FlightError>(FlightData::new().with_descriptor(path.clone()))]);
    match method {
        "ListActions" => drop(flight.list_actions().await?),
        "Handshake" => drop(flight.handshake("").await?),
        "PollFlightInfo" => drop(flight.poll_flight_info(path).await?),
        "DoExchange" => drop(flight.do_exchange(data).await?),
        "ListFlights" => drop(flight.list_flights("").await?),
        "DoAction" => drop(table_status(flight, "t").await?),
        "GetFlightInfo" => drop(flight.get_flight_info(path).await?),
        "GetSchema" => drop(flight.get_schema(path).await?),
        "DoGet" => drop(get(flight, &command).await?),
        _ => drop(flight.do_put(data).await?.try_next().await?),
    }
    Ok(())
}

async fn listed(flight: &mut FlightClient) -> Result<Vec<String>> {
    let flights: Vec<FlightInfo> = flight.list_flights("").await?.try_collect().await?;
    let descriptors = flights.into_iter().flat_map(|info| info.flight_descriptor);
    Ok(descriptors.flat_map(|descriptor| descriptor.path).collect())
}

#[tokio::test]
async fn every_method_allows_exactly_the_expected_callers() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1).secure()).await?;
    cluster.create("t", &[]).await?;
    cluster.create("secrets", &[]).await?;
    let (certs, admin) = (cluster.world.certs()?, cluster.client.admin());
    let token = admin.create_token("analyst", None).await?;
    admin.grant("token:analyst", &[Permission::Read], Some("t")).await?;
    let mut bearer = connect(&cluster, certs.anonymous())?;
    bearer.add_header("authorization", &format!("Bearer {}", token.secret.expose()))?;
    assert_eq!(listed(&mut bearer).await?, ["t"]);
    let mut writer = granted(&cluster, "writer", Permission::Write, Some("t")).await?;
    assert!(listed(&mut writer).await?.is_empty());

    let mut misspelt = granted(&cluster, "guesser", Permission::Read, Some("secret")).await?;
    let missing = status(misspelt.get_flight_info(descriptor(&json!({"table": "secret"}))).await)?;
    assert_eq!(missing.code(), Code::NotFound);
    assert!(!format!("{missing:?}").contains("secrets"), "{missing:?}");

    let callers = [
        (
            "anonymous",
            connect(&cluster, certs.anonymous())?,
            METHODS[..0].to_vec(),
        ),
        (
            "no grant",
            connect(&cluster, certs.client("nobody")?)?,
            METHODS[..4].to_vec(),
        ),
        ("peer", connect(&cluster, certs.node("west")?)?, METHODS[..4].to_vec()),
        ("other table", misspelt, METHODS[..5].to_vec()),
        (
            "monitor",
            granted(&cluster, "monitor", Permission::Monitor, None).await?,
            METHODS[..6].to_vec(),
        ),
        ("reader", bearer, METHODS[..9].to_vec()),
        ("writer", writer, [&METHODS[..6], &METHODS[9..]].concat()),
        ("admin", cluster.flight(0)?, METHODS.to_vec()),
    ];
    for (caller, mut flight, allowed) in callers {
        for method in METHODS {
            let result = call(&mut flight, method).await;
            let code = if result.is_ok() {
                Code::Ok
            } else {
                status(result)?.code()
            };
            let expected: &[Code] = match (allowed.contains(&method), method) {
                (true, "Handshake" | "PollFlightInfo" | "DoExchange") => &[Code::Unimplemented],
                // The stream has no schema.
                (true, "DoPut") => &[Code::Ok, Code::InvalidArgument],
                (true, _) => &[Code::Ok],
                (false, _) if caller == "anonymous" => &[Code::Unauthenticated],
                (false, _) => &[Code::PermissionDenied],
            };
            assert!(expected.contains(&code), "{caller} calling {method}: {code:?}");
        }
    }
    let page = include_str!("../../../../docs/reference/permissions.md");
    assert!(METHODS.iter().all(|method| page.contains(&format!("`{method}`"))));
    Ok(())
}

#[tokio::test]
async fn a_revocation_ends_an_open_stream() -> Result<()> {
    let cluster = Cluster::start(WorldOptions::one(1).secure()).await?;
    write_large_rows(&cluster).await?;
    let mut flight = granted(&cluster, "reader", Permission::Read, Some("t")).await?;
    let mut reader = Reader::open(&mut flight, &json!({"table": "t"})).await?;
    reader.next_records().await?;
    cluster
        .client
        .admin()
        .revoke("cert:reader", &[Permission::Read], Some("t"))
        .await?;
    let audit = cluster.world.regions[0].nodes[0].data_dir().join("audit.log");
    wait_for("the end of the stream", TIMEOUT, || async {
        Ok(std::fs::read_to_string(&audit)?
            .contains("ACCESS_REVOKED")
            .then_some(()))
    })
    .await?;
    let ended = status(reader.rest().await)?;
    assert!(ended.message().contains("the stream was ended"), "{ended}");
    Ok(())
}
