//! For consumers of a queue: whether a region and its peers have all writes to a table up to some moment.

use crate::error::Result;
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use crate::table::Table;
use crate::table::peer_wait::REQUEST_WAIT_MAX;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tidemark_proto::v1;
use tidemark_proto::v1::track_writes_request::Action;

/// How far writes have come that one region has.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the peers may not have the writes"]
pub enum Replicated {
    /// Every peer region has them too.
    Confirmed,
    /// A peer may lack them, for this cause.
    Pending(String),
}

/// Covers all writes to a table that one region has acknowledged since [`Table::track_writes`].
///
/// Its calls fail with `ORIGIN_ROLLED_BACK` once the region cannot vouch for those writes, which may be after any
/// restart of a node. Then begin a new tracker, and repeat the writes since the last confirmation or bookmark.
#[derive(Clone, Debug)]
pub struct WriteTracker {
    /// Pinned to the region.
    table: Table,
    /// The tracker's token from the latest response.
    token: Arc<Mutex<String>>,
}

impl WriteTracker {
    /// Waits up to `timeout` (at most 20 s) until every peer has the writes that completed before this call.
    pub async fn confirm(&self, timeout: Duration) -> Result<Replicated> {
        self.send(Action::ConfirmTracker, timeout).await.map(replicated)
    }

    /// Returns a bookmark for the writes that completed before this call: at most 128 ASCII characters to store with
    /// the position in the queue. It changes the region's catalog, so leave seconds between two calls.
    pub async fn bookmark(&self) -> Result<String> {
        Ok(self.send(Action::SaveTracker, Duration::ZERO).await?.bookmark)
    }

    async fn send(&self, action: fn(String) -> Action, timeout: Duration) -> Result<v1::TrackWritesResponse> {
        let action = action(self.token.lock().clone());
        let response = self.table.send_tracking(Some(action), timeout).await?;
        self.token.lock().clone_from(&response.tracker);
        Ok(response)
    }
}

impl Table {
    /// Begins to track the writes that `region` takes. The table needs no live link.
    pub async fn track_writes(&self, region: &str) -> Result<WriteTracker> {
        let table = self.in_region(region)?;
        let response = table.send_tracking(None, Duration::ZERO).await?;
        let token = Arc::new(Mutex::new(response.tracker));
        Ok(WriteTracker { table, token })
    }

    /// Checks that `region` still has the writes of a [bookmark](WriteTracker::bookmark), and waits up to `timeout` (at
    /// most 20 s) for its peers. A tracker of that region that began before this call then covers those writes too.
    ///
    /// # Errors
    ///
    /// `ORIGIN_ROLLED_BACK` if the region may have lost one of them. A bookmark outlasts restarts, changes of the
    /// schema, and a resync that this region runs for its peer.
    pub async fn confirm_bookmark(&self, region: &str, bookmark: &str, timeout: Duration) -> Result<Replicated> {
        let action = Action::ConfirmBookmark(bookmark.to_owned());
        let table = self.in_region(region)?;
        table.send_tracking(Some(action), timeout).await.map(replicated)
    }

    async fn send_tracking(&self, action: Option<Action>, wait: Duration) -> Result<v1::TrackWritesResponse> {
        let wait = wait.min(REQUEST_WAIT_MAX);
        let request = &v1::TrackWritesRequest {
            table: self.name.to_string(),
            action,
            timeout_ms: wait.as_millis() as u32,
        };
        let attempt = |target: Target| async move {
            let response = target.data().track_writes(target.request(request.clone())).await?;
            Ok(response.into_inner())
        };
        // A second bookmark does no harm, so every action can be repeated like a read.
        let usual = self.call(None, Idempotency::ReadOnly);
        let call = Call {
            timeout: usual.timeout + wait,
            deadline: usual.deadline + wait,
            ..usual
        };
        self.shared.call(call, attempt).await
    }
}

fn replicated(response: v1::TrackWritesResponse) -> Replicated {
    if response.confirmed {
        Replicated::Confirmed
    } else {
        Replicated::Pending(response.cause)
    }
}
