//! Hides the response type of an RPC from the code that retries, forwards or supervises it.
//!
//! That code is large, and there are about a hundred methods. If it were generic, it would be compiled for each of
//! them. Instead it runs an [`Erased`] future, which leaves its response in a [`Slot`], for one allocation per attempt.

use std::pin::Pin;
use std::sync::{Mutex, PoisonError};

/// An attempt whose response goes to a [`Slot`].
pub type Erased<'a, E> = Pin<Box<dyn Future<Output = Result<(), E>> + Send + 'a>>;

/// Holds the response of the last attempt that succeeded.
pub struct Slot<T>(Mutex<Option<T>>);

impl<T> Default for Slot<T> {
    fn default() -> Slot<T> {
        Slot(Mutex::new(None))
    }
}

impl<T: Send> Slot<T> {
    /// Wraps an attempt, so that it stores its response here.
    pub fn fill<'a, E>(&'a self, attempt: impl Future<Output = Result<T, E>> + Send + 'a) -> Erased<'a, E> {
        // An async block would hold the attempt twice.
        Box::pin(futures::TryFutureExt::map_ok(attempt, |response| {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(response);
        }))
    }

    /// Takes the response.
    ///
    /// # Panics
    /// If no attempt has succeeded.
    pub fn take(&self) -> T {
        let response = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        response.expect("an attempt succeeds only after it has stored its response")
    }
}
