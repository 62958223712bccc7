//! Rollups: tables that the nodes fill with the statistics of another table (ADR 96).
//!
//! ```text
//! source   device-17  m:temperature        at 10:04:00   21.5       meta:site = oslo
//! rollup   oslo       m:temperature_count  at 10:00:00   60000      and _sum, _min, _max, _first, _last
//!          (status)   _rollup:complete_until             2026-03-01T11:00:00Z
//! ```
//! The catalog has the definition, a [`Rollup`]. The table itself has the progress, a [`Status`].

mod status;

pub use status::{Hole, Refresh, STATUS_FAMILY, STATUS_ROW, Status};

use crate::aggregate::{Buckets, Interval, time_zone};
use crate::duration::format_duration;
use crate::error::{Error, Result};
use crate::escape::escape;
use crate::ids::FamilyId;
use crate::limits::{QUALIFIER_BYTES_MAX, ROW_BYTES_MAX};
use crate::names::check_name;
use crate::reason::Reason;
use crate::shell::option;
use bytes::Bytes;
use std::fmt;

/// The row of a rollup of the whole fleet.
pub const FLEET_ROW: &[u8] = b"all";
/// The row of the devices that have no usable value in the column that a rollup groups by.
pub const UNGROUPED_ROW: &[u8] = b"(none)";
/// What follows a source column's name in the columns of its count, sum, minimum, maximum, first and last value.
pub const SUFFIXES: [&str; 6] = ["_count", "_sum", "_min", "_max", "_first", "_last"];
/// A column with a longer name, in bytes, has no room for the suffixes, and is left out.
pub const COLUMN_BYTES_MAX: usize = QUALIFIER_BYTES_MAX - "_count".len();
/// The buckets that are not final. A node keeps a few words for each.
pub const OPEN_BUCKETS_MAX: i64 = 100_000;
/// The columns that a definition can list, and the bytes of each name. Every node and peer holds the definition.
const COLUMNS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 256;

const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;

/// Which rows are added up.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Grouping {
    /// All, in the row [`FLEET_ROW`].
    Fleet,
    /// The rows whose keys have the same prefix form a group. A key that is shorter than the prefix is a group of its
    /// own.
    Prefix {
        /// The number of bytes, or of parts if there is a separator.
        length: u32,
        /// The byte that ends each part. The group's key ends with it too.
        separator: Option<u8>,
    },
    /// The rows with the same newest value in a column form a group.
    Column {
        /// The column's family.
        family: String,
        /// The column's qualifier.
        qualifier: Bytes,
    },
}

/// The definition of a rollup.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rollup {
    /// The table that is read.
    pub source: String,
    /// The family that is read. The statistics go to the family of the same name in the rollup.
    pub family: String,
    /// The columns of the family that are read. An empty list means all columns.
    pub columns: Vec<Bytes>,
    /// The length of the buckets, from a second to a year.
    pub interval: Interval,
    /// The time zone of the buckets. An empty name means UTC.
    pub timezone: String,
    /// The groups.
    pub grouping: Grouping,
    /// How long after its end a bucket takes in writes and deletes, in microseconds. In a request, 0 is the default.
    pub window_micros: i64,
    /// The history ID of the source and the ID of its family, which the server records. A replacement under the same
    /// name may lack readings, so it is not read until an operator says so.
    pub source_id: Option<(String, FamilyId)>,
}

impl Rollup {
    /// A rollup of all columns and the whole fleet, in UTC, with the default window.
    pub fn new(source: impl Into<String>, family: impl Into<String>, interval: Interval) -> Rollup {
        Rollup {
            source: source.into(),
            family: family.into(),
            columns: Vec::new(),
            interval,
            timezone: String::new(),
            grouping: Grouping::Fleet,
            window_micros: 0,
            source_id: None,
        }
    }

    /// Fails if the interval or the time zone is invalid.
    pub fn buckets(&self) -> Result<Buckets> {
        let zone = match self.timezone.as_str() {
            "" => None,
            name => Some(time_zone(name)?),
        };
        Buckets::new(self.interval, zone)
    }

    /// The length of a bucket in microseconds, with months of 31 days.
    pub fn bucket_micros(&self) -> i64 {
        match self.interval {
            Interval::Micros(micros) => micros,
            Interval::Days(days) => DAY.saturating_mul(days.into()),
            Interval::Weeks(weeks) => (7 * DAY).saturating_mul(weeks.into()),
            Interval::Months(months) => (31 * DAY).saturating_mul(months.into()),
        }
    }

    /// How long after its end a bucket is first computed, in microseconds. Most late readings are in by then,
    /// and an hour of readings is usually sealed, which makes it cheaper to read.
    pub fn delay_micros(&self) -> i64 {
        (self.bucket_micros() / 12).min(300 * SECOND)
    }

    /// A day, or less if the source's TTL or the number of buckets demands it.
    pub fn default_window_micros(&self, source_ttl_micros: Option<i64>) -> i64 {
        let bucket = self.bucket_micros();
        let spare = source_ttl_micros.map_or(i64::MAX, |ttl| ttl.saturating_sub(bucket));
        (spare / 2 / SECOND * SECOND).clamp(SECOND, DAY)
    }

    /// What decides the meaning of the cells. A table stores this text and compares it for life, so its form must never
    /// change. It is not quoted for a shell; the rollup's `Display` is.
    pub fn shape(&self) -> String {
        let mut parts = Vec::new();
        for (flag, value) in self.shape_options() {
            let mark = if flag == "--separator" { "'" } else { "" };
            parts.push(format!("{flag} {mark}{value}{mark}"));
        }
        parts.join(" ")
    }

    /// The flags of the shape, with their values.
    fn shape_options(&self) -> Vec<(&'static str, String)> {
        let mut options = vec![("--every", self.interval.to_string())];
        if !self.timezone.is_empty() {
            options.push(("--timezone", self.timezone.clone()));
        }
        match &self.grouping {
            Grouping::Fleet => {}
            Grouping::Prefix { length, separator } => {
                options.push(("--by-prefix", length.to_string()));
                options.extend(separator.map(|byte| ("--separator", escape(&[byte]))));
            }
            Grouping::Column { family, qualifier } => options.push(("--by", format!("{family}:{}", escape(qualifier)))),
        }
        if self.columns.is_empty() {
            options.push(("--column", self.family.clone()));
        }
        for column in &self.columns {
            options.push(("--column", format!("{}:{}", self.family, escape(column))));
        }
        options
    }

    /// Checks the limits that need no table.
    pub fn check(&self) -> Result<()> {
        check_name("table", &self.source)?;
        check_name("family", &self.family)?;
        self.buckets()?;
        let bucket = self.bucket_micros();
        if !(SECOND..=12 * 31 * DAY).contains(&bucket) {
            return Err(invalid("a rollup's buckets must be from 1 second to 1 year long"));
        }
        if self.window_micros < SECOND || self.window_micros / bucket > OPEN_BUCKETS_MAX {
            let message = format!("a rollup's window must be from 1 second to {OPEN_BUCKETS_MAX} buckets long");
            return Err(invalid(message));
        }
        if self.columns.len() > COLUMNS_MAX || self.columns.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            let message = format!("a rollup can list {COLUMNS_MAX} columns, with names of {NAME_BYTES_MAX} bytes");
            return Err(invalid(message));
        }
        match &self.grouping {
            Grouping::Prefix { length, .. } if !(1..=ROW_BYTES_MAX).contains(&(*length as usize)) => {
                Err(invalid(format!("a prefix must be from 1 to {ROW_BYTES_MAX} long")))
            }
            Grouping::Column { qualifier, .. } if qualifier.len() > NAME_BYTES_MAX => Err(invalid(format!(
                "the name of the column to group by can have {NAME_BYTES_MAX} bytes"
            ))),
            Grouping::Column { family, .. } => check_name("family", family),
            Grouping::Fleet | Grouping::Prefix { .. } => Ok(()),
        }
    }
}

/// The options of `tidemark rollup create`, quoted for a shell.
impl fmt::Display for Rollup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--from {}", self.source)?;
        for (flag, value) in self.shape_options() {
            write!(f, " {}", option(flag, &value))?;
        }
        write!(f, " --window {}", format_duration(self.window_micros))
    }
}

/// The group of a row under [`Grouping::Prefix`]. Groups ascend with their rows.
pub fn prefix(row: &[u8], length: u32, separator: Option<u8>) -> &[u8] {
    let Some(separator) = separator else {
        return &row[..row.len().min(length as usize)];
    };
    let parts = row.split_inclusive(|byte| *byte == separator).take(length as usize);
    &row[..parts.map(<[u8]>::len).sum()]
}

fn invalid(message: impl Into<String>) -> Error {
    Error::invalid(Reason::SchemaInvalid, message).action("see: tidemark rollup create --help")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_are_quoted_and_the_stored_shape_is_not() {
        let mut rollup = Rollup::new("meters", "m", Interval::Days(1));
        rollup.columns = vec!["Energy (kWh)".into()];
        rollup.grouping = Grouping::Prefix {
            length: 2,
            separator: Some(b'-'),
        };
        assert_eq!(
            rollup.shape(),
            "--every 1d --by-prefix 2 --separator '-' --column m:Energy (kWh)"
        );
        assert_eq!(
            rollup.to_string(),
            "--from meters --every 1d --by-prefix 2 --separator=- --column 'm:Energy (kWh)' --window 0s"
        );
    }
    use proptest::prelude::*;

    #[test]
    fn a_prefix_is_bytes_or_whole_parts() {
        assert_eq!(prefix(b"oslo/a/17", 2, None), b"os");
        assert_eq!(prefix(b"oslo/a/17", 2, Some(b'/')), b"oslo/a/");
        assert_eq!(prefix(b"oslo/a", 2, Some(b'/')), b"oslo/a");
        assert_eq!(prefix(b"/17", 1, Some(b'/')), b"/");
    }

    proptest! {
        /// A pass over the rows ends at the first group beyond its window.
        #[test]
        fn groups_ascend_with_their_rows(a in "[-/a]{1,5}", b in "[-/a]{1,5}", length in 1_u32..4, by_parts: bool) {
            let group = |row: &String| prefix(row.as_bytes(), length, by_parts.then_some(b'/')).to_vec();
            prop_assert!(a > b || group(&a) <= group(&b));
        }
    }

    #[test]
    fn the_default_window_ends_before_the_readings_expire() {
        let hourly = Rollup::new("t", "m", Interval::Micros(3_600 * SECOND));
        assert_eq!(hourly.default_window_micros(None), DAY);
        assert_eq!(hourly.default_window_micros(Some(30 * DAY)), DAY);
        assert_eq!(hourly.default_window_micros(Some(3 * 3_600 * SECOND)), 3_600 * SECOND);
    }
}
