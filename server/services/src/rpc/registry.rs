//! The requests that are running on this node, for an operator to list and cancel.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidemark_base::limits::NAME_BYTES_MAX;
use tidemark_runtime::SharedClock;
use tokio::sync::Notify;

/// One registered request.
pub(crate) struct Running {
    pub(crate) method: &'static str,
    pub(crate) principal: String,
    pub(crate) address: Option<SocketAddr>,
    /// Monotonic time.
    pub(crate) started_at: Duration,
    /// The first table that it has named.
    pub(crate) table: OnceLock<String>,
    pub(super) cancelled: Notify,
}

impl Running {
    pub(crate) fn note_table(&self, table: &str) {
        if table.len() <= NAME_BYTES_MAX {
            self.table.get_or_init(|| table.escape_debug().to_string());
        }
    }
}

/// The running requests of a node, by number. The budget of its connections bounds them.
#[derive(Default)]
pub(crate) struct Registry(Mutex<(u64, BTreeMap<u64, Arc<Running>>)>);

impl Registry {
    /// The oldest requests, and the number of all.
    pub(crate) fn oldest(&self, count: usize) -> (Vec<(u64, Arc<Running>)>, usize) {
        let requests = &self.0.lock().1;
        let oldest = requests.iter().take(count).map(|(number, one)| (*number, one.clone()));
        (oldest.collect(), requests.len())
    }

    /// Returns false if no such request is running.
    pub(crate) fn cancel(&self, number: u64) -> bool {
        let requests = &self.0.lock().1;
        requests.get(&number).map(|one| one.cancelled.notify_one()).is_some()
    }

    /// A number is a time, so that it does not name another request after a restart.
    pub(super) fn add(self: &Arc<Self>, running: Arc<Running>, clock: &SharedClock) -> Registration {
        let (last, requests) = &mut *self.0.lock();
        *last = (*last + 1).max(clock.now_micros().unsigned_abs());
        requests.insert(*last, running);
        Registration(self.clone(), *last)
    }
}

/// Removes its request from the registry when dropped.
pub(super) struct Registration(Arc<Registry>, u64);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.0.lock().1.remove(&self.1);
    }
}
