//! Simulated object storage. A put that has been sent takes effect later, whatever becomes of its sender.

use crate::site::region_of;
use crate::time;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_replication::{OpenWitness, WitnessStore};

const LATENCY: Duration = Duration::from_millis(30);

/// How a region reaches the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Healthy,
    Cut,
    /// Puts take this long to arrive.
    Delayed(Duration),
    /// Puts take effect, and fail.
    LosesResponses,
}

struct Store {
    routes: [Route; 2],
    /// Each object's puts, by arrival and number. The first one creates it.
    puts: BTreeMap<String, BTreeMap<(Duration, usize), String>>,
}

/// A static is enough because a process runs one simulation.
static STORE: Mutex<Store> = Mutex::new(Store {
    routes: [Route::Healthy; 2],
    puts: BTreeMap::new(),
});

pub(super) fn set_route(region: usize, route: Route) {
    STORE.lock().routes[region] = route;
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

#[async_trait]
impl WitnessStore for Connection {
    async fn get(&self, name: &str) -> Result<Option<String>, String> {
        self.route().await;
        tokio::time::sleep(2 * LATENCY).await;
        let (store, asked) = (STORE.lock(), time::elapsed() - LATENCY);
        let first = store.puts.get(name).and_then(BTreeMap::first_key_value);
        Ok(first
            .filter(|((arrival, _), _)| *arrival <= asked)
            .map(|(_, content)| content.clone()))
    }

    async fn create(&self, name: &str, content: &str) -> Result<bool, String> {
        let route = self.route().await;
        let delay = match route {
            Route::Delayed(delay) => LATENCY + delay,
            _ => LATENCY,
        };
        let key = {
            let mut store = STORE.lock();
            let puts = store.puts.entry(name.to_owned()).or_default();
            let key = (time::elapsed() + delay, puts.len());
            puts.insert(key, content.to_owned());
            key
        };
        tokio::time::sleep(delay + LATENCY).await;
        if route == Route::LosesResponses {
            return Err("connection reset".to_owned());
        }
        Ok(STORE.lock().puts[name].keys().next() == Some(&key))
    }
}
