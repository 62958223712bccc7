//! The cells in which a rollup keeps its progress. They are text, so that every client can show them.

use jiff::Timestamp;
use std::collections::BTreeMap;
use std::ops::Range;

/// The family of the status. It holds strings, and one version of each.
pub const STATUS_FAMILY: &str = "_rollup";
/// The only row of that family.
pub const STATUS_ROW: &[u8] = b"(status)";
/// The column of [`Status::accepted`]. A client writes it, and the nodes only read it.
const ACCEPTED_COLUMN: &str = "accepted";
/// The column of [`Status::accepted_unverified`]. A client writes it, and the nodes only read it.
const ACCEPTED_UNVERIFIED_COLUMN: &str = "accepted_unverified";
const REFRESH_PREFIX: &str = "refresh_";

/// How far a rollup is. Times are in microseconds since the Unix epoch, and all but `updated_at` start a bucket.
///
/// ```text
/// complete_from      readable_from      replicated_until      final_until      complete_until
///      |    kept for good    |    takes in new readings only       |   follows the source   |
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The [shape](super::Rollup::shape) of the cells.
    pub shape: String,
    /// Identifies the source's table and family, to notice a replacement. After a replacement, the value changes
    /// once the nodes have compared the buckets with the new source.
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
    /// The buckets that are not final include all writes and deletes that the region had at this time. If the source
    /// is active-active, they also include those that its peers had.
    pub updated_at: i64,
    /// The final buckets had at least the readings that the source had at this time, apart from the spans below. It is
    /// 0 if a node of release 0.2.0 computes the rollup.
    pub audited_at: i64,
    /// Every reading that any region committed before this time is in the rollup, in an open bucket or in one of the
    /// spans below, even if it has expired since. The time is 0 until the region has run `cluster finalize` and has
    /// heard from its peers.
    pub accounted_until: i64,
    /// The source's tablets keep a record of their writes in every region, because every region has run
    /// `cluster finalize`.
    pub has_record: bool,
    /// The span of the final buckets that have received writes, and that the nodes have yet to compute again.
    pub gained: Option<Range<i64>>,
    /// The span of the buckets that were wrong or missing when their readings expired. Nothing can repair them.
    pub lost: Option<Range<i64>>,
    /// An operator has accepted that the buckets in this span are lost.
    pub accepted: Option<Range<i64>>,
    /// The span of the final buckets that differ from the source, and that only a refresh may change, because a group
    /// would lose readings. It leaves out those in `purged`.
    pub outdated: Option<Range<i64>>,
    /// The span of the final buckets that count readings which the source lacks. A refresh would lower them.
    pub purged: Option<Range<i64>>,
    /// The span of the buckets that were computed before the source's tablets kept a record of their writes. Read it
    /// through [`Status::unverified_span`], because the nodes add to it only when the record begins.
    pub unverified: Option<Range<i64>>,
    /// An operator has accepted the unverified buckets in this span as they are.
    pub accepted_unverified: Option<Range<i64>>,
    /// A hash of the metadata by which the buckets that are not final are grouped.
    pub groups_hash: u64,
    /// Why the last step has failed; empty if it has not.
    pub error: String,
    /// The refreshes that have not ended.
    pub refreshes: Vec<Refresh>,
}

/// Buckets that are incomplete or wrong, and that need an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hole {
    /// The times from the start of the first bucket to the end of the last bucket. Buckets in between may be right.
    pub times: Range<i64>,
    /// The readings have expired. Otherwise a refresh repairs the buckets.
    pub is_lost: bool,
}

impl Hole {
    /// A sentence about the hole in the rollup `name`.
    pub fn describe(&self, name: &str) -> String {
        let span = format_range(&self.times);
        if self.is_lost {
            return format!("rollup {name} is incomplete within {span}, and the missing readings have expired");
        }
        format!("rollup {name} differs from its source within {span}: readings were corrected, moved or deleted")
    }

    /// The command that ends the report.
    pub fn action(&self, name: &str) -> String {
        if self.is_lost {
            return format!("tidemark rollup accept {name}");
        }
        let since = format_time(self.times.start);
        let until = format_time(self.times.end);
        format!("tidemark rollup refresh {name} --since {since} --until {until}")
    }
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
    /// The time up to which all buckets from `readable_from` on have been compared with the source.
    pub fn compared_at(&self) -> i64 {
        // A node of 0.2.0 does not say when it has last compared the final buckets.
        match self.audited_at {
            0 => self.updated_at,
            audited_at => self.updated_at.min(audited_at),
        }
    }

    /// The hole that an operator should see first, because it can still be repaired, or else the lost buckets that no
    /// operator has accepted.
    pub fn hole(&self) -> Option<Hole> {
        if let Some(times) = self.outdated.clone() {
            return Some(Hole { times, is_lost: false });
        }
        let times = without_accepted(self.lost.clone()?, self.accepted.as_ref())?;
        Some(Hole { times, is_lost: true })
    }

    /// The span of the buckets that may have missed a write which left their totals unchanged (INV-172).
    pub fn unverified_span(&self) -> Option<Range<i64>> {
        let computed = self.complete_from..self.complete_until;
        if self.has_record || computed.is_empty() {
            return self.unverified.clone();
        }
        let earlier = self.unverified.clone().unwrap_or(computed.clone());
        Some(earlier.start.min(computed.start)..earlier.end.max(computed.end))
    }

    /// The part of [`Status::unverified_span`] that no operator has accepted. An acceptance has no effect before the
    /// record has begun, because the buckets can still miss further writes.
    pub fn unaccepted_unverified_span(&self) -> Option<Range<i64>> {
        let times = self.unverified_span()?;
        if !self.has_record {
            return Some(times);
        }
        without_accepted(times, self.accepted_unverified.as_ref())
    }

    /// The qualifiers and values of the cells that accept the lost and the unverified buckets.
    pub fn acceptance(&self) -> Vec<(&'static str, String)> {
        let mut cells = Vec::new();
        if let Some(lost) = &self.lost {
            cells.push((ACCEPTED_COLUMN, format_range(lost)));
        }
        if let Some(unverified) = &self.unverified
            && self.has_record
        {
            cells.push((ACCEPTED_UNVERIFIED_COLUMN, format_range(unverified)));
        }
        cells
    }

    /// The qualifiers and values, without the cells that clients write.
    pub fn cells(&self) -> [(&'static str, String); 23] {
        let span = |times: &Option<Range<i64>>| times.as_ref().map(format_range).unwrap_or_default();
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
            ("outdated", span(&self.outdated)),
            ("purged", span(&self.purged)),
            ("gained", span(&self.gained)),
            ("lost", span(&self.lost)),
            ("unverified", span(&self.unverified)),
            ("audited_at", format_time(self.audited_at)),
            ("accounted_until", format_time(self.accounted_until)),
            ("has_record", self.has_record.to_string()),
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
            gained: parse_range(text("gained")),
            lost: parse_range(text("lost")),
            accepted: parse_range(text(ACCEPTED_COLUMN)),
            unverified: parse_range(text("unverified")),
            accepted_unverified: parse_range(text(ACCEPTED_UNVERIFIED_COLUMN)),
            audited_at: time("audited_at"),
            accounted_until: time("accounted_until"),
            has_record: text("has_record") == "true",
            expired_until: time("expired_until"),
            source_id: text("source_id").to_owned(),
            groups_hash: text("groups_hash").parse().unwrap_or(0),
            error: text("error").to_owned(),
            refreshes: cells.iter().filter_map(refresh).collect(),
        }
    }
}

/// Returns the end of `times` that an acceptance does not cover.
fn without_accepted(mut times: Range<i64>, accepted: Option<&Range<i64>>) -> Option<Range<i64>> {
    if let Some(accepted) = accepted
        && accepted.start <= times.start
    {
        times.start = times.start.max(accepted.end);
    }
    (!times.is_empty()).then_some(times)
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
            has_record: true,
            unverified: Some(0..3_600_000_000),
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
