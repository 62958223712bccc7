//! Turns the evidence of a rollback into a mark on the link, which only a resync replaces (INV-46).
//!
//! The target's tablets find the evidence (`tidemark_tablet::StreamHistory`), but only the sender of the message marks
//! its link. The target does not, because the message may come from a copy of the origin or from an earlier link, and
//! neither may block the real one. It learns of the mark by asking the peer's registered addresses (`link::monitor`).

use crate::protocol::{LinkNote, Shipped};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{Catalog, CatalogView, Command, LinkChange, LinkRecord, RolledBack, TableRecord};
use tidemark_tablet::Tablet;

/// How long a stream waits to learn the true end of its feed. Without it, the message is retried.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// The side that a response proves to be rolled back. `last_seq` is the end of the feed as the stream knows it.
pub(crate) async fn detect(tablet: &Tablet, last_seq: u64, response: &Result<Shipped>) -> Option<RolledBack> {
    match response {
        Err(error) if error.reason() == Reason::OriginRolledBack => Some(RolledBack::Here),
        Err(error) if error.reason() == Reason::TargetRolledBack => Some(RolledBack::Peer),
        // INV-59: the peer knows a child of this tablet. That is possible only if the tablet is retired.
        Err(error) if error.reason() == Reason::Superseded => {
            tablet.confirmed_feed_end(READ_INDEX_TIMEOUT).await?;
            (!tablet.is_retired()).then_some(RolledBack::Here)
        }
        Ok(shipped) if shipped.applied_seq > last_seq => {
            let end = tablet.confirmed_feed_end(READ_INDEX_TIMEOUT).await?;
            (shipped.applied_seq > end).then_some(RolledBack::Here)
        }
        _ => None,
    }
}

/// A hash of the table's name and the link's token. A peer with another token responds with a note.
pub(crate) fn fingerprint(table: &TableRecord, link: &LinkRecord) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&table.name, "link", link.token).hash(&mut hasher);
    hasher.finish()
}

/// True if the peer has established a later link with this region, which this region must therefore have had. No batch
/// reveals such a rollback, because the two tokens differ.
pub(crate) fn has_lost_link(link: &LinkRecord, notes: &[LinkNote]) -> bool {
    let is_later = |note: &LinkNote| note.token > link.token && !note.schema_held;
    notes
        .iter()
        .any(|note| Some(note.table_id) == link.peer_table && is_later(note))
}

/// Records the rollback in the catalog. Returns false if that failed.
pub(crate) async fn mark(catalog: &Catalog, table: &str, peer: &str, link: u64, side: RolledBack) -> bool {
    let command = Command::SetLink {
        table: table.to_owned(),
        peer: peer.to_owned(),
        change: LinkChange::MarkRolledBack { link, side },
    };
    let marked = catalog.execute(command).await;
    let view = catalog.view();
    let current = view.table(table).and_then(|table| table.links.get(peer));
    match &marked {
        // The evidence was about a link that a sync round has replaced meanwhile.
        Ok(_) if current.is_none_or(|current| current.link != link) => {}
        Ok(_) => tracing::error!(table, peer, ?side, "a region was rolled back; the link is blocked"),
        Err(error) => tracing::warn!(table, peer, ?side, %error, "cannot record a rollback yet"),
    }
    marked.is_ok()
}

/// Rejects a message from `peer` over a marked link.
pub(crate) fn check_not_rolled_back(view: &CatalogView, link: &LinkRecord, peer: &str) -> Result<()> {
    let (reason, region) = match link.state().rolled_back() {
        None => return Ok(()),
        Some(RolledBack::Here) => (Reason::TargetRolledBack, &view.region_name[..]),
        Some(RolledBack::Peer) => (Reason::OriginRolledBack, peer),
    };
    let message = format!("{region} was rolled back");
    Err(Error::new(ErrorKind::FailedPrecondition, reason, message))
}
