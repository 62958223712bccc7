//! Automatic failover: the standby grants the owner a lease, and object storage breaks ties (R27, ADR 75).
//!
//! ```text
//! time     owner, if it lives                        standby
//! 0        sends the last poll that is answered      sends the last poll that is answered
//! 2 s      Closing: creates the term's object        Claiming: grants no more leases
//! 3 s      its lease ends; it needs none if it won
//! 5.3 s                                              creates the same object, and is promoted if it won
//! ```
//! The regions only poll each other's catalog state. No request changes anything, so a copy of a region at other
//! addresses has no influence (INV-45). Safety needs no timing but the lease's; the head start only picks the winner.
//!
//! | module | contents |
//! |---|---|
//! | `lease` | the checks of the write path |
//! | `decide` | the next step of a table; pure |
//! | `driver` | the loop that polls, keeps the timers and starts the steps |
//! | `steps` | executes a step |
//! | `store` | the objects in the witness |

mod decide;
pub(crate) mod driver;
pub(crate) mod lease;
mod steps;
pub(crate) mod store;

use crate::dr::Owners;
use crate::peer_check::check_peer;
use crate::protocol::RegionIdentity;
use lease::Leases;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use store::{OpenWitness, Stores};
use tidemark_base::{Result, TableId};
use tidemark_catalog::{SharedRecord, TableRecord};
use tidemark_proto::replication::{RegionTerms, TableTerm};
use tidemark_runtime::SharedClock;

/// How long a lease lasts, from the sending of the poll.
const LEASE: Duration = Duration::from_secs(3);
/// How long a standby waits after its claim. The rates of two clocks may differ by a tenth.
const CLAIM_WAIT: Duration = Duration::from_millis(3_300);
/// After this long without a good response, an owner closes the term and a standby claims it. It allows for a poll that
/// times out at a frozen node, or for an election.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// This node's part in the automatic failover of all tables.
pub(crate) struct Protector {
    owners: Arc<Owners>,
    pub(crate) leases: Leases,
    pub(crate) stores: Stores,
    /// See [`crate::Replicator::set_unwritable`].
    pub(crate) unwritable: Mutex<BTreeMap<TableId, String>>,
}

impl Protector {
    pub(crate) fn new(owners: &Arc<Owners>, system_clock: SharedClock, open: OpenWitness) -> Arc<Protector> {
        Arc::new(Protector {
            owners: owners.clone(),
            leases: Leases::new(system_clock),
            stores: Stores::new(open),
            unwritable: Mutex::default(),
        })
    }

    /// Serves [`crate::PeerCall::PollTerms`]. A node that is cut off from its region's majority fails.
    pub(crate) async fn on_poll(&self, from: &RegionIdentity) -> Result<RegionTerms> {
        let admin = &self.owners.admin;
        // INV-113: a stale view could grant a lease after the claim.
        admin.catalog.read_barrier().await?;
        let (view, unwritable) = (admin.catalog.view(), self.unwritable.lock());
        check_peer(&view, from)?;
        let state = |table: &TableRecord| {
            let ours = table.ownership.as_ref().filter(|ours| ours.witness_version > 0)?;
            let is_shared =
                table.known_regions().any(|name| *name == from.name) && admin.grants.allow(&from.name, &table.name);
            is_shared.then(|| TableTerm {
                table: table.name.clone(),
                history: table.history.clone(),
                epoch: ours.epoch,
                protection: table.protection.to_json(),
                unwritable: unwritable.get(&table.id).cloned().unwrap_or_default(),
            })
        };
        Ok(RegionTerms {
            tables: view.tables.values().filter_map(state).collect(),
        })
    }
}
