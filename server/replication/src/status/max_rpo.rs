//! Compares a link's lag with its table's `max-rpo`.

use crate::status::report::LinkStatus;
use tidemark_base::{RegionId, ReplicationMode};
use tidemark_catalog::{CatalogView, MaxRpo};

/// The RPO of a healthy idle link grows until the next heartbeat, which this allows for.
const HEARTBEAT_SLACK_MS: u64 = 2_000;

/// Marks the link and adds a warning if it exceeds `max-rpo`.
pub(crate) fn annotate(view: &CatalogView, link: &mut LinkStatus) {
    let Some(table) = view.table(&link.table) else { return };
    let (Some(limit), Some(record)) = (table.max_rpo, table.links.get(&link.peer)) else {
        return;
    };
    let primary = table
        .owner()
        .filter(|owner| owner.mode == ReplicationMode::ActivePassive);
    let writes = |region: RegionId| primary.is_none_or(|primary| primary.owner == region);
    // A former primary may still have unshipped writes, so the outgoing lag always counts.
    let incoming_ms = if writes(record.peer) { link.rpo_ms } else { 0 };
    let throttles =
        limit.throttle && writes(view.region) && !record.state().is_expired() && !record.is_bootstrapping(table);
    if let Some(warning) = warning(limit, &link.peer, link.lag_ms, incoming_ms, throttles) {
        link.rpo_exceeded = true;
        link.warn(&warning);
    }
}

fn warning(limit: MaxRpo, peer: &str, outgoing_ms: u64, incoming_ms: u64, throttles: bool) -> Option<String> {
    let exceeded = format!("max-rpo of {} s is exceeded", limit.ms as f64 / 1e3);
    if outgoing_ms > limit.ms {
        let effect = if throttles { ", so writes are rejected" } else { "" };
        let seconds = outgoing_ms.div_ceil(1_000);
        return Some(format!(
            "{exceeded}{effect}: {peer} lacks up to {seconds} s of this region's writes"
        ));
    }
    let seconds = incoming_ms.div_ceil(1_000);
    (incoming_ms > limit.ms + HEARTBEAT_SLACK_MS)
        .then(|| format!("{exceeded}: this region lacks up to {seconds} s of the writes of {peer}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_direction_can_exceed_the_limit() {
        let limit = MaxRpo {
            ms: 30_000,
            throttle: true,
        };
        let warn = |outgoing_ms, incoming_ms, throttles| {
            warning(limit, "west", outgoing_ms, incoming_ms, throttles).unwrap_or_default()
        };
        assert_eq!(warn(30_000, 31_500, true), "");
        assert_eq!(
            warn(30_001, 0, true),
            "max-rpo of 30 s is exceeded, so writes are rejected: west lacks up to 31 s of this region's writes"
        );
        assert!(!warn(30_001, 0, false).contains("rejected"));
        assert!(warn(0, 40_000, true).ends_with("exceeded: this region lacks up to 40 s of the writes of west"));
    }
}
