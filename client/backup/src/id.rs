//! Backup IDs, which are also the names of the backups' directories.

use crate::error::BackupError;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;
use tidemark_base::names::check_name;

/// The table, the start time in UTC and a random suffix: `telemetry-20260101T020000.000Z-3fa9c1`.
/// The time is that of one machine, so it never decides which backup of a table is the newer one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BackupId {
    started_ms: i64,
    table: String,
    suffix: u32,
}

impl BackupId {
    pub(crate) fn new(table: &str, started_ms: i64) -> BackupId {
        BackupId {
            started_ms,
            table: table.to_owned(),
            suffix: random_suffix(),
        }
    }

    /// The name of the table that was backed up.
    pub fn table(&self) -> &str {
        &self.table
    }

    /// When the backup started, in milliseconds since the Unix epoch.
    pub fn started_ms(&self) -> i64 {
        self.started_ms
    }

    fn read(text: &str) -> Option<BackupId> {
        let (rest, suffix) = text.rsplit_once('-')?;
        let (table, time) = rest.rsplit_once('-')?;
        check_name("table", table).ok()?;
        let two = |at: usize| time.get(at..at + 2)?.parse::<i8>().ok();
        let (year, ms) = (time.get(..4)?.parse().ok()?, time.get(16..19)?.parse::<i32>().ok()?);
        let civil = DateTime::new(year, two(4)?, two(6)?, two(9)?, two(11)?, two(13)?, ms * 1_000_000).ok()?;
        let id = BackupId {
            started_ms: civil
                .to_zoned_datetime(TimeZone::UTC)
                .ok()?
                .timestamp()
                .as_millisecond(),
            table: table.to_owned(),
            suffix: u32::from_str_radix(suffix, 16).ok()?,
        };
        (id.to_string() == text).then_some(id)
    }
}

/// Six hexadecimal digits that keep concurrent operations apart.
pub(crate) fn random_suffix() -> u32 {
    RandomState::new().hash_one(std::process::id()) as u32 & 0xff_ffff
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = jiff::Timestamp::from_millisecond(self.started_ms).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
        let (time, ms) = (time.strftime("%Y%m%dT%H%M%S"), self.started_ms.rem_euclid(1_000));
        write!(f, "{}-{time}.{ms:03}Z-{:06x}", self.table, self.suffix)
    }
}

impl FromStr for BackupId {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<BackupId, BackupError> {
        let invalid = || BackupError::rejected(format!("{text} is not a backup ID"), "tidemark backup list --from URL");
        BackupId::read(text).ok_or_else(invalid)
    }
}

impl TryFrom<String> for BackupId {
    type Error = BackupError;

    fn try_from(text: String) -> Result<BackupId, BackupError> {
        text.parse()
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> String {
        id.to_string()
    }
}
