//! Tracks how current this region's copy of each table is, for the node's own reads and for the clients' choice of a
//! region. Pure.
//!
//! The report on a table has three parts about this region:
//!
//! - *Recovering:* the region has started, was paused or was replaced as the owner, and it does not have a peer's
//!   writes up to that moment yet.
//! - *Behind* a peer: the region lacks the peer's writes from a loss of contact, or may lack them for longer than
//!   `max-rpo`. A region cannot tell a dead peer from a cut link, so a silent peer counts while it may take writes.
//! - An *unheard* peer does not respond to this region. A client that reaches that peer can tell whether writes are
//!   missing, without waiting for `max-rpo`.
//!
//! For that client, the report also has the lag of each peer. All times are monotonic.
//!
//! A region that is recovering or behind is *stale*. That is only a suspicion, so it does not justify the refusal of a
//! read. A refusal needs proof of a backlog: the peer reports one, or its old writes are arriving (INV-174).

use crate::status::report::LinkStatus;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{ReplicationMode, TableId};
use tidemark_catalog::{CatalogView, LinkRecord, TableRecord};
use tidemark_proto::v1;

/// A pause of this node, or a loss of contact with a peer, counts as an outage from this length on.
const OUTAGE_MIN: Duration = Duration::from_secs(5);
/// The RPO of a healthy idle link grows until the next heartbeat, which this allows for.
const HEARTBEAT_SLACK: Duration = Duration::from_secs(2);
/// A sample asks every node of the region, so it is taken only this often while all links are current.
const CALM_INTERVAL: Duration = Duration::from_secs(5);
/// How long the outcome of a question to a peer counts. It outlasts the next question, even if that one times out.
pub(crate) const ANSWER_VALID_FOR: Duration = Duration::from_secs(6);
/// Stale links' peers are asked for their backlog until this long after the last read that needed the answer.
const ASK_AFTER_READ: Duration = Duration::from_secs(60);
/// For this long after its start, a node may not know yet that a peer responds.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(15);

/// What a stale copy lacks, from the least to the most serious.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortfall {
    /// Writes may be missing, but no peer that responds is known to have any.
    Suspected,
    /// A peer that may respond has not been asked yet.
    Undecided,
    /// This peer responds, and has writes that the copy lacks.
    Backlog(String),
}

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    pub(crate) monotonic: Duration,
    pub(crate) wall_ms: u64,
}

impl Time {
    /// The monotonic time of an earlier reading of the wall clock; `None` if that was before this node started.
    fn of_wall(self, wall_ms: u64) -> Option<Duration> {
        let age = Duration::from_millis(self.wall_ms.saturating_sub(wall_ms));
        self.monotonic.checked_sub(age)
    }
}

/// A period in which a peer has responded without an outage.
struct Contact {
    since: Duration,
    last: Duration,
}

/// What the samples have shown about one link.
#[derive(Default)]
struct Link {
    /// This region has the peer's writes up to this time; `None` if that may be before this node started.
    complete_through: Option<Duration>,
    is_behind: bool,
    /// The lag in the other direction; `None` if it is not known exactly.
    lag_ms: Option<u64>,
    /// When the last sample was requested, and how many of the peer's rows the tablets had applied by then.
    sampled_at: Option<Duration>,
    rows_applied: u64,
    /// When the peer was last seen to have a backlog for this region.
    backlog_seen_at: Option<Duration>,
    /// When the last question about that backlog ended, with or without an answer.
    asked_at: Option<Duration>,
}

impl Link {
    /// Adds a sample that was requested at `requested`. `contact` is the current one with the peer, if it responds.
    fn update(&mut self, table: &TableRecord, status: &LinkStatus, contact: Option<&Contact>, requested: Duration) {
        let rpo = Duration::from_millis(status.rpo_ms);
        self.complete_through = self.complete_through.max(requested.checked_sub(rpo));
        // On a saturated link, the peer's answer may not arrive in time, but its backlog does. The RPO must predate the
        // last sample, or these could be the last rows of a peer that has died since.
        let was_late = self.sampled_at.is_some_and(|at| at + rpo > requested + HEARTBEAT_SLACK);
        if was_late && status.rpo_exact && status.rows_applied > self.rows_applied {
            self.backlog_seen_at = Some(requested);
        }
        self.sampled_at = Some(requested);
        self.rows_applied = status.rows_applied;
        self.lag_ms = status.lag_exact.then_some(status.lag_ms);
        // Without contact the verdict stays, because a backlog that was known has not gone.
        if let Some(contact) = contact {
            // A link that keeps up has a small RPO, even before its first heartbeat after the loss of contact.
            let has_backlog = rpo > HEARTBEAT_SLACK && self.complete_through < Some(contact.since);
            self.is_behind = has_backlog || self.exceeds_limit(table, requested);
        }
    }

    /// True if the peer's writes of more than the table's `max-rpo` may be missing. The link's own RPO cannot tell,
    /// because it jumps to the age of the link while some stream has not reported.
    fn exceeds_limit(&self, table: &TableRecord, now: Duration) -> bool {
        let limit = Duration::from_millis(table.rpo_limit_ms()) + HEARTBEAT_SLACK;
        self.complete_through.is_some_and(|through| now > through + limit)
    }
}

/// In which ways this region is stale with respect to one peer.
#[derive(Clone, Copy, Default)]
struct Standing {
    is_recovering: bool,
    is_behind: bool,
}

impl Standing {
    fn is_stale(self) -> bool {
        self.is_recovering || self.is_behind
    }
}

pub(crate) struct Freshness {
    /// When this node started, or last resumed after a pause.
    running_since: Duration,
    ticked_at: Duration,
    sampled_at: Option<Duration>,
    /// When a read last needed to know the peers' backlogs.
    backlogs_wanted_at: Option<Duration>,
    contacts: BTreeMap<String, Contact>,
    /// The links, keyed by table and then by peer.
    links: BTreeMap<TableId, BTreeMap<String, Link>>,
}

impl Freshness {
    pub(crate) fn new(now: Duration) -> Freshness {
        Freshness {
            running_since: now,
            ticked_at: now,
            sampled_at: None,
            backlogs_wanted_at: None,
            contacts: BTreeMap::new(),
            links: BTreeMap::new(),
        }
    }

    /// Records that this node runs, and which peers respond to it. Call it about once a second.
    pub(crate) fn tick<'a>(&mut self, responding: impl Iterator<Item = &'a String>, now: Duration) {
        self.running_since = self.running_since(now);
        self.ticked_at = now;
        self.contacts.retain(|_, contact| now < contact.last + OUTAGE_MIN);
        for peer in responding {
            let new = Contact { since: now, last: now };
            self.contacts.entry(peer.clone()).or_insert(new).last = now;
        }
    }

    /// A request may arrive after a pause and before the next tick.
    fn running_since(&self, now: Duration) -> Duration {
        if now >= self.ticked_at + OUTAGE_MIN {
            now
        } else {
            self.running_since
        }
    }

    /// True if the links should be sampled now.
    pub(crate) fn is_sample_due(&self, view: &CatalogView, now: Time) -> bool {
        let mut linked = view.tables.values().filter(|table| !table.links.is_empty()).peekable();
        if linked.peek().is_none() {
            return false;
        }
        let is_calm = |table: &TableRecord| {
            let is_in_contact = table.links.keys().all(|peer| self.contacts.contains_key(peer));
            let report = self.report(view, table, now);
            is_in_contact && !report.recovering && report.behind.is_empty() && report.unheard.is_empty()
        };
        let is_recent = self.sampled_at.is_some_and(|at| now.monotonic < at + CALM_INTERVAL);
        !is_recent || !linked.all(is_calm)
    }

    /// Records the status of all links, which was requested at `requested`.
    pub(crate) fn record(&mut self, view: &CatalogView, statuses: &[LinkStatus], requested: Duration) {
        self.sampled_at = Some(requested);
        let mut before = std::mem::take(&mut self.links);
        for status in statuses {
            let Some(table) = view.table(&status.table) else {
                continue;
            };
            let earlier = before.get_mut(&table.id).and_then(|links| links.remove(&status.peer));
            let mut link = earlier.unwrap_or_default();
            link.update(table, status, self.contacts.get(&status.peer), requested);
            self.links
                .entry(table.id)
                .or_default()
                .insert(status.peer.clone(), link);
        }
    }

    pub(crate) fn report(&self, view: &CatalogView, table: &TableRecord, now: Time) -> v1::Freshness {
        let mut report = v1::Freshness {
            max_rpo_ms: table.rpo_limit_ms(),
            ..v1::Freshness::default()
        };
        for (peer, record) in &table.links {
            let standing = self.standing(view, table, peer, now);
            report.recovering |= standing.is_recovering;
            if standing.is_behind {
                report.behind.push(peer.clone());
            }
            if record.state().is_expired() {
                continue;
            }
            if let Some(lag_ms) = self.link(table, peer).and_then(|link| link.lag_ms) {
                let peer = peer.clone();
                report.lags.push(v1::PeerLag { peer, lag_ms });
            }
            let contact = self.contacts.get(peer);
            if takes_writes(table, record) && contact.is_none_or(|contact| self.sampled_at < Some(contact.since)) {
                report.unheard.push(peer.clone());
            }
        }
        report
    }

    /// True if the table's copy may lack writes of a peer. Every read calls this, so it does not allocate.
    pub(crate) fn is_stale(&self, view: &CatalogView, table: &TableRecord, now: Time) -> bool {
        let mut peers = table.links.keys();
        peers.any(|peer| self.standing(view, table, peer, now).is_stale())
    }

    /// INV-174: what the table's copy lacks; `None` if it is current. The peers are asked from now on.
    pub(crate) fn shortfall(&mut self, view: &CatalogView, table: &TableRecord, now: Time) -> Option<Shortfall> {
        let mut worst = None;
        for peer in table.links.keys() {
            if self.standing(view, table, peer, now).is_stale() {
                self.backlogs_wanted_at = Some(now.monotonic);
                worst = worst.max(Some(self.shortfall_of(table, peer, now.monotonic)));
            }
        }
        worst
    }

    fn shortfall_of(&self, table: &TableRecord, peer: &str, now: Duration) -> Shortfall {
        if !is_established(table, peer) {
            return Shortfall::Suspected;
        }
        let link = self.link(table, peer);
        if is_valid(link.and_then(|link| link.backlog_seen_at), now) {
            return Shortfall::Backlog(peer.to_owned());
        }
        let may_respond = self.contacts.contains_key(peer) || now < self.running_since(now) + FIRST_CONTACT_MAX;
        if may_respond && !is_valid(link.and_then(|link| link.asked_at), now) {
            Shortfall::Undecided
        } else {
            Shortfall::Suspected
        }
    }

    /// The tables about whose backlog `peer` should be asked now.
    pub(crate) fn to_ask<'a>(&self, view: &'a CatalogView, peer: &str, now: Time) -> Vec<&'a TableRecord> {
        let mut tables = Vec::new();
        if self
            .backlogs_wanted_at
            .is_some_and(|at| now.monotonic < at + ASK_AFTER_READ)
        {
            for table in view.tables.values() {
                if is_established(table, peer) && self.standing(view, table, peer, now).is_stale() {
                    tables.push(table);
                }
            }
        }
        tables
    }

    /// Records the end of a question. `lag_ms` is the age of a write that the peer has and this region lacks; `None` if
    /// the peer has not responded or cannot tell.
    pub(crate) fn record_answer(&mut self, table: TableId, peer: &str, lag_ms: Option<u64>, now: Duration) {
        let link = self.links.entry(table).or_default().entry(peer.to_owned()).or_default();
        link.asked_at = Some(now);
        if let Some(lag_ms) = lag_ms {
            // Every busy link has some writes in flight.
            link.backlog_seen_at = (Duration::from_millis(lag_ms) > HEARTBEAT_SLACK).then_some(now);
        }
    }

    fn link(&self, table: &TableRecord, peer: &str) -> Option<&Link> {
        self.links.get(&table.id)?.get(peer)
    }

    fn standing(&self, view: &CatalogView, table: &TableRecord, peer: &str, now: Time) -> Standing {
        let Some(record) = table.links.get(peer).filter(|record| takes_writes(table, record)) else {
            return Standing::default();
        };
        if record.state().is_expired() {
            // The peer may go on taking writes, and none of them will arrive.
            return Standing {
                is_recovering: false,
                is_behind: true,
            };
        }
        let link = self.link(table, peer);
        let outage_end = replaced_at(view, table, now).max(self.running_since(now.monotonic));
        // The rows from before the link come with its copy, which the state of the table covers.
        let complete_through = link.and_then(|link| link.complete_through);
        let has_caught_up = complete_through.max(now.of_wall(record.linked_at_ms)) >= Some(outage_end);
        let is_survivor = has_replaced(view, table, peer);
        // INV-175: a failover does not stop the puts of an active-active peer, so it does not end this.
        let lags = link.is_some_and(|link| {
            let contact = self.contacts.get(peer);
            let is_unheard = contact.is_none_or(|contact| link.sampled_at < Some(contact.since));
            link.is_behind || (is_unheard && link.exceeds_limit(table, now.monotonic))
        });
        Standing {
            is_recovering: !has_caught_up && !is_survivor,
            is_behind: lags || (!has_caught_up && is_survivor),
        }
    }
}

fn is_valid(observed_at: Option<Duration>, now: Duration) -> bool {
    observed_at.is_some_and(|at| now < at + ANSWER_VALID_FOR)
}

/// True if the link with `peer` ships writes, and its sync round has ended. The copy of a round competes with the new
/// writes, and their lag must not stop the reads of the region that applications use (INV-173).
fn is_established(table: &TableRecord, peer: &str) -> bool {
    let round = table.unfinished_round().map(|round| round.id);
    let link = table.links.get(peer);
    link.is_some_and(|link| link.is_intact() && round != Some(link.token))
}

/// When the table's latest failover replaced this region; zero if it did not, or not since this node started.
fn replaced_at(view: &CatalogView, table: &TableRecord, now: Time) -> Duration {
    let latest = table.owner().and_then(|ownership| ownership.reports.last());
    let own = latest.filter(|report| report.from == view.region_name && !report.drill);
    own.and_then(|report| now.of_wall(report.at_ms)).unwrap_or_default()
}

/// True if this region has taken the table over from `peer`, and the failback is pending. The survivor then is the best
/// copy, so after a restart it counts only as behind, which clients prefer to a region that is recovering.
fn has_replaced(view: &CatalogView, table: &TableRecord, peer: &str) -> bool {
    let owned = table.owner().filter(|ownership| ownership.owner == view.region);
    owned.is_some_and(|ownership| ownership.failback.to == peer && !ownership.failback.drill)
}

/// False for the standby of an active-passive table.
fn takes_writes(table: &TableRecord, link: &LinkRecord) -> bool {
    table
        .owner()
        .is_none_or(|ownership| ownership.mode == ReplicationMode::ActiveActive || ownership.owner == link.peer)
}

#[cfg(test)]
#[path = "freshness_tests.rs"]
mod tests;
