//! What the writes of one call share: the gateway, and the time by which they must end.

use crate::call::Call;
use crate::exception::{Class, Exception, Result};
use crate::gateway::Gateway;
use tokio::time::Instant;

#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) gateway: &'a Gateway,
    deadline: Instant,
}

impl<'a> Context<'a> {
    /// Keeps a tenth of the call's time in reserve. A client that times out sends its request again, so it must hear of
    /// an unknown outcome before that, and no write of the first request may still be on its way.
    pub(super) fn new(gateway: &'a Gateway, call: &Call) -> Context<'a> {
        let deadline = call.deadline - call.deadline.saturating_duration_since(Instant::now()) / 10;
        Context { gateway, deadline }
    }

    /// Fails with a retryable exception if it is too late to start anything.
    pub(super) fn check_time(&self) -> Result<()> {
        (Instant::now() < self.deadline).then_some(()).ok_or_else(timed_out)
    }

    /// Runs `work`, or fails with a retryable exception at the deadline.
    pub(super) fn in_time<T>(self, work: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        // The futures of Tidemark's client are large, and each async function that took one would hold it twice.
        let work = Box::pin(work);
        async move {
            self.check_time()?;
            // Once the time is over, `work` must not be polled again: after a stall it would send its next write.
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(self.deadline) => Err(timed_out()),
                done = work => Ok(done),
            }
        }
    }
}

fn timed_out() -> Exception {
    Exception::new(Class::Io, "Tidemark did not respond within the timeout of the call")
}
