//! Heartbeats: tell a peer which streams have nothing to ship, without a log entry in either region (ADR 31).
//!
//! ```text
//! a quorum confirms the leaders ─> "as of T, you have all of these streams" ─> the peer's RPO and watermarks advance
//!                                  no response, or "I do not know that one"  ─> the tablet closes a timestamp
//! ```
//! A heartbeat only extends what the receiving node has itself applied since it started. In every other case the closed
//! timestamp goes the way of any record, and finds a peer that is down, has lost the link or was rolled back (INV-46).
//! Garbage collection never relies on a heartbeat: it is a report, not a promise that later leaders keep.

use crate::call::{FromReply, PeerCall};
use crate::grants::Grants;
use crate::protocol::{PeerConnector, PeerLink, RegionIdentity};
use crate::ship::stream_view::StreamView;
use crate::status::lag::millis;
use crate::status::leaders::LeaderSample;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::TabletId;
use tidemark_catalog::CatalogView;
use tidemark_proto::replication::{Heartbeat, HeartbeatResponse, IdleStream};
use tidemark_runtime::{SharedClock, next_tick};
use tidemark_tablet::Tablet;

/// How long a heartbeat waits for its response.
const TIMEOUT: Duration = Duration::from_secs(4);
/// An older reading of the peer's clock dates no heartbeat.
const PEER_CLOCK_AGE_MAX: Duration = Duration::from_secs(10);

/// A peer's name, and a [lane](PeerLink::lane) to it.
type Route = (String, usize);

struct Batch {
    link: Arc<dyn PeerLink>,
    streams: Vec<IdleStream>,
    tablets: Vec<Tablet>,
}

/// Sends this node's heartbeats. Owned by one task.
pub(crate) struct Heartbeats {
    peers: Arc<dyn PeerConnector>,
    grants: Grants,
    clock: SharedClock,
    /// The peer's clock in its last response, and when that response arrived.
    peer_clocks: BTreeMap<Route, (u64, Duration)>,
    /// The routes in `sending`; each has at most one heartbeat in flight.
    busy: BTreeSet<Route>,
    sending: FuturesUnordered<BoxFuture<'static, (Route, Option<u64>)>>,
}

impl Heartbeats {
    pub(crate) fn new(peers: Arc<dyn PeerConnector>, grants: Grants, clock: SharedClock) -> Heartbeats {
        Heartbeats {
            peers,
            grants,
            clock,
            peer_clocks: BTreeMap::new(),
            busy: BTreeSet::new(),
            sending: FuturesUnordered::new(),
        }
    }

    /// Starts the heartbeats of the idle streams among `streams`, which must be more recent than `leaders`.
    pub(crate) fn start(&mut self, view: &CatalogView, leaders: &LeaderSample, streams: &[StreamView]) {
        self.peer_clocks
            .retain(|_, (_, at)| leaders.at.saturating_sub(*at) <= PEER_CLOCK_AGE_MAX);
        for (route, batch) in self.batches(view, leaders, streams) {
            if !self.busy.insert(route.clone()) {
                continue;
            }
            // A reading from after the sample would date it too late.
            let peer_clock = self.peer_clocks.get(&route).filter(|(_, at)| *at <= leaders.at);
            let at_ms = peer_clock.map_or(0, |(peer_ms, at)| peer_ms.saturating_add(millis(leaders.at - *at)));
            let sending = send(batch, route.1, RegionIdentity::of(view), at_ms);
            self.sending.push(Box::pin(async move { (route, sending.await) }));
        }
    }

    /// Drives the heartbeats in flight until the next round is due.
    pub(crate) async fn run_until_tick(&mut self, interval: Duration) {
        let mut end = std::pin::pin!(next_tick(&self.clock, interval));
        loop {
            tokio::select! {
                biased;
                Some((route, peer_ms)) = self.sending.next() => {
                    self.busy.remove(&route);
                    match peer_ms {
                        Some(peer_ms) => self.peer_clocks.insert(route, (peer_ms, self.clock.monotonic())),
                        None => self.peer_clocks.remove(&route),
                    };
                }
                () = &mut end => return,
            }
        }
    }

    fn batches(&self, view: &CatalogView, leaders: &LeaderSample, streams: &[StreamView]) -> BTreeMap<Route, Batch> {
        let mut batches = BTreeMap::new();
        for stream in streams {
            let Some(tablet) = stream.idle_tablet(leaders) else {
                continue;
            };
            // Only a response tells a stream that the peer has its records, or that the quarantine has been replayed.
            // A record is also how a stream finds out that its grant has been revoked.
            if !stream.is_confirmed() || !self.grants.allow(&stream.peer, &stream.table) {
                tablet.request_closed_timestamp();
                continue;
            }
            let link = view
                .table(&stream.table)
                .and_then(|table| table.links.get(&stream.peer));
            let (Some(link), Some(peer)) = (link, view.peers.get(&stream.peer)) else {
                continue;
            };
            let connection = self.peers.link(peer);
            let route = (stream.peer.clone(), connection.lane(TabletId(stream.tablet)));
            let batch = batches.entry(route).or_insert_with(|| Batch {
                link: connection,
                streams: Vec::new(),
                tablets: Vec::new(),
            });
            batch.tablets.push(tablet.clone());
            batch.streams.push(IdleStream {
                table: link.peer_table.map_or(0, |table| table.0),
                token: link.token,
                tablet: stream.tablet,
                last_seq: stream.acked_seq,
                through_ms: stream.acknowledged_ms.max(leaders.quiet_through_ms()),
            });
        }
        batches
    }
}

/// Sends one heartbeat, and has the tablets that the peer does not vouch for close a timestamp. Returns the peer's
/// clock.
async fn send(batch: Batch, lane: usize, from: RegionIdentity, at_ms: u64) -> Option<u64> {
    let Batch { link, streams, tablets } = batch;
    let call = PeerCall::Heartbeat(Heartbeat { at_ms, streams });
    let response = tokio::time::timeout(TIMEOUT, link.call_on_lane(lane, from, call)).await;
    let response = response
        .ok()
        .and_then(|reply| reply.and_then(HeartbeatResponse::from_reply).ok());
    let known: BTreeSet<u64> = response.iter().flat_map(|response| &response.known).copied().collect();
    tablets
        .iter()
        .filter(|tablet| !known.contains(&tablet.descriptor().tablet.0))
        .for_each(Tablet::request_closed_timestamp);
    response.map(|response| response.responded_at_ms)
}
