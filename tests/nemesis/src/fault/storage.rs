//! Storage faults: power loss, full disks, and failing, slow or hung fsyncs.

use super::process::{is_stopped, kill_together, served_again};
use super::{EFFECT_TIMEOUT, FaultContext, Injected, poll_until};
use crate::cluster::{NodeRef, Server};
use crate::disk::{Disk, Recovered};
use crate::plan::{REGIONS, Target};
use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

/// Before a region loses power, its leaders must be stable for this long.
const STABLE_PERIOD: Duration = Duration::from_millis(600);
/// The writes that the region must acknowledge in that period.
const STABLE_WRITES: u64 = 10;
/// Timeout for finding such a period.
const STABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to report a failed sync.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of a torn write: one sector.
const TORN_BYTES: u64 = 512;

type LockedServer = (NodeRef, OwnedMutexGuard<Server>);

/// How long a process keeps running after its disk has failed.
const RUN_AFTER_DISK_FAILURE: Duration = Duration::from_millis(300);

/// Simulates a power loss on one node.
///
/// With `stopped`, the process never sees the failure. Otherwise it briefly gets I/O errors and must not acknowledge
/// the affected writes.
pub(super) async fn power_loss(
    ctx: &FaultContext<'_>,
    target: Target,
    stopped: bool,
    down: Duration,
) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut locked = vec![(at, ctx.cluster.lock(at).await)];
    lose_power(&mut locked, stopped).await?;
    sleep(down).await;
    let effect = regain_power(ctx, &mut locked, false).await?;
    Ok(Injected::to(at, effect))
}

/// Simulates a simultaneous power loss of a whole region under load. Its latest acknowledged writes exist nowhere else,
/// so they must be on its disks.
pub(super) async fn region_power_loss(ctx: &FaultContext<'_>, region: usize, down: Duration) -> Result<Injected> {
    let mut locked = Vec::new();
    for at in ctx.cluster.members(region) {
        locked.push((at, ctx.cluster.lock(at).await));
    }
    wait_for_stable_leaders(ctx, region).await;
    lose_power(&mut locked, true).await?;
    sleep(down).await;
    let effect = regain_power(ctx, &mut locked, true).await?;
    Ok(Injected {
        victim: REGIONS[region].to_owned(),
        effect,
        gap: None,
    })
}

/// Waits until a region has acknowledged some writes without an election.
///
/// Syncing a vote also syncs the log before it. Right after an election, a store that fails to sync its entries would
/// therefore lose nothing.
async fn wait_for_stable_leaders(ctx: &FaultContext<'_>, region: usize) {
    let began = Instant::now();
    while began.elapsed() < STABLE_TIMEOUT {
        let (leaders, written) = (ctx.monitor.leaders(region), ctx.clients.acknowledged_by(region));
        sleep(STABLE_PERIOD).await;
        if ctx.monitor.leaders(region) == leaders && ctx.clients.acknowledged_by(region) >= written + STABLE_WRITES {
            return;
        }
    }
}

/// Shuts down the servers' file systems and kills the processes.
///
/// The processes are always stopped during the shutdown, so that no fsync is in flight. XFS first checks for a shutdown
/// and then whether the journal needs forcing. A shutdown between the two checks discards the data, yet the fsync
/// succeeds. A real power loss cannot do that.
pub(super) async fn lose_power(locked: &mut [LockedServer], stopped: bool) -> Result<()> {
    for (_, server) in locked.iter() {
        disk(server)?.set_canaries()?;
    }
    // A process that has already exited has no fsync in flight either.
    for (at, server) in locked.iter() {
        let Some(pid) = server.process.pid() else { continue };
        server.process.signal(Signal::STOP)?;
        let paused = poll_until(EFFECT_TIMEOUT, || is_stopped(pid).then_some(())).await;
        ensure!(paused.is_some(), "{at} did not stop within {EFFECT_TIMEOUT:?}");
    }
    for (_, server) in locked.iter() {
        disk(server)?.lose_power()?;
    }
    if !stopped {
        for (_, server) in locked.iter().filter(|(_, server)| server.process.pid().is_some()) {
            server.process.signal(Signal::CONT)?;
        }
        sleep(RUN_AFTER_DISK_FAILURE).await;
    }
    kill_together(locked)
}

/// Remounts the disks, restarts the servers and returns evidence of the power loss. `torn` adds a torn write to each
/// log.
pub(super) async fn regain_power(
    ctx: &FaultContext<'_>,
    locked: &mut [LockedServer],
    torn: bool,
) -> Result<Option<String>> {
    let mut lost = true;
    for (at, server) in locked.iter_mut() {
        let Recovered {
            unsynced_gone,
            synced_kept,
        } = disk(server)?.regain_power()?;
        ensure!(
            synced_kept,
            "the disk of {at} lost synced data, which is not the store's fault"
        );
        lost &= unsynced_gone;
        if torn {
            tear_log(server).with_context(|| format!("the log of {at}"))?;
        }
        server.process.start()?;
    }
    let mut ready = Duration::ZERO;
    for (at, server) in locked.iter_mut() {
        ready = ready.max(ctx.cluster.wait_ready(*at, server).await?);
    }
    Ok(lost.then(|| {
        format!(
            "{} file system(s) lost their unsynced data; ready {} ms after the restart",
            locked.len(),
            ready.as_millis()
        )
    }))
}

/// Simulates a torn write: the last log segment has its new length but not the new content. An XFS shutdown produces
/// this too rarely to rely on.
fn tear_log(server: &Server) -> Result<()> {
    let files = std::fs::read_dir(server.process.data_dir().join("log"))?;
    let paths: Vec<_> = files.map(|file| Ok(file?.path())).collect::<std::io::Result<_>>()?;
    let segments = paths
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "seg"));
    let last = segments.max().context("it has no segment")?;
    let file = std::fs::File::options().write(true).open(last)?;
    file.set_len(file.metadata()?.len() + TORN_BYTES)?;
    file.sync_all()?;
    Ok(())
}

fn disk(server: &Server) -> Result<&Disk> {
    server
        .disk
        .as_ref()
        .context("this profile gives every node a disk of its own")
}

/// Fills a node's disk for `duration`.
pub(super) async fn disk_full(ctx: &FaultContext<'_>, target: Target, duration: Duration) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let server = ctx.cluster.lock(at).await;
    let disk = disk(&server)?;
    let rejected = ctx.clients.rejections("STORAGE_FULL");
    let began = Instant::now();
    let taken = disk.fill()?;
    let low = poll_until(EFFECT_TIMEOUT, || {
        let status = ctx.monitor.status_since(at, began)?;
        (status.disk_low || status.error.contains("disk")).then_some(status.error)
    })
    .await;
    sleep(duration).await;
    disk.free_ballast()?;
    let relieved = Instant::now();
    let back = poll_until(EFFECT_TIMEOUT, || {
        let status = ctx.monitor.status_since(at, relieved)?;
        status.error.is_empty().then_some(())
    })
    .await;
    let rejected = ctx.clients.rejections("STORAGE_FULL") - rejected;
    let effect = low.zip(back).map(|(error, ())| {
        format!(
            "{} MiB filled; node reported: {error}; {rejected} writes rejected; recovered without a restart",
            taken >> 20
        )
    });
    Ok(Injected::to(at, effect))
}

/// Fails one fsync of a running or starting node, which must report the failure.
///
/// The node is then restarted. If it has a private file system, that also loses power, which discards any data that the
/// node wrongly considered durable.
pub(super) async fn sync_fails(ctx: &FaultContext<'_>, target: Target, skip: u64, starting: bool) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut server = ctx.cluster.lock(at).await;
    if starting {
        server.process.kill()?;
    }
    let Server { process, syncs, .. } = &mut *server;
    let shim = syncs.as_ref().context("this profile preloads the shim")?;
    let old = shim.syncs()?;
    shim.fail(skip, 1)?;
    if starting {
        process.start()?;
    }
    let failed = || shim.syncs().ok().filter(|now| now.failed > old.failed);
    let hit = poll_until(EFFECT_TIMEOUT, failed).await;
    let (since, mut armed_at) = (Instant::now(), Instant::now());
    let reported = poll_until(EFFECT_TIMEOUT, || {
        // One failed sync of the watchdog's probe loses nothing and is not reported, so another one must fail.
        if armed_at.elapsed() > REPORT_TIMEOUT {
            armed_at = Instant::now();
            shim.fail(0, 1).ok()?;
        }
        // Only a starting node may exit. A running one must report the error.
        if starting && process.check_alive().is_err() {
            return Some("nothing, it exited".to_owned());
        }
        let status = ctx.monitor.status_since(at, since)?;
        (!status.error.is_empty()).then_some(status.error)
    })
    .await;
    shim.reset()?;
    let mut locked = vec![(at, server)];
    let lost = if locked[0].1.disk.is_some() {
        lose_power(&mut locked, true).await?;
        regain_power(ctx, &mut locked, false).await?
    } else {
        server = locked.pop().context("the server was just added")?.1;
        server.process.kill()?;
        server.process.start()?;
        ctx.cluster.wait_ready(at, &mut server).await?;
        Some("restarted".to_owned())
    };
    let effect = match (hit, reported, lost) {
        (Some(_), Some(reported), Some(lost)) => Some(format!(
            "a sync failed after {skip} others; node reported: {reported}; {lost}"
        )),
        _ => None,
    };
    Ok(Injected::to(at, effect))
}

/// Makes every fsync of a node hang or fail. The node must report that, hand over its leaderships while it still runs,
/// and exit (INV-102).
pub(super) async fn disk_breaks(ctx: &FaultContext<'_>, target: Target, hangs: bool) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut server = ctx.cluster.lock(at).await;
    let (before, from, since) = (ctx.monitor.leaders(at.region), ctx.clients.now(), Instant::now());
    let Server { process, syncs, .. } = &mut *server;
    let shim = syncs.as_ref().context("this profile preloads the shim")?;
    if hangs {
        shim.slow(u64::MAX, Duration::from_secs(3_600))?;
    } else {
        shim.fail(0, u64::MAX)?;
    }
    let error = || Some(ctx.monitor.status_since(at, since)?.error).filter(|error| !error.is_empty());
    let reported = poll_until(EFFECT_TIMEOUT, error).await;
    let reported = reported.with_context(|| format!("{at} does not report its disk"))?;
    let moved = ctx.monitor.wait_for_leader_change(at, &before, EFFECT_TIMEOUT).await;
    ensure!(
        !hangs || process.check_alive().is_ok(),
        "{at} kept its leaderships until it exited"
    );
    served_again(ctx, at.region).await;
    let exited = poll_until(4 * EFFECT_TIMEOUT, || process.check_alive().err()).await;
    ensure!(exited.is_some(), "{at} keeps running without a disk");
    let (lasted, gap) = (
        since.elapsed(),
        ctx.clients.longest_gap(at.region, from, ctx.clients.now()),
    );
    shim.reset()?;
    process.start()?;
    ctx.cluster.wait_ready(at, &mut server).await?;
    let effect = moved.map(|moved| {
        format!(
            "node reported: {reported}; {moved}; exited after {} ms",
            lasted.as_millis()
        )
    });
    Ok(Injected {
        gap: Some(gap),
        ..Injected::to(at, effect)
    })
}

/// Delays a node's next fsyncs.
pub(super) async fn sync_slow(
    ctx: &FaultContext<'_>,
    target: Target,
    syncs: u64,
    by: Duration,
    duration: Duration,
) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let server = ctx.cluster.lock(at).await;
    let shim = server.syncs.as_ref().context("this profile preloads the shim")?;
    let (old, from) = (shim.syncs()?, ctx.clients.now());
    shim.slow(syncs, by)?;
    sleep(duration).await;
    shim.reset()?;
    let slowed = shim.syncs()?.slowed - old.slowed;
    Ok(Injected {
        gap: Some(ctx.clients.longest_gap(at.region, from, ctx.clients.now())),
        ..Injected::to(
            at,
            (slowed > 0).then(|| format!("{slowed} syncs took {} ms longer", by.as_millis())),
        )
    })
}
