//! Clock faults: steps a node's wall clock forward or back.

use super::{EFFECT_TIMEOUT, FaultContext, Injected};
use crate::cluster::NodeRef;
use crate::plan::Target;
use anyhow::{Context, Result};
use std::io::{Read, Seek, SeekFrom};
use std::time::Duration;
use tokio::time::sleep;

/// What a node logs when it stops trusting its clock (R8).
const CLOCK_UNTRUSTED: &str = "clock not trusted, rejecting writes";

/// Offsets a node's wall clock for `duration`, then restores it.
pub(super) async fn jump(
    ctx: &FaultContext<'_>,
    target: Target,
    offset_ms: i64,
    duration: Duration,
) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let server = ctx.cluster.lock(at).await;
    let clock = server.clock.as_ref().context("this profile fakes the time")?;
    let log = ctx.cluster.log_path(at);
    let read_from = std::fs::metadata(&log).map_or(0, |m| m.len());
    let before = ctx.monitor.leaders(at.region);
    let from = ctx.clients.now();
    clock.set(offset_ms)?;
    sleep(duration).await;
    let detected = super::poll_until(EFFECT_TIMEOUT, || {
        read_from_offset(&log, read_from)
            .contains(CLOCK_UNTRUSTED)
            .then_some(())
    })
    .await;
    let moved = ctx.monitor.leader_change(at, &before);
    clock.set(0)?;
    // Wait until the clock is trusted again, so that the next fault starts with a healthy region.
    let recovered = super::poll_until(EFFECT_TIMEOUT, || healthy(ctx, at)).await;
    let gap = ctx.clients.longest_gap(at.region, from, ctx.clients.now());
    let effect = detected
        .zip(recovered)
        .and_then(|((), ())| super::joined([Some(format!("it rejected writes while {offset_ms} ms off")), moved]));
    Ok(Injected {
        gap: Some(gap),
        ..Injected::to(at, effect)
    })
}

fn healthy(ctx: &FaultContext<'_>, at: NodeRef) -> Option<()> {
    ctx.monitor
        .status(at, Duration::from_secs(1))?
        .error
        .is_empty()
        .then_some(())
}

/// The content of a file from offset `from`.
fn read_from_offset(path: &std::path::Path, from: u64) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(path)?;
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(8 << 20).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read()
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .unwrap_or_default()
}
