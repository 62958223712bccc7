//! Automatic failover: the owner always holds a lease, from its standby or from the witness (R27, ADR 80).
//!
//! ```text
//! time      owner, if it lives                   standby
//! 0         gets the last lease of the standby   hears the owner for the last time
//! 0.75 s    reads and renews the record          reads the record
//! 1.5 s                                          Suspecting
//! 3.5 s                                          Claiming, if the record stands still: grants no lease, stores a claim
//! 6.8 s                                          every lease has ended: promoted
//! ```
//! The regions only poll each other's catalog state. No poll changes anything, so a copy of a region at other addresses
//! has no influence (INV-45). Safety needs no timing but that of the leases; the other times only pick the winner.
//! They grow with the time that a poll takes, so that a slow owner is not taken for a lost one.
//!
//! | module | contents |
//! |---|---|
//! | `lease` | the checks of the write path |
//! | `record` | the changes of the record in the witness; pure |
//! | `decide` | the states, the transitions and the next step of a table; pure |
//! | `driver`, `tracked` | the loop that polls, keeps the timers and starts the steps |
//! | `steps` | executes a step |
//! | `manual` | the part of `dr failover` and `dr status` that concerns the witness |
//! | `store` | the objects in the witness |

mod decide;
pub(crate) mod driver;
pub(crate) mod lease;
pub(crate) mod manual;
mod record;
mod steps;
pub(crate) mod store;
mod tracked;

pub(crate) use steps::Progress;

use crate::call::{PeerCall, call_peer};
use crate::dr::Owners;
use crate::peer_check::check_peer;
use crate::protocol::RegionIdentity;
use decide::PeerState;
use lease::Leases;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use store::{OpenWitness, Stores};
use tidemark_base::Result;
use tidemark_catalog::{CatalogView, Impairment, Protection, SharedRecord, TableRecord, WriteStop};
use tidemark_proto::replication::{RegionLeases, TableLease};
use tidemark_runtime::SharedClock;

/// How long a response of the standby or a read of the witness lets a node write, from the sending of the request.
const SHORT_LEASE: Duration = Duration::from_secs(3);
/// How long a renewal lets a node write to an unprotected table. It covers short outages of the witness.
const LONG_LEASE: Duration = Duration::from_secs(60);
/// How long a claim waits for these leases. The rates of two clocks may differ by a tenth.
const SHORT_WAIT: Duration = Duration::from_millis(3_300);
const LONG_WAIT: Duration = Duration::from_secs(66);
/// After this long without a good response of the other region, a node turns to the witness.
const DOUBT_AFTER: Duration = Duration::from_millis(750);
/// The time from one poll of a peer to the next, and from the end of a step to its repetition.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this and the peer's slack, the next poll goes to another node of the peer.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most that a slow peer adds to the silence that makes it suspect. A poll takes up to four round trips.
const SLACK_MAX: Duration = Duration::from_secs(8);
/// The timeout of the extra poll that follows a timeout. Its response reveals a peer that has become slow.
const PATIENT_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's part in the automatic failover of all tables.
pub(crate) struct Protector {
    owners: Arc<Owners>,
    /// When this node started, on the monotonic clock of the leases.
    started_at: Duration,
    /// How long each peer's latest response to a poll took.
    poll_times: Mutex<BTreeMap<String, Duration>>,
    pub(crate) leases: Leases,
    pub(crate) stores: Stores,
    /// See [`crate::Replicator::stopped_writes`].
    pub(crate) stopped_writes: Mutex<Vec<WriteStop>>,
}

impl Protector {
    pub(crate) fn new(owners: &Arc<Owners>, system_clock: SharedClock, open: OpenWitness) -> Arc<Protector> {
        let leases = Leases::new(system_clock);
        Arc::new(Protector {
            owners: owners.clone(),
            started_at: leases.now().monotonic,
            leases,
            stores: Stores::new(open),
            stopped_writes: Mutex::default(),
            poll_times: Mutex::default(),
        })
    }

    /// How much longer a peer may be silent because it is slow. Silence counts from a request, and polls follow each
    /// other, so it reaches two response times, and the next poll may be slower than the latest.
    ///
    /// INV-197: the slack delays suspicion, and extends no lease.
    fn slack(&self, peer: &str) -> Duration {
        let took = self.poll_times.lock().get(peer).copied().unwrap_or_default();
        (took * 3).min(SLACK_MAX)
    }

    fn poll_timeout(&self, peer: &str) -> Duration {
        PATIENT_POLL_TIMEOUT.min(POLL_TIMEOUT + self.slack(peer))
    }

    /// Asks a peer for its state of all tables. Returns `None` after an error or a timeout.
    async fn poll(&self, view: &CatalogView, peer: &str, timeout: Duration) -> Option<RegionLeases> {
        let link = self.owners.admin.peers.link(view.peers.get(peer)?);
        let call = call_peer(&*link, RegionIdentity::of(view), PeerCall::PollLeases(()));
        let sent = self.leases.now().monotonic;
        let response: RegionLeases = tokio::time::timeout(timeout, call).await.ok()?.ok()?;
        let took = self.leases.now().monotonic.saturating_sub(sent);
        self.poll_times.lock().insert(peer.to_owned(), took);
        Some(response)
    }

    /// What `peer` has reported, if the report is about this table in this epoch.
    fn peer_state(&self, theirs: &TableLease, peer: &str, table: &TableRecord, epoch: u32) -> Option<PeerState> {
        let is_same_table = theirs.table == table.name && theirs.history == table.history && theirs.epoch == epoch;
        if !is_same_table || !self.owners.admin.grants.allow(peer, &table.name) {
            return None;
        }
        let cause = theirs.unwritable.clone();
        let impairment = if cause.is_empty() {
            None
        } else if theirs.slow {
            Some(Impairment::Slow(cause))
        } else {
            Some(Impairment::Down(cause))
        };
        Some(PeerState {
            agrees: true,
            protection: Protection::from_json(&theirs.protection).ok()?,
            impairment,
        })
    }

    /// Serves [`crate::PeerCall::PollLeases`]. A node that is cut off from its region's majority fails.
    pub(crate) async fn on_poll(&self, from: &RegionIdentity) -> Result<RegionLeases> {
        let admin = &self.owners.admin;
        // INV-113: a stale view could grant a lease after the claim.
        admin.catalog.read_barrier().await?;
        let view = admin.catalog.view();
        let unwritable = self.owners.unwritable.lock();
        check_peer(&view, from)?;
        let state = |table: &TableRecord| {
            let ours = table.ownership.as_ref().filter(|ours| ours.witness_version > 0)?;
            let is_shared =
                table.known_regions().any(|name| *name == from.name) && admin.grants.allow(&from.name, &table.name);
            let impairment = unwritable.get(&table.id);
            is_shared.then(|| TableLease {
                table: table.name.clone(),
                history: table.history.clone(),
                epoch: ours.epoch,
                protection: table.protection_now().to_json(),
                unwritable: impairment.map_or("", Impairment::cause).to_owned(),
                slow: matches!(impairment, Some(Impairment::Slow(_))),
            })
        };
        Ok(RegionLeases {
            tables: view.tables.values().filter_map(state).collect(),
        })
    }
}
