//! A client of all regions with default settings. It writes each row of its own table once, through `mutate_row` and a
//! `Writer` in turn, and deletes some of them again. [`check`] judges the results.
//!
//! Its operations are not part of the history, in which every operation belongs to one region.

pub mod check;

use crate::control::{Control, Stage};
use crate::site::{NODES, REGIONS, address};
use crate::workload::{ADMIN_HOST, FAMILY, PRIVATE, rows};
use crate::{network, time};
use check::{Delete, Put, PutResult};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_client::{
    Client, ClientError, ClientOptions, Family, RowMutation, Table, TableSpec, Timestamp, TimestampRange, Writer,
    WriterOptions,
};

/// The client's table, which every region replicates.
pub const TABLE: &str = "failover";
/// No row expires during a run, unless a region believes a clock that has jumped.
const TTL: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Time between two puts. A put does not wait for the previous one.
const PUT_INTERVAL: Duration = Duration::from_millis(150);
/// One row in this many is deleted.
const DELETE_EVERY: usize = 3;
/// Time from a put's acknowledgement until its row is deleted. It exceeds an attempt's lifetime plus the usual skew.
const DELETE_AFTER: Duration = Duration::from_millis(800);

/// The table's schema.
pub fn table_spec() -> TableSpec {
    let family = Family::new(FAMILY).ttl(TTL);
    TableSpec::new(TABLE, [family])
}

/// A put of one live cell.
pub fn put(row: &str) -> RowMutation {
    RowMutation::new(row).put(FAMILY, "q", Timestamp::from_micros(time::wall_micros()), PRIVATE)
}

/// The keys of all rows in the client's region.
pub async fn row_keys(client: &Client) -> Result<BTreeSet<String>, ClientError> {
    let rows = rows(&client.table(TABLE)).await?;
    let keys = rows.iter().map(|seen| String::from_utf8_lossy(&seen.row.0));
    Ok(keys.map(String::from).collect())
}

/// Connects a client of all regions with default settings.
pub(crate) async fn connect(host: &str, preferred: usize, regions: usize) -> Result<Client, ClientError> {
    let mut options = ClientOptions::builder().dialer(network::dialer(host));
    for region in (0..regions).map(|n| (preferred + n) % regions) {
        options = options.region(REGIONS[region], (1..=NODES).map(|node| address(region, node)));
    }
    let options = options.build()?;
    loop {
        match Client::connect(options.clone()).await {
            Ok(client) => return Ok(client),
            Err(_) => tokio::time::sleep(PUT_INTERVAL).await,
        }
    }
}

/// Runs the client for the duration of the workload.
pub async fn run(preferred: usize, regions: usize, control: Control) -> turmoil::Result {
    control.join();
    let client = connect(ADMIN_HOST, preferred, regions).await?;
    let table = client.table(TABLE);
    let writer = table.writer(WriterOptions::default());
    let mut tasks = Vec::new();
    while control.stage() < Stage::Quiet {
        let task = write_row(tasks.len(), table.clone(), writer.clone(), control.clone());
        tasks.push(tokio::task::spawn_local(task));
        tokio::time::sleep(PUT_INTERVAL).await;
    }
    for done in futures::future::try_join_all(tasks).await? {
        done?;
    }
    control.leave();
    Ok(())
}

/// Puts the n-th row, and perhaps deletes it in the region that acknowledged the put.
async fn write_row(n: usize, table: Table, writer: Writer, control: Control) -> Result<(), ClientError> {
    let row = format!("f-{n:04}");
    let mut record = Put {
        row: row.clone(),
        call: time::elapsed(),
        returned: None,
        result: PutResult::Unknown("no response".to_owned()),
        delete: Delete::None,
    };
    control.record_put(&record);
    let response = match n % 2 {
        0 => table.mutate_row(put(&row)).await,
        _ => writer.write(put(&row)).await?.await,
    };
    record.returned = Some(time::elapsed());
    record.result = match &response {
        Ok(written) => PutResult::Acknowledged(crate::site::region_of(&written.region)),
        Err(error) if error.is_unknown_outcome() => PutResult::Unknown(error.to_string()),
        Err(error) => PutResult::Rejected(error.to_string()),
    };
    control.record_put(&record);
    let (Ok(written), 0) = (response, n % DELETE_EVERY) else {
        return Ok(());
    };
    let quiet = tokio::time::timeout(DELETE_AFTER, control.reached(Stage::Quiet));
    if quiet.await.is_ok() {
        return Ok(());
    }
    record.delete = Delete::Attempted;
    control.record_put(&record);
    let (call, delete) = (time::elapsed(), RowMutation::new(&row).delete_row(TimestampRange::ALL));
    if table.in_region(&written.region)?.mutate_row(delete).await.is_ok() {
        record.delete = Delete::Acknowledged { call };
        control.record_put(&record);
    }
    Ok(())
}
