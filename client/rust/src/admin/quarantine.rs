//! Lists and discards quarantined rows: replicated mutations that this region cannot apply yet.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_proto::v1;

/// The row mutations of one feed record from a peer that are quarantined in one tablet (R17).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuarantineEntry {
    /// The entry ID, for [`Admin::discard_quarantine`].
    pub id: String,
    /// The peer region that sent the mutations.
    pub peer: String,
    /// The ID of the local tablet.
    pub tablet: u64,
    /// Why the mutations cannot be applied.
    pub cause: String,
    /// The suggested operator action.
    pub action: String,
    /// When the oldest mutation was written, in microseconds by the peer's clock. For an unreadable record this is a
    /// lower bound. It is 0 if unknown, and `age_ms` is then 0 too.
    pub oldest_micros: i64,
    /// The age of the oldest mutation, by this region's clock.
    pub age_ms: u64,
    /// The number of row mutations, or 1 for an unreadable record.
    pub rows: u64,
    /// The size of the mutations.
    pub bytes: u64,
    /// A sample of the row keys. Empty for an unreadable record.
    pub sample_rows: Vec<Vec<u8>>,
}

/// The result of [`Admin::list_quarantine`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quarantine {
    /// The entries, ordered by tablet and then oldest first.
    pub entries: Vec<QuarantineEntry>,
    /// Whether the list was truncated.
    pub more: bool,
}

/// The result of [`Admin::discard_quarantine`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Discarded {
    /// The number of entries discarded.
    pub entries: u64,
    /// The number of row mutations in those entries.
    pub rows: u64,
    /// The bytes that those entries counted against the quarantine limit.
    pub bytes: u64,
}

impl Admin {
    /// Lists a table's quarantined entries, from one peer or from all. Returns at most `limit` entries; 0 means 100.
    pub async fn list_quarantine(&self, table: &str, peer: Option<&str>, limit: u32) -> Result<Quarantine> {
        let request = v1::ListQuarantineRequest {
            table: table.to_owned(),
            peer: peer.unwrap_or_default().to_owned(),
            limit,
        };
        let list = |t: Target, r| async move { Ok(t.replication().list_quarantine(t.request(r)).await?.into_inner()) };
        let response = self.execute(Idempotency::ReadOnly, request, list).await?;
        Ok(Quarantine {
            entries: response.entries.into_iter().map(QuarantineEntry::from).collect(),
            more: response.more,
        })
    }

    /// Discards the given entries, or all of the peer's current entries if `ids` is empty.
    ///
    /// The peer does not resend these rows, so this region loses them permanently. The server rejects the request
    /// unless `accept_loss` is set.
    pub async fn discard_quarantine(
        &self,
        table: &str,
        peer: &str,
        ids: &[String],
        accept_loss: bool,
    ) -> Result<Discarded> {
        let request = v1::DiscardQuarantineRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
            ids: ids.to_vec(),
            accept_loss,
        };
        let discard =
            |t: Target, r| async move { Ok(t.replication().discard_quarantine(t.request(r)).await?.into_inner()) };
        // Not idempotent: a retry would also discard entries that arrived after the first attempt.
        let response = self.execute(Idempotency::None, request, discard).await?;
        Ok(Discarded {
            entries: response.entries,
            rows: response.rows,
            bytes: response.bytes,
        })
    }
}

impl From<v1::QuarantineEntry> for QuarantineEntry {
    fn from(entry: v1::QuarantineEntry) -> QuarantineEntry {
        QuarantineEntry {
            id: entry.id,
            peer: entry.peer,
            tablet: entry.tablet,
            cause: entry.cause,
            action: entry.action,
            oldest_micros: entry.oldest_micros,
            age_ms: entry.age_ms,
            rows: entry.rows,
            bytes: entry.bytes,
            sample_rows: entry.sample_rows.into_iter().map(|row| row.to_vec()).collect(),
        }
    }
}
