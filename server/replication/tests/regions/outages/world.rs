//! Two regions, a witness and a client, with the checks that hold at every moment. East starts as the owner.

use crate::ownership::{enable, ownership};
use crate::support::{Region, Wires, cell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{ReplicationMode, WriteKind};
use tidemark_catalog::{Command, Impairment, SharedRecord, WitnessRecord};
use tidemark_proto::v1::SetWitnessRequest;
use tidemark_replication::ReplicationSettings;
use tidemark_tablet::TabletSettings;
use tokio::time::Instant;

pub const MAX_RPO: Duration = Duration::from_secs(12);
pub const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Writes resume, or a region says why not, within this time after the last change.
const DEADLINE: Duration = Duration::from_secs(30);
/// The writes must then go on for this long, so that a table that keeps changing its owner does not pass.
const STEADY: Duration = Duration::from_secs(8);
/// An unprotected owner that has lost both the standby and the witness stops this much later.
const LONG_LEASE: Duration = Duration::from_secs(60);
const EAST: usize = 0;
const WEST: usize = 1;

/// The roles are those at the start of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// A slow region reports that its disks are too slow, and responds after 0.3 s. A failed region is down.
    Owner,
    Standby,
    /// A slow witness takes 0.6 s for a read and 1.2 s for a change. A failed witness refuses every request.
    Witness,
    /// A slow link passes the small calls after 0.3 s, and no batch of rows. A failed link passes nothing.
    Link,
    /// A slow route to the witness adds 1 s to each request. On a failed route, requests time out.
    OwnerToWitness,
    StandbyToWitness,
    /// A slow balancer adds 1.5 s, which is too long for a poll. A failed balancer passes neither peers nor clients.
    OwnerBalancer,
    StandbyBalancer,
}

pub const COMPONENTS: [Component; 8] = [
    Component::Owner,
    Component::Standby,
    Component::Witness,
    Component::Link,
    Component::OwnerToWitness,
    Component::StandbyToWitness,
    Component::OwnerBalancer,
    Component::StandbyBalancer,
];

impl Component {
    /// True if the condition of `other` makes no difference while this component has failed.
    pub fn hides(self, other: Component) -> bool {
        use Component::*;
        match self {
            Owner => matches!(other, Link | OwnerToWitness | OwnerBalancer),
            Standby => matches!(other, Link | StandbyToWitness | StandbyBalancer),
            Witness => matches!(other, OwnerToWitness | StandbyToWitness),
            _ => false,
        }
    }
}

const REGION: [Component; 2] = [Component::Owner, Component::Standby];
const BALANCER: [Component; 2] = [Component::OwnerBalancer, Component::StandbyBalancer];
const WITNESS_ROUTE: [Component; 2] = [Component::OwnerToWitness, Component::StandbyToWitness];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Healthy,
    Slow,
    Failed,
}

/// How an outage ends. All but the first are the states in docs/operations/automatic-failover.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
    Writes,
    NoLease,
    AtMaxRpo,
    OwnerUnreachable,
    OwnerLost,
    NoRegionReachable,
}

struct Write {
    row: String,
    region: usize,
    at: Instant,
}

pub struct World {
    pub regions: [Region; 2],
    /// For each change of the region that acknowledges writes: the span of the writes that the new owner lacks.
    pub takeovers: Vec<Duration>,
    /// The longest time between two acknowledged writes.
    pub longest_pause: Duration,
    wires: Arc<Wires>,
    conditions: BTreeMap<Component, Condition>,
    changed_at: Instant,
    writes: Vec<Write>,
    /// The region and the epoch that would last have acknowledged a write.
    owner: usize,
    epoch: u32,
    max_rpo: Duration,
    /// An operator has accepted a loss beyond `max-rpo`.
    is_loss_accepted: bool,
    pub is_client_paused: bool,
}

impl World {
    pub async fn protected() -> World {
        let wires = Wires::new(1);
        let start = async |name, id| {
            Region::start_with(
                name,
                id,
                &wires,
                TabletSettings::default(),
                ReplicationSettings::default(),
            )
            .await
        };
        let regions = [start("east", 1).await, start("west", 2).await];
        let [east, west] = &regions;
        east.add_peer(west).await;
        west.add_peer(east).await;
        east.create_table("t", &["m"], &[]).await;
        enable(east, west, Some(ReplicationMode::ActivePassive), &[east, west]).await;
        let mut world = World {
            epoch: ownership(east).epoch,
            regions,
            takeovers: Vec::new(),
            longest_pause: Duration::ZERO,
            wires,
            conditions: BTreeMap::new(),
            changed_at: Instant::now(),
            writes: Vec::new(),
            owner: EAST,
            max_rpo: MAX_RPO,
            is_loss_accepted: false,
            is_client_paused: false,
        };
        world.set_max_rpo(MAX_RPO).await;
        let witness = SetWitnessRequest {
            table: "t".into(),
            url: "s3://witness".into(),
            ..SetWitnessRequest::default()
        };
        world.regions[EAST].replicator.set_witness(&witness).await.unwrap();
        // The owner then knows that the table is written steadily.
        world.run_for(Duration::from_secs(11)).await.unwrap();
        assert!(world.is_protected());
        world.longest_pause = Duration::ZERO;
        world
    }

    pub async fn set_max_rpo(&mut self, limit: Duration) {
        let owner = &self.regions[self.owner];
        let mut alter = owner.alteration("t", Vec::new(), Vec::new(), &[]);
        if let Command::AlterTable { max_rpo, .. } = &mut alter {
            max_rpo.ms = Some(limit.as_millis() as u64);
        }
        owner.catalog.execute(alter).await.unwrap();
        self.max_rpo = limit;
    }

    pub fn is_protected(&self) -> bool {
        let objects = self.wires.witness.lock();
        let record = objects.iter().find(|(name, _)| name.ends_with("/owner"));
        record.is_some_and(|(_, record)| WitnessRecord::from_json(record.as_bytes()).unwrap().protected)
    }

    fn is(&self, component: Component, condition: Condition) -> bool {
        *self.conditions.get(&component).unwrap_or(&Condition::Healthy) == condition
    }

    fn has_failed(&self, component: Component) -> bool {
        self.is(component, Condition::Failed)
    }

    fn latency_ms(&self, component: Component, if_slow_ms: u64) -> u64 {
        if self.is(component, Condition::Slow) {
            if_slow_ms
        } else {
            0
        }
    }

    fn is_reachable(&self, region: usize) -> bool {
        !self.has_failed(REGION[region]) && !self.has_failed(BALANCER[region])
    }

    pub fn set(&mut self, component: Component, condition: Condition) {
        let had_failed = self.has_failed(component);
        self.conditions.insert(component, condition);
        self.changed_at = Instant::now();
        for at in [EAST, WEST] {
            self.set_wires_from(at);
        }
        let Some(at) = REGION.iter().position(|region| *region == component) else {
            return;
        };
        let region = &mut self.regions[at];
        if had_failed {
            region.restart_replicator(&self.wires, &format!("{}.example:7311", region.name));
        }
        let mut impairments = BTreeMap::new();
        match condition {
            Condition::Healthy => {}
            Condition::Slow => {
                let table = region.view().table("t").unwrap().id;
                impairments.insert(table, Impairment::Slow(format!("{} is slow", region.name)));
            }
            Condition::Failed => region.replicator.stop(),
        }
        region.replicator.set_unwritable(impairments);
    }

    fn set_wires_from(&self, from: usize) {
        let to = 1 - from;
        let name = &self.regions[from].name;
        let is_down = self.has_failed(REGION[from]);

        let to_peer = self.wires.wire(name, &self.regions[to].name);
        let is_cut = is_down || self.has_failed(Component::Link) || !self.is_reachable(to);
        let latency_ms = self.latency_ms(Component::Link, 300)
            + self.latency_ms(REGION[to], 300)
            + self.latency_ms(BALANCER[to], 1_500);
        to_peer.partitioned.store(is_cut, Ordering::Relaxed);
        to_peer.latency_ms.store(latency_ms, Ordering::Relaxed);
        to_peer
            .hold
            .store(self.is(Component::Link, Condition::Slow), Ordering::Relaxed);

        let to_witness = self.wires.wire(name, "witness");
        let mut latency_ms = self.latency_ms(Component::Witness, 600) + self.latency_ms(WITNESS_ROUTE[from], 1_000);
        if self.has_failed(WITNESS_ROUTE[from]) {
            latency_ms = 3_600_000;
        }
        let is_refused = is_down || self.has_failed(Component::Witness);
        to_witness.partitioned.store(is_refused, Ordering::Relaxed);
        to_witness.latency_ms.store(latency_ms, Ordering::Relaxed);
    }

    /// Clients still reach the owner, and the owner reaches the standby. It lasts until the next change.
    pub fn cut_standby_from_owner(&mut self) {
        self.wires
            .wire("west", "east")
            .partitioned
            .store(true, Ordering::Relaxed);
    }

    /// True if the region would acknowledge a write of a client that can reach it.
    pub fn takes_writes(&self, at: usize) -> bool {
        let region = &self.regions[at];
        let tablet = &region.tablets("t")[0];
        !self.has_failed(REGION[at])
            && tablet.schema().is_some_and(|schema| schema.allows(WriteKind::Plain))
            && region.replicator.check_tablet_writer(tablet, WriteKind::Plain).is_ok()
    }

    /// Lets time pass, while the client writes and the checks run.
    pub async fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            for region in [EAST, WEST] {
                if self.takes_writes(region) {
                    self.check_owner(region)?;
                    self.write_if_due(region).await;
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    fn check_owner(&mut self, region: usize) -> Result<(), String> {
        let name = &self.regions[region].name;
        let schema = self.regions[region].tablets("t")[0].schema().unwrap();
        let epoch = schema.writer.as_ref().unwrap().epoch;
        if region != self.owner && epoch <= self.epoch {
            return Err(format!("INV-113: {name} takes writes after it was replaced"));
        }
        if region != self.owner {
            let loss = self.span_of_missing_writes(region);
            if loss > self.max_rpo && !self.is_loss_accepted {
                return Err(format!("INV-115: {name} has taken over without {loss:?} of writes"));
            }
            self.takeovers.push(loss);
        }
        self.owner = region;
        self.epoch = epoch;
        Ok(())
    }

    /// A single missing write counts as one interval between writes.
    fn span_of_missing_writes(&self, region: usize) -> Duration {
        let cells = self.regions[region].cells("t");
        let rows: BTreeSet<&[u8]> = cells.keys().map(|(row, ..)| &row[..]).collect();
        let of_former_owner = self.writes.iter().rev().take_while(|write| write.region != region);
        let missing: Vec<&Write> = of_former_owner
            .filter(|write| !rows.contains(write.row.as_bytes()))
            .collect();
        match &missing[..] {
            [] => Duration::ZERO,
            [_] => WRITE_INTERVAL,
            [newest, .., oldest] => newest.at - oldest.at,
        }
    }

    async fn write_if_due(&mut self, region: usize) {
        let pause = self.writes.last().map_or(WRITE_INTERVAL, |last| last.at.elapsed());
        if pause < WRITE_INTERVAL || self.is_client_paused || !self.is_reachable(region) {
            return;
        }
        let row = format!("r{}", self.writes.len());
        let tablet = &self.regions[region].tablets("t")[0];
        if tablet.write(cell(&row, "m", "v"), 0).await.is_ok() {
            let at = Instant::now();
            self.writes.push(Write { row, region, at });
            self.longest_pause = self.longest_pause.max(pause);
        }
    }

    /// True if at least half of the client's writes succeed during the next few seconds.
    async fn has_steady_writes(&mut self) -> Result<bool, String> {
        let before = self.writes.len();
        self.run_for(STEADY).await?;
        Ok(WRITE_INTERVAL * (self.writes.len() - before) as u32 >= STEADY / 2)
    }

    /// INV-163: waits until the deadline after the last change, and finds out how the outage has ended.
    pub async fn judge(&mut self) -> Result<Ending, String> {
        if !self.is_reachable(EAST) && !self.is_reachable(WEST) {
            self.run_for(DEADLINE / 2).await?;
            return Ok(Ending::NoRegionReachable);
        }
        self.run_for(DEADLINE.saturating_sub(self.changed_at.elapsed())).await?;
        let mut reported = self.reported_stop();
        if self.has_steady_writes().await? {
            if let Some(stop) = self.regions[self.owner].replicator.stopped_writes().first() {
                return Err(format!("the owner takes writes, but reports {stop:?}"));
            }
            if !self.is_owner_alone() {
                return Ok(Ending::Writes);
            }
            self.run_for(LONG_LEASE).await?;
            reported = self.reported_stop();
            if self.has_steady_writes().await? {
                return Ok(Ending::Writes);
            }
        }
        let Some(advice) = reported else {
            return Err(format!("INV-163: no writes and no report; {}", self.describe()));
        };
        self.follow(&advice).await?;
        // A new owner needs four requests to the witness for its first lease.
        self.run_for(Duration::from_secs(4)).await?;
        if !self.has_steady_writes().await? {
            return Err(format!("INV-163: no writes after {advice:?}; {}", self.describe()));
        }
        Ok(advice.ending)
    }

    /// True if the owner may be writing on a long lease that nothing renews.
    fn is_owner_alone(&self) -> bool {
        let has_no_witness = self.has_failed(Component::Witness) || self.has_failed(WITNESS_ROUTE[self.owner]);
        has_no_witness && (self.has_failed(Component::Link) || !self.is_reachable(1 - self.owner))
    }

    /// The report whose command runs in a region that clients can reach. Alerts leave a region without its balancer.
    fn reported_stop(&self) -> Option<Advice> {
        let running = [EAST, WEST].into_iter().filter(|at| !self.has_failed(REGION[*at]));
        let stops = running.flat_map(|at| self.regions[at].replicator.stopped_writes());
        let all = stops.map(|stop| Advice::parse(&stop.cause, &stop.action));
        all.filter(|advice| self.is_reachable(advice.region))
            .min_by_key(|advice| advice.ending)
    }

    async fn follow(&mut self, advice: &Advice) -> Result<(), String> {
        if advice.ending == Ending::AtMaxRpo {
            self.set_max_rpo(Duration::from_secs(86_400)).await;
            return Ok(());
        }
        if advice.stops_other_region {
            self.set(REGION[1 - advice.region], Condition::Failed);
        }
        self.is_loss_accepted = true;
        let replicator = self.regions[advice.region].replicator.clone();
        let force = advice.force;
        let failover = tokio::spawn(async move { replicator.failover("t", false, force).await });
        while !failover.is_finished() {
            self.run_for(CHECK_INTERVAL).await?;
        }
        let outcome = failover.await.unwrap();
        outcome
            .map(drop)
            .map_err(|error| format!("INV-163: {advice:?} fails: {error}"))
    }

    fn describe(&self) -> String {
        let describe = |region: &Region| {
            let view = region.view();
            let state = view.table("t").unwrap().protection_now();
            let owner = ownership(region).owner_name;
            format!(
                "{} has the owner {owner}, and is {:?} ({})",
                region.name, state.phase, state.cause
            )
        };
        self.regions.each_ref().map(describe).join("; ")
    }
}

/// What a report of stopped writes tells the operator to do.
#[derive(Debug)]
struct Advice {
    ending: Ending,
    /// Where the command runs.
    region: usize,
    stops_other_region: bool,
    force: bool,
}

impl Advice {
    fn parse(cause: &str, action: &str) -> Advice {
        let ending = if cause.contains("gets a lease from neither") {
            Ending::NoLease
        } else if cause.contains("has reached max-rpo") {
            Ending::AtMaxRpo
        } else if cause.contains("clients have stopped writing") {
            Ending::OwnerUnreachable
        } else {
            Ending::OwnerLost
        };
        Advice {
            ending,
            region: if action.rsplit("run in ").next().unwrap().starts_with("east") {
                EAST
            } else {
                WEST
            },
            stops_other_region: action.contains("stop east") || action.contains("stop west"),
            force: action.ends_with("--force"),
        }
    }
}
