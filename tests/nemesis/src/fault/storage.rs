//! Disks that lose power, run full, fail or dawdle.

use super::process::{kill_together, stands_still};
use super::{Done, Ground, NOTICED_MAX, noticed};
use crate::arena::{At, Server};
use crate::disk::{Disk, Recovered};
use crate::plan::{NODES, REGIONS, Target};
use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

/// So long one region must have written under the same leaders before it loses its power,
const REIGN: Duration = Duration::from_millis(600);
/// and so many writes; but it does not wait longer than that.
const REIGN_WRITES: u64 = 10;
const REIGN_PATIENCE: Duration = Duration::from_secs(5);
/// How much of a write that was interrupted is missing: a sector, the least that disks write.
const TORN_BYTES: u64 = 512;

type Held = (At, OwnedMutexGuard<Server>);

/// How long a process goes on with a disk that is gone.
const ZOMBIE: Duration = Duration::from_millis(300);

/// One node loses power. `stopped`: the process stands still first, so that it never hears of it; otherwise it meets the
/// errors of a disk that went, and must not acknowledge anything on their strength.
pub(super) async fn power_loss(ground: &Ground<'_>, target: Target, stopped: bool, down: Duration) -> Result<Done> {
    let at = ground.watch.who(target)?;
    let mut held = vec![(at, ground.arena.lock(at).await)];
    lose_power(&mut held, stopped).await?;
    sleep(down).await;
    let effect = regain_power(ground, &mut held, false).await?;
    Ok(Done::to(at, effect))
}

/// A whole region loses power at one moment, while it writes: what it acknowledged must be on its disks, because it is nowhere else yet.
pub(super) async fn region_power_loss(ground: &Ground<'_>, region: usize, down: Duration) -> Result<Done> {
    let mut held = Vec::new();
    for node in 1..=NODES {
        held.push((At { region, node }, ground.arena.lock(At { region, node }).await));
    }
    reign(ground, region).await;
    lose_power(&mut held, true).await?;
    sleep(down).await;
    let effect = regain_power(ground, &mut held, true).await?;
    Ok(Done {
        whom: REGIONS[region].to_owned(),
        effect,
        gap: None,
    })
}

/// Waits until a region has acknowledged some writes without an election. Votes are synced, and with them all that stands before them in
/// the log: right after an election a store that does not sync its entries would lose nothing that anybody misses.
async fn reign(ground: &Ground<'_>, region: usize) {
    let began = Instant::now();
    while began.elapsed() < REIGN_PATIENCE {
        let (leaders, written) = (ground.watch.leaders(region), ground.seen.acknowledged_by(region));
        sleep(REIGN).await;
        if ground.watch.leaders(region) == leaders && ground.seen.acknowledged_by(region) >= written + REIGN_WRITES {
            return;
        }
    }
}

/// Every process stands still while its disk goes, in both cases. XFS looks whether it was shut down and then whether the log
/// must be forced; a shutdown between the two looks has dropped what was to be forced, and the sync reports success for what
/// is gone. No power loss does that: a process that loses its power hears of nothing. A process that stands has no sync
/// under way.
async fn lose_power(held: &mut [Held], stopped: bool) -> Result<()> {
    for (_, server) in held.iter() {
        disk(server)?.set_canaries()?;
    }
    // One that ended by itself has no sync under way either.
    for (at, server) in held.iter() {
        let Some(pid) = server.process.pid() else { continue };
        server.process.signal(Signal::STOP)?;
        let stands = noticed(NOTICED_MAX, || stands_still(pid).then_some(())).await;
        ensure!(stands.is_some(), "{at} did not stop within {NOTICED_MAX:?}");
    }
    for (_, server) in held.iter() {
        disk(server)?.lose_power()?;
    }
    if !stopped {
        for (_, server) in held.iter().filter(|(_, server)| server.process.pid().is_some()) {
            server.process.signal(Signal::CONT)?;
        }
        sleep(ZOMBIE).await;
    }
    kill_together(held)
}

/// The power is back; every server is ready. Says what shows that it was a power loss. `torn`: it went in the middle of a write.
async fn regain_power(ground: &Ground<'_>, held: &mut [Held], torn: bool) -> Result<Option<String>> {
    let mut lost = true;
    for (at, server) in held.iter_mut() {
        let Recovered {
            unsynced_gone,
            synced_kept,
        } = disk(server)?.regain_power()?;
        ensure!(
            synced_kept,
            "the disk of {at} lost what was synced: not a fault of the store"
        );
        lost &= unsynced_gone;
        if torn {
            tear_log(server).with_context(|| format!("the log of {at}"))?;
        }
        server.process.start()?;
    }
    let mut ready = Duration::ZERO;
    for (at, server) in held.iter_mut() {
        ready = ready.max(ground.arena.wait_ready(*at, server).await?);
    }
    Ok(lost.then(|| {
        format!(
            "{} file system(s) came back without what was not synced; ready {} ms after the start",
            held.len(),
            ready.as_millis()
        )
    }))
}

/// Leaves behind what a file system may leave of a write that was interrupted: the file has its new length and old content, which is
/// none. The shutdown of an XFS does so too rarely to wait for.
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

/// No space is left for a while.
pub(super) async fn disk_full(ground: &Ground<'_>, target: Target, lasting: Duration) -> Result<Done> {
    let at = ground.watch.who(target)?;
    let server = ground.arena.lock(at).await;
    let disk = disk(&server)?;
    let rejected = ground.seen.rejections("STORAGE_FULL");
    let began = Instant::now();
    let taken = disk.fill()?;
    let low = noticed(NOTICED_MAX, || {
        let page = ground.watch.page_since(at, began)?;
        (page.disk_low || page.error.contains("disk")).then_some(page.error)
    })
    .await;
    sleep(lasting).await;
    disk.relieve()?;
    let relieved = Instant::now();
    let back = noticed(NOTICED_MAX, || {
        let page = ground.watch.page_since(at, relieved)?;
        page.error.is_empty().then_some(())
    })
    .await;
    let rejected = ground.seen.rejections("STORAGE_FULL") - rejected;
    let effect = low.zip(back).map(|(trouble, ())| {
        format!(
            "{} MiB taken; it said: {trouble}; {rejected} writes rejected; well again without a restart",
            taken >> 20
        )
    });
    Ok(Done::to(at, effect))
}

/// A sync fails, of a node that serves or of one that starts. The node must not go on as if nothing had been; it is started again,
/// with the power of its disk lost in between if it has a disk of its own, so that whatever it trusted is gone.
pub(super) async fn sync_fails(ground: &Ground<'_>, target: Target, skip: u64, starting: bool) -> Result<Done> {
    let at = ground.watch.who(target)?;
    let mut server = ground.arena.lock(at).await;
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
    let hit = noticed(NOTICED_MAX, failed).await;
    let since = Instant::now();
    let said = noticed(NOTICED_MAX, || {
        // One that serves has no reason to end: it must say what is wrong.
        if starting && process.check_alive().is_err() {
            return Some("nothing, it ended".to_owned());
        }
        let page = ground.watch.page_since(at, since)?;
        (!page.error.is_empty()).then_some(page.error)
    })
    .await;
    shim.calm()?;
    let mut held = vec![(at, server)];
    let lost = if held[0].1.disk.is_some() {
        lose_power(&mut held, true).await?;
        regain_power(ground, &mut held, false).await?
    } else {
        server = held.pop().context("it was put there")?.1;
        server.process.kill()?;
        server.process.start()?;
        ground.arena.wait_ready(at, &mut server).await?;
        Some("restarted".to_owned())
    };
    let effect = match (hit, said, lost) {
        (Some(_), Some(said), Some(lost)) => {
            Some(format!("a sync failed after {skip} others; it said: {said}; {lost}"))
        }
        _ => None,
    };
    Ok(Done::to(at, effect))
}

/// Syncs take long.
pub(super) async fn sync_slow(
    ground: &Ground<'_>,
    target: Target,
    syncs: u64,
    by: Duration,
    lasting: Duration,
) -> Result<Done> {
    let at = ground.watch.who(target)?;
    let server = ground.arena.lock(at).await;
    let shim = server.syncs.as_ref().context("this profile preloads the shim")?;
    let (old, from) = (shim.syncs()?, ground.seen.now());
    shim.slow(syncs, by)?;
    sleep(lasting).await;
    shim.calm()?;
    let slowed = shim.syncs()?.slowed - old.slowed;
    Ok(Done {
        gap: Some(ground.seen.longest_gap(at.region, from, ground.seen.now())),
        ..Done::to(
            at,
            (slowed > 0).then(|| format!("{slowed} syncs took {} ms longer", by.as_millis())),
        )
    })
}
