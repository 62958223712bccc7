//! The `Finalize` and `SetPeerVersion` commands, and the versions of tables that follow from them (ADR 77).
//!
//! **INV-118** A format is used only once every node that can receive it supports it. With two regions:
//!
//! | Step | West's tables: local, shared | East's tables |
//! |---|---|---|
//! | All nodes run the new release | 1, 1 | 1, 1 |
//! | West is finalized | 2, 1 | 1, 1 |
//! | East is finalized | 2, 1 | 2, 1 |
//! | Each has asked the other | 2, 2 | 2, 2 |

use crate::command::CommandOutput;
use crate::state::{CatalogState, Outcome};
use crate::view::CatalogView;
use tidemark_base::{ClusterVersion, Error, ErrorKind, Reason, Result, TableVersions};
use tidemark_runtime::mutant;

impl CatalogView {
    /// The version that finalizing would reach; `None` if no node supports a later one.
    pub fn next_version(&self) -> Option<ClusterVersion> {
        let next = self.version.next();
        self.nodes
            .values()
            .any(|node| node.supported.newest >= next)
            .then_some(next)
    }

    /// The peers that are not known to have reached `version`.
    pub fn peers_below(&self, version: ClusterVersion) -> impl Iterator<Item = &String> {
        self.peers.keys().filter(move |peer| self.peer_version(peer) < version)
    }

    fn peer_version(&self, peer: &str) -> ClusterVersion {
        self.peer_versions.get(peer).copied().unwrap_or_default()
    }

    /// Fails with `VERSION_UNSUPPORTED` unless the next version can be finalized. Nodes that are down count too.
    pub fn check_may_finalize(&self) -> Result<()> {
        let next = self.version.next();
        let old = self.nodes.values().filter(|node| node.supported.newest < next);
        let old: Vec<String> = old.map(|node| format!("{} ({})", node.id, node.version)).collect();
        if mutant!(FinalizeIgnoresNodes => false, else !old.is_empty()) {
            let message = format!("{next} is not supported by {}", old.join(", "));
            return Err(refused(message).action(UPGRADE_ACTION));
        }
        match self.peers_below(self.version).next() {
            Some(peer) => Err(
                refused(format!("peer {peer} would be two versions behind")).action(format!(
                    "finalize {peer} first; if it is gone for good: tidemark peer remove {peer}"
                )),
            ),
            None => Ok(()),
        }
    }
}

const UPGRADE_ACTION: &str =
    "start each of those nodes with the new release; remove one that is gone for good: tidemark node decommission ID";

fn refused(message: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::VersionUnsupported, message)
}

/// Raises the region's version by one. No effect if it has reached `version`.
pub(super) fn finalize(state: &mut CatalogState, version: ClusterVersion) -> Result<Outcome> {
    let view = &mut state.view;
    if version <= view.version {
        return Ok(Outcome::unchanged(CommandOutput::Done));
    }
    if version != view.version.next() {
        return Err(refused(format!("{version} does not follow {}", view.version)));
    }
    view.check_may_finalize()?;
    let is_unknown = |seed: &&_| !view.nodes.contains_key(seed) && !view.removed.contains(seed);
    if let Some(seed) = state.seeds.iter().find(is_unknown) {
        return Err(refused(format!("the seed {seed} has never registered")).action(UPGRADE_ACTION));
    }
    view.version = version;
    if version == ClusterVersion::SAFE_DEFAULTS {
        mark_local_rollups(view);
    }
    Ok(Outcome::changed(CommandOutput::Done))
}

/// From now on, a rollup follows its source unless it is marked as local (INV-180). Release 0.3.0 had no such mark:
/// `rollup create --local-only` only left out the links that the source had at that time.
fn mark_local_rollups(view: &mut CatalogView) {
    let mut local = Vec::new();
    for table in view
        .tables
        .values()
        .filter(|table| table.known_regions().next().is_none())
    {
        let source = table.rollup.as_ref().and_then(|rollup| view.table(&rollup.source));
        let mut links = source.into_iter().flat_map(|source| source.links.values());
        if links.any(|link| link.linked_at_ms <= table.rollup_stamp.ms) {
            local.push(table.id);
        }
    }
    for table in view.tables.values_mut() {
        table.is_local |= local.contains(&table.id);
    }
}

/// Records that a peer has reached `version`. No effect if it is known to have, or has been removed.
pub(super) fn set_peer(view: &mut CatalogView, peer: &str, version: ClusterVersion) -> Outcome {
    if !view.peers_below(version).any(|name| name == peer) {
        return Outcome::unchanged(CommandOutput::Done);
    }
    view.peer_versions.insert(peer.to_owned(), version);
    Outcome::changed(CommandOutput::Done)
}

/// Brings the tables' versions up to date, after any change. Peers without a link count too, so that a table can be
/// linked in the middle of an upgrade.
pub(super) fn update_tables(view: &mut CatalogView) {
    view.peer_versions.retain(|peer, _| view.peers.contains_key(peer));
    let local = view.version;
    let common = view
        .peers
        .keys()
        .map(|peer| view.peer_version(peer))
        .fold(local, Ord::min);
    let common = mutant!(PeerVersionIgnored => local, else common);
    for table in view.tables.values_mut() {
        // The table keeps what it has written, so an older peer that is added later cannot be linked.
        let shared = table.versions.shared.max(common);
        let versions = TableVersions { local, shared };
        table.revision += u64::from(std::mem::replace(&mut table.versions, versions) != versions);
    }
}
