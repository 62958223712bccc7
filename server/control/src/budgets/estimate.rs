//! Turns a node's limits and rates into outage budgets, and decides how much change log its disk keeps. Pure.

use super::{Absentee, NodeBudgets, OutageBudget};
use std::time::Duration;
use tidemark_consensus::RetentionLimit;

/// The change logs take at most this fraction of the space that would be spare without them.
const CHANGES_SPARE_DIVISOR: u64 = 2;
/// Trimming change logs that are smaller than this would not relieve any disk.
const CHANGES_BYTES_MIN: u64 = 8 << 20;
/// A trim for the disk leaves this fraction of the limit, so that such trims are rare.
const TRIMMED_FRACTION: f64 = 0.875;
/// Change logs that have filled this fraction of their limit are no brief burst.
const SIGNIFICANT_FRACTION: f64 = 0.125;
/// A longer time is not reported.
const TIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// What one node may keep, and how fast its logs grow. Rates are per second.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The free disk space beyond the reserve.
    pub(super) spare_bytes: u64,
    /// The rates have been averaged for long enough to raise a problem.
    pub(super) is_settled: bool,
    /// `None` in a region of one node.
    pub(super) raft_log: Option<RaftLog>,
    pub(super) feeds: Vec<Feed>,
    pub(super) change_logs: Vec<ChangeLog>,
    /// The space that the change logs take on disk, including trimmed records that have not been freed yet.
    pub(super) changes_disk_bytes: u64,
    /// The change log of each tablet, with its mean rate over its age.
    pub(super) kept_changes: Vec<Stream>,
}

#[derive(Debug)]
pub(super) struct RaftLog {
    pub(super) limit: RetentionLimit,
    pub(super) bytes_rate: f64,
    pub(super) entries_rate: f64,
    /// `consensus.log_retention`, unless it is `auto`.
    pub(super) setting_bytes: Option<u64>,
    pub(super) dead_node_timeout: Duration,
}

/// The feeds of one table.
#[derive(Debug)]
pub(super) struct Feed {
    pub(super) table: String,
    pub(super) bytes: u64,
    pub(super) bytes_rate: f64,
    /// The smallest backlog budget of the table's links.
    pub(super) budget_bytes: u64,
}

/// The change logs of one table.
#[derive(Debug)]
pub(super) struct ChangeLog {
    pub(super) table: String,
    pub(super) stream: Stream,
}

/// Bytes that arrive at a steady rate, and are kept for some time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    pub(super) bytes_rate: f64,
    pub(super) length: Duration,
}

pub(super) fn estimate(usage: &Usage) -> NodeBudgets {
    let spare_without_changes = usage.spare_bytes.saturating_add(usage.changes_disk_bytes);
    let limit_bytes = (spare_without_changes / CHANGES_SPARE_DIVISOR).max(CHANGES_BYTES_MIN) as f64;
    let kept_bytes = bytes_within(&usage.kept_changes, Duration::MAX);
    // INV-157. All logs are cut at the same age. Unlike a size, an age can be applied twice without trimming more.
    let mut changes_age_max = None;
    if kept_bytes > limit_bytes {
        changes_age_max = age_that_fits(&usage.kept_changes, limit_bytes * TRIMMED_FRACTION);
    }

    let mut outages = Vec::new();
    outages.extend(usage.raft_log.as_ref().and_then(|log| node_budget(log, usage)));
    outages.extend(usage.feeds.iter().filter_map(|feed| peer_budget(feed, usage)));
    let streams = Vec::from_iter(usage.change_logs.iter().map(|log| log.stream));
    let expected_age_max = age_that_fits(&streams, limit_bytes * TRIMMED_FRACTION);
    let is_significant = usage.is_settled || kept_bytes > limit_bytes * SIGNIFICANT_FRACTION;
    for log in &usage.change_logs {
        let wanted = log.stream.length;
        let limits = [expected_age_max, changes_age_max];
        let time = limits.into_iter().flatten().fold(wanted, Duration::min);
        outages.push(OutageBudget {
            absentee: Absentee::Reader,
            table: log.table.clone(),
            time: whole_seconds(time),
            wanted: Some(whole_seconds(wanted)),
            is_short: is_significant && time < wanted,
        });
    }
    outages.sort_by_key(OutageBudget::urgency);
    NodeBudgets {
        outages,
        changes_age_max,
    }
}

fn node_budget(log: &RaftLog, usage: &Usage) -> Option<OutageBudget> {
    let by_disk = time_to_fill(log.limit.disk_bytes, log.bytes_rate);
    let by_memory = time_to_fill(log.limit.entries, log.entries_rate);
    let time = by_disk.into_iter().chain(by_memory).min()?;
    // A node that returns before it is replaced should need no snapshot, unless the operator has decided otherwise.
    let wanted = match log.setting_bytes {
        Some(bytes) => time_to_fill(bytes, log.bytes_rate),
        None => Some(log.dead_node_timeout),
    };
    Some(OutageBudget {
        absentee: Absentee::Node,
        table: String::new(),
        time,
        wanted,
        is_short: usage.is_settled && wanted.is_some_and(|wanted| time < wanted),
    })
}

/// All feeds grow when a peer is away, so the disk may fill before a link reaches its budget.
fn peer_budget(feed: &Feed, usage: &Usage) -> Option<OutageBudget> {
    let wanted = time_to_fill(feed.budget_bytes, feed.bytes_rate);
    // The change logs give way to a backlog, which would cost a resync.
    let feeds_bytes: u64 = usage.feeds.iter().map(|feed| feed.bytes).sum();
    let available_bytes = usage.spare_bytes.saturating_add(feeds_bytes + usage.changes_disk_bytes);
    let by_disk = time_to_fill(available_bytes, usage.feeds.iter().map(|feed| feed.bytes_rate).sum());
    let time = wanted.into_iter().chain(by_disk).min()?;
    Some(OutageBudget {
        absentee: Absentee::Peer,
        table: feed.table.clone(),
        time,
        wanted,
        is_short: usage.is_settled && feed.budget_bytes > available_bytes && wanted.is_some(),
    })
}

fn time_to_fill(capacity: u64, rate: f64) -> Option<Duration> {
    let time = Duration::try_from_secs_f64(capacity as f64 / rate).ok();
    time.filter(|time| *time <= TIME_MAX).map(whole_seconds)
}

fn whole_seconds(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs())
}

fn bytes_within(streams: &[Stream], age: Duration) -> f64 {
    let bytes = |stream: &Stream| stream.bytes_rate * stream.length.min(age).as_secs_f64();
    streams.iter().map(bytes).sum()
}

/// The greatest age up to which all streams together fit into `bytes`. `None` if they fit in their full lengths.
fn age_that_fits(streams: &[Stream], mut bytes: f64) -> Option<Duration> {
    let mut streams = streams.to_vec();
    streams.sort_by_key(|stream| stream.length);
    let mut rate: f64 = streams.iter().map(|stream| stream.bytes_rate).sum();
    for stream in streams {
        let seconds = stream.length.as_secs_f64();
        if rate * seconds > bytes {
            return Duration::try_from_secs_f64(bytes / rate).ok();
        }
        bytes -= stream.bytes_rate * seconds;
        rate -= stream.bytes_rate;
    }
    None
}
