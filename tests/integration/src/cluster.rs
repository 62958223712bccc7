//! The test fixture: running regions with one client each, and helpers that wait for replication and leadership.

use crate::command::Tidemark;
use crate::expiring;
use anyhow::{Context, Result, ensure};
use std::future::Future;
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, Digest, LinkStatus, Peer, StreamState, Table, TableSpec, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{World, WorldOptions, schema};

pub use tidemark_harness::schema::FAMILY;

/// The table that tests write to.
pub const TABLE: &str = "telemetry";
/// Deadline for anything that must happen eventually. It detects hangs and must not assert speed.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Deadline for a whole test.
const TEST_TIMEOUT: Duration = Duration::from_secs(900);

/// Whether `./x soak` runs the tests. They then run at full size, one at a time, and check time limits.
pub fn is_soak() -> bool {
    std::env::var_os("TIDEMARK_TEST_SOAK").is_some()
}

/// Runs a test, and panics if it fails or hangs.
pub async fn run_test(test: impl Future<Output = Result<()>>) {
    // This may rebuild the server, which must not count towards the deadline.
    if let Err(error) = tidemark_harness::world::binary("tidemarkd") {
        panic!("{error:#}");
    }
    match tokio::time::timeout(TEST_TIMEOUT, test).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => panic!("{error:#}"),
        Err(_) => panic!("the test did not finish within {TEST_TIMEOUT:?}"),
    }
}

/// Running regions and their clients.
#[derive(Debug)]
pub struct TestCluster {
    /// The processes.
    pub world: World,
    /// One administrator's client per region, without failover, in the order of `world.regions`. Each allows stale
    /// data, because the tests inspect what a region has while it lags or is being filled.
    pub clients: Vec<Client>,
}

impl TestCluster {
    /// Starts one region of `nodes` nodes. `extra` is appended to each configuration file.
    pub async fn one(nodes: u64, extra: &str) -> Result<TestCluster> {
        TestCluster::start(WorldOptions {
            extra_config: extra.to_owned(),
            ..WorldOptions::one(nodes)
        })
        .await
    }

    /// Starts the regions `east` and `west` with `nodes` nodes each.
    pub async fn two(nodes: u64) -> Result<TestCluster> {
        TestCluster::start(WorldOptions::two(nodes)).await
    }

    /// Starts the regions and connects the clients.
    pub async fn start(options: WorldOptions) -> Result<TestCluster> {
        TestCluster::start_prepared(World::prepare(options)?).await
    }

    /// Like [`TestCluster::start`], for regions whose environment or data the test has prepared.
    pub async fn start_prepared(mut world: World) -> Result<TestCluster> {
        world.start_all().await?;
        let mut clients = Vec::new();
        for region in &world.regions {
            let mut options = ClientOptions::builder().region(&region.name, region.addresses());
            options = options.allow_stale(true);
            if let Ok(certs) = world.certs() {
                options = options.tls(certs.admin());
            }
            clients.push(
                Client::connect(options.build()?)
                    .await
                    .with_context(|| format!("connect to {}", region.name))?,
            );
        }
        Ok(TestCluster { world, clients })
    }

    /// The test table, accessed through the given region's client.
    pub fn table(&self, region: usize) -> Table {
        self.clients[region].table(TABLE)
    }

    /// Creates the test table in the first region, pre-split at `splits`. It has the README's schema, and each tablet
    /// has [`expiring`] readings.
    pub async fn create(&self, splits: &[&str]) -> Result<()> {
        self.create_empty(splits).await?;
        expiring::write(&self.table(0), splits).await
    }

    /// Like [`TestCluster::create`], for a test that needs a table without rows.
    pub async fn create_empty(&self, splits: &[&str]) -> Result<()> {
        let spec = TableSpec::new(TABLE, schema::families(expiring::TTL))
            .split_at(splits)
            // Lets the client retry if a busy machine causes a timeout or an election.
            .if_not_exists(true);
        self.clients[0]
            .admin()
            .create_table(spec)
            .await
            .context("table create")?;
        Ok(())
    }

    /// Registers each region as a peer of the other.
    pub async fn add_peers(&self) -> Result<()> {
        for (local, remote) in [(0, 1), (1, 0)] {
            self.add_peer(local, remote, self.world.regions[remote].addresses())
                .await?;
        }
        Ok(())
    }

    /// Tells the region `local` that its peer `remote` is at `addresses`.
    pub async fn add_peer(&self, local: usize, remote: usize, addresses: Vec<String>) -> Result<()> {
        let region = &self.world.regions[remote];
        let peer = Peer::new(&region.name, region.id.into(), addresses);
        self.clients[local].admin().add_peer(peer).await.context("peer add")?;
        Ok(())
    }

    /// The CLI, configured with the given region's addresses.
    pub fn cli(&self, region: usize) -> Result<Tidemark> {
        Tidemark::new(&self.world.regions[region].addresses())
    }

    /// Registers the peers, creates the test table and enables replication in both directions.
    pub async fn replicate(&self, splits: &[&str]) -> Result<()> {
        self.add_peers().await?;
        self.create(splits).await?;
        let west = &self.world.regions[1].name;
        self.clients[0]
            .admin()
            .enable_replication(TABLE, west)
            .await
            .context("replication enable")?;
        self.wait_caught_up().await
    }

    /// The given region's status of its link to the peer.
    pub async fn link(&self, region: usize) -> Result<LinkStatus> {
        let links = self.clients[region]
            .admin()
            .replication_status(Some(TABLE), false)
            .await?;
        links
            .into_iter()
            .find(|l| l.table == TABLE)
            .context("the table has no link")
    }

    /// Waits until both links are streaming without lag.
    pub async fn wait_caught_up(&self) -> Result<()> {
        for region in 0..2 {
            wait_for("the peer to catch up", TIMEOUT, || async {
                let link = self.link(region).await?;
                // Check the lag, not the backlog: idle tablets keep appending closed timestamps to the feed.
                ensure!(
                    link.lag_ms == 0 && link.state() == StreamState::Streaming && link.sync.is_none(),
                    "{} {}: lag {} ms",
                    link.state(),
                    link.cause,
                    link.lag_ms
                );
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until both regions have the same cells and commit timestamps, and returns the digest of the cells
    /// that the test has written.
    pub async fn wait_equal(&self) -> Result<Digest> {
        self.wait_caught_up().await?;
        wait_for("both regions to be equal", TIMEOUT, || async {
            let now = Some(Timestamp::now().as_micros());
            let east = self
                .table(0)
                .digest(Vec::new(), now.map(Timestamp::from_micros))
                .await?;
            let west = self
                .table(1)
                .digest(Vec::new(), now.map(Timestamp::from_micros))
                .await?;
            ensure!(east == west, "east {east:?}, west {west:?}");
            Ok(Some(
                self.table(0)
                    .digest(Vec::new(), Some(Timestamp::from_micros(expiring::gone_micros())))
                    .await?,
            ))
        })
        .await
    }

    /// Waits until every tablet is led by its preferred replica. Leader balancing runs a few seconds after startup, and
    /// a leader transfer resets the leader's counters.
    pub async fn wait_preferred_leaders(&self) -> Result<()> {
        for client in &self.clients {
            wait_for("the preferred replicas to lead", TIMEOUT, || async {
                let mut tablets = client.admin().cluster_status(true).await?.tablets;
                tablets.retain(|tablet| tablet.table == TABLE);
                let is_settled = tablets.iter().all(|t| t.replicas.first() == Some(&t.leader));
                Ok((is_settled && !tablets.is_empty()).then_some(()))
            })
            .await?;
        }
        // A former leader keeps shipping until its next leadership check.
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(())
    }

    /// The leader of each tablet, region by region.
    pub async fn leaders(&self) -> Result<Vec<u64>> {
        let mut leaders = Vec::new();
        for client in &self.clients {
            let tablets = client.admin().cluster_status(true).await?.tablets;
            leaders.extend(tablets.iter().filter(|t| t.table == TABLE).map(|t| t.leader));
        }
        Ok(leaders)
    }

    /// The node of a region that leads the tablet of `row`.
    pub async fn leader_of(&self, region: usize, row: &[u8]) -> Result<u64> {
        wait_for("a tablet leader", TIMEOUT, || async {
            let status = self.clients[region].admin().cluster_status(true).await?;
            let tablet = status.tablets.into_iter().find(|t| t.table == TABLE && t.contains(row));
            Ok(tablet.map(|t| t.leader).filter(|leader| *leader != 0))
        })
        .await
    }
}
