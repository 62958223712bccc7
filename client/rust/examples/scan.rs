//! A streaming scan with a server-side filter: prints the latest readings that the `ingest` example wrote.
//!
//! ```sh
//! cargo run -p tidemark-client --example scan
//! cargo run -p tidemark-client --example scan -- 127.0.0.1:7311 truck-
//! ```
//!
//! The arguments are the region's addresses (default: `TIDEMARK_ADDRESS`, or a local `tidemarkd --dev`) and a row key
//! prefix (default: `thermostat-`).

use futures::TryStreamExt;
use std::process::ExitCode;
use tidemark_client::{Client, ClientOptions, ErrorKind, Filter, Result, ScanRequest};

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run().await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("error: {error}");
    if error.kind() == ErrorKind::NotFound {
        eprintln!("run the ingest example first to create the table");
    }
    ExitCode::FAILURE
}

async fn run() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let addresses = args.next().or_else(|| std::env::var("TIDEMARK_ADDRESS").ok());
    let addresses = addresses.unwrap_or_else(|| "127.0.0.1:7311".to_owned());
    let prefix = args.next().unwrap_or_else(|| "thermostat-".to_owned());

    let client = Client::connect(ClientOptions::single(addresses.split(','))?).await?;
    let table = client.table("devices");

    // The servers apply the filter: only the newest version of each column in family `m` is transferred.
    let request = ScanRequest::prefix(&prefix).filter(Filter::new().families(["m"]).latest(1));

    // Rows arrive in key order. If a node fails, the scan resumes after the last complete row.
    let mut rows = table.scan(request.clone().limit(10));
    while let Some(row) = rows.try_next().await? {
        println!("{}", String::from_utf8_lossy(&row.key));
        for cell in &row.cells {
            let qualifier = String::from_utf8_lossy(&cell.qualifier);
            let value = cell.typed();
            println!(
                "  {}:{qualifier} = {value} at {}",
                cell.family,
                cell.timestamp.as_micros()
            );
        }
    }

    let count = table.count(request).await?;
    println!("{} rows in total start with {prefix:?}", count.rows);
    Ok(())
}
