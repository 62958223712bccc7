//! [`Watchdog`]: the cancellation and the time limit of a connection's current request.

use crate::error::{Error, Result, code};
use crate::limits::CANCEL_GRACE;
use futures::FutureExt;
use parking_lot::Mutex;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// A backend has one connection.
pub static WATCHDOG: Watchdog = Watchdog(Mutex::new(None));

pub struct Watchdog(Mutex<Option<Request>>);

#[derive(Clone)]
struct Request {
    cancel: CancellationToken,
    limit: Duration,
    /// When it times out, or was cancelled.
    ends_at: Instant,
}

impl Watchdog {
    /// Runs a request until it is cancelled or times out.
    pub async fn guard(&self, limit: Duration, work: impl Future<Output = Result<()>>) -> Result<()> {
        let (cancel, ends_at) = (CancellationToken::new(), Instant::now() + limit);
        *self.0.lock() = Some(Request { cancel, limit, ends_at });
        let result = AssertUnwindSafe(self.interruptible(work)).catch_unwind().await;
        *self.0.lock() = None;
        result.unwrap_or_else(|_| {
            Err(Error::new(code::INTERNAL_ERROR, "the statement failed internally").hint("see the gateway's log"))
        })
    }

    /// Runs `work` until it ends, or until the request is cancelled or times out. Use this method for a part of the
    /// request that blocks its thread.
    pub async fn interruptible<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let request = self.0.lock().clone();
        let Some(request) = request else { return work.await };
        let timeout = tokio::time::sleep_until(request.ends_at.into());
        tokio::select! {
            biased;
            _ = request.cancel.run_until_cancelled(timeout) => Err(request.error()),
            ended = work => ended,
        }
    }

    /// Fails if the request's time is up. Call this method in work that may go on for long without yielding.
    pub fn check(&self) -> Result<()> {
        match &*self.0.lock() {
            Some(request) if Instant::now() >= request.ends_at => Err(request.error()),
            _ => Ok(()),
        }
    }

    /// The time limit of the current request.
    pub fn limit(&self) -> Option<Duration> {
        self.0.lock().as_ref().map(|request| request.limit)
    }

    pub fn cancel(&self) {
        if let Some(request) = &mut *self.0.lock() {
            request.cancel.cancel();
            request.ends_at = request.ends_at.min(Instant::now());
        }
    }

    /// Whether only the end of the process can stop the request.
    pub fn is_overdue(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|request| Instant::now() > request.ends_at + CANCEL_GRACE)
    }
}

impl Request {
    fn error(&self) -> Error {
        if self.cancel.is_cancelled() {
            return Error::new(code::QUERY_CANCELED, "the statement was cancelled");
        }
        let error = Error::new(
            code::QUERY_CANCELED,
            format!("the statement timed out after {:?}", self.limit),
        );
        error.hint("select fewer rows or a shorter time, or raise statement_timeout and --query-timeout")
    }
}
