//! Sync rounds: how the regions of a table agree to create links and to copy their entries to each other (ADR 28).
//!
//! ```text
//! coordinator                                        every other member
//! survey, plan ────────── RoundStatus ─────────────> changes nothing
//! join: FREEZING ──────── JoinRound ───────────────> join: FREEZING
//!                                                    (each member from here on, by polling the others)
//! all members have frozen                            COPYING: new links ship, and the tablets copy
//! all tablets here have copied to all members        COPIED
//! all members have copied                            DONE: tablets purge again, and the table is complete (INV-49)
//! ```
//!
//! The plan is in the catalog and every step is idempotent, so a round needs no operator once the coordinator has
//! joined it. [`plan`], [`families`] and [`progress`] decide; [`start`], [`member`] and [`driver`] do the I/O.

mod conditional;
mod consent;
pub(crate) mod driver;
pub(crate) mod families;
#[cfg(test)]
mod fixture;
mod history;
pub(crate) mod member;
mod owner;
pub(crate) mod plan;
pub(crate) mod progress;
mod releases;
pub(crate) mod start;

use crate::call::malformed;
use tidemark_base::Result;
use tidemark_base::shell::quote;
use tidemark_catalog::{CatalogView, LinkRecord, PeerRecord, SharedRecord, TableRecord};
use tidemark_proto::replication as wire;

/// What a region says about itself and one of its tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberState {
    pub(crate) name: String,
    pub(crate) region: u16,
    pub(crate) cluster_id: String,
    /// The addresses of some of its nodes, for advice.
    pub(crate) addresses: Vec<String>,
    pub(crate) peers: Vec<PeerRecord>,
    pub(crate) table: Option<TableRecord>,
    /// Whether the table had rows when it froze for its latest round; `None` until all its tablets have.
    pub(crate) had_rows: Option<bool>,
    /// Whether the table has ever had a row. Only a survey asks, and it may not find out.
    pub(crate) has_rows: Option<bool>,
    /// Whether a tablet has a raise that it has not purged. See [`tidemark_tablet::Tablet::has_unpurged_raise`]. Only a
    /// survey asks, and it may not find out.
    pub(crate) has_raise: Option<bool>,
}

impl MemberState {
    /// The state of this region, as far as the catalog has it.
    pub(crate) fn of(view: &CatalogView, table: &str) -> MemberState {
        let table = view.table(table);
        let round = table.and_then(|table| table.sync.as_ref());
        let frozen = round.and_then(|round| round.frozen.get(&view.region_name));
        MemberState {
            name: view.region_name.clone(),
            region: view.region.0,
            cluster_id: view.cluster_id.clone().unwrap_or_default(),
            addresses: view.nodes.values().take(5).map(|node| node.address.clone()).collect(),
            peers: view.peers.values().cloned().collect(),
            table: table.cloned(),
            had_rows: frozen.map(|frozen| frozen.had_rows),
            has_rows: None,
            has_raise: None,
        }
    }

    pub(crate) fn into_wire(self) -> wire::MemberState {
        wire::MemberState {
            name: self.name,
            region: self.region.into(),
            cluster_id: self.cluster_id,
            addresses: self.addresses,
            peers: self.peers.iter().map(PeerRecord::to_json).collect(),
            table: self.table.as_ref().map(TableRecord::to_json),
            had_rows: self.had_rows,
            has_rows: self.has_rows,
            has_raise: self.has_raise,
        }
    }

    pub(crate) fn from_wire(state: wire::MemberState) -> Result<MemberState> {
        Ok(MemberState {
            name: state.name,
            region: u16::try_from(state.region).map_err(|_| malformed("the region ID is out of range"))?,
            cluster_id: state.cluster_id,
            addresses: state.addresses,
            peers: state
                .peers
                .iter()
                .map(|json| PeerRecord::from_json(json))
                .collect::<Result<_>>()?,
            table: state.table.as_deref().map(TableRecord::from_json).transpose()?,
            had_rows: state.had_rows,
            has_rows: state.has_rows,
            has_raise: state.has_raise,
        })
    }

    pub(crate) fn peer(&self, name: &str) -> Option<&PeerRecord> {
        self.peers.iter().find(|peer| peer.name == name)
    }

    pub(crate) fn link(&self, peer: &str) -> Option<&LinkRecord> {
        self.table.as_ref()?.links.get(peer)
    }

    /// The regions with which it has a link that has not expired.
    pub(crate) fn live_peers(&self) -> impl Iterator<Item = &String> {
        self.table
            .iter()
            .flat_map(TableRecord::live_links)
            .map(|(peer, _)| peer)
    }

    /// True unless it is known to have no rows.
    pub(crate) fn may_have_rows(&self) -> bool {
        self.table.is_some() && self.has_rows != Some(false)
    }

    /// True unless it is known to have no entries that record a raised TTL or version limit.
    pub(crate) fn may_have_raise(&self) -> bool {
        self.table.is_some() && self.has_raise != Some(false)
    }

    /// The history of its table; empty without one.
    pub(crate) fn history(&self) -> &str {
        self.table.as_ref().map_or("", |table| &table.history)
    }

    /// The ID of its latest round; 0 if there was none.
    pub(crate) fn round_id(&self) -> u64 {
        let round = self.table.as_ref().and_then(|table| table.sync.as_ref());
        round.map_or(0, |round| round.id)
    }

    /// The command that registers this region in another.
    pub(crate) fn peer_add_command(&self) -> String {
        let addresses = if self.addresses.is_empty() {
            "HOST:PORT".to_owned()
        } else {
            quote(&self.addresses.join(","))
        };
        let (name, id) = (&self.name, self.region);
        format!("tidemark peer add {name} --region-id {id} --addresses {addresses}")
    }
}

/// The advice for a link that only a resync restores. `good` is the region that has all the data.
pub(crate) fn resync_action(table: &str, good: &str, other: &str) -> String {
    format!("run in region {good}: tidemark replication resync {table} --peer {other} --yes")
}
