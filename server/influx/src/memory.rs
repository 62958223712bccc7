//! A request's part of the listener's memory budget (INV-66).
//!
//! A request reserves its memory step by step, so concurrent ones could each hold a part, and all be refused the rest.
//! To prevent that, one complete request at a time gets the *turn*: it waits for memory, while the other large ones are
//! refused and release theirs.

use crate::response::HttpError;
use http::StatusCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_listener::Request;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A request waits for at most three seconds in all, because Telegraf gives up after five.
const WAITS_MAX: u32 = 300;
const WAIT: Duration = Duration::from_millis(10);
/// A request that has at most this fraction of its limit is not refused for the sake of a waiting one.
const SMALL_DIVISOR: usize = 64;

/// The right to wait for memory.
pub(crate) struct Turn {
    permit: Arc<Semaphore>,
    /// The request that has the turn lacks memory now.
    is_waiting: AtomicBool,
}

impl Turn {
    pub(crate) fn new() -> Arc<Turn> {
        Arc::new(Turn {
            permit: Arc::new(Semaphore::new(1)),
            is_waiting: AtomicBool::new(false),
        })
    }
}

/// What a request has reserved.
pub(crate) struct Memory {
    request: Arc<Request>,
    reserved: usize,
    /// The most that the listener gives to one request, even if it has no others.
    limit: usize,
    /// Alive while the caller waits.
    caller: Weak<()>,
    turn: Arc<Turn>,
    /// Set from the request's first wait until it has all its memory.
    permit: Option<OwnedSemaphorePermit>,
    waits: u32,
}

impl Memory {
    pub(crate) fn new(request: Arc<Request>, limit: usize, caller: &Arc<()>, turn: Arc<Turn>) -> Memory {
        Memory {
            request,
            reserved: 0,
            limit,
            caller: Arc::downgrade(caller),
            turn,
            permit: None,
            waits: 0,
        }
    }

    /// Reserves memory until the request ends. Also fails once the caller has left, which stops the mapping thread.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Result<(), HttpError> {
        if self.try_reserve(bytes)? { Ok(()) } else { Err(busy()) }
    }

    /// Like [`Memory::reserve`], but blocks the thread if the request can get the turn. Only a request whose body has
    /// arrived may do so, or a slow client could keep the turn.
    pub(crate) fn reserve_or_wait(&mut self, bytes: usize) -> Result<(), HttpError> {
        if self.try_reserve(bytes)? {
            return Ok(());
        }
        if self.permit.is_none() {
            self.permit = Some(self.turn.permit.clone().try_acquire_owned().map_err(|_| busy())?);
        }
        self.turn.is_waiting.store(true, Ordering::Relaxed);
        let outcome = self.wait_for(bytes);
        self.turn.is_waiting.store(false, Ordering::Relaxed);
        outcome
    }

    /// Polls, because the listener has no event for released memory.
    fn wait_for(&mut self, bytes: usize) -> Result<(), HttpError> {
        while self.waits < WAITS_MAX {
            self.waits += 1;
            Handle::current().block_on(tokio::time::sleep(WAIT));
            if self.try_reserve(bytes)? {
                return Ok(());
            }
        }
        Err(busy())
    }

    /// Returns false if other requests have the memory.
    fn try_reserve(&mut self, bytes: usize) -> Result<bool, HttpError> {
        if self.caller.strong_count() == 0 {
            return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "the caller has left"));
        }
        // After a 429, such a request would be retried forever.
        if self.reserved + bytes > self.limit {
            let message = "the body needs more memory than a request may use; nothing was written, so send fewer \
                           lines, or split a large JSON message into an array of smaller ones";
            return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        let must_yield = self.permit.is_none()
            && self.reserved + bytes > self.limit / SMALL_DIVISOR
            && self.turn.is_waiting.load(Ordering::Relaxed);
        if must_yield || !self.request.try_reserve(bytes) {
            return Ok(false);
        }
        self.reserved += bytes;
        Ok(true)
    }
}

fn busy() -> HttpError {
    let message = "the requests in flight have used up this node's memory for line protocol; retry after the delay";
    HttpError::new(StatusCode::TOO_MANY_REQUESTS, message)
}
