//! Crashes a node in the middle of a seal (INV-69).
//!
//! A seal of this load takes a millisecond, and leaves a trace after a crash only if a flush falls into it. The
//! failpoint `seal` makes the node flush half-way and go no further.

use super::storage::{lose_power, regain_power};
use super::{EFFECT_TIMEOUT, FaultContext, Injected, poll_until};
use crate::cluster::NodeRef;
use crate::plan::Target;
use anyhow::{Context, Result};
use std::time::Instant;

/// Coverage mark of a tablet that was opened with half of a seal in its files.
pub(crate) const UNFINISHED_SEAL_FOUND: &str = "unfinished seal found";

/// The fault has had an effect only if the restarted node finds the unfinished seal.
pub(super) async fn crash(ctx: &FaultContext<'_>, target: Target, loses_power: bool) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut locked = [(at, ctx.cluster.lock(at).await)];
    let failpoint = locked[0].1.process.dir().join("seal");
    std::fs::write(&failpoint, "")?;
    let suspended = wait_for_mark(ctx, at, "seal suspended").await;
    suspended.context("no seal reached the failpoint, which only debug builds have")?;
    let before = ctx.monitor.leaders(at.region);
    if loses_power {
        lose_power(&mut locked, true).await?;
    } else {
        locked[0].1.process.kill()?;
    }
    std::fs::remove_file(&failpoint)?;
    if before.values().any(|leader| leader.node == at.node) {
        ctx.monitor.wait_for_leader_change(at, &before, EFFECT_TIMEOUT).await;
    }
    let restarted = if loses_power {
        regain_power(ctx, &mut locked, false).await?
    } else {
        locked[0].1.process.start()?;
        let ready = ctx.cluster.wait_ready(at, &mut locked[0].1).await?;
        Some(format!("ready after {} ms", ready.as_millis()))
    };
    let found = wait_for_mark(ctx, at, UNFINISHED_SEAL_FOUND).await;
    let describe = |(restarted, seals)| format!("{restarted}; found {seals} unfinished seal(s)");
    Ok(Injected::to(at, restarted.zip(found).map(describe)))
}

async fn wait_for_mark(ctx: &FaultContext<'_>, at: NodeRef, mark: &str) -> Option<u64> {
    let since = Instant::now();
    let count = || ctx.monitor.status_since(at, since)?.marks.get(mark).copied();
    poll_until(EFFECT_TIMEOUT, || count().filter(|count| *count > 0)).await
}
