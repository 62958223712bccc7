//! A region of real processes, and a Flight client for it.

use anyhow::{Context, Result};
use arrow_array::cast::AsArray;
use arrow_array::types::{Float64Type, Int64Type, TimestampMicrosecondType};
use arrow_array::{Array, RecordBatch};
use arrow_flight::decode::{DecodedPayload, FlightDataDecoder};
use arrow_flight::error::FlightError;
use arrow_flight::{Action, FlightClient, FlightDescriptor, FlightInfo, Ticket};
use arrow_schema::{DataType, Schema};
use futures::TryStreamExt;
use serde_json::{Value, json};
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, Family, TableSpec, ValueType};
use tidemark_harness::world::SECURE_CLUSTER;
use tidemark_harness::{TlsFiles, World, WorldOptions};
use tidemark_proto::Dialer;
use tidemark_tls::{ExpectedServer, Tls};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// The limit of every wait.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub struct Cluster {
    pub world: World,
    /// An administrator of the first region.
    pub client: Client,
}

impl Cluster {
    pub async fn start(options: WorldOptions) -> Result<Cluster> {
        let world = World::start(options).await?;
        let mut options = ClientOptions::builder().unnamed_region(world.regions[0].addresses());
        if let Ok(certs) = world.certs() {
            options = options.tls(certs.admin());
        }
        let client = Client::connect(options.request_timeout(TIMEOUT).build()?).await?;
        Ok(Cluster { world, client })
    }

    /// Creates a table with the family `m`, whose columns are floats except `count` (int64) and `note` (string).
    pub async fn create(&self, table: &str, split_at: &[&str]) -> Result<()> {
        let mut family = Family::typed("m", ValueType::Float64);
        family.types = family
            .types
            .with("count", ValueType::Int64)
            .with("note", ValueType::String);
        let mut spec = TableSpec::new(table, [family]);
        spec.split_at = split_at.iter().map(|key| key.as_bytes().to_vec()).collect();
        self.client.admin().create_table(spec).await?;
        Ok(())
    }

    /// A client of the node at this index in the first region; an administrator if the region is secure.
    pub fn flight(&self, node: usize) -> Result<FlightClient> {
        let tls = self.world.certs().ok().map(|certs| certs.admin());
        Ok(FlightClient::new(channel(
            &self.world.regions[0].addresses()[node],
            tls,
        )?))
    }
}

/// A channel with a small window, so that a stream that is not read soon stops on the server.
pub fn channel(address: &str, tls: Option<TlsFiles>) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.initial_stream_window_size(256_u32 << 10);
    let mut dialer = Dialer::system();
    if let Some(files) = tls {
        let (cluster, region) = (Some(SECURE_CLUSTER.to_owned()), None);
        dialer = dialer
            .with_tls(Tls::load(files)?)
            .expecting(ExpectedServer { cluster, region });
    }
    Ok(dialer.channel(&endpoint))
}

pub fn descriptor(command: &Value) -> FlightDescriptor {
    FlightDescriptor::new_cmd(command.to_string())
}

pub fn ticket(command: &Value) -> Ticket {
    Ticket::new(command.to_string())
}

/// The tickets of a flight, as JSON.
pub fn tickets(info: &FlightInfo) -> Result<Vec<Value>> {
    let tickets = info
        .endpoint
        .iter()
        .map(|endpoint| endpoint.ticket.as_ref().context("no ticket"));
    tickets
        .map(|ticket| Ok(serde_json::from_slice(&ticket?.ticket)?))
        .collect()
}

pub fn names(schema: &Schema) -> Vec<&str> {
    schema.fields().iter().map(|field| field.name().as_str()).collect()
}

/// The gRPC status of a failed call.
pub fn status<T>(result: Result<T, impl Into<anyhow::Error>>) -> Result<Status> {
    match result.err().context("the call has succeeded")?.into().downcast()? {
        FlightError::Tonic(status) => Ok(*status),
        other => Err(other.into()),
    }
}

/// The response of `DoGet`.
pub struct Reader(FlightDataDecoder);

impl Reader {
    pub async fn open(flight: &mut FlightClient, command: &Value) -> Result<Reader> {
        Ok(Reader(flight.do_get(ticket(command)).await?.into_inner()))
    }

    /// The records of the next batch, and the position after it.
    pub async fn next(&mut self) -> Result<Option<(Vec<Value>, Value)>> {
        while let Some(data) = tokio::time::timeout(TIMEOUT, self.0.try_next()).await?? {
            if let DecodedPayload::RecordBatch(batch) = &data.payload {
                return Ok(Some((records(batch), serde_json::from_slice(&data.app_metadata())?)));
            }
        }
        Ok(None)
    }

    /// Like [`Reader::next`], but skips keepalives and fails at the end.
    pub async fn next_records(&mut self) -> Result<(Vec<Value>, Value)> {
        loop {
            let (records, position) = self.next().await?.context("the stream has ended")?;
            if !records.is_empty() {
                return Ok((records, position));
            }
        }
    }

    pub async fn rest(mut self) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        while let Some((records, _)) = self.next().await? {
            all.extend(records);
        }
        Ok(all)
    }
}

/// The records of a ticket.
pub async fn get(flight: &mut FlightClient, command: &Value) -> Result<Vec<Value>> {
    Reader::open(flight, command).await?.rest().await
}

/// The records of all endpoints of a command, as one JSON array.
pub async fn read(flight: &mut FlightClient, command: &Value) -> Result<Value> {
    let mut all = Vec::new();
    for ticket in tickets(&flight.get_flight_info(descriptor(command)).await?)? {
        all.extend(get(flight, &ticket).await?);
    }
    Ok(all.into())
}

/// The result of the action `status`.
pub async fn table_status(flight: &mut FlightClient, table: &str) -> Result<Value> {
    let action = Action::new("status", json!({ "table": table }).to_string());
    let body = flight.do_action(action).await?.try_next().await?.context("no result")?;
    Ok(serde_json::from_slice(&body)?)
}

/// Each record as an array of its fields.
fn records(batch: &RecordBatch) -> Vec<Value> {
    let value = |array: &dyn Array, at: usize| match array.data_type() {
        _ if array.is_null(at) => Value::Null,
        DataType::Utf8 => json!(array.as_string::<i32>().value(at)),
        DataType::Binary => json!(array.as_binary::<i32>().value(at)),
        DataType::Boolean => json!(array.as_boolean().value(at)),
        DataType::Int64 => json!(array.as_primitive::<Int64Type>().value(at)),
        DataType::Float64 => json!(array.as_primitive::<Float64Type>().value(at)),
        _ => json!(array.as_primitive::<TimestampMicrosecondType>().value(at)),
    };
    let record = |at| batch.columns().iter().map(|array| value(array.as_ref(), at)).collect();
    (0..batch.num_rows()).map(record).collect()
}
