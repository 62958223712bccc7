//! Merges the nodes' reports into the status of each link. Pure, except for a cache of the last exact lags.
//!
//! Lag is never underestimated (INV-43), so the merge iterates over the tablets in the catalog, not over the reports
//! that arrived. A tablet that no node reports is CONNECTING for the time of an election, and then BLOCKED. Its lag
//! is bounded by the last exact value plus the time since, or else by the age of the link.
//!
//! [`report`] defines the reports, [`lag`] computes a stream's lag, [`watermark`] dates the watermarks, [`cause`]
//! explains a blocked stream, `sync` adds the sync round, `max_rpo` checks the table's limit, `freshness` tells
//! clients how current the region is, and [`metrics`] exports the gauges and counters.

pub(crate) mod backlog;
pub mod cause;
mod estimate;
pub(crate) mod freshness;
pub mod lag;
pub(crate) mod leaders;
pub(crate) mod max_rpo;
pub mod metrics;
pub mod report;
pub(crate) mod sync;
pub mod watermark;

use crate::status::cause::{Cause, ELECTION_GRACE};
use crate::status::lag::{Lag, millis_up};
use crate::status::report::{IncomingReport, LinkStatus, NodeReport, RpoReport, StreamState, StreamStatus};
use crate::status::watermark::Watermark;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{Hlc, TabletId};
use tidemark_catalog::{CatalogView, LinkState};

/// A link as recorded in the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkInputs {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// The link's state. Unless the link is intact, any write may be missing (INV-46).
    pub state: LinkState,
    /// When the link was created. No unshipped write is older.
    pub linked_at_ms: u64,
    /// The table's tablets here.
    pub tablets: Vec<TabletId>,
}

impl LinkInputs {
    /// The bound that holds whatever is missing, in either direction. Never 0, which would mean that nothing is.
    fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.linked_at_ms).max(1)
    }
}

/// All links in the catalog.
pub fn links(view: &CatalogView) -> Vec<LinkInputs> {
    view.tables
        .values()
        .flat_map(|record| {
            let tablets: Vec<TabletId> = view.tablets_of(record.id).map(|tablet| tablet.id).collect();
            record.links.iter().map(move |(peer, link)| LinkInputs {
                table: record.name.clone(),
                peer: peer.clone(),
                state: link.state(),
                linked_at_ms: link.linked_at_ms,
                tablets: tablets.clone(),
            })
        })
        .collect()
}

/// What earlier merges have learned about each stream, by table, peer and tablet.
#[derive(Debug, Default)]
pub struct LagCache {
    /// The last exact lag, and when it was measured.
    streams: BTreeMap<(String, String, u64), (u64, Duration)>,
    /// The time since which no node has reported each stream. The stream's next report removes the entry.
    unreported_since: BTreeMap<(String, String, u64), Duration>,
}

impl LagCache {
    /// Records an exact lag, dated at [`Now::requested_at`].
    fn record(&mut self, stream: &StreamStatus, requested_at: Duration) {
        let key = (stream.table.clone(), stream.peer.clone(), stream.tablet);
        self.streams.insert(key, (stream.lag_ms, requested_at));
    }

    fn forget(&mut self, link: &LinkInputs, tablet: TabletId) {
        self.streams.remove(&(link.table.clone(), link.peer.clone(), tablet.0));
    }

    fn bound_ms(&self, link: &LinkInputs, tablet: TabletId, now_ms: u64, now: Duration) -> u64 {
        let key = (link.table.clone(), link.peer.clone(), tablet.0);
        let of_link = link.age_ms(now_ms);
        match self.streams.get(&key) {
            // The cached value may be from an earlier link and exceed this link's age.
            Some((lag_ms, at)) => lag_ms.saturating_add(millis_up(now.saturating_sub(*at))).min(of_link),
            None => of_link,
        }
    }

    /// Evicts the streams of links and tablets that no longer exist.
    fn retain(&mut self, links: &[LinkInputs]) {
        let current: BTreeSet<(&str, &str, u64)> = links
            .iter()
            .flat_map(|link| {
                link.tablets
                    .iter()
                    .map(|tablet| (&link.table[..], &link.peer[..], tablet.0))
            })
            .collect();
        let exists = |key: &(String, String, u64)| current.contains(&(key.0.as_str(), key.1.as_str(), key.2));
        self.streams.retain(|key, _| exists(key));
        self.unreported_since.retain(|key, _| exists(key));
    }
}

/// The time of a merge.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Wall clock.
    pub ms: u64,
    /// Monotonic clock.
    pub monotonic: Duration,
    /// When the reports were requested, on the monotonic clock. They may be that old: waiting for a dead node takes a
    /// second or more, and no report includes the writes made meanwhile.
    pub requested_at: Duration,
}

/// Merges the reports of the nodes that responded. `all` must list every link of the region, or the cached lags of the
/// others are evicted.
pub fn merge(
    all: &[LinkInputs],
    table: Option<&str>,
    reports: &[NodeReport],
    known: &mut LagCache,
    now: Now,
    with_tablets: bool,
) -> Vec<LinkStatus> {
    known.retain(all);
    let selected = all.iter().filter(|link| table.is_none_or(|table| link.table == table));
    selected
        .map(|link| {
            let mut report = merge_link(link, reports, known, now, with_tablets);
            backlog::annotate(&mut report, reports);
            report
        })
        .collect()
}

fn merge_link(
    link: &LinkInputs,
    reports: &[NodeReport],
    known: &mut LagCache,
    now: Now,
    with_tablets: bool,
) -> LinkStatus {
    let of_link = |table: &str, peer: &str| table == link.table && peer == link.peer;
    let streams = reports
        .iter()
        .flat_map(|report| report.streams.iter().map(|stream| (report.node, stream)));
    let streams = streams.filter(|(_, stream)| of_link(&stream.table, &stream.peer));
    let newest = of_latest_leaders(streams, |stream| (stream.tablet, stream.term));
    let streams: Vec<StreamStatus> = link
        .tablets
        .iter()
        .map(|tablet| merge_stream(link, *tablet, newest.get(&tablet.0).copied(), known, now))
        .collect();
    let counters = || {
        let links = reports.iter().flat_map(|report| &report.links);
        links.filter(|counters| of_link(&counters.table, &counters.peer))
    };
    let worst = streams
        .iter()
        .max_by_key(|stream| (stream.state(), !stream.cause.is_empty(), stream.lag_ms));
    let describe = |cause: Cause| (cause.message(&link.peer), cause.action(&link.table, &link.peer));
    let (state, (cause, action)) = match (link.state, worst) {
        (LinkState::Preparing, _) => (StreamState::Blocked, describe(Cause::EnableUnfinished)),
        (LinkState::Paused, _) => (StreamState::Paused, describe(Cause::Paused)),
        // The monitor replaces this for a link that needs a resync, because it knows where that must run.
        (_, Some(worst)) => (worst.state(), (worst.cause.clone(), worst.action.clone())),
        (_, None) => (StreamState::Streaming, Default::default()),
    };
    LinkStatus {
        table: link.table.clone(),
        peer: link.peer.clone(),
        state: state.into(),
        cause,
        action,
        broken: !link.state.is_intact() || streams.iter().any(|stream| stream.broken),
        lag_ms: streams.iter().map(|stream| stream.lag_ms).max().unwrap_or(0),
        lag_exact: streams.iter().all(|stream| stream.lag_exact),
        backlog_records: streams.iter().map(|stream| stream.backlog_records).sum(),
        backlog_bytes: streams.iter().map(|stream| stream.backlog_bytes).sum(),
        rows_shipped: counters().map(|counters| counters.rows_shipped).sum(),
        bytes_shipped: counters().map(|counters| counters.bytes_shipped).sum(),
        duplicates: counters().map(|counters| counters.duplicates).sum(),
        acknowledged_through_micros: streams.iter().map(|s| s.acknowledged_through_micros).min().unwrap_or(0),
        peer_rows_quarantined: streams.iter().map(|stream| stream.peer_rows_quarantined).sum(),
        streams: if with_tablets { streams } else { Vec::new() },
        ..merge_incoming(link, reports, now)
    }
}

/// The status of one tablet's stream, from the report of its latest leader if there is one.
fn merge_stream(
    link: &LinkInputs,
    tablet: TabletId,
    reported: Option<&StreamStatus>,
    known: &mut LagCache,
    now: Now,
) -> StreamStatus {
    let key = (link.table.clone(), link.peer.clone(), tablet.0);
    let mut stream = if let Some(reported) = reported {
        known.unreported_since.remove(&key);
        reported.clone()
    } else {
        let since = *known.unreported_since.entry(key).or_insert(now.monotonic);
        unreported(link, tablet, since, known, now)
    };
    if stream.state() == StreamState::Unspecified {
        // A state of a later release must not look healthy.
        stream.set_state(StreamState::Blocked);
    }
    if !link.state.is_intact() || stream.acked_in_doubt {
        // INV-43: acknowledged writes of any age may be missing, which no earlier lag included.
        known.forget(link, tablet);
        (stream.lag_ms, stream.lag_exact) = (stream.lag_ms.max(link.age_ms(now.ms)), false);
    } else if stream.lag_exact {
        known.record(&stream, now.requested_at);
    } else {
        // Both are upper bounds, so the smaller one is valid.
        stream.lag_ms = stream.lag_ms.min(known.bound_ms(link, tablet, now.ms, now.monotonic));
    }
    stream
}

/// True if an active link has a tablet for which no node reports a stream.
pub(crate) fn any_stream_missing(links: &[LinkInputs], table: Option<&str>, reports: &[NodeReport]) -> bool {
    let selected =
        |link: &&LinkInputs| link.state == LinkState::Enabled && table.is_none_or(|table| table == link.table);
    let has_missing_stream = |link: &LinkInputs| {
        let reported: BTreeSet<u64> = reports
            .iter()
            .flat_map(|report| &report.streams)
            .filter(|stream| stream.table == link.table && stream.peer == link.peer)
            .map(|stream| stream.tablet)
            .collect();
        link.tablets.iter().any(|tablet| !reported.contains(&tablet.0))
    };
    links.iter().filter(selected).any(has_missing_stream)
}

/// The status of a stream that no node has reported from the time `since`, on the monotonic clock.
fn unreported(link: &LinkInputs, tablet: TabletId, since: Duration, known: &LagCache, now: Now) -> StreamStatus {
    let cause = Cause::NoLeader;
    let state = if now.monotonic < since + ELECTION_GRACE {
        StreamState::Connecting
    } else {
        StreamState::Blocked
    };
    StreamStatus {
        table: link.table.clone(),
        peer: link.peer.clone(),
        tablet: tablet.0,
        state: state.into(),
        cause: cause.message(&link.peer),
        action: cause.action(&link.table, &link.peer),
        lag_ms: known.bound_ms(link, tablet, now.ms, now.monotonic),
        lag_exact: false,
        ..StreamStatus::default()
    }
}

/// Picks the report of each tablet's latest leader, since a deposed leader may still report. Concurrent elections can
/// produce two leaders in one term; the one with the greater node ID is later.
fn of_latest_leaders<'a, T>(
    reports: impl Iterator<Item = (u64, &'a T)>,
    tablet_and_term: fn(&T) -> (u64, u64),
) -> BTreeMap<u64, &'a T> {
    let mut latest: BTreeMap<u64, ((u64, u64), &T)> = BTreeMap::new();
    for (node, one) in reports {
        let (tablet, term) = tablet_and_term(one);
        let entry = latest.entry(tablet).or_insert(((term, node), one));
        if (term, node) > entry.0 {
            *entry = ((term, node), one);
        }
    }
    latest.into_iter().map(|(tablet, (_, one))| (tablet, one)).collect()
}

/// Keeps the reports of these tablets. During a split, nodes may report a parent as well as its children.
fn of_tablets<T>(tablets: &[TabletId], mut reports: BTreeMap<u64, T>) -> BTreeMap<u64, T> {
    tablets
        .iter()
        .filter_map(|tablet| reports.remove_entry(&tablet.0))
        .collect()
}

/// INV-59: the last report of a tablet that has split counts until its descendants have reported on all its rows.
fn without_ancestors(mut streams: Vec<&RpoReport>) -> Vec<&RpoReport> {
    // In this order, the descendants of a stream follow its reports.
    streams.sort_by_key(|&stream| (&stream.start, Reverse((stream.end.is_none(), &stream.end))));
    let is_replaced = |at: usize| {
        let (start, end) = (&streams[at].start[..], streams[at].end.as_deref());
        let later = streams[at..]
            .iter()
            .map(|stream| (&stream.start[..], stream.end.as_deref()));
        let inside = later.take_while(|(from, _)| end.is_none_or(|end| *from < end));
        let descendants: Vec<_> = inside.filter(|range| *range != (start, end)).collect();
        covers(&descendants, start, end)
    };
    (0..streams.len())
        .filter(|at| !is_replaced(*at))
        .map(|at| streams[at])
        .collect()
}

/// A status with only the fields of the direction from the peer.
fn merge_incoming(link: &LinkInputs, reports: &[NodeReport], now: Now) -> LinkStatus {
    let of_link = |table: &str, peer: &str| table == link.table && peer == link.peer;
    let incoming = reports
        .iter()
        .flat_map(|report| report.incoming.iter().map(|tablet| (report.node, tablet)));
    let incoming = incoming.filter(|(_, tablet)| of_link(&tablet.table, &tablet.peer));
    let newest = of_tablets(
        &link.tablets,
        of_latest_leaders(incoming, |tablet| (tablet.tablet, tablet.term)),
    );
    let covered = link
        .tablets
        .iter()
        .all(|tablet| newest.get(&tablet.0).is_some_and(|report| report.covered));
    let received = reports.iter().flat_map(|report| &report.rpo);
    let received = without_ancestors(received.filter(|stream| of_link(&stream.table, &stream.peer)).collect());
    let received = || received.iter().copied();
    let least = |hlc: fn(&IncomingReport) -> u64, watermark: fn(&RpoReport) -> Watermark| {
        let hlc = newest.values().map(|report| hlc(report)).min().unwrap_or(0);
        if covered {
            watermark_micros(Hlc(hlc), received(), watermark)
        } else {
            0
        }
    };
    // What the peer reported says nothing about the writes that a rollback has lost.
    let rpo = if link.state.is_intact() { rpo(received()) } else { None };
    let rpo = rpo.unwrap_or_else(|| Lag {
        ms: link.age_ms(now.ms),
        exact: false,
    });
    LinkStatus {
        rpo_ms: rpo.ms,
        rpo_exact: rpo.exact,
        applied_through_micros: least(|report| report.applied_hlc, |stream| stream.applied),
        complete_through_micros: least(|report| report.complete_hlc, |stream| stream.complete),
        rows_quarantined: newest.values().map(|report| report.rows_quarantined).sum(),
        rows_applied: newest.values().map(|report| report.rows_applied).sum(),
        ..LinkStatus::default()
    }
}

/// Dates the tablets' watermark `hlc`: the minimum over the streams, using what all nodes know about each.
fn watermark_micros<'a>(
    hlc: Hlc,
    received: impl Iterator<Item = &'a RpoReport>,
    watermark: fn(&RpoReport) -> Watermark,
) -> i64 {
    let mut streams: BTreeMap<u64, &RpoReport> = BTreeMap::new();
    let mut watermarks: BTreeMap<u64, Watermark> = BTreeMap::new();
    for stream in received {
        streams.insert(stream.tablet, stream);
        let merged = watermarks.entry(stream.tablet).or_default();
        *merged = watermark::merge(*merged, watermark(stream));
    }
    let missing = (!cover_the_table(&streams)).then(Watermark::default);
    let times = watermarks
        .into_values()
        .chain(missing)
        .map(|one| watermark::time_ms(one, hlc));
    let ms = times.min().unwrap_or(0);
    i64::try_from(ms.saturating_mul(1_000)).unwrap_or(i64::MAX)
}

fn cover_the_table(streams: &BTreeMap<u64, &RpoReport>) -> bool {
    let mut ranges: Vec<(&[u8], Option<&[u8]>)> = streams
        .values()
        .map(|stream| (&stream.start[..], stream.end.as_deref()))
        .collect();
    ranges.sort();
    covers(&ranges, b"", None)
}

/// The RPO of a link: the maximum over its streams, using the best value that any node has for each. `None` unless the
/// streams cover the whole key space.
fn rpo<'a>(rpo_reports: impl Iterator<Item = &'a RpoReport>) -> Option<Lag> {
    let mut latest: BTreeMap<u64, &RpoReport> = BTreeMap::new();
    for stream in rpo_reports {
        let later = latest
            .get(&stream.tablet)
            .is_none_or(|other| other.rpo_ms > stream.rpo_ms);
        if later {
            latest.insert(stream.tablet, stream);
        }
    }
    cover_the_table(&latest).then(|| Lag {
        ms: latest.values().map(|stream| stream.rpo_ms).max().unwrap_or(0),
        exact: latest.values().all(|stream| stream.rpo_exact),
    })
}

/// True if the ranges, sorted by their start, leave no gap between `start` and `end`.
pub(crate) fn covers(ranges: &[(&[u8], Option<&[u8]>)], start: &[u8], end: Option<&[u8]>) -> bool {
    let mut reached = start;
    for (from, to) in ranges {
        if *from > reached {
            return false;
        }
        match to {
            None => return true,
            Some(to) => reached = reached.max(to),
        }
        if end.is_some_and(|end| reached >= end) {
            return true;
        }
    }
    false
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
