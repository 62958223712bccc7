//! Waits for the buckets of a former owner. It may have readings in them that were deleted since (INV-138).

use crate::job::Job;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLLS_MAX: usize = 12;
/// The links of a lost region never end at quite the same time.
const LOST_LAG_MICROS_MIN: i64 = 60_000_000;

/// The time up to which this region has each peer's writes to a table, keyed by peer.
pub(crate) type Watermarks = BTreeMap<String, i64>;

/// Fails while a peer's deletes in the source may have arrived without the buckets that preceded them.
pub(crate) async fn wait_for_buckets(job: &Job) -> Result<()> {
    let (name, source) = (&job.assignment.table, &job.rollup().source);
    let wanted = job.watermarks(source).await?;
    let mut arrived = Watermarks::new();
    for _ in 0..POLLS_MAX {
        arrived = job.watermarks(name).await?;
        // No bucket is older than the definition.
        for micros in arrived.values_mut() {
            *micros = job.assignment.defined_at.max(*micros);
        }
        if arrived.iter().all(|(peer, micros)| Some(micros) >= wanted.get(peer)) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let latest = job.watermarks(source).await?;
    let Some(peer) = awaited_peer(&arrived, &wanted, &latest, job.rollup().window_micros) else {
        return Ok(());
    };
    let message = format!("the buckets that region {peer} has computed have not all arrived");
    let action = format!(
        "tidemark replication status {name}; to give them up, and compute them from the readings that are left: \
         tidemark replication disable {name} --peer {peer} --local-only"
    );
    Err(Error::new(ErrorKind::Unavailable, Reason::Superseded, message).action(action))
}

/// `arrived` is of the rollup. `wanted` is of the source before that, and `latest` after it.
///
/// A peer that still sends is awaited. A silent one is awaited only if the rollup's link had stopped a window before
/// the source's: until then, deletes are meant to change the buckets anyway.
fn awaited_peer<'a>(arrived: &'a Watermarks, wanted: &Watermarks, latest: &Watermarks, window: i64) -> Option<&'a str> {
    let is_awaited = |(peer, arrived): &(&String, &i64)| {
        let is_silent = latest.get(*peer) == wanted.get(*peer);
        let lag_max = if is_silent { window.max(LOST_LAG_MICROS_MIN) } else { 0 };
        wanted.get(*peer).is_some_and(|wanted| wanted - **arrived > lag_max)
    };
    arrived.iter().find(is_awaited).map(|(peer, _)| peer.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_peer_is_awaited_only_if_its_buckets_lag_by_more_than_the_window() {
        let is_awaited = |seconds: [i64; 3]| {
            let [arrived, wanted, latest] = seconds.map(|it| Watermarks::from([("east".to_owned(), it * 1_000_000)]));
            awaited_peer(&arrived, &wanted, &latest, 100_000_000).is_some()
        };
        assert!(!is_awaited([500, 500, 506]));
        assert!(is_awaited([499, 500, 506]));
        assert!(!is_awaited([400, 500, 500]));
        assert!(is_awaited([399, 500, 500]));
    }
}
