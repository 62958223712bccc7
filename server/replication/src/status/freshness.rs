//! Tracks how current this region's copy of each table is, so that clients can prefer another region. Pure.
//!
//! The report on a table has three parts about this region:
//!
//! - *Recovering:* the region has started, was paused or was replaced as the owner, and it does not have a peer's
//!   writes up to that moment yet.
//! - *Behind* a peer: the region lacks the peer's writes from a loss of contact, or may lack them for longer than
//!   `max-rpo`. A region cannot tell a dead peer from a cut link, so a silent peer counts until a failover replaces it.
//! - An *unheard* peer does not respond to this region. A client that reaches that peer can tell whether writes are
//!   missing, without waiting for `max-rpo`.
//!
//! For that client, the report also has the lag of each peer. All times are monotonic.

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
    /// The table's ownership epoch, and the time of the first sample in that epoch.
    epoch: u32,
    epoch_since: Duration,
}

impl Link {
    /// True if the peer's writes of more than the table's `max-rpo` may be missing. The link's own RPO cannot tell,
    /// because it jumps to the age of the link while some stream has not reported.
    fn exceeds_limit(&self, table: &TableRecord, now: Duration) -> bool {
        let limit = Duration::from_millis(table.rpo_limit_ms()) + HEARTBEAT_SLACK;
        self.complete_through.is_some_and(|through| now > through + limit)
    }

    /// True if a failover has taken the table from `peer`, and the peer has not returned since.
    fn is_declared_lost(&self, table: &TableRecord, peer: &str) -> bool {
        let Some(ownership) = table.owner() else { return false };
        let is_replaced = ownership.failback.to == peer && !ownership.failback.drill && ownership.owner_name != peer;
        is_replaced && self.complete_through < Some(self.epoch_since)
    }
}

pub(crate) struct Freshness {
    /// When this node started, or last resumed after a pause.
    running_since: Duration,
    ticked_at: Duration,
    sampled_at: Option<Duration>,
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
            let rpo = Duration::from_millis(status.rpo_ms);
            link.complete_through = link.complete_through.max(requested.checked_sub(rpo));
            let epoch = table.owner().map_or(0, |ownership| ownership.epoch);
            if link.epoch != epoch {
                link.epoch = epoch;
                link.epoch_since = requested;
            }
            link.lag_ms = status.lag_exact.then_some(status.lag_ms);
            // Without contact the verdict stays, because a backlog that was known has not gone.
            if let Some(contact) = self.contacts.get(&status.peer) {
                // A link that keeps up has a small RPO, even before its first heartbeat after the loss of contact.
                let has_backlog = rpo > HEARTBEAT_SLACK && link.complete_through < Some(contact.since);
                link.is_behind = has_backlog || link.exceeds_limit(table, requested);
            }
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
        let outage_end = replaced_at(view, table, now).max(self.running_since(now.monotonic));
        for (peer, record) in table.live_links() {
            let link = self.links.get(&table.id).and_then(|links| links.get(peer));
            if let Some(lag_ms) = link.and_then(|link| link.lag_ms) {
                let peer = peer.clone();
                report.lags.push(v1::PeerLag { peer, lag_ms });
            }
            if !takes_writes(table, record) {
                continue;
            }
            // The rows from before the link come with its copy, which the state of the table covers.
            let complete_through = link.and_then(|link| link.complete_through);
            let has_caught_up = complete_through.max(now.of_wall(record.linked_at_ms)) >= Some(outage_end);
            report.recovering |= !has_caught_up && !has_replaced(view, table, peer);
            let contact = self.contacts.get(peer);
            if contact.is_none_or(|contact| self.sampled_at < Some(contact.since)) {
                report.unheard.push(peer.clone());
            }
            let Some(link) = link else { continue };
            let is_behind = match contact {
                Some(_) => link.is_behind,
                // The failover has accepted the loss of whatever the peer had not shipped.
                None if link.is_declared_lost(table, peer) => false,
                None => link.is_behind || link.exceeds_limit(table, now.monotonic),
            };
            if is_behind {
                report.behind.push(peer.clone());
            }
        }
        report
    }
}

/// When the table's latest failover replaced this region; zero if it did not, or not since this node started.
fn replaced_at(view: &CatalogView, table: &TableRecord, now: Time) -> Duration {
    let latest = table.owner().and_then(|ownership| ownership.reports.last());
    let own = latest.filter(|report| report.from == view.region_name && !report.drill);
    own.and_then(|report| now.of_wall(report.at_ms)).unwrap_or_default()
}

/// True if this region has taken the table over from `peer`, and the failback is pending. The survivor then is the best
/// copy, and must not count as recovering from each of its restarts for as long as the peer is down.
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
