//! Injects the planned faults and collects evidence that each had an effect.
//!
//! ```text
//! inject(fault) ─┬─ process          kill, pause, region kill
//!                ├─ lagging_replica  downtime that forces a snapshot
//!                ├─ cpu              a CPU quota
//!                ├─ seal             a crash during a seal
//!                ├─ network          partitions, WAN faults
//!                ├─ storage          power loss, full disks, failing, slow and hung fsyncs
//!                ├─ topology         disk loss, join, decommission, split
//!                └─ clock            clock jumps
//! ```
//! Each fault is healed before its function returns. A fault without an effect is not an error here; the vacuity check
//! fails the run for it. An error means that the fault could not be injected or healed.

mod clock;
mod cpu;
mod lagging_replica;
mod network;
mod process;
mod seal;
mod storage;
mod topology;

pub(crate) use lagging_replica::{SNAPSHOT_INSTALLED, fall_behind};
pub(crate) use network::STALE_LEADER_REJECTED;
pub(crate) use seal::UNFINISHED_SEAL_FOUND;

use crate::cluster::{Cluster, NodeRef};
use crate::load::Shared;
use crate::monitor::Monitor;
use crate::plan::{Fault, Target};
use anyhow::Result;
use std::time::{Duration, Instant};

/// Timeout for an effect to become visible. Allows for a machine ten times slower.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The cluster that a fault acts on, and the observers of its effect.
#[derive(Clone, Copy, Debug)]
pub struct FaultContext<'a> {
    /// The servers.
    pub cluster: &'a Cluster,
    /// The servers' status pages.
    pub monitor: &'a Monitor,
    /// The clients' observations.
    pub clients: &'a Shared,
}

impl FaultContext<'_> {
    /// Resolves a role to the node that has it now.
    fn resolve(&self, target: Target) -> Result<NodeRef> {
        self.monitor.resolve(target, &self.cluster.members(target.region()))
    }
}

/// The result of injecting a fault.
#[derive(Clone, Debug, Default)]
pub struct Injected {
    /// The affected node, region or link.
    pub victim: String,
    /// Evidence of an effect, if any was observed.
    pub effect: Option<String>,
    /// The longest unavailability that the region's probes saw, for faults where that is meaningful.
    pub gap: Option<Duration>,
}

impl Injected {
    fn to(at: NodeRef, effect: Option<String>) -> Injected {
        Injected {
            victim: at.to_string(),
            effect,
            gap: None,
        }
    }
}

/// Injects one fault and heals it.
pub async fn inject(ctx: &FaultContext<'_>, fault: &Fault) -> Result<Injected> {
    match *fault {
        Fault::Kill { target, down } => process::kill(ctx, target, down).await,
        Fault::FallBehind { target } => fall_behind(ctx, target, crate::load::PROBES).await,
        Fault::CrashInSeal { target, loses_power } => seal::crash(ctx, target, loses_power).await,
        Fault::Pause {
            target,
            tenths,
            stopped,
        } => process::pause(ctx, target, tenths, stopped).await,
        Fault::CpuQuota {
            region,
            percent,
            duration,
        } => cpu::limit(ctx, region, percent, duration).await,
        Fault::RegionKill { region, down } => process::kill_region(ctx, region, down).await,
        Fault::Isolate {
            target,
            total,
            duration,
        } => network::isolate(ctx, target, total, duration).await,
        Fault::OneWay {
            target,
            incoming,
            duration,
        } => network::one_way(ctx, target, incoming, duration).await,
        Fault::WanCut { direction, duration } => network::wan_cut(ctx, direction, duration).await,
        Fault::WanLoss {
            loss_per_million,
            delay,
            jitter,
            duration,
        } => network::wan_loss(ctx, loss_per_million, delay, jitter, duration).await,
        Fault::WanThrottle { kilobits, duration } => network::wan_throttle(ctx, kilobits, duration).await,
        Fault::PowerLoss { target, stopped, down } => storage::power_loss(ctx, target, stopped, down).await,
        Fault::RegionPowerLoss { region, down } => storage::region_power_loss(ctx, region, down).await,
        Fault::DiskFull { target, duration } => storage::disk_full(ctx, target, duration).await,
        Fault::SyncFails { target, skip, starting } => storage::sync_fails(ctx, target, skip, starting).await,
        Fault::DiskBreaks { target, hangs } => storage::disk_breaks(ctx, target, hangs).await,
        Fault::SyncSlow {
            target,
            syncs,
            by,
            duration,
        } => storage::sync_slow(ctx, target, syncs, by, duration).await,
        Fault::Clock {
            target,
            offset_ms,
            duration,
        } => clock::jump(ctx, target, offset_ms, duration).await,
        Fault::DiskLoss { target } => topology::disk_loss(ctx, target).await,
        Fault::Join { target } => topology::join(ctx, target).await,
        Fault::Decommission { target } => topology::decommission(ctx, target).await,
        Fault::Split { region, table, percent } => topology::split(ctx, region, table, percent).await,
    }
}

/// Polls `check` until it returns a value or `limit` elapses.
async fn poll_until<T>(limit: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        if let Some(value) = check() {
            return Some(value);
        }
        if began.elapsed() >= limit {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Joins the parts that are present. Returns `None` if there are none.
fn joined(parts: impl IntoIterator<Item = Option<String>>) -> Option<String> {
    let all: Vec<String> = parts.into_iter().flatten().collect();
    (!all.is_empty()).then(|| all.join("; "))
}
