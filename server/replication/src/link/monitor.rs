//! Asks each linked peer about its side of the links: copies its rollback and expiry marks, merges its ownership and
//! families, and learns its part of the mesh.
//!
//! Only responses count, never requests, so a copy of the peer at other addresses has no influence.

use crate::dr::learn::{self, Reported};
use crate::grants::Grants;
use crate::link::drift::{Drift, PeerFamilies};
use crate::link::follow::{self, Nudges};
use crate::link::location::Location;
use crate::link::{drift, mesh, rollback};
use crate::peer_check::check_peer;
use crate::protocol::{FamilyQuery, LinkNote, PeerConnector, RegionIdentity};
use crate::status::cause::Cause;
use crate::status::report::{LinkStatus, StreamState};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tidemark_base::TableId;
use tidemark_catalog::{
    Catalog, CatalogView, Command, Gap, LinkChange, LinkRecord, LinkState, Membership, Ownership, PeerRecord,
    RolledBack, TableFamilies, TableRecord,
};
use tidemark_runtime::SharedClock;

/// Delay between two rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a periodic request, which may queue behind batches on a slow link.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a request that an operator waits for.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// What a peer said in response to one request.
struct Response {
    /// The number of the request.
    request: u64,
    notes: Vec<LinkNote>,
    /// The peer's families, by local table and link ID.
    families: BTreeMap<(TableId, u64), PeerFamilies>,
}

/// What this node knows about its peers' links.
pub(crate) struct Monitor {
    pub(super) catalog: Catalog,
    pub(super) peers: Arc<dyn PeerConnector>,
    grants: Grants,
    pub(super) location: Location,
    pub(super) nudges: Nudges,
    pub(crate) reported: Reported,
    /// The number of requests so far.
    requests: AtomicU64,
    /// Each linked peer's response to the latest request that it has answered.
    responses: Mutex<BTreeMap<String, Response>>,
    /// The peers whose latest request has succeeded, and when it ended.
    responding: Mutex<BTreeMap<String, Duration>>,
    /// See [`Monitor::peer_slack`].
    pub(super) delays: Mutex<BTreeMap<String, Duration>>,
    pub(super) clock: SharedClock,
}

impl Monitor {
    pub(crate) fn new(
        catalog: Catalog,
        peers: Arc<dyn PeerConnector>,
        grants: Grants,
        location: Location,
        clock: SharedClock,
    ) -> Monitor {
        Monitor {
            catalog,
            peers,
            grants,
            location,
            nudges: Nudges::default(),
            reported: Reported::default(),
            requests: AtomicU64::new(0),
            responses: Mutex::default(),
            responding: Mutex::default(),
            delays: Mutex::default(),
            clock,
        }
    }

    /// Polls the peers and confirms moves until the future is dropped or the catalog stops.
    pub(crate) async fn run(&self) {
        let polling = async {
            loop {
                self.poll(None, POLL_TIMEOUT).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.location.confirm_moves(&self.catalog) => {}
            () = self.follow_changes() => {}
            () = polling => {}
            () = self.learn_versions() => {}
            () = self.measure_delays() => {}
        }
    }

    /// INV-118: while this region is ahead of a peer, linked or not, asks whether that has been finalized too.
    async fn learn_versions(&self) {
        let mut changes = self.catalog.watch();
        loop {
            let view = &self.catalog.view();
            let behind: Vec<&PeerRecord> = view.peers_below(view.version).map(|name| &view.peers[name]).collect();
            if !behind.is_empty() {
                join_all(behind.into_iter().map(|peer| self.learn_version(view, peer))).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn learn_version(&self, view: &CatalogView, peer: &PeerRecord) -> Option<()> {
        self.location.check(view).ok()?;
        let link = self.peers.link(peer);
        let asking = link.identify(RegionIdentity::of(view), FamilyQuery::default());
        let response = tokio::time::timeout(POLL_TIMEOUT, asking).await.ok()?.ok()?;
        let (peer, version) = (peer.name.clone(), response.cluster_version.min(view.version));
        let is_news = view.peers_below(version).any(|name| *name == peer);
        if is_news && response.region.name == peer && check_peer(view, &response.region).is_ok() {
            self.catalog
                .execute(Command::SetPeerVersion { peer, version })
                .await
                .ok()?;
        }
        Some(())
    }

    /// Asks the table's peers now, so that status does not rely on what they said before a command.
    pub(crate) async fn refresh(&self, table: &str) {
        self.poll(Some(table), self.catalog.allow_for_delay(REFRESH_TIMEOUT))
            .await;
    }

    /// Asks the peers of the links that look healthy now, and marks the links of those that do not respond.
    pub(crate) async fn confirm(&self, links: &mut [LinkStatus]) {
        let peers = links.iter().filter(|link| link.is_shipping()).map(|link| &link.peer);
        let responded = self
            .ask_all(
                &self.catalog.view(),
                peers.collect(),
                true,
                self.catalog.allow_for_delay(REFRESH_TIMEOUT),
            )
            .await;
        for link in links {
            if link.is_shipping() && !responded.contains(&link.peer) {
                link.set_state(StreamState::Connecting);
                link.cause = Cause::FamiliesUnconfirmed.message(&link.peer);
                link.action = Cause::FamiliesUnconfirmed.action(&link.table, &link.peer);
            }
        }
    }

    /// Adds what the streams do not report: mesh warnings, families that differ, and a rollback, which outranks every
    /// other state.
    pub(crate) fn annotate(&self, view: &CatalogView, report: &mut LinkStatus) {
        let Some(table) = view.table(&report.table) else { return };
        for warning in self.mesh_warnings(view, table, &report.peer) {
            report.warn(&warning);
        }
        let Some(link) = table.links.get(&report.peer) else {
            return;
        };
        self.drift(&table.name, &report.peer)
            .annotate(report, &view.region_name);
        let (here, peer) = (&view.region_name, &report.peer);
        let broken = match link.state() {
            // The intact region must run the resync, also if the link has expired since.
            LinkState::Expired {
                rolled_back: Some(side),
                ..
            } => Some((StreamState::Expired, Cause::rolled_back(side, here, peer))),
            LinkState::Expired { .. } => Some((StreamState::Expired, Cause::expired(table, link, here, peer))),
            LinkState::RolledBack(side) => Some((StreamState::Blocked, Cause::rolled_back(side, here, peer))),
            LinkState::Enabled | LinkState::Paused | LinkState::Preparing => {
                let denial = self.grants.check(peer, &table.name).err();
                denial.map(|denial| (StreamState::Blocked, Cause::from_error(&denial)))
            }
        };
        if let Some((state, cause)) = broken {
            if state == StreamState::Expired {
                for stream in &mut report.streams {
                    stream.set_state(state);
                    stream.cause = cause.message(&report.peer);
                }
            }
            report.set_state(state);
            report.cause = cause.message(&report.peer);
            report.action = cause.action(&report.table, &report.peer);
        }
    }

    /// How the table's families differ from those that the peer last reported.
    pub(crate) fn drift(&self, table: &str, peer: &str) -> Drift {
        let (view, responses) = (self.catalog.view(), self.responses.lock());
        let compare = || {
            let table = view.table(table)?;
            let link = table.links.get(peer).filter(|link| link.carries_schema())?;
            let theirs = responses.get(peer)?.families.get(&(table.id, link.link))?;
            Some(Drift::of(&TableFamilies::of(table), link.paused, theirs))
        };
        compare().unwrap_or_default()
    }

    fn mesh_warnings(&self, view: &CatalogView, table: &TableRecord, peer: &str) -> Vec<String> {
        let all = self.responses.lock();
        // A round completes the mesh.
        let link = table
            .links
            .get(peer)
            .filter(|link| !link.state().is_expired() && table.unfinished_round().is_none());
        let (Some(link), Some(response)) = (link, all.get(peer)) else {
            return Vec::new();
        };
        let ours: Vec<&str> = table.live_links().map(|(name, _)| &name[..]).collect();
        let theirs = note_of(link, &response.notes).map_or(&[][..], |note| &note.other_peers);
        mesh::warnings(&table.name, &view.region_name, &ours, peer, theirs)
    }

    /// Asks the peers of `table`, or of all tables.
    async fn poll(&self, table: Option<&str>, timeout: Duration) {
        let view = self.catalog.view();
        self.responses.lock().retain(|peer, _| view.peers.contains_key(peer));
        let tables = view
            .tables
            .values()
            .filter(|record| table.is_none_or(|name| record.name == name));
        let linked: BTreeSet<&String> = tables.flat_map(|record| record.links.keys()).collect();
        self.ask_all(&view, linked, false, timeout).await;
    }

    /// True if the latest request to the peer has succeeded.
    pub(crate) fn is_responding(&self, peer: &str) -> bool {
        self.responding.lock().contains_key(peer)
    }

    /// True if, in addition, no later request hangs.
    pub(crate) fn is_in_contact(&self, peer: &str) -> bool {
        let responded = self.responding.lock().get(peer).copied();
        responded.is_some_and(|at| self.clock.monotonic() < at + POLL_INTERVAL + REFRESH_TIMEOUT)
    }

    /// Returns the peers that responded within `timeout` and their slack.
    pub(crate) async fn ask_all(
        &self,
        view: &CatalogView,
        peers: BTreeSet<&String>,
        linearizable: bool,
        timeout: Duration,
    ) -> BTreeSet<String> {
        if self.location.check(view).is_err() {
            return BTreeSet::new();
        }
        let peers = peers.into_iter().filter_map(|name| view.peers.get(name));
        let requests = peers.map(|peer| async move {
            let timeout = timeout + self.peer_slack(&peer.name);
            let responded = tokio::time::timeout(timeout, self.ask(view, peer, linearizable)).await;
            if responded == Ok(true) {
                self.responding.lock().insert(peer.name.clone(), self.clock.monotonic())
            } else {
                self.responding.lock().remove(&peer.name)
            };
            (responded == Ok(true)).then(|| peer.name.clone())
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns whether the peer responded. `view` predates the request, so a mark is never applied to a link that was
    /// created meanwhile.
    async fn ask(&self, view: &CatalogView, peer: &PeerRecord, linearizable: bool) -> bool {
        let request = self.requests.fetch_add(1, Ordering::Relaxed);
        // INV-65: a peer that has lost its grant must neither learn of the table nor alter it through its response.
        let linked: Vec<_> = view
            .tables
            .values()
            .filter(|table| self.grants.allow(&peer.name, &table.name))
            .filter_map(|table| Some((table, table.links.get(&peer.name)?, TableFamilies::of(table))))
            .collect();
        let fingerprints = linked
            .iter()
            .map(|(table, _, ours)| drift::fingerprint(&table.name, ours))
            .chain(linked.iter().filter_map(|(table, ..)| learn::fingerprint(table)))
            .chain(linked.iter().map(|(table, link, _)| rollback::fingerprint(table, link)))
            .collect();
        let query = FamilyQuery {
            fingerprints,
            linearizable,
        };
        // The streams report a peer that is unreachable or is another cluster.
        let Ok(response) = self.peers.link(peer).identify(RegionIdentity::of(view), query).await else {
            return false;
        };
        if response.region.name != peer.name || check_peer(view, &response.region).is_err() {
            return false;
        }
        let families = linked.iter().map(|(table, link, ours)| {
            let note = note_of(link, &response.links);
            let theirs = PeerFamilies {
                families: note
                    .and_then(|note| note.families.clone())
                    .unwrap_or_else(|| ours.clone()),
                held: note.is_some_and(|note| note.schema_held),
            };
            ((table.id, link.link), theirs)
        });
        let latest = Response {
            request,
            notes: response.links.clone(),
            families: families.collect(),
        };
        {
            // A slow response must not replace a newer one.
            let mut all = self.responses.lock();
            if all.get(&peer.name).is_none_or(|known| known.request < request) {
                all.insert(peer.name.clone(), latest);
            }
        }
        let links = linked.iter().map(|(table, link, _)| (*table, *link)).collect();
        self.reported.merge(&self.catalog, links, &response.links).await;
        for (table, link, _) in &linked {
            self.copy_marks(table, &peer.name, link, &response.links).await;
        }
        for (table, link, _) in &linked {
            if let Some(note) = note_of(link, &response.links).filter(|note| !note.schema_held)
                && let Some(theirs) = &note.families
            {
                follow::merge(&self.catalog, table.id, &peer.name, link, theirs).await;
            }
        }
        response.knows_caller
    }

    /// Copies the marks that the peer has on its side of a link.
    async fn copy_marks(&self, record: &TableRecord, peer: &str, link: &LinkRecord, notes: &[LinkNote]) {
        let table = &record.name;
        let state = link.state();
        if state.rolled_back().is_none() && rollback::has_lost_link(link, notes) {
            rollback::mark(&self.catalog, table, peer, link.link, RolledBack::Here).await;
        }
        let Some(note) = note_of(link, notes) else { return };
        if let (None, Some(side)) = (state.rolled_back(), note.rolled_back) {
            rollback::mark(&self.catalog, table, peer, link.link, side.opposite()).await;
        }
        if note.expired && !(state.is_expired() && record.gaps.get(peer) >= Some(&Gap::Missed)) {
            let command = Command::SetLink {
                table: table.to_owned(),
                peer: peer.to_owned(),
                change: LinkChange::MarkIncomplete { link: link.link },
            };
            match self.catalog.execute(command).await {
                Ok(_) => tracing::error!(table, peer, "the peer has expired the link; this region needs a resync"),
                Err(error) => tracing::warn!(table, peer, %error, "cannot record the expiry of a link yet"),
            }
        }
    }
}

fn note_of<'a>(link: &LinkRecord, notes: &'a [LinkNote]) -> Option<&'a LinkNote> {
    notes
        .iter()
        .find(|note| Some(note.table_id) == link.peer_table && note.token == link.token)
}

/// The link with a lost region may have been removed. If the region returns, it must still learn of its successor, and
/// that it has missed the owner's writes. `news` is the ownership, unless the region has the same.
fn note_without_link(
    view: &CatalogView,
    table: &TableRecord,
    peer: &str,
    news: Option<&Ownership>,
) -> Option<LinkNote> {
    let is_owner = table.ownership.as_ref().is_some_and(|ours| ours.owner == view.region);
    let token = match table.regions.get(peer) {
        Some(Membership::Abandoned(token)) if is_owner => Some(*token),
        _ => None,
    };
    let ownership = news.filter(|ours| token.is_some() || ours.former_owners.contains(peer));
    (token.is_some() || ownership.is_some()).then(|| LinkNote {
        table_id: table.id,
        token: token.unwrap_or(0),
        expired: token.is_some(),
        rolled_back: None,
        other_peers: Vec::new(),
        families: None,
        schema_held: true,
        ownership: ownership.map(Ownership::shared),
    })
}

/// This region's notes for `peer`. Ordinary links are omitted, so the response is usually empty.
pub(crate) fn notes_for(view: &CatalogView, grants: &Grants, peer: &str, fingerprints: &[u64]) -> Vec<LinkNote> {
    let theirs: BTreeSet<u64> = fingerprints.iter().copied().collect();
    let note = |table: &TableRecord| {
        let differs = learn::fingerprint(table).is_some_and(|ours| !theirs.is_empty() && !theirs.contains(&ours));
        let ownership = table.ownership.as_ref().filter(|_| differs);
        let Some(link) = table.links.get(peer) else {
            return note_without_link(view, table, peer, ownership);
        };
        let (rolled_back, schema_held) = (link.state().rolled_back(), !drift::sends_schema(link));
        let differs =
            |ours: &TableFamilies| !theirs.is_empty() && !theirs.contains(&drift::fingerprint(&table.name, ours));
        let families = Some(TableFamilies::of(table)).filter(differs);
        let is_other_link = !theirs.is_empty() && !theirs.contains(&rollback::fingerprint(table, link));
        let is_news = schema_held || is_other_link || families.is_some() || ownership.is_some();
        (is_news || table.links.len() > 1).then(|| LinkNote {
            table_id: table.id,
            token: link.token,
            expired: link.has_given_up(),
            rolled_back,
            other_peers: table
                .live_links()
                .map(|(name, _)| name.clone())
                .filter(|name| name != peer)
                .collect(),
            families,
            schema_held,
            ownership: ownership.map(Ownership::shared),
        })
    };
    let granted = view.tables.values().filter(|table| grants.allow(peer, &table.name));
    granted.filter_map(note).collect()
}
