//! Makes a table's families follow those of its peers (INV-53, ADR 30).
//!
//! ```text
//! east                                       west
//! alter ── SchemaChanged (no content) ─────> ask now
//!          <───────────────────── Identify ──
//!          ── families ────────────────────> MergeFamilies, then the same with its own peers
//! ```
//!
//! Drops, TTLs and version limits do not follow this way (see [`super::retention`]).
//!
//! Families are taken only from responses, so a copy of the peer at other addresses cannot change them (INV-45). The
//! nudge only saves time: if it is lost, the monitor's next poll does the same.

use crate::call::PeerCall;
use crate::dr::learn;
use crate::link::drift;
use crate::link::monitor::{Monitor, POLL_TIMEOUT};
use crate::peer_check::check_peer;
use crate::protocol::RegionIdentity;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{Result, TableId};
use tidemark_catalog::{Catalog, CatalogView, Command, LinkRecord, MergeMode, RetentionScope, Stamp, TableFamilies};
use tokio::sync::Notify;

/// The least time between two exchanges with one peer.
const EXCHANGE_GAP: Duration = Duration::from_millis(100);
/// How often a node asks again after a local change, so that its status shows the arrival before the next poll.
const RECHECKS: u32 = 10;
/// A later nudge would not be faster than the peer's poll.
const NUDGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The registered peers that have announced a change and have not been asked yet.
#[derive(Default)]
pub(crate) struct Nudges {
    peers: Mutex<BTreeSet<String>>,
    arrived: Notify,
}

/// What the next exchange with a peer must do, besides asking for its families.
#[derive(Clone, Copy, Default)]
struct Exchange {
    /// Tell the peer about a local change.
    nudge: bool,
    /// The peer has announced a change, which the node that responds may not have applied yet.
    linearizable: bool,
    rechecks: u32,
}

impl Monitor {
    /// Handles [`PeerCall::SchemaChanged`].
    pub(crate) fn on_schema_changed(&self, from: &RegionIdentity) -> Result<()> {
        check_peer(&self.catalog.view(), from)?;
        self.nudges.peers.lock().insert(from.name.clone());
        self.nudges.arrived.notify_one();
        Ok(())
    }

    /// Runs an exchange with a peer whenever either side has changed. Each peer has at most one in progress, and a slow
    /// one does not delay the others. Returns when the catalog stops.
    pub(super) async fn follow_changes(&self) {
        let mut changes = self.catalog.watch();
        let mut offered = offers(&self.catalog.view());
        let mut due: BTreeMap<String, Exchange> = BTreeMap::new();
        let (mut busy, mut running) = (BTreeSet::<String>::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                Some((peer, rechecks)) = running.next() => {
                    busy.remove::<String>(&peer);
                    if rechecks > 0 && self.has_drift(&peer) {
                        let next = due.entry(peer).or_default();
                        next.rechecks = next.rechecks.max(rechecks - 1);
                    }
                }
                changed = changes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let latest = offers(&self.catalog.view());
                    for (peer, _) in latest.iter().filter(|(peer, offer)| offered.get(*peer) != Some(*offer)) {
                        let next = due.entry(peer.clone()).or_default();
                        next.nudge |= self.catalog.group().leadership().is_leader();
                        next.rechecks = RECHECKS;
                    }
                    offered = latest;
                }
                () = self.nudges.arrived.notified() => {
                    for peer in std::mem::take(&mut *self.nudges.peers.lock()) {
                        due.entry(peer).or_default().linearizable = true;
                    }
                }
            }
            due.retain(|peer, exchange| {
                let starts = busy.insert(peer.clone());
                if starts {
                    running.push(self.exchange(peer.clone(), *exchange));
                }
                !starts
            });
        }
    }

    /// Returns the peer and the rechecks that are left.
    async fn exchange(&self, peer: String, exchange: Exchange) -> (String, u32) {
        let view = self.catalog.view();
        if let Some(record) = view.peers.get(&peer).filter(|_| exchange.nudge)
            && self.location.check(&view).is_ok()
        {
            let link = self.peers.link(record);
            let nudge = link.call(RegionIdentity::of(&view), PeerCall::SchemaChanged(()));
            if !matches!(tokio::time::timeout(NUDGE_TIMEOUT, nudge).await, Ok(Ok(_))) {
                tracing::debug!(peer, "cannot announce a schema change");
            }
        }
        let view = self.catalog.view();
        let responded = self
            .ask_all(&view, [&peer].into(), exchange.linearizable, POLL_TIMEOUT)
            .await;
        tokio::time::sleep(EXCHANGE_GAP).await;
        (peer, if responded.is_empty() { 0 } else { exchange.rechecks })
    }

    fn has_drift(&self, peer: &str) -> bool {
        let view = self.catalog.view();
        view.tables
            .values()
            .any(|table| self.drift(&table.name, peer).len() > 0)
    }
}

/// For each peer, the fingerprints of the families and ownerships that it may merge.
fn offers(view: &CatalogView) -> BTreeMap<String, Vec<u64>> {
    let mut all: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for table in view.tables.values() {
        for peer in table.links.keys() {
            all.entry(peer.clone()).or_default().extend(learn::fingerprint(table));
        }
        for (peer, _) in table.links.iter().filter(|(_, link)| drift::sends_schema(link)) {
            let fingerprint = drift::fingerprint(&table.name, &TableFamilies::of(table));
            all.entry(peer.clone()).or_default().push(fingerprint);
        }
    }
    all
}

/// Merges the families that `peer` has reported over `link`. The first node that learns of a change proposes it. A
/// merge without effect is not proposed, so a conflict costs nothing while it lasts.
pub(super) async fn merge(catalog: &Catalog, id: TableId, peer: &str, link: &LinkRecord, theirs: &TableFamilies) {
    let view = catalog.view();
    let Some(table) = view.table_by_id(id).filter(|_| link.carries_schema()) else {
        return;
    };
    let ours = TableFamilies::of(table);
    let scope = RetentionScope::default();
    let merged = ours.follow(theirs, &scope, Stamp::default());
    if merged.families == ours {
        return;
    }
    let command = Command::MergeFamilies {
        table: id,
        families: theirs.clone(),
        mode: MergeMode::OverLink {
            peer: peer.to_owned(),
            link: link.link,
            scope,
        },
    };
    let changes: Vec<String> = merged.changes.iter().map(ToString::to_string).collect();
    match catalog.execute(command).await {
        Ok(_) => tracing::info!(table = table.name, peer, ?changes, "merged the peer's schema"),
        Err(error) => tracing::debug!(table = table.name, peer, %error, "cannot merge the peer's schema yet"),
    }
}
