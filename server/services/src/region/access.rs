//! Exchanges the access policy with peer regions (ADR 39).
//!
//! The catalog's leader pulls from every peer that holds a grant here. While nothing changes, a pull carries only a
//! digest, and neither side does more than compare it.

use crate::access::imports;
use crate::context::ServiceContext;
use crate::convert::region as convert;
use crate::region::client::RegionClients;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_catalog::access::{AccessChange, AccessPolicy, SharedPolicy};
use tidemark_catalog::{CatalogView, Command, PeerRecord};
use tidemark_control::Observations;
use tidemark_proto::region as wire;
use tidemark_replication::RegionIdentity;
use tidemark_runtime::{CancellationToken, Metrics, next_tick};
use tidemark_tls::Fingerprint;

const PULL_INTERVAL: Duration = Duration::from_secs(1);
/// The time allowed at each address, in which a policy of several megabytes crosses a slow link.
const PULL_TIMEOUT: Duration = Duration::from_secs(10);
/// Failures cause a warning once they have lasted this long, and again at this interval.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Serves `Region.PullAccess`. Keeps each peer's response until the policy changes.
#[derive(Default)]
pub(super) struct Responses(Mutex<BTreeMap<String, (Arc<AccessPolicy>, wire::PullAccessResponse)>>);

impl Responses {
    pub(super) fn respond(
        &self,
        view: &CatalogView,
        from: &RegionIdentity,
        digest: &[u8],
    ) -> Result<wire::PullAccessResponse> {
        let peer = view.peer_or_error(&from.name)?;
        peer.check_cluster(&from.cluster_id)?;
        let mut cache = self.0.lock();
        cache.retain(|_, (policy, _)| Arc::ptr_eq(policy, &view.access));
        let (_, response) = cache.entry(peer.name.clone()).or_insert_with(|| {
            let policy = view.access.share(&peer.name).encode();
            let response = wire::PullAccessResponse {
                digest: Bytes::copy_from_slice(&Fingerprint::of(&policy).0),
                policy: Some(policy),
            };
            (view.access.clone(), response)
        });
        Ok(wire::PullAccessResponse {
            digest: response.digest.clone(),
            policy: response.policy.clone().filter(|_| response.digest[..] != *digest),
        })
    }
}

/// Fails if this node's catalog `revision` may lag, so that the peer asks another node. An isolated node would
/// otherwise hide revocations while the peer reaches it. It uses the pings, because a read barrier writes to the log.
pub(super) fn check_current(revision: u64, voters: &BTreeSet<NodeId>, seen: &Observations) -> Result<()> {
    let reported = voters.iter().filter_map(|voter| seen.pong(*voter));
    let reported: Vec<u64> = reported.map(|pong| pong.health.catalog_revision).collect();
    if reported.len() > voters.len() / 2 && reported.iter().all(|other| *other <= revision) {
        return Ok(());
    }
    let message = "the responding node cannot confirm that its view of the catalog is current";
    Err(Error::unavailable(Reason::OperationOutdated, message, PULL_INTERVAL))
}

/// How a peer's policy differs from this region's.
#[derive(Default)]
pub struct Difference {
    /// The next entries to import.
    pub missing: SharedPolicy,
    /// Entries for which the peer's quota has no room.
    refused: usize,
    digest: Bytes,
}

impl Difference {
    /// Fails with `LIMIT_REACHED` if some entries cannot be imported.
    pub fn check_room(&self) -> Result<()> {
        if self.refused == 0 {
            return Ok(());
        }
        let message = format!("{} entries exceed the limit for one peer", self.refused);
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message))
    }
}

/// Reads the policies of peers.
#[derive(Clone)]
pub struct Puller {
    context: ServiceContext,
    clients: Arc<RegionClients>,
}

impl Puller {
    /// Creates it without connecting to any peer.
    pub fn new(context: ServiceContext) -> Puller {
        // Separate connections, so that a revocation does not queue behind ship batches.
        let (identity, dialer) = (context.identity.clone(), context.nodes.dialer().clone());
        let clients = RegionClients::new(identity, dialer, context.clock.clone());
        Puller { context, clients }
    }

    /// Compares the peer's policy with that of `view`. Nothing differs if the peer's digest is still `digest`.
    pub async fn compare(&self, view: &CatalogView, peer: &PeerRecord, digest: Bytes) -> Result<Difference> {
        self.context.replicator.check_address()?;
        if peer.cluster_id.is_none() {
            let message = "the regions have not been in contact; enable replication of a table";
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkMissing, message));
        }
        let from = Some(convert::wire_region(&RegionIdentity::of(view)));
        let request = wire::PullAccessRequest { from, digest };
        let response = self.clients.pull_access(peer, request, PULL_TIMEOUT).await?;
        let (policy, name) = (view.access.clone(), peer.name.clone());
        // A copy, which does not keep the whole response in memory.
        let digest = Bytes::from_iter(response.digest.iter().copied().take(size_of::<Fingerprint>()));
        let Some(encoded) = response.policy else {
            return Ok(Difference {
                digest,
                ..Difference::default()
            });
        };
        let comparing = move || SharedPolicy::decode(&encoded).map(|shared| policy.missing(&name, &shared));
        let compared = tidemark_runtime::spawn_blocking(comparing).await;
        let (missing, refused) =
            compared.map_err(|error| Error::internal(format!("comparing policies: {error}")))??;
        Ok(Difference {
            missing,
            refused,
            digest,
        })
    }

    /// Imports the peer's next entries, and returns the digest once none is left.
    async fn pull(&self, view: &CatalogView, peer: &PeerRecord, digest: Bytes) -> Result<Option<Bytes>> {
        let difference = self.compare(view, peer, digest).await?;
        if difference.missing.is_empty() {
            return difference.check_room().map(|()| Some(difference.digest));
        }
        let entries = difference.missing.len();
        let changes = imports::describe(&view.access, &difference.missing);
        let import = AccessChange::Import {
            peer: peer.name.clone(),
            policy: difference.missing,
        };
        // Recorded also if this task is cancelled, or the command's outcome is unknown.
        let mut record = imports::Record::new(&self.context.access, &peer.name, changes);
        let imported = self.context.catalog.execute(Command::ChangeAccess(import)).await;
        record.set_outcome(imported.as_ref().err());
        imported?;
        tracing::info!(peer = peer.name, entries, "imported changes of the access policy");
        Ok(None)
    }

    /// Pulls from one peer for as long as [`Puller::sources`] has it.
    async fn follow(&self, name: &str, synced_at: &Mutex<BTreeMap<String, Duration>>) {
        let clock = &self.context.clock;
        let mut quiet_since = clock.monotonic();
        synced_at.lock().insert(name.to_owned(), quiet_since);
        let mut complete: Option<(Arc<AccessPolicy>, Bytes)> = None;
        loop {
            let view = self.context.catalog.view();
            let Some(peer) = self.sources(&view).find(|peer| peer.name == name) else {
                synced_at.lock().remove(name);
                return;
            };
            // A new grant to the peer makes entries acceptable that were ignored before.
            complete.take_if(|(policy, _)| !Arc::ptr_eq(policy, &view.access));
            let digest = complete.as_ref().map(|(_, digest)| digest.clone());
            match self.pull(&view, peer, digest.unwrap_or_default()).await {
                Ok(Some(digest)) => {
                    complete = Some((view.access.clone(), digest));
                    quiet_since = clock.monotonic();
                    synced_at.lock().insert(name.to_owned(), quiet_since);
                }
                Ok(None) => {}
                Err(error) if clock.monotonic() >= quiet_since + WARN_INTERVAL => {
                    quiet_since = clock.monotonic();
                    tracing::warn!(peer = name, %error, "cannot import the peer's grants and revocations");
                }
                Err(error) => tracing::debug!(peer = name, %error, "cannot import the access policy yet"),
            }
            next_tick(clock, PULL_INTERVAL).await;
        }
    }

    /// The peers that this node pulls from.
    fn sources<'a>(&'a self, view: &'a CatalogView) -> impl Iterator<Item = &'a PeerRecord> {
        let is_leader = || self.context.catalog.group().watch().borrow().leader_ready;
        let peers = view.peers.values();
        peers.filter(move |peer| view.access.is_shared_with(&peer.name) && is_leader())
    }
}

/// Imports the peers' grants, tokens and revocations until `shutdown`. A slow peer does not delay the others.
pub async fn import_access(context: ServiceContext, metrics: Metrics, shutdown: CancellationToken) {
    let help = "Time since this region had all of the peer's grants and revocations; reported by the catalog's leader.";
    let gauge = metrics.gauge("tidemark_access_import_age_seconds", help, &["peer"]);
    let (puller, synced_at) = (&Puller::new(context), &Mutex::default());
    let (mut followed, mut following) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let view = puller.context.catalog.view();
        for name in puller.sources(&view).map(|peer| peer.name.clone()) {
            if followed.insert(name.clone()) {
                following.push(async move {
                    puller.follow(&name, synced_at).await;
                    name
                });
            }
        }
        let now = puller.context.clock.monotonic();
        let age = |(peer, at): (&String, &Duration)| ([peer.clone()], now.saturating_sub(*at).as_secs_f64());
        gauge.replace(synced_at.lock().iter().map(age));
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            Some(name) = following.next() => followed.retain(|other| *other != name),
            () = next_tick(&puller.context.clock, PULL_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_control::{NodeObservation, Pong};

    #[test]
    fn an_isolated_or_lagging_node_does_not_respond() {
        let is_current = |revisions: [Option<u64>; 3]| {
            let observe = |revision: Option<u64>| {
                let mut pong = Pong::default();
                pong.health.catalog_revision = revision.unwrap_or(0);
                NodeObservation {
                    pong: revision.map(|_| Arc::new(pong)),
                    unchanged_for: Duration::ZERO,
                }
            };
            let nodes: BTreeMap<_, _> = (1..).map(NodeId).zip(revisions.map(observe)).collect();
            let voters = nodes.keys().copied().collect();
            check_current(
                5,
                &voters,
                &Observations {
                    nodes,
                    ..Observations::default()
                },
            )
            .is_ok()
        };
        assert!(is_current([Some(5), Some(4), None]));
        assert!(!is_current([Some(5), None, None]));
        assert!(!is_current([Some(5), Some(5), Some(6)]));
    }
}
