//! The operator and the application of a run under pressure. Both use the client's default timeouts.

use crate::audit::{PAUSE, register_peers, until_done};
use crate::site::{NODES, REGIONS, address};
use crate::workload::ADMIN_HOST;
use crate::{network, rng, time};
use futures::TryStreamExt;
use futures::future::join;
use rand::RngExt;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tidemark_client::{
    Client, ClientError, ClientOptions, Family, LinkOptions, ReplicationMode, Row, ScanRequest, Table, TableSpec,
    Timestamp, Witness,
};
use tokio::task::JoinSet;

pub(super) const OWNER: usize = 0;
const STANDBY: usize = 1;
const TABLE: &str = "pressed";
const FAMILY: &str = "m";
/// No write waits for the previous one.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Large enough for the writes that a node misses to exceed the retained log.
const VALUE_BYTES: usize = 1_000;

/// What the driver and the client tell each other.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) sent: u64,
    pub(super) acknowledged: u64,
    /// When the latest write was acknowledged. The driver sets it first, which starts the writes.
    pub(super) acknowledged_at: Option<Duration>,
    pub(super) longest_gap: Duration,
    /// The first request that has failed, or that has returned a wrong result.
    pub(super) failure: Option<String>,
    pub(super) has_split: bool,
    /// The driver has ended the writes.
    pub(super) is_quiet: bool,
    pub(super) is_replicated: bool,
}

type Shared = Rc<RefCell<Progress>>;

pub(super) async fn run(seed: u64, progress: Shared) -> turmoil::Result {
    let (owner, standby) = join(connect(&[OWNER]), connect(&[STANDBY])).await;
    let (owner, standby) = (owner?, standby?);
    set_up(&owner, &standby).await?;
    let application = connect(&[OWNER, STANDBY]).await?;
    while progress.borrow().acknowledged_at.is_none() {
        tokio::time::sleep(PAUSE).await;
    }
    let split = async {
        let admin = owner.admin();
        let outcome = admin.split_table(TABLE, ["1"]).await;
        let mut progress = progress.borrow_mut();
        match outcome {
            Ok(_) => progress.has_split = true,
            Err(error) => progress.failure = Some(format!("the split has failed: {error}")),
        }
    };
    join(write(seed, application.table(TABLE), &progress), split).await;

    let acknowledged = progress.borrow().acknowledged;
    while count_rows(&standby.table(TABLE)).await? < acknowledged {
        tokio::time::sleep(PAUSE).await;
    }
    progress.borrow_mut().is_replicated = true;
    Ok(())
}

/// Waits for the nodes to start.
async fn connect(regions: &[usize]) -> Result<Client, ClientError> {
    loop {
        let mut options = ClientOptions::builder().dialer(network::dialer(ADMIN_HOST));
        for &region in regions {
            options = options.region(REGIONS[region], (1..=NODES).map(|node| address(region, node)));
        }
        if let Ok(client) = Client::connect(options.build()?).await {
            return Ok(client);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn set_up(owner: &Client, standby: &Client) -> turmoil::Result {
    let (first, second) = join(register_peers(owner, OWNER, 2), register_peers(standby, STANDBY, 2)).await;
    first?;
    second?;
    let admin = owner.admin();
    let spec = TableSpec::new(TABLE, [Family::new(FAMILY)]).if_not_exists(true);
    until_done("table create", || admin.create_table(spec.clone())).await?;
    let options = LinkOptions::default().mode(Some(ReplicationMode::ActivePassive));
    until_done("replication enable", || {
        admin.enable_replication_with(TABLE, REGIONS[STANDBY], options)
    })
    .await?;
    until_done("witness", || {
        admin.set_witness(TABLE, Some(Witness::at("s3://witness")))
    })
    .await
}

/// Writes on both sides of the split until the driver ends the writes, and waits for those in flight.
async fn write(seed: u64, table: Table, progress: &Shared) {
    let mut rng = rng::stream(seed, "pressure");
    let mut pending = JoinSet::new();
    while !progress.borrow().is_quiet {
        let number = progress.borrow().sent;
        progress.borrow_mut().sent += 1;
        let row = format!("{}/{number}", number % 2);
        let value: Vec<u8> = (0..VALUE_BYTES).map(|_| rng.random()).collect();
        let table = table.clone();
        let progress = progress.clone();
        pending.spawn_local(async move {
            if let Err(error) = write_and_read(&table, &row, &value, &progress).await {
                progress
                    .borrow_mut()
                    .failure
                    .get_or_insert(format!("row {row}: {error:#}"));
            }
        });
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    pending.join_all().await;
}

async fn write_and_read(table: &Table, row: &str, value: &[u8], progress: &Shared) -> anyhow::Result<()> {
    table.put(row, FAMILY, "q", Timestamp::from_micros(1), value).await?;
    progress.borrow_mut().acknowledged += 1;
    progress.borrow_mut().acknowledged_at = Some(time::elapsed());
    let read = table.get(row).await?;
    anyhow::ensure!(read.is_some(), "a read lacks the acknowledged write");
    Ok(())
}

async fn count_rows(table: &Table) -> Result<u64, ClientError> {
    let rows: Vec<Row> = table.allow_stale().scan(ScanRequest::prefix("")).try_collect().await?;
    Ok(rows.len() as u64)
}
