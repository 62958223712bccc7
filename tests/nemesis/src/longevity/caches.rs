//! Keeps the block cache and the row cache of every node full, by reading a table that is larger than both.
//!
//! The table's rows compress well. They fill the caches, which hold them uncompressed, but take little disk space.

use super::{Attempts, Rig};
use crate::cluster::NodeRef;
use crate::load::FAMILY;
use crate::plan::REGIONS;
use anyhow::Result;
use futures::future::try_join_all;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{
    ByteStream, Client, ClientOptions, Consistency, Dial, Dialer, Family, Filter, RowMutation, TableSpec, Timestamp,
};
use tokio::net::TcpStream;

const TABLE: &str = "manuals";
const ROWS: usize = 4_096;
/// The row cache takes rows of up to 16 KiB.
const ROW_BYTES: usize = 12 << 10;
const ROWS_PER_REQUEST: usize = 32;
/// The first pass over the table fills the caches within a minute. The later passes are slower, to save CPU.
const FIRST_READ_INTERVAL: Duration = Duration::from_millis(400);
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// Creates and fills the table in each region.
pub(super) async fn create_tables(rig: &Rig<'_>) -> Result<()> {
    let create = async |region| -> Result<()> {
        let client = rig.operator.client(region);
        let spec = TableSpec::new(TABLE, [Family::new(FAMILY)])
            .local(true)
            .if_not_exists(true);
        client.admin().create_table(spec).await?;
        let now = Timestamp::now();
        for first in (0..ROWS).step_by(ROWS_PER_REQUEST) {
            let mutation = |row| RowMutation::new(key(row)).put(FAMILY, "text", now, text(row));
            let rows: Vec<RowMutation> = (first..first + ROWS_PER_REQUEST).map(mutation).collect();
            client.table(TABLE).mutate_rows(&rows).await.into_result()?;
        }
        Ok(())
    };
    try_join_all((0..REGIONS.len()).map(create)).await?;
    Ok(())
}

/// Reads the table again and again from every replica.
pub(super) async fn read(rig: &Rig<'_>) -> Result<()> {
    try_join_all(rig.cluster.all().into_iter().map(|at| read_from(rig, at))).await?;
    Ok(())
}

async fn read_from(rig: &Rig<'_>, at: NodeRef) -> Result<()> {
    let address = rig.cluster.addresses(at.region).swap_remove(at.node as usize - 1);
    let options = ClientOptions::builder()
        .region(REGIONS[at.region], [&address])
        .startup_timeout(Duration::from_secs(30))
        .dialer(Dialer::through(Arc::new(OneNode { address })));
    let client = Client::connect(options.build()?).await?;
    let table = client.table(TABLE).with_consistency(Consistency::Local);
    let mut attempts = Attempts::of("reads of one replica");
    for rows_read in (0..).step_by(ROWS_PER_REQUEST) {
        let interval = if rows_read < ROWS {
            FIRST_READ_INTERVAL
        } else {
            READ_INTERVAL
        };
        tokio::time::sleep(interval).await;
        let first = rows_read % ROWS;
        let numbers = first..first + ROWS_PER_REQUEST;
        let request = table.read_rows(numbers.clone().map(key), Filter::new().latest(1));
        let Some(rows) = attempts.make(rig, request).await else {
            continue;
        };
        let texts = rows.iter().filter_map(|row| row.value(FAMILY, "text"));
        // A replica that has just restarted may not have applied its log yet.
        if !texts.map(|text| &text[..]).eq(numbers.map(text)) && rig.is_calm_since(Instant::now()) {
            rig.find("cached rows", format!("{at} returns wrong rows from {}", key(first)));
        }
    }
    Ok(())
}

fn key(row: usize) -> String {
    format!("manual-{row:05}")
}

fn text(row: usize) -> Vec<u8> {
    let key = key(row);
    key.repeat(ROW_BYTES / key.len()).into_bytes()
}

/// Lets a client reach only one node. Otherwise it would send all reads to the tablet's leader.
struct OneNode {
    address: String,
}

impl Dial for OneNode {
    fn dial(&self, address: String) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn ByteStream>>> + Send>> {
        let is_reachable = address == self.address;
        Box::pin(async move {
            if !is_reachable {
                return Err(io::ErrorKind::HostUnreachable.into());
            }
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn ByteStream>)
        })
    }
}
