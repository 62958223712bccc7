//! Polls each region's replication status during the run and records its lag and watermarks (O7, O14).

use crate::control::{Control, Stage};
use crate::site::REGIONS;
use crate::time;
use crate::workload::{SHARED, clients, connect};
use std::time::Duration;
use tidemark_checkers::history::{Record, Watermark};
use tidemark_client::StreamState;

/// Polling interval.
const EVERY: Duration = Duration::from_millis(400);
/// Timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// By this time after the workload starts, clients have written something, whatever the clock skew.
const WRITTEN_AFTER_MICROS: i64 = 500_000;

/// Polls one region until the run ends.
pub async fn listen(region: usize, control: Control) -> turmoil::Result {
    control.reached(Stage::Begin).await;
    let written_micros = time::wall_micros() + WRITTEN_AFTER_MICROS;
    let who = clients(region);
    let mut client = None;
    while control.stage() < Stage::End {
        tokio::time::sleep(EVERY).await;
        let Some(asked) = &client else {
            client = connect(&who, region, Duration::from_secs(2)).await.ok();
            continue;
        };
        let call = time::nanos();
        let response = tokio::time::timeout(STATUS_TIMEOUT, asked.admin().replication_status(None, false)).await;
        // An epilogue follows the end, and is not part of the history.
        let (Ok(Ok(links)), true) = (response, control.stage() < Stage::End) else {
            continue;
        };
        let returned = time::nanos();
        for link in links.into_iter().filter(|link| link.table == SHARED) {
            if link.complete_through_micros >= written_micros {
                control.note_promise();
            }
            let is_blocked = link.state() == StreamState::Blocked;
            let outgoing = Watermark {
                table: link.table,
                origin: REGIONS[region].to_owned(),
                peer: link.peer,
                call,
                returned,
                lag_ms: Some(link.lag_ms),
                blocked_by: is_blocked.then_some(link.cause),
                complete_hlc: None,
            };
            if let Ok(complete_ms @ 1..) = u64::try_from(link.complete_through_micros / 1_000) {
                // The incoming direction: this region's complete watermark for its peer, truncated to milliseconds.
                control.recorder.write(&Record::Watermark(Watermark {
                    origin: outgoing.peer.clone(),
                    peer: outgoing.origin.clone(),
                    lag_ms: None,
                    blocked_by: None,
                    complete_hlc: Some(complete_ms << 16),
                    ..outgoing.clone()
                }));
            }
            control.recorder.write(&Record::Watermark(outgoing));
        }
    }
    Ok(())
}
