//! Keeps the work of large requests off the threads that serve everybody else (INV-66).
//!
//! Decoding, validating and partitioning take time in proportion to a request, up to seconds. All of that happens while
//! the request's future is polled. So once a request has turned out large, each poll waits for one of a few turns and
//! runs outside the executor. A request whose caller leaves is dropped between two polls.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use tidemark_runtime::blocking::block_in_place;
use tokio::sync::Semaphore;

/// Where one request runs. Clones refer to the same request. The default never leaves the executor.
#[derive(Clone, Default)]
pub(crate) struct OffThread(Option<Arc<(AtomicBool, Arc<Semaphore>)>>);

impl OffThread {
    /// `turns` limits the polls that run outside the executor at a time.
    pub(crate) fn new(turns: Arc<Semaphore>) -> OffThread {
        OffThread(Some(Arc::new((AtomicBool::new(false), turns))))
    }

    /// Makes all further polls leave the executor. Returns true the first time.
    pub(crate) fn set_large(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|state| !state.0.swap(true, Ordering::Relaxed))
    }

    /// Runs a future of the request.
    pub(crate) async fn run<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let polled = match self.0.as_ref().filter(|state| state.0.load(Ordering::Relaxed)) {
                None => futures::poll!(work.as_mut()),
                Some(state) => {
                    let _turn = state.1.acquire().await;
                    std::future::poll_fn(|cx| Poll::Ready(block_in_place(|| work.as_mut().poll(cx)))).await
                }
            };
            match polled {
                Poll::Ready(output) => return output,
                // The work has registered this task's waker.
                Poll::Pending => futures::pending!(),
            }
        }
    }
}
