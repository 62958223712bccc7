//! East degrades and then dies with its Kafka broker, and west takes over without an operator (R27, INV-85).
//!
//! ```text
//! east   broker ──────────▶ ingester ──▶ balancer ──▶ 3 nodes ──┐
//!          │ MirrorMaker 2                  ⇅ link              ├──▶ witness on Azurite
//! west   broker ──────────▶ ingester ──▶ balancer ──▶ 3 nodes ──┘
//! ```
//!
//! Nodes and ingesters reach the other region's balancer only over the link. MirrorMaker and the witness do not use it.

use super::azurite::Azurite;
use super::{EAST, GROUP, WEST};
use crate::kafka::broker::{Broker, Record, Topic};
use crate::kafka::ingester::Ingester;
use crate::report;
use anyhow::{Result, ensure};
use rdkafka::producer::FutureProducer;
use std::net::TcpListener;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};
use tidemark_client::{Client, ClientOptions, ScanRequest};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{Launch, NodeProcess, RegionHandle, World, WorldOptions};
use tidemark_integration::cluster::{TABLE, TIMEOUT, TestCluster};
use tidemark_integration::command::Tidemark;
use tidemark_integration::proxy::Proxy;
use tokio::process::Child;

/// From east's death until west serves a reading that was produced after it.
const RESUME_LIMIT: Duration = Duration::from_secs(30);
const PARTITIONS: i32 = 4;
const DEVICES: i64 = 100;
/// The messages that are stored in both regions before the disaster.
const HISTORY: i64 = 40_000;
/// How far MirrorMaker's checkpoints may stay behind. It notes only about every hundredth offset of a partition.
const CHECKPOINT_LAG_MAX: i64 = 1_000;
/// Whether the link is cut, and for how many seconds. It stalls for longer than a lease, and returns only briefly.
const DEGRADATION: [(bool, u64); 3] = [(true, 4), (false, 3), (true, 4)];
/// While east degrades, it receives `BATCH` messages at this interval.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
const BATCH: i64 = 10;

/// Messages that write one cell each, in rows that start with `prefix`.
fn readings(prefix: &str, numbers: Range<i64>) -> Vec<Record> {
    let record = |n: i64| {
        let (device, seconds) = (format!("{prefix}-{}", n % DEVICES), 1_700_000_000 + n / DEVICES);
        Record::new(&device, format!("{device} n={n}i {seconds}000000000"))
    };
    numbers.map(record).collect()
}

/// Makes the nodes advertise names that only their own region resolves, and that the other region uses too, as in two
/// Kubernetes clusters. Each node gets its `/etc/hosts` in a user namespace, which needs no root.
fn use_private_names(region: &mut RegionHandle, dir: &Path) -> Result<()> {
    let address = |id: u64| format!("node-{id}.tidemark.invalid:7311");
    let mut hosts = String::new();
    for node in &region.nodes {
        hosts += &format!("{} {}\n", node.spec().grpc, address(node.spec().id)).replace(":7311", "");
    }
    let path = dir.join(format!("{}.hosts", region.name)).display().to_string();
    std::fs::write(&path, hosts)?;
    let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let prefix = [
        "unshare",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        script,
        path.as_str(),
    ];
    for node in &mut region.nodes {
        let mut spec = node.spec().clone();
        spec.seeds = spec.seeds.iter().map(|(id, _)| (*id, address(*id))).collect();
        let launch = Launch {
            prefix: prefix.map(str::to_owned).to_vec(),
            environment: vec![("TIDEMARK_LISTEN__ADVERTISE".to_owned(), address(spec.id))],
            ..Launch::default()
        };
        *node = NodeProcess::with_launch(&binary("tidemarkd")?, node.dir(), spec, launch)?;
    }
    Ok(())
}

/// Two regions with an active-passive table, whose primary is east.
struct Regions {
    /// Its clients know only the balancers.
    cluster: TestCluster,
    balancers: Vec<Proxy>,
    /// The path from the other region to each balancer.
    links: Vec<Proxy>,
    /// Never responds, like a region that is gone.
    silence: TcpListener,
}

impl Regions {
    async fn start(witness: &Azurite) -> Result<Regions> {
        let mut world = World::prepare(WorldOptions::two(3))?;
        let root = world.root().to_owned();
        for region in &mut world.regions {
            use_private_names(region, &root)?;
            for node in &mut region.nodes {
                node.add_environment(witness.environment());
            }
        }
        world.start_all().await?;
        let (mut balancers, mut links, mut clients) = (Vec::new(), Vec::new(), Vec::new());
        for region in &world.regions {
            let balancer = Proxy::balance(region.addresses(), u32::MAX).await?;
            let options = ClientOptions::builder().region(&region.name, [balancer.address()]);
            clients.push(Client::connect(options.build()?).await?);
            links.push(Proxy::start(&balancer.address(), u32::MAX).await?);
            balancers.push(balancer);
        }
        let regions = Regions {
            cluster: TestCluster { world, clients },
            balancers,
            links,
            silence: TcpListener::bind("127.0.0.1:0")?,
        };
        for (local, remote) in [(EAST, WEST), (WEST, EAST)] {
            let addresses = vec![regions.links[remote].address()];
            regions.cluster.add_peer(local, remote, addresses).await?;
        }
        let settings = "--family m:type=int64,layout=series --split-at live-5 --split-at old-5 --if-not-exists";
        regions.run(&format!("table create {TABLE} {settings}")).await?;
        regions
            .run(&format!("replication enable {TABLE} --mode active-passive"))
            .await?;
        regions.cluster.wait_caught_up().await?;
        Ok(regions)
    }

    /// Repeats a `tidemark` command in east until it succeeds, because a busy machine may make it time out.
    async fn run(&self, line: &str) -> Result<()> {
        let cli = Tidemark::new(&[self.balancers[EAST].address()])?;
        let arguments: Vec<&str> = line.split(' ').collect();
        wait_for(line, TIMEOUT, || async { cli.ok(&arguments).await.map(|_| Some(())) }).await
    }

    /// Follows docs/guides/kafka.md#ingest-in-both-regions.
    fn start_ingester(&self, region: usize, broker: &Broker, topics: &str) -> Result<Ingester> {
        let (own, other) = (self.balancers[region].address(), self.links[1 - region].address());
        Ingester::start(&format!(
            "--brokers {} {topics} --group {GROUP} --address {own} --region-addresses {other} \
             --table {TABLE} --format line-protocol",
            broker.address()
        ))
    }

    async fn cells(&self, region: usize, prefix: &str) -> Result<i64> {
        let count = self.cluster.table(region).count(ScanRequest::prefix(prefix)).await?;
        Ok(i64::try_from(count.cells)?)
    }

    async fn wait_cells(&self, region: usize, prefix: &str, expected: i64) -> Result<()> {
        let name = &self.cluster.world.regions[region].name;
        let what = format!("{name} to have {expected} {prefix} readings");
        wait_for(&what, TIMEOUT, || async {
            let cells = self.cells(region, prefix).await?;
            ensure!(cells == expected, "it has {cells}");
            Ok(Some(()))
        })
        .await
    }

    fn kill_east(&mut self) -> Result<()> {
        // Otherwise the link would close each new connection, which tells west at once that east is gone.
        self.links[EAST].redirect(&self.silence.local_addr()?.to_string());
        self.cluster.world.regions[EAST].kill_all()
    }
}

/// A region's broker, with the topic of its own producers.
struct Kafka {
    producer: FutureProducer,
    readings: Topic,
    broker: Broker,
}

impl Kafka {
    async fn start() -> Result<Kafka> {
        let broker = Broker::start().await?;
        Ok(Kafka {
            readings: broker.create_topic("readings", PARTITIONS).await?,
            producer: broker.producer("lz4")?,
            broker,
        })
    }

    async fn produce(&self, prefix: &str, numbers: Range<i64>) -> Result<()> {
        self.readings.produce(&self.producer, readings(prefix, numbers)).await
    }

    /// Starts MirrorMaker, and waits until it has copied the history of `east` and the group's offsets.
    async fn mirror(&self, east: &Kafka) -> Result<Child> {
        let mirror_maker = self.broker.mirror(&east.broker)?;
        self.wait_mirrored(HISTORY).await?;
        self.broker.wait_checkpoints(HISTORY - CHECKPOINT_LAG_MAX).await?;
        Ok(mirror_maker)
    }

    async fn wait_mirrored(&self, expected: i64) -> Result<()> {
        wait_for(&format!("{expected} mirrored messages"), 3 * TIMEOUT, || async {
            let messages: i64 = self.broker.end_offsets(&mirrored_topic())?.iter().sum();
            ensure!(messages == expected, "there are {messages}");
            Ok(Some(()))
        })
        .await
    }
}

fn mirrored_topic() -> Topic {
    Topic {
        name: "east.readings".to_owned(),
        partitions: PARTITIONS,
    }
}

/// Produces in east while its link fails, and leaves the link cut. Returns the number of messages.
async fn degrade(regions: &Regions, east: &Kafka) -> Result<i64> {
    let mut produced = 0;
    for (is_cut, seconds) in DEGRADATION {
        regions.links.iter().for_each(|link| link.set_cut(is_cut));
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            east.produce("live", produced..produced + BATCH).await?;
            produced += BATCH;
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }
    Ok(produced)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn west_serves_new_and_mirrored_readings_after_east_degrades_and_dies() -> Result<()> {
    let (witness, east, west) = tokio::try_join!(Azurite::start("witness"), Kafka::start(), Kafka::start())?;
    // The mirror never gets these, so its offsets differ from those in east.
    east.produce("expired", 0..DEVICES).await?;
    east.broker.truncate(&east.readings).await?;
    east.produce("old", 0..HISTORY).await?;

    let mut regions = Regions::start(&witness).await?;
    let mut east_ingester = regions.start_ingester(EAST, &east.broker, "--topic readings")?;
    east.broker.wait_committed(GROUP, &east.readings).await?;
    let _mirror_maker = west.mirror(&east).await?;
    let west_ingester = regions.start_ingester(WEST, &west.broker, "--topic readings --topic east.readings")?;
    west.broker.wait_committed(GROUP, &mirrored_topic()).await?;
    // This comes last, because the load above could starve east enough for a failover.
    regions.run("dr witness --all --at az://witness/production").await?;

    let live = degrade(&regions, &east).await?;
    regions.wait_cells(EAST, "live", live).await?;
    west.wait_mirrored(HISTORY + live).await?;
    let unshipped = live - regions.cells(WEST, "live").await?;
    ensure!(unshipped > 0, "readings have passed the link while it was cut");

    let died = Instant::now();
    regions.kill_east()?;
    east_ingester.kill().await?;
    drop(east);
    west.produce("new", 0..1).await?;
    regions.wait_cells(WEST, "new", 1).await?;
    let resumed = died.elapsed();
    report(&format!("\n  west served a new reading {resumed:.1?} after east died"))?;

    regions.wait_cells(WEST, "live", live).await?;
    regions.wait_cells(WEST, "old", HISTORY).await?;
    let (read, mirrored) = (west_ingester.metric("messages_total").await?, HISTORY + live);
    report(&format!(
        "  west has all {mirrored} mirrored readings, of which east had not shipped {unshipped}; \
         its ingester has read {read} messages"
    ))?;
    ensure!(resumed <= RESUME_LIMIT, "writes resumed only after {resumed:.1?}");
    ensure!(read < (HISTORY / 10) as f64, "the history was read again");
    Ok(())
}
