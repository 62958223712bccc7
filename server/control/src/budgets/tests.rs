//! Tests of the budgets' arithmetic, with the figures of the sizing guide.

use super::Absentee;
use super::estimate::{ChangeLog, Feed, RaftLog, Stream, Usage, estimate};
use super::rate::Rate;
use std::time::Duration;
use tidemark_consensus::RetentionLimit;

const GB: u64 = 1_000_000_000;
const HOUR: Duration = Duration::from_secs(3_600);

fn per_hour(gigabytes: u64) -> f64 {
    (gigabytes * GB) as f64 / 3_600.0
}

/// The node for 2 million devices. Its data leaves 1,750 GB free, and its change log already has `kept_hours`.
fn recommended_node(length_hours: u32, kept_hours: u32) -> Usage {
    let changes_disk_bytes = u64::from(kept_hours) * 13 * GB;
    let spare_bytes = 1_750 * GB - changes_disk_bytes;
    let stream = |length| Stream {
        bytes_rate: per_hour(13),
        length,
    };
    Usage {
        spare_bytes,
        is_settled: true,
        raft_log: Some(RaftLog {
            limit: RetentionLimit {
                disk_bytes: spare_bytes / 4,
                entries: 1 << 26,
            },
            bytes_rate: per_hour(15),
            entries_rate: 700.0,
            setting_bytes: None,
            dead_node_timeout: Duration::from_secs(300),
        }),
        feeds: vec![Feed {
            table: "readings".to_owned(),
            bytes: 0,
            bytes_rate: per_hour(13),
            budget_bytes: 1_000 * GB,
        }],
        change_logs: vec![ChangeLog {
            table: "readings".to_owned(),
            stream: stream(length_hours * HOUR),
        }],
        changes_disk_bytes,
        kept_changes: vec![stream(kept_hours * HOUR)],
    }
}

/// The budget in whole hours, followed by "short" if it is.
fn hours(usage: &Usage, absentee: Absentee) -> String {
    let outages = estimate(usage).outages;
    let budget = outages.iter().find(|budget| budget.absentee == absentee).unwrap();
    let suffix = if budget.is_short { " short" } else { "" };
    format!("{}{suffix}", budget.time.as_secs() / 3_600)
}

#[test]
fn the_recommended_node_covers_a_day_for_nodes_and_readers_and_three_for_a_peer() {
    let usage = recommended_node(24, 24);
    assert_eq!(hours(&usage, Absentee::Node), "23");
    assert_eq!(hours(&usage, Absentee::Peer), "76");
    assert_eq!(hours(&usage, Absentee::Reader), "24");
    assert_eq!(estimate(&usage).changes_age_max, None);
}

#[test]
fn a_day_of_changes_fits_beside_a_full_backlog() {
    let mut usage = recommended_node(24, 24);
    usage.spare_bytes -= 1_000 * GB;
    usage.feeds[0].bytes = 1_000 * GB;
    assert_eq!(hours(&usage, Absentee::Reader), "24");
    assert_eq!(hours(&usage, Absentee::Peer), "76");
}

/// INV-157.
#[test]
fn a_week_of_changes_is_reported_at_once_and_trimmed_only_when_it_has_half_of_the_spare_space() {
    for kept_hours in [1, 67] {
        let usage = recommended_node(7 * 24, kept_hours);
        assert_eq!(hours(&usage, Absentee::Reader), "58 short");
        assert_eq!(estimate(&usage).changes_age_max, None);
    }
    let age_max = estimate(&recommended_node(7 * 24, 68)).changes_age_max;
    assert_eq!(age_max.map(|age| age.as_secs() / 3_600), Some(58));
}

#[test]
fn a_table_with_a_short_log_leaves_its_space_to_the_others_and_keeps_its_own_length() {
    let mut usage = recommended_node(7 * 24, 1);
    usage.change_logs.push(ChangeLog {
        table: "events".to_owned(),
        stream: Stream {
            bytes_rate: per_hour(13),
            length: 6 * HOUR,
        },
    });
    let outages = estimate(&usage).outages;
    assert_eq!(hours(&usage, Absentee::Reader), "52 short");
    let events = outages.iter().find(|budget| budget.table == "events").unwrap();
    assert_eq!(events.time, 6 * HOUR);
    assert!(!events.is_short);
}

#[test]
fn a_burst_just_after_a_start_is_a_problem_only_once_it_fills_the_disk() {
    let mut usage = recommended_node(7 * 24, 1);
    usage.is_settled = false;
    assert_eq!(hours(&usage, Absentee::Reader), "58");
    usage.kept_changes[0].length = 9 * HOUR;
    assert_eq!(hours(&usage, Absentee::Reader), "58 short");
}

#[test]
fn settings_that_the_disk_or_the_memory_cannot_honour_are_short() {
    let mut usage = recommended_node(24, 24);
    usage.feeds[0].budget_bytes = 3_000 * GB;
    assert_eq!(hours(&usage, Absentee::Peer), "134 short");
    let log = usage.raft_log.as_mut().unwrap();
    log.entries_rate = 5_000.0;
    assert_eq!(hours(&usage, Absentee::Node), "3");
    usage.raft_log.as_mut().unwrap().setting_bytes = Some(180 * GB);
    assert_eq!(hours(&usage, Absentee::Node), "3 short");
}

#[test]
fn an_idle_node_reports_only_the_length_of_its_change_log() {
    let mut usage = recommended_node(24, 0);
    usage.raft_log = None;
    usage.feeds[0].bytes_rate = 0.0;
    usage.change_logs[0].stream.bytes_rate = 0.0;
    assert_eq!(estimate(&usage).outages.len(), 1);
    assert_eq!(hours(&usage, Absentee::Reader), "24");
}

#[test]
fn a_rate_is_right_from_the_start_and_follows_a_change() {
    let mut rate = Rate::default();
    let second = Duration::from_secs(1);
    rate.record(1_000, second);
    assert_eq!(rate.per_second(), 1_000.0);
    (0..3_600).for_each(|at| rate.record(if at % 60 == 0 { 120_000 } else { 0 }, second));
    assert!((1_850.0..2_150.0).contains(&rate.per_second()), "{rate:?}");
}
