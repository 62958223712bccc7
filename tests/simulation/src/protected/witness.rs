//! Simulated object storage. A put that has been sent takes effect later, whatever becomes of its sender.
//!
//! An object's version is its content, as with the ETag of S3, so an earlier version can return.

use crate::site::region_of;
use crate::time;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidemark_catalog::{SharedRecord, WitnessRecord};
use tidemark_replication::{OpenWitness, WitnessObject, WitnessStore};

/// The one-way latency of a healthy route.
pub(crate) const LATENCY: Duration = Duration::from_millis(30);

/// How a region reaches the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Healthy,
    Cut,
    /// Puts take this long to arrive.
    Delayed(Duration),
    /// Responses take this long to return, so a read shows an old state.
    Slow(Duration),
    /// Puts take effect, and fail.
    LosesResponses,
}

struct Put {
    name: String,
    content: String,
    version: Option<String>,
    is_stored: Arc<AtomicBool>,
}

struct Store {
    routes: [Route; 2],
    objects: BTreeMap<String, String>,
    /// The puts on their way, by arrival and number.
    puts: BTreeMap<(Duration, u64), Put>,
    puts_sent: u64,
    /// The object of the only table.
    record: Option<WitnessRecord>,
}

/// A static is enough because a process runs one simulation.
static STORE: Mutex<Store> = Mutex::new(Store {
    routes: [Route::Healthy; 2],
    objects: BTreeMap::new(),
    puts: BTreeMap::new(),
    puts_sent: 0,
    record: None,
});

/// Calls `access` after the puts that have arrived.
fn with_store<T>(access: impl FnOnce(&mut Store) -> T) -> T {
    let now = time::elapsed();
    let mut store = STORE.lock();
    let later = store.puts.split_off(&(now, u64::MAX));
    for put in std::mem::replace(&mut store.puts, later).into_values() {
        if store.objects.get(&put.name) != put.version.as_ref() {
            continue;
        }
        if put.name.ends_with("/owner") {
            let record = WitnessRecord::from_json(put.content.as_bytes());
            store.record = Some(record.expect("nodes write only valid records"));
        }
        put.is_stored.store(true, Ordering::Relaxed);
        store.objects.insert(put.name, put.content);
    }
    access(&mut store)
}

pub(crate) fn set_route(region: usize, route: Route) {
    STORE.lock().routes[region] = route;
}

/// The table's record as it is now.
pub(crate) fn record() -> Option<WitnessRecord> {
    with_store(|store| store.record.clone())
}

/// The store as `host` reaches it, at any URL.
pub(crate) fn open(host: &str) -> OpenWitness {
    let region = region_of(host);
    Arc::new(move |_| Ok(Arc::new(Connection(region))))
}

struct Connection(usize);

impl Connection {
    async fn route(&self) -> Route {
        let route = STORE.lock().routes[self.0];
        if route == Route::Cut {
            std::future::pending::<()>().await;
        }
        route
    }
}

fn response_time(route: Route) -> Duration {
    match route {
        Route::Slow(delay) => LATENCY + delay,
        _ => LATENCY,
    }
}

#[async_trait]
impl WitnessStore for Connection {
    async fn get(&self, name: &str) -> Result<Option<WitnessObject>, String> {
        let route = self.route().await;
        tokio::time::sleep(LATENCY).await;
        let content = with_store(|store| store.objects.get(name).cloned());
        tokio::time::sleep(response_time(route)).await;
        Ok(content.map(|content| WitnessObject {
            version: content.clone(),
            content,
        }))
    }

    async fn put(&self, name: &str, content: &str, version: Option<&str>) -> Result<bool, String> {
        let route = self.route().await;
        let delay = match route {
            Route::Delayed(delay) => LATENCY + delay,
            _ => LATENCY,
        };
        let (arrival, is_stored) = (time::elapsed() + delay, Arc::new(AtomicBool::new(false)));
        let put = Put {
            name: name.to_owned(),
            content: content.to_owned(),
            version: version.map(str::to_owned),
            is_stored: is_stored.clone(),
        };
        with_store(|store| {
            store.puts_sent += 1;
            store.puts.insert((arrival, store.puts_sent), put);
        });
        tokio::time::sleep(delay + response_time(route)).await;
        if route == Route::LosesResponses {
            return Err("connection reset".to_owned());
        }
        Ok(with_store(|_| is_stored.load(Ordering::Relaxed)))
    }
}
