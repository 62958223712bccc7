//! Status never overstates (INV-43): under clock skew, after a restart, and just after a write.

use crate::support::{east_and_west, until_equal};
use std::time::Duration;
use tidemark_replication::StreamState;
use tidemark_runtime::Clock;

#[tokio::test(start_paused = true)]
async fn lag_and_watermarks_are_true_while_the_hlc_leads_the_clock() {
    let (_wires, east, west) = east_and_west(41).await;
    east.create_table("t", &["m"], &[]).await;
    east.replicator.enable("t", "west").await.unwrap();
    west.table_ready("t").await;
    west.skew(Duration::from_secs(9));
    west.put("t", "a", "m", "advances east's HLC").await;
    until_equal("t", &[&east, &west]).await;
    east.put("t", "b", "m", "1").await;
    let since = east.clock.now_micros();
    let acknowledged = east
        .until_status("t", "acknowledged", |link| link.acknowledged_through_micros > since)
        .await;
    assert!(acknowledged.acknowledged_through_micros <= east.clock.now_micros());
    let applied = west
        .until_status("t", "complete", |link| link.complete_through_micros > since)
        .await;
    assert!(applied.applied_through_micros <= east.clock.now_micros());

    east.replicator.pause("t", "west").await.unwrap();
    east.until_status("t", "paused", |link| {
        link.streams[0].state() == StreamState::Paused && link.lag_ms == 0
    })
    .await;
    east.put("t", "c", "m", "2").await;
    let written = east.clock.monotonic();
    assert!(
        east.replicator.node_report().streams[0].lag_ms > 0,
        "the write is outstanding"
    );
    east.until_status("t", "the lag grows", |link| link.lag_ms > 700).await;
    // The new stream can date the write only from the feed.

    east.restart_tablets().await;
    east.until_status("t", "dated", |link| link.lag_exact).await;
    let age = east.clock.monotonic() - written;
    let lag_ms = east.status("t").await.lag_ms;
    assert!(u128::from(lag_ms) >= age.as_millis(), "{lag_ms} ms, {age:?}");
    east.stop().await;
    west.stop().await;
}
