//! Converts [`Timestamp`] from and to other types of time. Nanoseconds are rounded down, and distant times saturate.

use crate::model::timestamp::Timestamp;
use serde::de::{Error as _, Visitor};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The name under which a compact format gets the microseconds.
pub(crate) const SERDE_NAME: &str = "TidemarkTimestamp";

impl Timestamp {
    fn from_nanos(nanos: i128) -> Timestamp {
        Timestamp::from_clock(nanos.div_euclid(1_000).clamp(i64::MIN.into(), i64::MAX.into()) as i64)
    }

    pub(crate) fn from_rfc3339(text: &str) -> Result<Timestamp, jiff::Error> {
        Ok(Timestamp::from_nanos(text.parse::<jiff::Timestamp>()?.as_nanosecond()))
    }

    pub(crate) fn to_rfc3339(self) -> Result<String, jiff::Error> {
        Ok(jiff::Timestamp::from_microsecond(self.as_micros())?.to_string())
    }

    #[cfg(any(feature = "chrono", feature = "jiff", feature = "time"))]
    fn nearest<T>(self, min: T, max: T) -> T {
        if self.as_micros() < 0 { min } else { max }
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_str(&self.to_rfc3339().map_err(S::Error::custom)?)
        } else {
            serializer.serialize_newtype_struct(SERDE_NAME, &self.as_micros())
        }
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        if deserializer.is_human_readable() {
            Timestamp::from_rfc3339(&String::deserialize(deserializer)?).map_err(D::Error::custom)
        } else {
            deserializer.deserialize_newtype_struct(SERDE_NAME, Micros)
        }
    }
}

struct Micros;

impl<'de> Visitor<'de> for Micros {
    type Value = Timestamp;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a timestamp")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, micros: D) -> Result<Timestamp, D::Error> {
        i64::deserialize(micros).map(Timestamp::from_micros)
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> SystemTime {
        let distance = Duration::from_micros(time.as_micros().unsigned_abs());
        if time.as_micros() < 0 {
            UNIX_EPOCH - distance
        } else {
            UNIX_EPOCH + distance
        }
    }
}

#[cfg(feature = "chrono")]
impl<Zone: chrono::TimeZone> From<chrono::DateTime<Zone>> for Timestamp {
    fn from(time: chrono::DateTime<Zone>) -> Timestamp {
        Timestamp::from_clock(time.timestamp_micros())
    }
}

#[cfg(feature = "chrono")]
impl From<Timestamp> for chrono::DateTime<chrono::Utc> {
    fn from(time: Timestamp) -> Self {
        Self::from_timestamp_micros(time.as_micros()).unwrap_or(time.nearest(Self::MIN_UTC, Self::MAX_UTC))
    }
}

#[cfg(feature = "jiff")]
impl From<jiff::Timestamp> for Timestamp {
    fn from(time: jiff::Timestamp) -> Timestamp {
        Timestamp::from_nanos(time.as_nanosecond())
    }
}

#[cfg(feature = "jiff")]
impl From<Timestamp> for jiff::Timestamp {
    fn from(time: Timestamp) -> Self {
        Self::from_microsecond(time.as_micros()).unwrap_or(time.nearest(Self::MIN, Self::MAX))
    }
}

#[cfg(feature = "time")]
impl From<time::OffsetDateTime> for Timestamp {
    fn from(time: time::OffsetDateTime) -> Timestamp {
        Timestamp::from_nanos(time.unix_timestamp_nanos())
    }
}

#[cfg(feature = "time")]
impl From<Timestamp> for time::OffsetDateTime {
    fn from(time: Timestamp) -> Self {
        let limit = time.nearest(time::PrimitiveDateTime::MIN, time::PrimitiveDateTime::MAX);
        Self::from_unix_timestamp_nanos(i128::from(time.as_micros()) * 1_000).unwrap_or(limit.assume_utc())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_types_agree_on_a_time() {
        let time = Timestamp::from_micros(1_700_000_000_123_456);
        let json = r#""2023-11-14T22:13:20.123456Z""#;
        assert_eq!(serde_json::to_string(&time).unwrap(), json);
        assert_eq!(serde_json::from_str::<Timestamp>(json).unwrap(), time);
        assert!(
            serde_json::from_str::<Timestamp>("1700000000").is_err(),
            "a number has no unit"
        );
        assert_eq!(Timestamp::from(SystemTime::from(time)), time);
        let chrono = chrono::DateTime::<chrono::Utc>::from(time);
        assert_eq!((chrono.timestamp(), Timestamp::from(chrono)), (time.as_secs(), time));
        let jiff = jiff::Timestamp::from(time);
        assert_eq!((jiff.as_millisecond(), Timestamp::from(jiff)), (time.as_millis(), time));
        let offset = time::OffsetDateTime::from(time);
        assert_eq!(
            (offset.unix_timestamp(), Timestamp::from(offset)),
            (time.as_secs(), time)
        );
        assert_eq!(
            jiff::Timestamp::from(Timestamp::from_micros(i64::MAX)),
            jiff::Timestamp::MAX
        );
    }
}
