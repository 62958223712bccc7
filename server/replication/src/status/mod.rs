//! From the nodes' reports to what an operator sees of a link. Pure, but for the memory of what was last known.
//!
//! Lag never lies (INV-43): the merge starts from the tablets that exist by the catalog, not from the reports that came. A tablet
//! that nobody reports is BLOCKED, with an upper bound of its lag: what was last known of it plus the time since, or, if
//! nothing ever was, the age of the link itself (nothing older can be unshipped).

pub mod cause;
pub mod lag;
pub mod metrics;
pub mod report;

use crate::status::cause::Cause;
use crate::status::lag::{Lag, millis};
use crate::status::report::{
    HeardReport, IncomingReport, IncomingTotals, LinkReport, NodeReport, OutgoingReport, StreamReport, StreamState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::TabletId;
use tidemark_catalog::{CatalogView, LinkState};

/// A link as the catalog has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkInputs {
    /// Table name.
    pub table: String,
    /// Peer name.
    pub peer: String,
    /// How far switching on has come.
    pub state: LinkState,
    /// Held by an operator.
    pub paused: bool,
    /// When the link was made: nothing unshipped is older.
    pub linked_at_ms: u64,
    /// The table's tablets here.
    pub tablets: Vec<TabletId>,
}

/// The links of one table, or of all.
pub fn links(view: &CatalogView, table: Option<&str>) -> Vec<LinkInputs> {
    let tables = view
        .tables
        .values()
        .filter(|record| table.is_none_or(|table| record.name == table));
    tables
        .flat_map(|record| {
            let tablets: Vec<TabletId> = view.tablets_of(record.id).map(|tablet| tablet.id).collect();
            record.links.iter().map(move |(peer, link)| LinkInputs {
                table: record.name.clone(),
                peer: peer.clone(),
                state: link.state,
                paused: link.paused,
                linked_at_ms: link.linked_at_ms,
                tablets: tablets.clone(),
            })
        })
        .collect()
}

/// What was last known of each stream's lag, and when.
#[derive(Debug, Default)]
pub struct LastKnown {
    streams: BTreeMap<(String, String, u64), (u64, Duration)>,
}

impl LastKnown {
    /// Only of what a stream knows itself; `asked`: see [`Now::asked`].
    fn learn(&mut self, stream: &StreamReport, asked: Duration) {
        let key = (stream.table.clone(), stream.peer.clone(), stream.tablet);
        self.streams.insert(key, (stream.lag_ms, asked));
    }

    fn bound_ms(&self, link: &LinkInputs, tablet: TabletId, now_ms: u64, now: Duration) -> u64 {
        let key = (link.table.clone(), link.peer.clone(), tablet.0);
        let of_link = now_ms.saturating_sub(link.linked_at_ms);
        match self.streams.get(&key) {
            // Of an earlier link it may be more than this one can lag.
            Some((lag_ms, at)) => lag_ms.saturating_add(millis(now.saturating_sub(*at))).min(of_link),
            None => of_link,
        }
    }

    /// Forgets streams of links that are gone.
    fn retain(&mut self, links: &[LinkInputs]) {
        let living: BTreeSet<(&str, &str)> = links.iter().map(|l| (l.table.as_str(), l.peer.as_str())).collect();
        self.streams
            .retain(|(table, peer, _), _| living.contains(&(table.as_str(), peer.as_str())));
    }
}

/// The moment of a merge, by both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Wall clock.
    pub ms: u64,
    /// Monotonic clock.
    pub monotonic: Duration,
    /// By the same, when the nodes were asked. Their reports may be as old as that: one that is down is waited for, a second or more,
    /// and what was written meanwhile stands in none of them.
    pub asked: Duration,
}

/// Merges the reports of the nodes that answered. `all` are all links of the region, so that what is known of the others
/// is kept.
pub fn merge(
    all: &[LinkInputs],
    table: Option<&str>,
    reports: &[NodeReport],
    known: &mut LastKnown,
    now: Now,
    with_tablets: bool,
) -> Vec<LinkReport> {
    known.retain(all);
    let wanted = all.iter().filter(|link| table.is_none_or(|table| link.table == table));
    wanted
        .map(|link| merge_link(link, reports, known, now, with_tablets))
        .collect()
}

fn merge_link(
    link: &LinkInputs,
    reports: &[NodeReport],
    known: &mut LastKnown,
    now: Now,
    with_tablets: bool,
) -> LinkReport {
    let of_link = |table: &str, peer: &str| table == link.table && peer == link.peer;
    let streams = reports
        .iter()
        .flat_map(|report| report.streams.iter().map(|stream| (report.node, stream)));
    let streams = streams.filter(|(_, stream)| of_link(&stream.table, &stream.peer));
    let newest = of_latest_leaders(streams, |stream| (stream.tablet, stream.term));
    let mut lag_exact = true;
    let streams: Vec<StreamReport> = link
        .tablets
        .iter()
        .map(|tablet| match newest.get(&tablet.0) {
            Some(stream) if stream.lag_exact => {
                known.learn(stream, now.asked);
                (*stream).clone()
            }
            // Two bounds from above: the lesser one is right too.
            Some(stream) => {
                lag_exact = false;
                let bound_ms = known.bound_ms(link, *tablet, now.ms, now.monotonic);
                StreamReport {
                    lag_ms: stream.lag_ms.min(bound_ms),
                    ..(*stream).clone()
                }
            }
            None => {
                lag_exact = false;
                unreported(link, *tablet, known, now)
            }
        })
        .collect();
    let counters = || {
        let links = reports.iter().flat_map(|report| &report.links);
        links.filter(|counters| of_link(&counters.table, &counters.peer))
    };
    let worst = streams
        .iter()
        .max_by_key(|stream| (stream.state, !stream.cause.is_empty(), stream.lag_ms));
    let outgoing = OutgoingReport {
        lag_ms: streams.iter().map(|stream| stream.lag_ms).max().unwrap_or(0),
        lag_exact,
        backlog_records: streams.iter().map(|stream| stream.backlog_records).sum(),
        backlog_bytes: streams.iter().map(|stream| stream.backlog_bytes).sum(),
        rows_shipped: counters().map(|counters| counters.rows_shipped).sum(),
        bytes_shipped: counters().map(|counters| counters.bytes_shipped).sum(),
        acknowledged_micros: streams.iter().map(|s| s.acknowledged_micros).min().unwrap_or(0),
    };
    let says = |cause: Cause| (cause.words(&link.peer), cause.action(&link.table, &link.peer));
    let (state, (cause, action)) = match (link.state, link.paused, worst) {
        (LinkState::Preparing, ..) => (StreamState::Blocked, says(Cause::EnableUnfinished)),
        (_, true, _) => (StreamState::Paused, says(Cause::Paused)),
        (_, _, Some(worst)) => (worst.state, (worst.cause.clone(), worst.action.clone())),
        (_, _, None) => (StreamState::Streaming, Default::default()),
    };
    let duplicates = counters().map(|counters| counters.duplicates).sum();
    LinkReport {
        table: link.table.clone(),
        peer: link.peer.clone(),
        state,
        cause,
        action,
        outgoing,
        incoming: merge_incoming(link, reports, duplicates, now),
        streams: if with_tablets { streams } else { Vec::new() },
    }
}

/// True if nobody reports a stream that a link should have.
pub(crate) fn lack_a_stream(links: &[LinkInputs], table: Option<&str>, reports: &[NodeReport]) -> bool {
    let wanted = |link: &&LinkInputs| {
        link.state == LinkState::Enabled && !link.paused && table.is_none_or(|table| table == link.table)
    };
    let lacks_one = |link: &LinkInputs| {
        let reported: BTreeSet<u64> = reports
            .iter()
            .flat_map(|report| &report.streams)
            .filter(|stream| stream.table == link.table && stream.peer == link.peer)
            .map(|stream| stream.tablet)
            .collect();
        link.tablets.iter().any(|tablet| !reported.contains(&tablet.0))
    };
    links.iter().filter(wanted).any(lacks_one)
}

fn unreported(link: &LinkInputs, tablet: TabletId, known: &LastKnown, now: Now) -> StreamReport {
    let cause = Cause::NoLeader;
    StreamReport {
        table: link.table.clone(),
        peer: link.peer.clone(),
        tablet: tablet.0,
        term: 0,
        state: StreamState::Blocked,
        cause: cause.words(&link.peer),
        action: cause.action(&link.table, &link.peer),
        lag_ms: known.bound_ms(link, tablet, now.ms, now.monotonic),
        lag_exact: false,
        backlog_records: 0,
        backlog_bytes: 0,
        acked_seq: 0,
        last_seq: 0,
        acknowledged_micros: 0,
        rows_quarantined: 0,
    }
}

/// What the latest leader of each tablet says, of all that nodes say who lead it or think so. Elections that collide make two leaders
/// in one term number, of which the one with the greater id is later.
fn of_latest_leaders<'a, T>(
    said: impl Iterator<Item = (u64, &'a T)>,
    tablet_and_term: fn(&T) -> (u64, u64),
) -> BTreeMap<u64, &'a T> {
    let mut latest: BTreeMap<u64, ((u64, u64), &T)> = BTreeMap::new();
    for (node, one) in said {
        let (tablet, term) = tablet_and_term(one);
        let entry = latest.entry(tablet).or_insert(((term, node), one));
        if (term, node) > entry.0 {
            *entry = ((term, node), one);
        }
    }
    latest.into_iter().map(|(tablet, (_, one))| (tablet, one)).collect()
}

fn merge_incoming(link: &LinkInputs, reports: &[NodeReport], duplicates: u64, now: Now) -> IncomingTotals {
    let of_link = |table: &str, peer: &str| table == link.table && peer == link.peer;
    let incoming = reports
        .iter()
        .flat_map(|report| report.incoming.iter().map(|tablet| (report.node, tablet)));
    let incoming = incoming.filter(|(_, tablet)| of_link(&tablet.table, &tablet.peer));
    let newest = of_latest_leaders(incoming, |tablet| (tablet.tablet, tablet.term));
    let covered = link
        .tablets
        .iter()
        .all(|tablet| newest.get(&tablet.0).is_some_and(|report| report.covered));
    let least = |pick: fn(&IncomingReport) -> u64| {
        let hlc = newest.values().map(|report| pick(report)).min().unwrap_or(0);
        if covered { micros(hlc) } else { 0 }
    };
    let heard = reports.iter().flat_map(|report| &report.heard);
    let rpo = rpo(heard.filter(|heard| of_link(&heard.table, &heard.peer)));
    let rpo = rpo.unwrap_or_else(|| Lag {
        ms: now.ms.saturating_sub(link.linked_at_ms),
        known: false,
    });
    IncomingTotals {
        rpo_ms: rpo.ms,
        rpo_exact: rpo.known,
        applied_micros: least(|report| report.applied_hlc),
        complete_micros: least(|report| report.complete_hlc),
        rows_quarantined: newest.values().map(|report| report.rows_quarantined).sum(),
        rows_applied: newest.values().map(|report| report.rows_applied).sum(),
        duplicates,
    }
}

/// The wall part of a hybrid logical clock, in microseconds.
fn micros(hlc: u64) -> i64 {
    i64::try_from((hlc >> 16).saturating_mul(1_000)).unwrap_or(i64::MAX)
}

/// The greatest over the streams of the latest that any node heard of each; none unless they cover every row together.
fn rpo<'a>(heard: impl Iterator<Item = &'a HeardReport>) -> Option<Lag> {
    let mut latest: BTreeMap<u64, &HeardReport> = BTreeMap::new();
    for stream in heard {
        let later = latest
            .get(&stream.tablet)
            .is_none_or(|other| other.rpo_ms > stream.rpo_ms);
        if later {
            latest.insert(stream.tablet, stream);
        }
    }
    let mut ranges: Vec<(&[u8], Option<&[u8]>)> = latest
        .values()
        .map(|stream| (&stream.start[..], stream.end.as_deref()))
        .collect();
    ranges.sort();
    covers(&ranges, b"", None).then(|| Lag {
        ms: latest.values().map(|stream| stream.rpo_ms).max().unwrap_or(0),
        known: latest.values().all(|stream| stream.rpo_exact),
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
