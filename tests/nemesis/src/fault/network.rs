//! Network faults: partitions within a region, and outages, loss, delay and throttling on the WAN link.

use super::{EFFECT_TIMEOUT, FaultContext, Injected};
use crate::network::Cut;
use crate::plan::Target;
use crate::wan::{Conditions, Direction, Traffic, Wan};
use anyhow::Result;
use std::time::Duration;
use tokio::time::sleep;

/// How long a partition may be extended while waiting for an isolated leader to be replaced.
const EXTENSION_MAX: Duration = EFFECT_TIMEOUT;
/// Coverage mark of a deposed leader that rejected a request because no quorum confirmed its leadership.
pub(crate) const STALE_LEADER_REJECTED: &str = "stale leader rejected";

/// Isolates a node from the other nodes of its region and, if `total`, from clients and the other region too.
pub(super) async fn isolate(
    ctx: &FaultContext<'_>,
    target: Target,
    total: bool,
    duration: Duration,
) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    // Holding the lock keeps other faults away from this node.
    let _server = ctx.cluster.lock(at).await;
    let network = ctx.cluster.network()?;
    let before = ctx.monitor.leaders(at.region);
    let rejections = || {
        let status = ctx.monitor.status(at, EXTENSION_MAX)?;
        Some(status.marks.get(STALE_LEADER_REJECTED).copied().unwrap_or(0))
    };
    let rejected = rejections();
    let from = ctx.clients.now();
    network.cut(at.region, at.node, Cut::Both, total)?;
    sleep(duration).await;
    let led = before.values().any(|l| l.node == at.node);
    if led && !total {
        // The leader rejects a read after waiting two seconds for a quorum. If the partition healed earlier, it would
        // learn of the new leader instead.
        super::poll_until(EXTENSION_MAX, || (rejections() > rejected).then_some(())).await;
    }
    let moved = if led {
        ctx.monitor.wait_for_leader_change(at, &before, EXTENSION_MAX).await
    } else {
        None
    };
    let dropped = network.heal(at.region, at.node)?;
    let gap = led.then(|| ctx.clients.longest_gap(at.region, from, ctx.clients.now()));
    let packets = format!("{dropped} packets dropped");
    let effect = match (dropped > 0, led, moved) {
        (true, false, _) => Some(packets),
        (true, true, Some(moved)) => Some(format!("{packets}; {moved}")),
        _ => None,
    };
    Ok(Injected {
        gap,
        ..Injected::to(at, effect)
    })
}

/// Drops either the incoming or the outgoing traffic between a node and the rest of its region.
pub(super) async fn one_way(
    ctx: &FaultContext<'_>,
    target: Target,
    incoming: bool,
    duration: Duration,
) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let _server = ctx.cluster.lock(at).await;
    let network = ctx.cluster.network()?;
    let before = ctx.monitor.leaders(at.region);
    let from = ctx.clients.now();
    let cut = if incoming { Cut::Incoming } else { Cut::Outgoing };
    network.cut(at.region, at.node, cut, false)?;
    sleep(duration).await;
    let moved = ctx.monitor.leader_change(at, &before);
    let dropped = network.heal(at.region, at.node)?;
    let gap = ctx.clients.longest_gap(at.region, from, ctx.clients.now());
    // A one-way partition need not cause an election, but it must drop packets.
    let packets = (dropped > 0).then(|| format!("{dropped} packets dropped"));
    let effect = packets.and_then(|packets| super::joined([Some(packets), moved]));
    Ok(Injected {
        gap: Some(gap),
        ..Injected::to(at, effect)
    })
}

/// Drops all traffic on the WAN link, in one direction or both.
pub(super) async fn wan_cut(
    ctx: &FaultContext<'_>,
    direction: Option<Direction>,
    duration: Duration,
) -> Result<Injected> {
    let wan = ctx.cluster.network()?.wan();
    let directions = direction.map_or(vec![Direction::EastToWest, Direction::WestToEast], |direction| {
        vec![direction]
    });
    let old = traffic(wan);
    let from = ctx.clients.now();
    let restore = change(wan, &directions, |conditions| Conditions {
        blackhole: true,
        ..conditions
    });
    sleep(duration).await;
    // On a slow machine the outage lasts until a status response shows the lag.
    let is_stale = |lag_ms: u64| u128::from(lag_ms) >= duration.as_millis() / 4;
    super::poll_until(EFFECT_TIMEOUT, || is_stale(ctx.clients.lag_max_ms(from)).then_some(())).await;
    let lag = ctx.clients.lag_max_ms(from);
    restore(wan);
    let blackholed: u64 = directions
        .iter()
        .map(|w| wan.traffic(*w).blackholed - old[*w as usize].blackholed)
        .sum();
    // TCP needs both directions, so replication lag must grow whichever one is cut.
    let stale = is_stale(lag);
    let effect = (blackholed > 0 && stale).then(|| format!("{blackholed} packets dropped; lag up to {lag} ms"));
    Ok(Injected {
        victim: link_name(direction).to_owned(),
        effect,
        gap: None,
    })
}

/// Adds packet loss, delay and jitter to the WAN link.
pub(super) async fn wan_loss(
    ctx: &FaultContext<'_>,
    loss_per_million: u32,
    delay: Duration,
    jitter: Duration,
    duration: Duration,
) -> Result<Injected> {
    let wan = ctx.cluster.network()?.wan();
    let old = traffic(wan);
    let restore = change(wan, &[Direction::EastToWest, Direction::WestToEast], |_| Conditions {
        delay,
        jitter,
        loss_per_million,
        blackhole: false,
    });
    sleep(duration).await;
    let lost = || {
        [Direction::EastToWest, Direction::WestToEast]
            .map(|w| wan.traffic(w).lost - old[w as usize].lost)
            .iter()
            .sum::<u64>()
    };
    // On a quiet link the first loss may take a while.
    let lost = super::poll_until(EFFECT_TIMEOUT, || (lost() > 0).then(lost)).await;
    restore(wan);
    Ok(Injected {
        victim: link_name(None).to_owned(),
        effect: lost.map(|lost| format!("{lost} packets lost")),
        gap: None,
    })
}

/// Limits the bandwidth of the WAN link.
pub(super) async fn wan_throttle(ctx: &FaultContext<'_>, kilobits: u32, duration: Duration) -> Result<Injected> {
    let network = ctx.cluster.network()?;
    network.throttle(kilobits)?;
    sleep(duration).await;
    // On a quiet link the first throttled packet may take a while.
    let throttled = super::poll_until(EFFECT_TIMEOUT, || {
        network.throttled().ok().filter(|throttled| *throttled > 0)
    })
    .await;
    network.unthrottle()?;
    Ok(Injected {
        victim: link_name(None).to_owned(),
        effect: throttled.map(|throttled| format!("{throttled} packets delayed or dropped")),
        gap: None,
    })
}

fn traffic(wan: &Wan) -> [Traffic; 2] {
    [Direction::EastToWest, Direction::WestToEast].map(|direction| wan.traffic(direction))
}

/// Changes the conditions of the given directions and returns a function that restores them.
fn change<F: Fn(Conditions) -> Conditions>(wan: &Wan, directions: &[Direction], new: F) -> impl FnOnce(&Wan) + use<F> {
    let old: Vec<(Direction, Conditions)> = directions
        .iter()
        .map(|direction| (*direction, wan.conditions(*direction)))
        .collect();
    for (direction, conditions) in &old {
        wan.set(*direction, new(*conditions));
    }
    move |wan| {
        old.into_iter()
            .for_each(|(direction, conditions)| wan.set(direction, conditions))
    }
}

fn link_name(direction: Option<Direction>) -> &'static str {
    match direction {
        None => "east<->west",
        Some(Direction::EastToWest) => "east->west",
        Some(Direction::WestToEast) => "west->east",
    }
}
