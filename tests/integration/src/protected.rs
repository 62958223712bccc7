//! An active-passive table with a witness, a link that can be cut, and clients that keep running through failovers.

use crate::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster};
use crate::expiring::fixed_timestamp;
use crate::proxy::Proxy;
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};
use tidemark_client::{
    Client, ClientOptions, Ownership, RowMutation, ScanRequest, Table, TableDrStatus, Timestamp, Witness, WriterOptions,
};
use tidemark_harness::World;
use tidemark_harness::ready::wait_for;
use tidemark_harness::schema::COUNTER;
use tokio::sync::watch;
use tokio::task::JoinHandle;

const PAUSE: Duration = Duration::from_millis(50);
/// An increment that the peer has not confirmed by then may be lost.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(300);

/// Two regions under load.
#[derive(Debug)]
pub struct Protected {
    /// The regions.
    pub cluster: TestCluster,
    /// The proxies through which the other region reaches each region's nodes.
    pub links: [Vec<Proxy>; 2],
    progress: watch::Sender<Progress>,
    clients: [JoinHandle<Result<()>>; 2],
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    is_ending: bool,
    /// The acknowledged writes of the counter's client and of the `Writer`, and the longest time that one has taken.
    writes: [u64; 2],
    slowest: Duration,
    confirmed: u64,
}

impl Progress {
    fn acknowledge(&mut self, client: usize, began: Instant) {
        self.writes[client] += 1;
        self.slowest = self.slowest.max(began.elapsed());
    }
}

impl Protected {
    /// Starts the regions and the clients, with east as the primary and the witness at `url`.
    pub async fn start(world: World, url: &str) -> Result<Protected> {
        let cluster = TestCluster::start_prepared(world).await?;
        let (mut links, mut options) = ([Vec::new(), Vec::new()], ClientOptions::builder());
        for (index, region) in cluster.world.regions.iter().enumerate() {
            for address in region.addresses() {
                links[index].push(Proxy::start(&address, u32::MAX).await?);
            }
            cluster
                .add_peer(1 - index, index, links[index].iter().map(Proxy::address).collect())
                .await?;
            options = options.region(&region.name, region.addresses());
        }
        cluster.create(&["m"]).await?;
        cluster
            .cli(0)?
            .ok(&["replication", "enable", TABLE, "--mode", "active-passive"])
            .await?;
        cluster.clients[0]
            .admin()
            .set_witness(TABLE, Some(Witness::at(url)))
            .await?;
        let (table, progress) = (
            Client::connect(options.build()?).await?.table(TABLE),
            watch::Sender::default(),
        );
        let clients = [
            tokio::spawn(count(table.clone(), progress.clone())),
            tokio::spawn(write(table, progress.clone())),
        ];
        Ok(Protected {
            cluster,
            links,
            progress,
            clients,
        })
    }

    /// Waits until the table is protected and an increment has been confirmed. Returns the owner's index.
    pub async fn wait_protected(&self) -> Result<usize> {
        let confirmed = self.progress.borrow().confirmed;
        let owner = self.cluster.wait_protected().await?;
        self.wait_progress(|now| now.confirmed > confirmed).await?;
        Ok(owner)
    }

    /// Waits until both clients have completed a write that began after this call. Returns the longest time that a
    /// write has taken since the previous call.
    pub async fn wait_writes(&self) -> Result<Duration> {
        let (before, mut slowest) = (self.progress.borrow().writes, Duration::ZERO);
        self.wait_progress(|now| now.writes.iter().zip(before).all(|(now, before)| *now > before + 1))
            .await?;
        self.progress
            .send_modify(|now| slowest = std::mem::take(&mut now.slowest));
        Ok(slowest)
    }

    async fn wait_progress(&self, is_reached: impl Fn(&Progress) -> bool) -> Result<()> {
        // `finish` reports why a client has ended.
        let has_ended = || self.clients.iter().any(JoinHandle::is_finished);
        wait_for("the clients' writes", TIMEOUT, || async {
            Ok((is_reached(&self.progress.borrow()) || has_ended()).then_some(()))
        })
        .await
    }

    /// Stops the clients, and checks that the regions are equal and have every row. Returns the confirmed increments.
    pub async fn finish(self) -> Result<u64> {
        self.progress.send_modify(|now| now.is_ending = true);
        for client in self.clients {
            client.await??;
        }
        self.cluster.wait_equal().await?;
        let Progress { writes, confirmed, .. } = *self.progress.borrow();
        let rows = self.cluster.table(0).count(ScanRequest::prefix("written/")).await?.rows;
        ensure!(rows == writes[1], "{rows} of {} rows", writes[1]);
        Ok(confirmed)
    }
}

/// Each result must exceed the last confirmed one, and the counter must not exceed the number of calls.
async fn count(table: Table, progress: watch::Sender<Progress>) -> Result<()> {
    let mut floor = 0;
    for calls in (1..).take_while(|_| !progress.borrow().is_ending) {
        let (began, table) = (Instant::now(), table.collecting_receipts());
        let value = match table.increment("counter", FAMILY, COUNTER, 1).await {
            Err(error) if error.is_unknown_outcome() => {
                progress.send_modify(|now| now.slowest = now.slowest.max(began.elapsed()));
                continue;
            }
            result => result.context("increment")?,
        };
        progress.send_modify(|now| now.acknowledge(0, began));
        ensure!(
            floor < value && value <= calls,
            "increment {calls} returned {value}, after {floor} was confirmed"
        );
        if table.confirm(table.take_receipts(), CONFIRM_TIMEOUT).await.is_ok() {
            floor = value;
            progress.send_modify(|now| now.confirmed += 1);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn write(table: Table, progress: watch::Sender<Progress>) -> Result<()> {
    let (writer, timestamp) = (
        table.writer(WriterOptions::default()),
        Timestamp::from_micros(fixed_timestamp()),
    );
    for n in (0u64..).take_while(|_| !progress.borrow().is_ending) {
        let (began, row) = (
            Instant::now(),
            RowMutation::new(format!("written/{n}")).put(FAMILY, "q", timestamp, "v"),
        );
        writer.write(row).await?.await.context("the Writer")?;
        progress.send_modify(|now| now.acknowledge(1, began));
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

impl TestCluster {
    /// The test table's status in a region.
    pub async fn dr_status(&self, region: usize) -> Result<TableDrStatus> {
        self.clients[region]
            .admin()
            .dr_status(&[TABLE])
            .await?
            .tables
            .pop()
            .context("no status")
    }

    /// Waits until the test table would fail over by itself, and returns the index of its owner.
    pub async fn wait_protected(&self) -> Result<usize> {
        wait_for("the table to be protected", TIMEOUT, || async {
            let status = self.dr_status(0).await?;
            ensure!(
                status.protection.as_ref().is_some_and(|state| state.protected),
                "{:?}",
                status.protection
            );
            Ok(self
                .world
                .regions
                .iter()
                .position(|region| region.name == Ownership::of(&status).owner))
        })
        .await
    }
}
