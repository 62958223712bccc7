//! Batched ingest from a fleet of mixed devices, with failover to a second region.
//!
//! ```sh
//! tidemarkd --dev &
//! cargo run -p tidemark-client --example ingest
//! cargo run -p tidemark-client --example ingest -- east-1:7311,east-2:7311 west-1:7311,west-2:7311
//! ```
//!
//! The arguments are the addresses of the primary and the standby region. They default to `TIDEMARK_ADDRESS` (or a
//! local `tidemarkd --dev`) and `TIDEMARK_REGION_ADDRESSES`. The example writes for ten seconds; stop the primary
//! region meanwhile to see a failover. To replicate the rows between the regions, register them as peers and run
//! `tidemark replication enable devices`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;
use tidemark_client::{
    Client, ClientOptions, ErrorKind, Family, Layout, Result, RowMutation, TableSpec, Timestamp, ValueType,
    WriterOptions,
};

const TABLE: &str = "devices";
const DEVICES: u32 = 3_000;
const ROUNDS: u32 = 10;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<()> {
    let client = Client::connect(options()?).await?;
    create_table(&client).await?;

    let writer = client.table(TABLE).writer(WriterOptions::default());
    let mut rows_by_region: BTreeMap<String, u32> = BTreeMap::new();
    let mut interval = tokio::time::interval(Duration::from_secs(1));
    for round in 0..ROUNDS {
        interval.tick().await;
        // `write` only queues the row, and waits if the buffer is full. The writer batches rows by tablet.
        let mut tickets = Vec::new();
        for device in 0..DEVICES {
            tickets.push((device, writer.write(reading(device, round)).await?));
        }
        // A ticket resolves once its row is durable. It fails only after retries and failover have not helped.
        for (device, ticket) in tickets {
            match ticket.await {
                Ok(written) => *rows_by_region.entry(written.region).or_default() += 1,
                Err(error) if error.is_unknown_outcome() => eprintln!("device {device}: possibly written: {error}"),
                Err(error) => eprintln!("device {device}: not written: {error}"),
            }
        }
        println!(
            "round {}/{ROUNDS}: rows written by region: {rows_by_region:?}",
            round + 1
        );
    }
    // Returns an error if any write failed, even if its ticket was dropped.
    writer.close().await
}

/// Regions are preferred in the order in which they are added. A service would name them, with `region`.
fn options() -> Result<ClientOptions> {
    let addresses = |position, variable| std::env::args().nth(position).or_else(|| std::env::var(variable).ok());
    let primary = addresses(1, "TIDEMARK_ADDRESS").unwrap_or_else(|| "127.0.0.1:7311".to_owned());
    let mut builder = ClientOptions::builder().unnamed_region(primary.split(','));
    if let Some(standby) = addresses(2, "TIDEMARK_REGION_ADDRESSES") {
        builder = builder.unnamed_region(standby.split(','));
    }
    builder.build()
}

/// Creates the table in every reachable region, so that it exists after a failover.
async fn create_table(client: &Client) -> Result<()> {
    let metrics = Family::typed("m", ValueType::Float64)
        .ttl(Duration::from_secs(30 * 86_400))
        .layout(Layout::Series { block: None });
    let metadata = Family::typed("meta", ValueType::String).max_versions(1);
    let spec = TableSpec::new(TABLE, [metrics, metadata])
        // One tablet per device type.
        .split_at(["thermostat-", "truck-"])
        .if_not_exists(true);
    for index in 0..client.options().regions().len() {
        match client.admin().in_region_at(index)?.create_table(spec.clone()).await {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Unavailable && error.region() != client.active_region() => {
                eprintln!("warning: cannot create the table in every region: {error}");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// One reading of one device. Each device is a row, and each device type has its own columns.
///
/// Explicit timestamps make the mutation idempotent, so the writer can resend it, also to another region.
fn reading(device: u32, round: u32) -> RowMutation {
    let now = Timestamp::now();
    let value = |base: f64| (base * 10.0 + f64::from((device + round * 7) % 50)) / 10.0;
    let row = match device % 3 {
        0 => RowMutation::new(format!("meter-{device:05}")).put("m", "power", now, value(1_200.0)),
        1 => RowMutation::new(format!("thermostat-{device:05}"))
            .put("m", "temperature", now, value(19.0))
            .put("m", "humidity", now, value(40.0)),
        _ => RowMutation::new(format!("truck-{device:05}"))
            .put("m", "speed", now, value(80.0))
            .put("m", "fuel", now, value(55.0))
            .put("m", "temperature", now, value(4.0)),
    };
    match round {
        0 => row.put("meta", "firmware", now, "1.4.2"),
        _ => row,
    }
}
