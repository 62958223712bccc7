//! A faulty device among the fleet. The other workloads check that the other devices lose nothing.

use super::fleet::METRICS;
use super::{EAST, Rig};
use crate::load::FAMILY;
use anyhow::Result;
use std::time::Duration;
use tidemark_client::{RowMutation, Timestamp};

/// It shares a tablet with two sites.
const ROW: &str = "site-9/hostile";
const WRITTEN: &str = "messages of the hostile device";
/// A hundredth of the time between the reports of a healthy device.
const INTERVAL: Duration = Duration::from_millis(100);

/// Invents a name for each message, sends text as a metric, and often has a wrong clock.
pub(super) async fn write(rig: &Rig<'_>) -> Result<()> {
    let table = rig.table(EAST);
    let mut ticks = tokio::time::interval(INTERVAL);
    for number in 0..u64::MAX {
        ticks.tick().await;
        let timestamp = match number % 10 {
            0 => Timestamp::now() + Duration::from_secs(86_400),
            1 => Timestamp::from_secs(0),
            _ => Timestamp::now(),
        };
        let mut message = RowMutation::new(ROW).put(FAMILY, METRICS[0], timestamp, "n/a");
        message = message.put(FAMILY, format!("error-{number}"), timestamp, true);
        // Its own messages may fail.
        if table.mutate_row(message).await.is_ok() {
            rig.count(WRITTEN, 1);
        }
    }
    Ok(())
}

/// The device must have sent more names than a family has room for.
pub(super) fn require_coverage(rig: &Rig<'_>) {
    rig.require_count(WRITTEN, 1_024);
}
