//! Keeps calls that wait for a lost Tidemark region from taking the places of those that could be served.
//!
//! Counters wait for their table's home region while its puts go on, and an unreplicated table waits while others fail
//! over. So each table and kind of call has its own share of the places, and the calls beyond it are sent back.

use crate::catalog::Target;
use crate::exception::{Class, Exception, Result};
use crate::limits::{BULKHEAD_CALLS_MAX, BULKHEAD_REFUSAL, BULKHEAD_WAIT};
use crate::names::TableName;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// Calls of one kind wait for the same things. A batch has the greatest kind of its actions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum CallKind {
    Get,
    Scan,
    Write,
    ConditionalWrite,
}

#[derive(Default)]
pub(crate) struct Bulkheads(Mutex<HashMap<(TableName, CallKind), Bulkhead>>);

#[derive(Clone)]
struct Bulkhead {
    places: Arc<Semaphore>,
    /// When a call last waited in vain. Waiting takes a place of the connection too, so the next ones do not wait.
    stuck_at: Option<Instant>,
}

impl Bulkheads {
    /// Takes a place for a call to `target`, like [`Bulkheads::enter`]. A call to `hbase:meta` needs no place.
    pub(crate) async fn enter_for(&self, target: &Target, kind: CallKind) -> Result<Option<OwnedSemaphorePermit>> {
        match target {
            Target::Meta => Ok(None),
            Target::Region(region) => self.enter(&region.table.name, kind).await.map(Some),
        }
    }

    /// A place for one call, or an exception that the client retries.
    pub(crate) async fn enter(&self, table: &TableName, kind: CallKind) -> Result<OwnedSemaphorePermit> {
        let key = (table.clone(), kind);
        let Bulkhead { places, stuck_at } = self.bulkhead(&key);
        if let Ok(place) = places.clone().try_acquire_owned() {
            return Ok(place);
        }
        if stuck_at.is_none_or(|at| at.elapsed() > BULKHEAD_REFUSAL) {
            if let Ok(Ok(place)) = timeout(BULKHEAD_WAIT, places.acquire_owned()).await {
                return Ok(place);
            }
            let now = Some(Instant::now());
            self.0.lock().entry(key).and_modify(|bulkhead| bulkhead.stuck_at = now);
        }
        let message = format!("{BULKHEAD_CALLS_MAX} such calls to {table} wait for Tidemark; see `tidemark dr status`");
        Err(Exception::new(Class::RegionTooBusy, message))
    }

    fn bulkhead(&self, key: &(TableName, CallKind)) -> Bulkhead {
        let mut all = self.0.lock();
        if !all.contains_key(key) {
            all.retain(|_, bulkhead| Arc::strong_count(&bulkhead.places) > 1);
            let (places, stuck_at) = (Arc::new(Semaphore::new(BULKHEAD_CALLS_MAX)), None);
            all.insert(key.clone(), Bulkhead { places, stuck_at });
        }
        all[key].clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stuck_calls_hold_up_only_their_own_kind_and_only_once() {
        let (bulkheads, began, mut stuck) = (Bulkheads::default(), Instant::now(), Vec::new());
        let enter = async |table: &str, kind| bulkheads.enter(&table.parse().unwrap(), kind).await;
        for _ in 0..BULKHEAD_CALLS_MAX {
            stuck.push(enter("t", CallKind::Write).await.unwrap());
        }
        assert!(enter("t", CallKind::Get).await.is_ok() && enter("u", CallKind::Write).await.is_ok());
        assert!(enter("t", CallKind::Write).await.is_err() && enter("t", CallKind::Write).await.is_err());
        assert_eq!(began.elapsed(), BULKHEAD_WAIT);
        stuck.pop();
        assert!(enter("t", CallKind::Write).await.is_ok());
    }
}
