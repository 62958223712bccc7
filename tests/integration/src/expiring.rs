//! Old readings that make the test table behave like one that has reached its TTL.
//!
//! ```text
//! now - TTL        + 2 min                              now
//!     |-- old readings --|                               |-- the test's own cells
//!      one expires every half second                      outlive the test, so expiry hides no loss
//! ```
//! They are sealed within seconds. After a quarter of a minute, a partition is dropped every few seconds.

use crate::cluster::{FAMILY, TIMEOUT};
use anyhow::Result;
use std::time::Duration;
use tidemark_client::{RowMutation, Table, Timestamp};
use tidemark_harness::ready::wait_for;

/// The TTL of the test table's readings. It exceeds the time limit of a test.
pub const TTL: Duration = Duration::from_secs(20 * 60);
/// The end of the keys of the rows with old readings.
const ROW_SUFFIX: &str = "!expiring";
/// A regular expression for the keys of all other rows.
pub const OTHER_ROWS: &str = "^[^!]*$";
const READINGS: i64 = 240;
const INTERVAL_MICROS: i64 = 500_000;

/// Writes one row at the start of each tablet.
pub async fn write(table: &Table, splits: &[&str]) -> Result<()> {
    for start in [""].iter().chain(splits) {
        // A write that takes too long is rejected, because its first reading has expired.
        wait_for("the old readings to be written", TIMEOUT, || async {
            let expired = Timestamp::now().as_micros() - TTL.as_micros() as i64;
            let row = (2..READINGS).fold(RowMutation::new(format!("{start}{ROW_SUFFIX}")), |row, n| {
                row.put(
                    FAMILY,
                    "temperature",
                    Timestamp::from_micros(expired + n * INTERVAL_MICROS),
                    n as f64,
                )
            });
            Ok(Some(table.mutate_row(row).await?))
        })
        .await?;
    }
    Ok(())
}

/// Whether this is a row of old readings.
pub fn is_row(key: &[u8]) -> bool {
    key.ends_with(ROW_SUFFIX.as_bytes())
}

/// A time at which the old readings have expired, and the test's own cells have not.
pub fn gone_micros() -> i64 {
    Timestamp::now().as_micros() + READINGS * INTERVAL_MICROS
}

/// The same recent timestamp throughout a test, for writes that must overwrite each other.
pub fn fixed_timestamp() -> i64 {
    static FIRST_USE: std::sync::LazyLock<i64> = std::sync::LazyLock::new(|| Timestamp::now().as_micros());
    *FIRST_USE
}
