//! A limit on bytes per second. It never waits or reads a clock: callers pass the monotonic time and do the waiting.

use std::time::Duration;

/// A token bucket that may go into debt, so that a message of any size can pass.
#[derive(Debug)]
pub struct TokenBucket {
    /// Bytes per second, at least 1; `None` for no limit.
    rate: Option<u64>,
    burst: Duration,
    /// Negative in debt.
    tokens: f64,
    filled_at: Duration,
}

impl TokenBucket {
    /// A bucket without a limit. Once it has a rate, it saves up at most `burst` of it while idle.
    pub fn new(burst: Duration) -> TokenBucket {
        TokenBucket {
            rate: None,
            burst,
            tokens: 0.0,
            filled_at: Duration::ZERO,
        }
    }

    /// Bytes per second; `None` for no limit.
    pub fn rate(&self) -> Option<u64> {
        self.rate
    }

    /// Sets the rate, which also applies to the current debt.
    pub fn set_rate(&mut self, rate: Option<u64>, now: Duration) {
        self.fill(now);
        self.rate = rate.map(|rate| rate.max(1));
    }

    /// Takes `bytes`, and returns the time until they and all earlier ones are paid for.
    pub fn take(&mut self, bytes: u64, now: Duration) -> Duration {
        self.fill(now);
        let Some(rate) = self.rate else { return Duration::ZERO };
        self.tokens -= bytes as f64;
        if self.tokens < 0.0 {
            Duration::from_secs_f64(-self.tokens / rate as f64)
        } else {
            Duration::ZERO
        }
    }

    /// Takes `bytes` if there is no debt, and otherwise returns the time until the debt is paid.
    pub fn try_take(&mut self, bytes: u64, now: Duration) -> Result<(), Duration> {
        let delay = self.take(0, now);
        if !delay.is_zero() {
            return Err(delay);
        }
        self.take(bytes, now);
        Ok(())
    }

    fn fill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.filled_at, now));
        self.tokens = self.rate.map_or(0.0, |rate| {
            (self.tokens + elapsed.as_secs_f64() * rate as f64).min(self.burst.as_secs_f64() * rate as f64)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_bucket_holds_the_rate_with_messages_of_any_size() {
        for message in [100, 1_000, 50_000] {
            let (mut bucket, mut now, mut sent) = (TokenBucket::new(SECOND / 4), 100 * SECOND, 0);
            bucket.set_rate(Some(1_000), now);
            now += 900 * SECOND;
            while now < 1_100 * SECOND {
                match bucket.try_take(message, now) {
                    Ok(()) => sent += message,
                    Err(delay) => now += delay.max(Duration::from_millis(1)),
                }
            }
            assert!(
                (100_000..=100_250 + message).contains(&sent),
                "{sent} in messages of {message}"
            );
        }
    }

    #[test]
    fn callers_share_the_rate_and_idle_time_earns_only_the_burst() {
        let mut bucket = TokenBucket::new(SECOND);
        bucket.set_rate(Some(1_000), SECOND);
        let delays = [1_000; 3].map(|bytes| bucket.take(bytes, 100 * SECOND));
        assert_eq!(delays, [Duration::ZERO, SECOND, 2 * SECOND]);
    }

    #[test]
    fn a_new_rate_applies_to_the_debt() {
        let mut bucket = TokenBucket::new(SECOND);
        bucket.set_rate(Some(1), SECOND);
        assert_eq!(bucket.try_take(1_000, SECOND), Ok(()));
        assert_eq!(bucket.try_take(1, SECOND), Err(1_000 * SECOND));
        bucket.set_rate(Some(1_000), SECOND);
        assert_eq!(bucket.try_take(1, SECOND), Err(SECOND));
        bucket.set_rate(None, SECOND);
        assert_eq!(bucket.try_take(u64::MAX, SECOND), Ok(()));
    }
}
