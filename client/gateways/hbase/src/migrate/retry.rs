//! Bounded retries. A failure counts as transient unless it says otherwise.

use crate::exception::Exception;
use crate::limits::{MIGRATION_BACKOFF, MIGRATION_RETRY_DEADLINE};
use anyhow::{Error, Result, bail};
use tidemark_base::Backoff;
use tokio::time::Instant;

/// A failure that no retry can cure.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Permanent(pub(crate) String);

/// The failures since the last progress.
#[derive(Debug)]
pub(crate) struct Retry {
    since: Option<Instant>,
    backoff: Backoff,
}

impl Default for Retry {
    fn default() -> Retry {
        Retry {
            since: None,
            backoff: MIGRATION_BACKOFF,
        }
    }
}

impl Retry {
    /// Waits before the next attempt, or returns the error if there should be none.
    pub(crate) async fn back_off(&mut self, error: Error) -> Result<()> {
        let exception = error.downcast_ref::<Exception>();
        if error.is::<Permanent>() || exception.is_some_and(|exception| !exception.class.is_retryable()) {
            return Err(error);
        }
        if self.since.get_or_insert_with(Instant::now).elapsed() > MIGRATION_RETRY_DEADLINE {
            bail!(
                "no progress for {} s: {error:#}\nnext: check that both clusters are healthy and the table is enabled",
                MIGRATION_RETRY_DEADLINE.as_secs()
            );
        }
        let delay = self.backoff.next_delay(rand::random());
        // A region that moves causes a few failures, which are not worth a message.
        if self.backoff.is_at_max() {
            tidemark_serving::say(format_args!("retrying: {error:#}"));
        }
        tokio::time::sleep(delay).await;
        Ok(())
    }
}
