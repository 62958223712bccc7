//! Updates the catalog view before a denial, so that a token or grant works on every node once it has been created.
//!
//! Anyone can cause a denial, and an update may append to the catalog's log. Updates are therefore spaced out, and one
//! serves all requests that arrived before it began.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Sleep;

/// Minimum time between the starts of two updates.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long an update may take, without the delay between the nodes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);
/// Requests that may wait for an update.
const WAITERS_MAX: usize = 1_024;

pub(crate) struct Refresher {
    /// The number of updates that have begun.
    begun: AtomicU64,
    state: Mutex<State>,
    waiters: Semaphore,
}

#[derive(Default)]
struct State {
    /// Ends when the next update may begin.
    pause: Option<Pin<Box<Sleep>>>,
    /// The number of the last update that finished, and whether it succeeded.
    finished: (u64, bool),
}

impl Refresher {
    pub(crate) fn new() -> Refresher {
        Refresher {
            begun: AtomicU64::new(0),
            state: Mutex::default(),
            waiters: Semaphore::new(WAITERS_MAX),
        }
    }

    /// Returns after an update that began after this call. `barrier` is awaited only if this call runs the update.
    /// Every error is retryable.
    pub(crate) async fn refresh(&self, timeout: Duration, barrier: impl Future<Output = Result<()>>) -> Result<()> {
        let Ok(_waiting) = self.waiters.try_acquire() else {
            let message = "too many requests with unknown credentials or missing grants are being checked";
            return Err(Error::new(ErrorKind::Busy, Reason::NodeBusy, message).retry_after(INTERVAL));
        };
        let before = self.begun.load(Ordering::SeqCst);
        let mut state = self.state.lock().await;
        if state.finished.0 <= before {
            if let Some(pause) = &mut state.pause {
                pause.await;
            }
            state.pause = Some(Box::pin(tokio::time::sleep(INTERVAL)));
            let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
            state.finished = (
                number,
                matches!(tokio::time::timeout(timeout, barrier).await, Ok(Ok(()))),
            );
        }
        if state.finished.1 {
            return Ok(());
        }
        let message = "this node knows of no token or grant that allows the request, and cannot check for new ones \
            because the catalog is unavailable";
        Err(Error::unavailable(Reason::NoQuorum, message, INTERVAL)
            .object("catalog")
            .action("retry; if the error persists, a majority of the catalog's nodes is down: tidemark cluster status"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::task::JoinSet;

    /// Starts `count` refreshes at once, and returns their results and the number of barriers that ran.
    async fn flood(count: usize, barrier_time: Duration) -> (Vec<Result<()>>, u64) {
        let (refresher, mut tasks) = (Arc::new(Refresher::new()), JoinSet::new());
        for _ in 0..count {
            let refresher = refresher.clone();
            let barrier = async move {
                tokio::time::sleep(barrier_time).await;
                Ok(())
            };
            tasks.spawn(async move { refresher.refresh(TIMEOUT, barrier).await });
        }
        (tasks.join_all().await, refresher.begun.load(Ordering::SeqCst))
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_arrive_during_an_update_share_the_next_one() {
        let interval = tokio::time::sleep(INTERVAL);
        let (results, barriers) = flood(500, Duration::from_millis(5)).await;
        assert!(results.iter().all(Result::is_ok));
        assert_eq!(barriers, 2);
        assert!(tokio::time::sleep(Duration::ZERO).deadline() >= interval.deadline());
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_and_their_wait_are_bounded_and_the_errors_are_retryable() {
        let (results, barriers) = flood(WAITERS_MAX + 7, Duration::from_secs(3_600)).await;
        let errors: Vec<Error> = results.into_iter().map(Result::unwrap_err).collect();
        assert!(errors.iter().all(|error| error.kind().is_retryable()));
        let busy = errors.iter().filter(|error| error.reason() == Reason::NodeBusy);
        assert_eq!((busy.count(), barriers), (7, 2));
    }
}
