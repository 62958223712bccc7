//! Decides at which address a node is reached, and whether a sender is that node or a copy of it (INV-45).

use super::NodeClients;
use std::collections::BTreeMap;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_catalog::{Catalog, NodeRecord};

/// Number of consecutive failed pings after which a node's alternative address is tried. A single failure may just mean
/// a busy machine. Two spellings of one address also look like two addresses, and each switch between them would reopen
/// all connections.
const MISSED_PINGS: u32 = 3;
/// The most nodes outside the catalog whose addresses are kept.
const UNLISTED_MAX: usize = 1_024;

/// What pings have revealed about a node's address.
#[derive(Default)]
pub(super) struct AddressState {
    /// Consecutive failed pings to the address in use.
    missed: u32,
    /// A catalog address that is ignored because the node responded at its seed address instead. The catalog takes
    /// precedence again once it has a different address.
    stale_address: Option<String>,
    /// The address that the node advertises, for as long as it answers pings.
    live_at: Option<String>,
    /// The operator has been told that another node responds at its address.
    has_warned: bool,
    /// Why the latest ping failed, if a certificate was the cause.
    tls_error: Option<String>,
}

impl NodeClients {
    /// The nodes whose latest ping failed because of a certificate, theirs or this node's, with the error.
    pub fn tls_errors(&self) -> BTreeMap<NodeId, String> {
        let states = self.address_states.lock();
        let errors = states
            .iter()
            .filter_map(|(node, state)| Some((*node, state.tls_error.clone()?)));
        errors.collect()
    }

    /// The address currently in use for a node.
    pub fn address(&self, node: NodeId) -> Option<String> {
        match self.registered(node) {
            Some(address) if !self.is_stale(node, &address) => Some(address),
            _ => self.seed(node).or_else(|| self.unlisted().remove(&node)),
        }
    }

    /// Keeps the address of a node that the catalog does not list, because it joined while this node was behind.
    pub(in crate::internode) fn note_unlisted(&self, node: NodeId, address: &str) {
        let mut unlisted = self.unlisted.lock();
        if !address.is_empty() && (unlisted.len() < UNLISTED_MAX || unlisted.contains_key(&node)) {
            unlisted.insert(node, address.to_owned());
        }
    }

    /// The noted nodes that the catalog has still neither listed nor removed.
    fn unlisted(&self) -> BTreeMap<NodeId, String> {
        let mut unlisted = self.unlisted.lock();
        if let Some(view) = self.catalog.get().map(Catalog::view) {
            unlisted.retain(|node, _| !view.nodes.contains_key(node) && !view.removed.contains(node));
        }
        unlisted.clone()
    }

    /// Every node that this one knows of, with the address at which it may be called (INV-96).
    pub(in crate::internode) fn known_nodes(&self) -> BTreeMap<NodeId, String> {
        let (mut known, view) = (self.unlisted(), self.catalog.get().map(Catalog::view));
        let listed = view.iter().flat_map(|view| view.nodes.keys());
        known.extend(listed.map(|node| (*node, self.address(*node).unwrap_or_default())));
        known.insert(self.identity.node, self.identity.address.clone());
        known
    }

    /// A node's address in the settings. That of a removed node may belong to anyone by now.
    fn seed(&self, node: NodeId) -> Option<String> {
        let is_removed = |catalog: &Catalog| catalog.view().removed.contains(&node);
        let address = self.seeds.get(&node)?;
        (!self.catalog.get().is_some_and(is_removed)).then(|| address.clone())
    }

    /// A node's address in the catalog, if it may be used. INV-45: a node that has moved may belong to a copy of the
    /// cluster, whose catalog has the original's addresses. Until its move is confirmed, it uses only the seeds and the
    /// addresses of nodes that have moved too.
    fn registered(&self, node: NodeId) -> Option<String> {
        let moved = self.record(self.identity.node, |own| !own.is_confirmed_at(&self.identity.address));
        let usable = |record: &NodeRecord| !record.address.is_empty() && (moved != Some(true) || record.is_moved());
        self.record(node, |record| usable(record).then(|| record.address.clone()))?
    }

    /// Rejects a request from `address` while the node with that ID still answers pings at another one. The sender is
    /// then a copy, whose votes and log must not mix with the original's (INV-45).
    pub fn check_sender(&self, node: NodeId, address: &str) -> Result<()> {
        let address_states = self.address_states.lock();
        let live_at = address_states.get(&node).and_then(|state| state.live_at.as_deref());
        let Some(live_at) = live_at.filter(|live_at| *live_at != address) else {
            return Ok(());
        };
        let message = format!("{node} is running at {live_at}, so the sender at {address} is a copy of it");
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::WrongNode, message)
            .action("give a copy of the cluster seeds and node.join that name only its own nodes"))
    }

    fn is_stale(&self, node: NodeId, address: &str) -> bool {
        let address_states = self.address_states.lock();
        address_states
            .get(&node)
            .is_some_and(|state| state.stale_address.as_deref() == Some(address))
    }

    /// The node's alternative address, if enough pings have failed to try it.
    pub(super) fn alternative(&self, node: NodeId) -> Option<String> {
        let missed = self.address_states.lock().get(&node).map_or(0, |state| state.missed);
        if missed < MISSED_PINGS {
            return None;
        }
        let current = self.address(node);
        let known = [self.registered(node), self.seed(node)];
        known
            .into_iter()
            .flatten()
            .find(|address| Some(address) != current.as_ref())
    }

    /// Records the result of a ping to the address in use or, if `alternative` is set, to that address.
    pub(super) fn record_ping(
        &self,
        node: NodeId,
        alternative: Option<String>,
        advertised: std::result::Result<&str, &Error>,
    ) {
        let (registered, succeeded) = (self.registered(node), advertised.is_ok());
        let mut address_states = self.address_states.lock();
        let state = address_states.entry(node).or_default();
        state.missed = if succeeded || alternative.is_some() {
            0
        } else {
            state.missed + 1
        };
        match advertised {
            Ok(address) => state.live_at = Some(address.to_owned()),
            // One timeout may just mean a busy machine.
            Err(error) if error.kind() == ErrorKind::DeadlineExceeded && state.missed < MISSED_PINGS => {}
            Err(_) => state.live_at = None,
        }
        state.has_warned &= !succeeded;
        let is_about_tls = |error: &&Error| {
            matches!(
                error.reason(),
                Reason::TlsFailed | Reason::CertificateRejected | Reason::CertificateMismatch
            )
        };
        state.tls_error = advertised
            .err()
            .filter(is_about_tls)
            .map(|error| error.message().to_owned());
        if let Err(error) = advertised
            && error.reason() == Reason::WrongNode
            && !std::mem::replace(&mut state.has_warned, true)
        {
            let response = error.message();
            tracing::warn!(%node, response, "the wrong node responds; if this one has moved, list it in seeds");
        }
        if let Some(address) = alternative.filter(|_| succeeded) {
            tracing::info!(%node, %address, "a node has moved to another address");
            state.stale_address = registered.filter(|registered| *registered != address);
        }
    }
}
