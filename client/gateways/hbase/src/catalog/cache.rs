//! A cache of tables that keeps serving while Tidemark does not answer.
//!
//! Loads run in their own tasks, and requests share them. Steady traffic never waits for one.

use crate::exception::{Class, Exception, Result};
use crate::limits::{CACHED_TABLES_MAX, TABLE_LOAD_INTERVAL_MIN, TABLE_LOAD_PATIENCE, TABLE_REFRESH_INTERVAL};
use crate::names::TableName;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// How up to date a table must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    /// Loaded within the last seconds, unless Tidemark does not answer.
    Recent,
    /// Loaded after the call, unless Tidemark does not answer.
    Current,
    /// Loaded after the call.
    Exact,
}

/// The cache. It is generic so that tests need no cluster.
pub(super) struct Cache<T> {
    slots: RwLock<HashMap<TableName, Arc<Mutex<Slot<T>>>>>,
}

struct Slot<T> {
    /// The cached value, with the time at which its load began.
    cached: Option<(Instant, Arc<T>)>,
    used_at: Instant,
    latest: Option<Load<T>>,
}

struct Load<T> {
    begins: Instant,
    /// Inherited from an unanswered earlier load, so that an outage delays requests only once.
    patience_ends: Instant,
    /// Nobody has kept the cached table fresh, so it may be of any age.
    follows_idle: bool,
    result: watch::Receiver<Option<Result<Arc<T>>>>,
}

impl<T: Send + Sync + 'static> Cache<T> {
    pub(super) fn new() -> Cache<T> {
        Cache {
            slots: RwLock::default(),
        }
    }

    /// Returns the table. If it must be loaded, `load` is given the cached one.
    pub(super) async fn get<F>(
        &self,
        name: &TableName,
        freshness: Freshness,
        load: impl FnOnce(Option<Arc<T>>) -> F,
    ) -> Result<Arc<T>>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (shared, now) = (self.slot(name), Instant::now());
        let (mut result, patience_ends, fallback) = {
            let mut slot = shared.lock();
            let was_idle = now >= std::mem::replace(&mut slot.used_at, now) + TABLE_REFRESH_INTERVAL;
            if let Some((at, table)) = &slot.cached
                && freshness == Freshness::Recent
                && now < *at + TABLE_REFRESH_INTERVAL
            {
                return Ok(table.clone());
            }
            let cached = slot.cached.as_ref().map(|(_, table)| table.clone());
            let latest = match slot.latest.take() {
                Some(latest) if latest.serves(freshness, cached.is_some(), now) => latest,
                earlier => Load::start(&shared, earlier, was_idle, load(cached.clone())),
            };
            let latest = slot.latest.insert(latest);
            if let Some(table) = &cached
                && freshness == Freshness::Recent
                && !latest.follows_idle
            {
                return Ok(table.clone());
            }
            let fallback = cached.filter(|_| freshness != Freshness::Exact);
            (latest.result.clone(), latest.patience_ends, fallback)
        };
        let loaded = async {
            let result = result.wait_for(Option::is_some).await.ok();
            let result = result.and_then(|result| result.clone());
            result.unwrap_or_else(|| Err(Exception::new(Class::Io, "the gateway is shutting down")))
        };
        let Some(fallback) = fallback else {
            return loaded.await;
        };
        match tokio::time::timeout_at(patience_ends, loaded).await {
            Ok(result) if is_answer(&result) => result,
            _ => Ok(fallback),
        }
    }

    /// Records a change that this gateway has made. Loads that are under way keep the old slot, so they cannot undo it.
    pub(super) fn set(&self, name: &TableName, table: Option<T>) {
        self.slots.write().remove(name);
        self.slot(name).lock().cached = table.map(|table| (Instant::now(), Arc::new(table)));
    }

    fn slot(&self, name: &TableName) -> Arc<Mutex<Slot<T>>> {
        if let Some(slot) = self.slots.read().get(name) {
            return slot.clone();
        }
        let mut slots = self.slots.write();
        if slots.len() >= CACHED_TABLES_MAX {
            slots.clear();
        }
        let slot = Slot {
            cached: None,
            used_at: Instant::now(),
            latest: None,
        };
        let slot = Arc::new(Mutex::new(slot));
        slots.entry(name.clone()).or_insert(slot).clone()
    }
}

impl<T: Send + Sync + 'static> Load<T> {
    fn start(
        slot: &Arc<Mutex<Slot<T>>>,
        earlier: Option<Load<T>>,
        follows_idle: bool,
        load: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Load<T> {
        let (slot, now) = (slot.clone(), Instant::now());
        let begins = (earlier.as_ref()).map_or(now, |earlier| now.max(earlier.begins + TABLE_LOAD_INTERVAL_MIN));
        let (sender, result) = watch::channel(None);
        tokio::spawn(async move {
            if begins > now {
                tokio::time::sleep_until(begins).await;
            }
            let result = load.await.map(Arc::new);
            let mut slot = slot.lock();
            if is_answer(&result) && slot.cached.as_ref().is_none_or(|(at, _)| *at <= begins) {
                slot.cached = result.clone().ok().map(|table| (begins, table));
            }
            sender.send_replace(Some(result));
        });
        let unanswered = earlier.filter(Load::is_running);
        Load {
            begins,
            patience_ends: (unanswered.as_ref()).map_or(begins + TABLE_LOAD_PATIENCE, |load| load.patience_ends),
            follows_idle: follows_idle || unanswered.is_some_and(|load| load.follows_idle),
            result,
        }
    }

    fn is_running(&self) -> bool {
        self.result.borrow().is_none()
    }

    /// Whether a request needs no load of its own.
    fn serves(&self, freshness: Freshness, is_cached: bool, now: Instant) -> bool {
        let may_be_earlier = match freshness {
            Freshness::Recent => is_cached,
            Freshness::Current => is_cached && now >= self.patience_ends,
            Freshness::Exact => false,
        };
        self.is_running() && (self.begins > now || may_be_earlier)
    }
}

/// Whether the result tells something about the table, as opposed to Tidemark's health.
fn is_answer<T>(result: &Result<T>) -> bool {
    let error = result.as_ref().err();
    let answers = [Class::TableNotFound, Class::AccessDenied, Class::NotServingRegion];
    error.is_none_or(|error| answers.contains(&error.class))
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
