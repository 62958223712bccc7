//! The demo's cluster: two regions of real processes, their clients and the table setup.

use crate::fleet::split_rows;
use crate::load::{FAMILY, PROBE_QUALIFIER};
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_client::{
    Client, ClientOptions, ColumnTypes, Family, Layout, LinkOptions, LinkStatus, Peer, Permission, Table, TableSpec,
    ValueType, Verification, VerifyPage,
};
use tidemark_harness::{NodeProcess, World, WorldOptions};

/// The table of the demo.
pub const TABLE: &str = "telemetry";
/// Number of tablets in the table.
pub const TABLETS: u32 = 4;
/// The regions, the preferred one first.
pub const REGIONS: [&str; 2] = ["east", "west"];
/// The index of east in [`REGIONS`].
pub const EAST: usize = 0;
/// The index of west in [`REGIONS`].
pub const WEST: usize = 1;

/// The name in the application's certificate.
const APPLICATION: &str = "ingest";

/// Deadline for copying the table to a region.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);

/// Nodes per region, each in its own zone.
pub const NODES: u64 = 3;

/// How long the preferred region must be healthy before the client fails back. It only shortens the pauses between
/// the faults; the settings that determine the measured times are the defaults.
const FAILBACK_AFTER: Duration = Duration::from_secs(2);

/// The running regions and their clients.
#[derive(Debug)]
pub struct DemoCluster {
    /// The processes.
    pub world: World,
    /// The application's client. It prefers east, fails over to west, and may only write the table.
    pub app: Client,
    /// One administrator's client per region, without failover, in the order of [`REGIONS`].
    pub region_clients: Vec<Client>,
    /// The table's split keys.
    pub splits: Vec<String>,
}

impl DemoCluster {
    /// Starts the processes under `dir` and connects. The table does not exist yet.
    pub async fn start(dir: &Path, devices: u32) -> Result<DemoCluster> {
        let options = WorldOptions {
            dir: Some(dir.to_owned()),
            ..WorldOptions::two(NODES).secure()
        };
        let mut world = World::start(options).await.context("the servers did not start")?;
        let certs = world.certs()?.clone();
        let secure = |files| ClientOptions::builder().cluster(certs.cluster()).tls(files);
        let mut builder = secure(certs.client(APPLICATION)?).failback_after(FAILBACK_AFTER);
        let mut region_clients = Vec::new();
        for name in REGIONS {
            let addresses = world.region(name)?.addresses();
            builder = builder.region(name, addresses.clone());
            region_clients.push(Client::connect(secure(certs.admin()).region(name, addresses).build()?).await?);
        }
        // Only east grants it. West learns of the grant from east, in time for the failover.
        let (east, application) = (region_clients[EAST].admin(), format!("cert:{APPLICATION}"));
        let granted = east.grant(&application, &[Permission::Write], Some(TABLE)).await;
        granted.context("access grant")?;
        let app = Client::connect(builder.build()?).await?;
        Ok(DemoCluster {
            world,
            app,
            region_clients,
            splits: split_rows(devices, TABLETS),
        })
    }

    /// Registers the regions as peers, and creates the table in east.
    pub async fn set_up(&mut self) -> Result<()> {
        self.add_peer(EAST, WEST).await?;
        self.add_peer(WEST, EAST).await?;
        let types = ColumnTypes::all(ValueType::Float64).with(PROBE_QUALIFIER, ValueType::Int64);
        let spec = TableSpec::new(
            TABLE,
            [Family::new(FAMILY).types(types).layout(Layout::Series { block: None })],
        )
        .split_at(&self.splits)
        // Makes the request safe to retry.
        .if_not_exists(true);
        self.region_clients[0]
            .admin()
            .create_table(spec)
            .await
            .context("table create")?;
        Ok(())
    }

    async fn add_peer(&self, local: usize, remote: usize) -> Result<()> {
        let region = &self.world.regions[remote];
        let peer = Peer::new(&region.name, region.id.into(), region.addresses());
        let (admin, principal) = (self.region_clients[local].admin(), format!("region:{}", region.name));
        let added = admin.add_peer(peer).await;
        added.with_context(|| format!("peer add in {}", REGIONS[local]))?;
        let granted = admin.grant(&principal, &[Permission::Replicate], Some(TABLE)).await;
        granted.with_context(|| format!("access grant in {}", REGIONS[local]))?;
        Ok(())
    }

    /// Enables replication, and waits until west has the table's existing data.
    pub async fn replicate(&self) -> Result<()> {
        let east = self.region_clients[EAST].admin();
        let enabled = east.enable_replication(TABLE, REGIONS[WEST]).await;
        enabled.context("replication enable")?;
        self.wait_for_copy().await
    }

    /// Kills east and deletes its disks, then starts it as a new cluster that knows only its peer.
    pub async fn replace_east(&mut self) -> Result<()> {
        let east = &mut self.world.regions[EAST];
        east.kill_all()?;
        east.nodes.iter().try_for_each(NodeProcess::wipe)?;
        self.world.start_all().await?;
        let tables = self.region_clients[EAST].admin().list_tables().await?;
        ensure!(tables.is_empty(), "east still has a table");
        self.add_peer(EAST, WEST).await
    }

    /// Refills east from west.
    pub async fn resync_east(&self) -> Result<()> {
        let west = self.region_clients[WEST].admin();
        let started = west
            .resync_replication(TABLE, REGIONS[EAST], LinkOptions::default())
            .await;
        started.context("replication resync")?;
        self.wait_for_copy().await
    }

    async fn wait_for_copy(&self) -> Result<()> {
        for (local, remote) in [(EAST, WEST), (WEST, EAST)] {
            let admin = self.region_clients[local].admin();
            let copied = admin.wait_for_sync(TABLE, REGIONS[remote], COPY_TIMEOUT, |_| {}).await;
            copied.with_context(|| format!("the copy in {}", REGIONS[local]))?;
        }
        Ok(())
    }

    /// Compares east with west, as `replication verify` does. Returns the last page, which has the totals.
    pub async fn verify(&self) -> Result<VerifyPage> {
        let west = self.region_clients[WEST].admin();
        let verification = Verification::new(TABLE, REGIONS[EAST]);
        let mut token = Vec::new();
        loop {
            let page = west.verify_replication(&verification, &token).await;
            let mut page = page.context("replication verify")?;
            match page.next.take() {
                Some(next) => token = next,
                None => return Ok(page),
            }
        }
    }

    /// The table, accessed through the application's client.
    pub fn table(&self) -> Table {
        self.app.table(TABLE)
    }

    /// Returns the leader of east's first tablet and the indexes of all tablets that it leads.
    pub async fn first_tablet_leader(&self) -> Result<(u64, Vec<usize>)> {
        let status = self.region_clients[0].admin().cluster_status(true).await?;
        let mut tablets: Vec<_> = status.tablets.into_iter().filter(|t| t.table == TABLE).collect();
        tablets.sort_by(|a, b| a.start.cmp(&b.start));
        ensure!(
            tablets.len() == TABLETS as usize,
            "{TABLE} has {} tablets, not {TABLETS}",
            tablets.len()
        );
        let leader = tablets[0].leader;
        ensure!(leader != 0, "the first tablet has no leader");
        let led = (0..tablets.len()).filter(|n| tablets[*n].leader == leader).collect();
        Ok((leader, led))
    }

    /// Each region's status of its link to the other, in the order of [`REGIONS`].
    pub async fn links(&self) -> Result<[LinkStatus; 2]> {
        let mut links = Vec::new();
        for client in &self.region_clients {
            let status = client.admin().replication_status(Some(TABLE), false).await?;
            links.push(status.into_iter().next().context("the table has no link")?);
        }
        links
            .try_into()
            .map_err(|_| anyhow::anyhow!("expected one link per region"))
    }
}

/// The path and last lines of each node's log under `dir`. Also works after the cluster is dropped.
pub fn log_tails(dir: &Path, lines: usize) -> Vec<(PathBuf, String)> {
    let mut tails = Vec::new();
    for region in REGIONS {
        for node in 1..=NODES {
            let path = dir.join(region).join(format!("node-{node}")).join("tidemarkd.log");
            let text = std::fs::read(&path)
                .map(|b| String::from_utf8_lossy(&b).into_owned())
                .unwrap_or_default();
            let all: Vec<&str> = text.lines().collect();
            tails.push((path, all[all.len().saturating_sub(lines)..].join("\n")));
        }
    }
    tails
}
