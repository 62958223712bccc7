//! Tests of the cache, with a paused clock.

use super::*;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::advance;

const LATENCY: Duration = Duration::from_millis(5);

/// What Tidemark does with a load.
#[derive(Clone, Copy)]
enum Answer {
    Version(u32),
    Error(Class),
    Silence,
}

struct Fixture {
    cache: Cache<u32>,
    loads: AtomicU32,
}

impl Fixture {
    /// A cache that holds version 1.
    fn new() -> Fixture {
        let (cache, loads) = (Cache::new(), AtomicU32::new(0));
        cache.set(&TableName::meta(), Some(1));
        Fixture { cache, loads }
    }

    /// The result, and whether the request waited for as long as it may.
    async fn get(&self, freshness: Freshness, answer: Answer) -> (std::result::Result<u32, Class>, bool) {
        let load = |_| {
            self.loads.fetch_add(1, Ordering::Relaxed);
            async move {
                tokio::time::sleep(LATENCY).await;
                match answer {
                    Answer::Version(version) => Ok(version),
                    Answer::Error(class) => Err(Exception::new(class, "")),
                    Answer::Silence => std::future::pending().await,
                }
            }
        };
        let started = Instant::now();
        let result = self.cache.get(&TableName::meta(), freshness, load).await;
        let result = result.map(|version| *version).map_err(|error| error.class);
        (result, started.elapsed() >= TABLE_LOAD_PATIENCE)
    }
}

#[tokio::test(start_paused = true)]
async fn steady_traffic_never_waits_during_an_outage() {
    let fixture = Fixture::new();
    for _ in 0..20 {
        advance(TABLE_REFRESH_INTERVAL / 2).await;
        let started = Instant::now();
        assert_eq!(fixture.get(Freshness::Recent, Answer::Silence).await.0, Ok(1));
        assert_eq!(started, Instant::now());
    }
    assert_eq!(fixture.get(Freshness::Current, Answer::Silence).await, (Ok(1), false));
    assert_eq!(fixture.loads.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn the_first_request_after_a_pause_waits_once() {
    let fixture = Fixture::new();
    advance(TABLE_REFRESH_INTERVAL * 60).await;
    assert_eq!(fixture.get(Freshness::Recent, Answer::Version(2)).await, (Ok(2), false));
    advance(TABLE_REFRESH_INTERVAL * 60).await;
    assert_eq!(fixture.get(Freshness::Recent, Answer::Silence).await, (Ok(2), true));
    assert_eq!(fixture.get(Freshness::Recent, Answer::Silence).await, (Ok(2), false));
}

#[tokio::test(start_paused = true)]
async fn only_an_answer_replaces_the_cached_table() {
    let fixture = Fixture::new();
    let (down, gone) = (Answer::Error(Class::Io), Answer::Error(Class::TableNotFound));
    assert_eq!(fixture.get(Freshness::Current, down).await.0, Ok(1));
    assert_eq!(fixture.get(Freshness::Exact, down).await.0, Err(Class::Io));
    assert_eq!(fixture.get(Freshness::Current, gone).await.0, Err(Class::TableNotFound));
    assert_eq!(fixture.get(Freshness::Recent, down).await.0, Err(Class::Io));
    assert_eq!(fixture.get(Freshness::Recent, Answer::Version(2)).await.0, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn concurrent_reloads_share_a_load_that_begins_after_them() {
    let fixture = Fixture::new();
    let reloads = (2..100).map(|version| fixture.get(Freshness::Exact, Answer::Version(version)));
    let results = futures::future::join_all(reloads).await;
    assert!(results[1..].iter().all(|(result, _)| *result == Ok(3)));
    assert_eq!(fixture.loads.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_load_cannot_undo_a_later_change() {
    let fixture = Fixture::new();
    let drop_table = async { fixture.cache.set(&TableName::meta(), None) };
    let _ = futures::future::join(fixture.get(Freshness::Exact, Answer::Version(2)), drop_table).await;
    assert_eq!(fixture.get(Freshness::Recent, Answer::Version(3)).await.0, Ok(3));
}
