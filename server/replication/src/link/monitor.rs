//! Asks each linked peer about its side of the links: copies its rollback marks, and learns its part of the mesh.
//!
//! Only responses count, never requests, so a copy of the peer at other addresses has no influence.

use crate::link::home::Location;
use crate::link::{mesh, rollback};
use crate::protocol::{LinkNote, PeerConnector, RegionIdentity};
use crate::receive::receiver::check_peer;
use crate::status::cause::Cause;
use crate::status::report::{LinkReport, StreamState};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_catalog::{Catalog, CatalogView, LinkRecord, PeerRecord, TableRecord};

/// Delay between two rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a periodic request, which may queue behind batches on a slow link.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a request that an operator waits for.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// What this node knows about its peers' links.
pub(crate) struct Monitor {
    catalog: Catalog,
    peers: Arc<dyn PeerConnector>,
    location: Location,
    /// The last response of each linked peer.
    notes: Mutex<BTreeMap<String, Vec<LinkNote>>>,
}

impl Monitor {
    pub(crate) fn new(catalog: Catalog, peers: Arc<dyn PeerConnector>, location: Location) -> Monitor {
        Monitor {
            catalog,
            peers,
            location,
            notes: Mutex::default(),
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
            () = polling => {}
        }
    }

    /// Asks the table's peers now, and returns the warnings about its mesh.
    pub(crate) async fn check_mesh(&self, table: &str) -> Vec<String> {
        self.poll(Some(table), REFRESH_TIMEOUT).await;
        let view = self.catalog.view();
        let Some(table) = view.table(table) else {
            return Vec::new();
        };
        let of_links = table
            .links
            .keys()
            .flat_map(|peer| self.mesh_warnings(&view, table, peer));
        of_links.collect::<BTreeSet<String>>().into_iter().collect()
    }

    /// Adds what the streams do not report: mesh warnings, and a rollback, which outranks every other state.
    pub(crate) fn annotate(&self, report: &mut LinkReport) {
        let view = self.catalog.view();
        let Some(table) = view.table(&report.table) else { return };
        for warning in self.mesh_warnings(&view, table, &report.peer) {
            report.warn(&warning);
        }
        if let Some(side) = table.links.get(&report.peer).and_then(|link| link.rolled_back) {
            let cause = Cause::rolled_back(side, &view.region_name, &report.peer);
            report.state = StreamState::Blocked;
            report.cause = cause.message(&report.peer);
            report.action = cause.action(&report.table, &report.peer);
        }
    }

    fn mesh_warnings(&self, view: &CatalogView, table: &TableRecord, peer: &str) -> Vec<String> {
        let all = self.notes.lock();
        let (Some(link), Some(notes)) = (table.links.get(peer), all.get(peer)) else {
            return Vec::new();
        };
        let ours: Vec<&str> = table.links.keys().map(String::as_str).collect();
        let theirs = note_of(link, notes).map_or(&[][..], |note| &note.other_peers);
        mesh::warnings(&table.name, &view.region_name, &ours, peer, theirs)
    }

    /// Asks the peers of `table`, or of all tables.
    async fn poll(&self, table: Option<&str>, timeout: Duration) {
        let view = self.catalog.view();
        self.notes.lock().retain(|peer, _| view.peers.contains_key(peer));
        if self.location.check(&view).is_err() {
            return;
        }
        let tables = view
            .tables
            .values()
            .filter(|record| table.is_none_or(|name| record.name == name));
        let linked: BTreeSet<&String> = tables.flat_map(|record| record.links.keys()).collect();
        let peers = linked.into_iter().filter_map(|name| view.peers.get(name));
        join_all(peers.map(|peer| tokio::time::timeout(timeout, self.ask(&view, peer)))).await;
    }

    /// `view` predates the request, so a mark is never applied to a link that was created meanwhile.
    async fn ask(&self, view: &CatalogView, peer: &PeerRecord) {
        // The streams report a peer that is unreachable or is another cluster.
        let Ok(response) = self.peers.link(peer).identify(RegionIdentity::of(view)).await else {
            return;
        };
        if response.region.name != peer.name || check_peer(view, &response.region).is_err() {
            return;
        }
        self.notes.lock().insert(peer.name.clone(), response.links.clone());
        for table in view.tables.values() {
            if let Some(link) = table.links.get(&peer.name).filter(|link| link.rolled_back.is_none())
                && let Some(side) = note_of(link, &response.links).and_then(|note| note.rolled_back)
            {
                rollback::mark(&self.catalog, &table.name, &peer.name, link.link, side.opposite()).await;
            }
        }
    }
}

fn note_of<'a>(link: &LinkRecord, notes: &'a [LinkNote]) -> Option<&'a LinkNote> {
    notes.iter().find(|note| Some(note.table_id) == link.peer_table)
}

/// This region's notes for `peer`. Ordinary links are omitted, so the response is usually empty.
pub(crate) fn notes_for(view: &CatalogView, peer: &str) -> Vec<LinkNote> {
    let note = |table: &TableRecord| {
        let rolled_back = table.links.get(peer)?.rolled_back;
        (rolled_back.is_some() || table.links.len() > 1).then(|| LinkNote {
            table_id: table.id,
            rolled_back,
            other_peers: table.links.keys().filter(|name| *name != peer).cloned().collect(),
        })
    };
    view.tables.values().filter_map(note).collect()
}
