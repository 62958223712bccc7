//! Process faults: SIGKILL of a node or a region, and SIGSTOP pauses.

use super::{EFFECT_TIMEOUT, FaultContext, Injected};
use crate::cluster::{NodeRef, Server};
use crate::plan::{REGIONS, Target};
use anyhow::{Context, Result};
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A pause of at least this many tenths of an election timeout must cause an election.
const ELECTS_TENTHS: u32 = 20;

/// Kills a node and restarts it after `down`. For a leader, measures how long its tablets were unavailable.
pub(super) async fn kill(ctx: &FaultContext<'_>, target: Target, down: Duration) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut server = ctx.cluster.lock(at).await;
    let before = ctx.monitor.leaders(at.region);
    let from = ctx.clients.now();
    let old = server.process.pid().context("the server is not running")?;
    server.process.kill()?;
    let gone = !alive(old);
    sleep(down).await;
    let led = before.values().any(|l| l.node == at.node);
    let moved = if led {
        // Wait before restarting, so that the node is not simply re-elected and the whole gap is measured.
        let moved = ctx.monitor.wait_for_leader_change(at, &before, EFFECT_TIMEOUT).await;
        served_again(ctx, at.region).await;
        moved
    } else {
        None
    };
    server.process.start()?;
    let ready = ctx.cluster.wait_ready(at, &mut server).await?;
    let new = server.process.pid().context("the server did not restart")?;
    let gap = led.then(|| ctx.clients.longest_gap(at.region, from, ctx.clients.now()));
    let restarted = format!("process {old} gone, {new} ready after {} ms", ready.as_millis());
    let effect = match (gone, led, moved) {
        (true, false, _) => Some(restarted),
        (true, true, Some(moved)) => Some(format!("{restarted}; {moved}")),
        _ => None,
    };
    Ok(Injected {
        gap,
        ..Injected::to(at, effect)
    })
}

/// SIGSTOP and SIGCONT.
pub(super) async fn pause(ctx: &FaultContext<'_>, target: Target, tenths: u32, stopped: Duration) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let server = ctx.cluster.lock(at).await;
    let before = ctx.monitor.leaders(at.region);
    let from = ctx.clients.now();
    let pid = server.process.pid().context("the server is not running")?;
    server.process.signal(Signal::STOP)?;
    let paused = super::poll_until(EFFECT_TIMEOUT, || (state(pid) == Some('T')).then_some(()))
        .await
        .is_some();
    let began = Instant::now();
    sleep(stopped).await;
    let led = before.values().any(|l| l.node == at.node);
    let elects = led && tenths >= ELECTS_TENTHS;
    // On a busy machine the election may take longer than planned. The pause then lasts until it completes.
    let timeout = if elects { EFFECT_TIMEOUT } else { Duration::ZERO };
    let moved = ctx.monitor.wait_for_leader_change(at, &before, timeout).await;
    if elects {
        served_again(ctx, at.region).await;
    }
    let paused_for = format!("state T for {} ms", began.elapsed().as_millis());
    server.process.signal(Signal::CONT)?;
    drop(server);
    if led && !elects {
        served_again(ctx, at.region).await;
    }
    let gap = led.then(|| ctx.clients.longest_gap(at.region, from, ctx.clients.now()));
    let effect = match (paused, elects, moved) {
        (true, true, Some(moved)) => Some(format!("{paused_for}; {moved}")),
        (true, false, moved) => super::joined([Some(paused_for), moved]),
        _ => None,
    };
    Ok(Injected {
        gap,
        ..Injected::to(at, effect)
    })
}

/// Kills every node of a region. The gap is the time that clients take to fail over.
pub(super) async fn kill_region(ctx: &FaultContext<'_>, region: usize, down: Duration) -> Result<Injected> {
    let mut servers = Vec::new();
    for at in ctx.cluster.members(region) {
        servers.push((at, ctx.cluster.lock(at).await));
    }
    let from = ctx.clients.now();
    kill_together(&mut servers)?;
    let other = 1 - region;
    let before = ctx.clients.acknowledged_by(other);
    let own = ctx.clients.acknowledged_by(region);
    sleep(down).await;
    // The other region must accept a failover client's write before this one restarts.
    let took_over = super::poll_until(EFFECT_TIMEOUT, || ctx.clients.failover_time(other, from)).await;
    let meanwhile = ctx.clients.acknowledged_by(other) - before;
    let own_meanwhile = ctx.clients.acknowledged_by(region) - own;
    let (mut pids, mut ready) = (Vec::new(), Duration::ZERO);
    for (_, server) in &mut servers {
        server.process.start()?;
        pids.extend(server.process.pid());
    }
    for (at, server) in &mut servers {
        ready = ready.max(ctx.cluster.wait_ready(*at, server).await?);
    }
    let effect = took_over.map(|rto| {
        format!(
            "{} acknowledged {meanwhile} writes meanwhile and {own_meanwhile} late responses came from {}; clients \
             failed over after {} ms; ready {} ms after the restart",
            REGIONS[other],
            REGIONS[region],
            rto.as_millis(),
            ready.as_millis()
        )
    });
    Ok(Injected {
        victim: REGIONS[region].to_owned(),
        effect,
        gap: took_over,
    })
}

/// Waits until every tablet of the region responds again. A gap that is still open would be measured too short.
pub(super) async fn served_again(ctx: &FaultContext<'_>, region: usize) {
    let since = ctx.clients.now();
    let responded = || ctx.clients.responded_since(region, since).then_some(());
    // A timeout is not an error here: the run checks readiness at its end.
    super::poll_until(EFFECT_TIMEOUT, responded).await;
}

/// Kills the servers simultaneously, so that none observes the failure of another.
pub(super) fn kill_together(servers: &mut [(NodeRef, tokio::sync::OwnedMutexGuard<Server>)]) -> Result<()> {
    for (_, server) in servers.iter().filter(|(_, server)| server.process.pid().is_some()) {
        server.process.signal(Signal::KILL)?;
    }
    servers.iter_mut().try_for_each(|(_, server)| server.process.kill())
}

/// Whether the process exists.
fn alive(pid: u32) -> bool {
    std::path::Path::new(&format!("/proc/{pid}")).exists()
}

/// The process state from /proc. `T` means stopped.
fn state(pid: u32) -> Option<char> {
    state_in(&format!("/proc/{pid}/stat"))
}

fn state_in(stat: &str) -> Option<char> {
    let stat = std::fs::read_to_string(stat).ok()?;
    // The name in parentheses may contain anything.
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Whether every thread is stopped. A thread in a system call keeps running until the call returns.
pub(super) fn is_stopped(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
    let mut states = threads
        .flatten()
        .map(|thread| state_in(&thread.path().join("stat").display().to_string()))
        .peekable();
    states.peek().is_some() && states.all(|state| state == Some('T'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_stopped_when_all_threads_are() {
        assert!(!is_stopped(std::process::id()) && !is_stopped(u32::MAX));
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = rustix::process::Pid::from_child(&child);
        assert!(!is_stopped(child.id()));
        rustix::process::kill_process(pid, Signal::STOP).unwrap();
        let began = Instant::now();
        while !is_stopped(child.id()) && began.elapsed() < Duration::from_secs(60) {}
        let paused = is_stopped(child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(paused);
    }
}
