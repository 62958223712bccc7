//! [`Timestamp`]: the time of a cell.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Makes the server choose a put's timestamp. Unlike a put with an explicit timestamp, it cannot be retried.
pub const SERVER_TIMESTAMP: Timestamp = Timestamp(tidemark_base::batch::SERVER_TIMESTAMP);

/// A time since the Unix epoch, with a resolution of one microsecond. It is displayed as its microseconds.
///
/// Conversions and arithmetic saturate. A cell's timestamp must not be negative. It converts from and to `SystemTime`,
/// and the types of `chrono`, `time` and `jiff` with the features of those names. In JSON, it is text in RFC 3339.
///
/// ```
/// use std::time::{Duration, UNIX_EPOCH};
/// use tidemark_client::Timestamp;
/// let measured = Timestamp::from_millis(1_700_000_000_000);
/// assert_eq!(measured, Timestamp::from(UNIX_EPOCH + Duration::from_secs(1_700_000_000)));
/// let last_hour = Timestamp::now() - Duration::from_secs(3_600)..;
/// ```
///
/// A bare number has no unit, so it does not convert:
///
/// ```compile_fail
/// let measured: tidemark_client::Timestamp = 1_700_000_000_000_i64.into();
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(i64);

impl Timestamp {
    /// The time of the system clock.
    pub fn now() -> Timestamp {
        SystemTime::now().into()
    }

    /// Creates a timestamp from microseconds since the Unix epoch.
    pub const fn from_micros(micros: i64) -> Timestamp {
        Timestamp(micros)
    }

    /// Creates a timestamp from milliseconds since the Unix epoch.
    pub const fn from_millis(millis: i64) -> Timestamp {
        Timestamp(millis.saturating_mul(1_000))
    }

    /// Creates a timestamp from seconds since the Unix epoch.
    pub const fn from_secs(seconds: i64) -> Timestamp {
        Timestamp(seconds.saturating_mul(1_000_000))
    }

    /// The microseconds since the Unix epoch.
    pub const fn as_micros(self) -> i64 {
        self.0
    }

    /// The milliseconds since the Unix epoch, rounded down.
    pub const fn as_millis(self) -> i64 {
        self.0.div_euclid(1_000)
    }

    /// The seconds since the Unix epoch, rounded down.
    pub const fn as_secs(self) -> i64 {
        self.0.div_euclid(1_000_000)
    }

    /// Creates a timestamp from the microseconds of a clock or a date. The last microsecond of 1969 becomes the one
    /// before, because it must not turn into [`SERVER_TIMESTAMP`].
    pub(crate) fn from_clock(micros: i64) -> Timestamp {
        Timestamp(micros - i64::from(micros == SERVER_TIMESTAMP.0))
    }

    /// The next timestamp, unless this is the last.
    pub(crate) fn successor(self) -> Option<Timestamp> {
        self.0.checked_add(1).map(Timestamp)
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Timestamp {
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Timestamp(0) + after,
            Err(before) => Timestamp::from_clock(-micros(before.duration())),
        }
    }
}

impl Add<Duration> for Timestamp {
    type Output = Timestamp;

    fn add(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(micros(duration)))
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Timestamp;

    fn sub(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_sub(micros(duration)))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_agree_and_saturate() {
        let second = Duration::from_secs(1);
        assert_eq!(Timestamp::from_secs(2).as_micros(), 2_000_000);
        assert_eq!(Timestamp::from_millis(1_000) + second, Timestamp::from_secs(2));
        assert_eq!(Timestamp::from(UNIX_EPOCH - second), Timestamp::from_secs(-1));
        assert!(Timestamp::from(UNIX_EPOCH - Duration::from_micros(1)) < SERVER_TIMESTAMP);
        assert_eq!((Timestamp::from_secs(i64::MAX) + Duration::MAX).as_micros(), i64::MAX);
    }
}
