//! The cells in which a rollup keeps its progress. They are text, so that every client can show them.

use jiff::Timestamp;
use std::collections::BTreeMap;
use std::ops::Range;

/// The family of the status. It holds strings, and one version of each.
pub const STATUS_FAMILY: &str = "_rollup";
/// The only row of that family.
pub const STATUS_ROW: &[u8] = b"(status)";
const REFRESH_PREFIX: &str = "refresh_";

/// How far a rollup is. Times are in microseconds since the Unix epoch, and all but `updated_at` start a bucket.
///
/// ```text
/// complete_from      readable_from      replicated_until      final_until      complete_until
///      |    kept for good    |    changed only by a refresh        |   follows the source   |
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The [shape](super::Rollup::shape) of the cells.
    pub shape: String,
    /// Identifies the source's table and family, to notice a replacement.
    pub source_id: String,
    /// The region that wrote this.
    pub region: String,
    /// Changes whenever the region's copy may lack cells that an earlier status has counted on.
    pub run: String,
    /// Every bucket from here to `complete_until` has been computed.
    pub complete_from: i64,
    /// The end of the newest bucket that has been computed.
    pub complete_until: i64,
    /// Earlier buckets no longer follow the source.
    pub final_until: i64,
    /// The peers have the earlier buckets.
    pub replicated_until: i64,
    /// The window of earlier buckets had passed when this run began. Only a refresh may lower them.
    pub protected_until: i64,
    /// Earlier buckets cannot be computed, because readings have expired.
    pub readable_from: i64,
    /// The source has lost readings of earlier buckets to expiry, whatever its TTL is now. It only rises.
    pub expired_until: i64,
    /// How far readings had expired under a TTL that was raised before the rollup began.
    pub raised_before: i64,
    /// The buckets that are not final include all writes and deletes that the region had at this time.
    pub updated_at: i64,
    /// The span of the final buckets that were last seen to differ from the source, other than as in `purged`.
    pub outdated: Option<Range<i64>>,
    /// The span of the final buckets that count readings which the source lacks. A refresh would lower them.
    pub purged: Option<Range<i64>>,
    /// A hash of the metadata by which the buckets that are not final are grouped.
    pub groups_hash: u64,
    /// Why the last step has failed; empty if it has not.
    pub error: String,
    /// The refreshes that have not ended.
    pub refreshes: Vec<Refresh>,
}

/// A request to compute some buckets again. A client writes its cell, and the node deletes it when it is done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refresh {
    /// Chosen by the client.
    pub id: String,
    /// The times that remain to be done.
    pub times: Range<i64>,
}

impl Refresh {
    /// The qualifier and the value of its cell.
    pub fn cell(&self) -> (String, String) {
        (format!("{REFRESH_PREFIX}{}", self.id), format_range(&self.times))
    }
}

impl Status {
    /// The qualifiers and values, without the refreshes.
    pub fn cells(&self) -> [(&'static str, String); 17] {
        [
            ("shape", self.shape.clone()),
            ("region", self.region.clone()),
            ("run", self.run.clone()),
            ("complete_from", format_time(self.complete_from)),
            ("complete_until", format_time(self.complete_until)),
            ("final_until", format_time(self.final_until)),
            ("replicated_until", format_time(self.replicated_until)),
            ("protected_until", format_time(self.protected_until)),
            ("readable_from", format_time(self.readable_from)),
            ("raised_before", format_time(self.raised_before)),
            ("updated_at", format_time(self.updated_at)),
            ("outdated", self.outdated.as_ref().map(format_range).unwrap_or_default()),
            ("purged", self.purged.as_ref().map(format_range).unwrap_or_default()),
            ("expired_until", format_time(self.expired_until)),
            ("source_id", self.source_id.clone()),
            ("groups_hash", self.groups_hash.to_string()),
            ("error", self.error.clone()),
        ]
    }

    /// Reads the cells of the status row. What is missing or malformed is empty or 0, so the work starts again.
    pub fn of_cells<'a>(cells: impl IntoIterator<Item = (&'a [u8], &'a str)>) -> Status {
        let cells: BTreeMap<&[u8], &str> = cells.into_iter().collect();
        let text = |name: &str| cells.get(name.as_bytes()).copied().unwrap_or_default();
        let time = |name: &str| parse_time(text(name)).unwrap_or(0);
        let refresh = |(qualifier, value): (&&[u8], &&str)| {
            let id = std::str::from_utf8(qualifier).ok()?.strip_prefix(REFRESH_PREFIX)?;
            Some(Refresh {
                id: id.to_owned(),
                times: parse_range(value)?,
            })
        };
        Status {
            shape: text("shape").to_owned(),
            region: text("region").to_owned(),
            run: text("run").to_owned(),
            complete_from: time("complete_from"),
            complete_until: time("complete_until"),
            final_until: time("final_until"),
            replicated_until: time("replicated_until"),
            protected_until: time("protected_until"),
            readable_from: time("readable_from"),
            raised_before: time("raised_before"),
            updated_at: time("updated_at"),
            outdated: parse_range(text("outdated")),
            purged: parse_range(text("purged")),
            expired_until: time("expired_until"),
            source_id: text("source_id").to_owned(),
            groups_hash: text("groups_hash").parse().unwrap_or(0),
            error: text("error").to_owned(),
            refreshes: cells.iter().filter_map(refresh).collect(),
        }
    }
}

fn format_time(micros: i64) -> String {
    let time = Timestamp::from_microsecond(micros.max(0));
    time.unwrap_or(Timestamp::MAX).to_string()
}

fn parse_time(text: &str) -> Option<i64> {
    Some(text.parse::<Timestamp>().ok()?.as_microsecond())
}

/// An interval of ISO 8601.
fn format_range(times: &Range<i64>) -> String {
    format!("{}/{}", format_time(times.start), format_time(times.end))
}

fn parse_range(text: &str) -> Option<Range<i64>> {
    let (start, end) = text.split_once('/')?;
    Some(parse_time(start)?..parse_time(end)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_read_back_and_a_malformed_refresh_is_ignored() {
        let refresh = Refresh {
            id: "a1".to_owned(),
            times: 0..7_000_000,
        };
        let status = Status {
            shape: "--every 1h".to_owned(),
            complete_until: 1_772_362_800_000_000,
            updated_at: 1_772_362_861_000_123,
            outdated: Some(3_600_000_000..7_200_000_000),
            groups_hash: u64::MAX,
            refreshes: vec![refresh.clone()],
            ..Status::default()
        };
        let mut cells = Vec::from(status.cells().map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(cells[4].1, "2026-03-01T11:00:00Z");
        cells.extend([refresh.cell(), ("refresh_b".to_owned(), "soon".to_owned())]);
        let cells = cells.iter().map(|(name, value)| (name.as_bytes(), value.as_str()));
        assert_eq!(Status::of_cells(cells), status);
    }
}
