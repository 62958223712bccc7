//! Polls and records each region's reported replication lag (O7, O14).

use super::{REGISTERS, Shared, TELEMETRY};
use crate::plan::REGIONS;
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::history::{Record, Watermark};
use tidemark_client::{Client, StreamState};

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Timeout of one poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Polls until the task is aborted.
pub(super) async fn poll(shared: Arc<Shared>, client: Client, region: usize) {
    let admin = client.admin();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let call = shared.now();
        let result = tokio::time::timeout(POLL_TIMEOUT, admin.replication_status(None, false)).await;
        let Ok(Ok(links)) = result else { continue };
        let returned = shared.now();
        for link in links {
            let Some(table) = [REGISTERS, TELEMETRY].into_iter().find(|t| *t == link.table) else {
                continue;
            };
            let is_blocked = link.state() == StreamState::Blocked;
            if table == REGISTERS {
                shared.record_lag(link.lag_ms);
            }
            shared.recorder().write(&Record::Watermark(Watermark {
                table: table.to_owned(),
                origin: REGIONS[region].to_owned(),
                peer: link.peer.clone(),
                call,
                returned,
                lag_ms: Some(link.lag_ms),
                blocked_by: is_blocked.then_some(link.cause),
                complete_hlc: None,
            }));
        }
    }
}
