//! Compares a table with a peer region's copy, and repairs the differences.

use super::Admin;
use crate::error::Result;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// What [`Admin::verify_replication`] compares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// Table name.
    pub table: String,
    /// The region to compare with.
    pub peer: String,
    /// The rows to compare.
    pub rows: RowRange,
    /// Makes all regions equal to this one wherever the two differ. It is either the called region or the peer. The
    /// other one's differing cells are lost; writes made during the repair are kept.
    pub repair_from: Option<String>,
    /// The number of differences to list, up to 10,000. Further ones are only counted.
    pub limit: u32,
}

impl Verification {
    /// Compares all rows, lists up to 100 differences, and repairs nothing.
    pub fn new(table: impl Into<String>, peer: impl Into<String>) -> Verification {
        Verification {
            table: table.into(),
            peer: peer.into(),
            rows: RowRange::all(),
            repair_from: None,
            limit: 100,
        }
    }
}

/// The result of one call of [`Admin::verify_replication`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyPage {
    /// The differences that this call found.
    pub differences: Vec<Difference>,
    /// The totals of all calls so far.
    pub totals: VerifyTotals,
    /// The tablets that the current pass has finished.
    pub tablets_done: u32,
    /// The tablets that overlap the rows.
    pub tablets: u32,
    /// Whether this is the second pass, which compares the repaired rows again.
    pub rechecking: bool,
    /// The token for the next call; `None` at the end.
    pub next: Option<Vec<u8>>,
    /// Whether the verification has ended and the regions were equal, or were made equal.
    pub equal: bool,
}

/// The counts of a verification. Those of differences are in cells, and exclude the second pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyTotals {
    /// Cells compared.
    pub cells: u64,
    /// Rows with a differing cell.
    pub rows_differing: u64,
    /// Cells that have another value at the peer.
    pub changed: u64,
    /// Cells that the peer lacks.
    pub missing: u64,
    /// Cells that only the peer has.
    pub extra: u64,
    /// Cells that have the same value at the peer, but from another write.
    pub rewritten: u64,
    /// Row ranges that were not compared because stored data is corrupt.
    pub unreadable: u64,
    /// Cells for which a repair was written.
    pub repaired: u64,
    /// Cells that still differed in the second pass.
    pub remaining: u64,
    /// Bytes of the messages between the regions, without shipped repairs.
    pub bytes_exchanged: u64,
}

impl VerifyTotals {
    /// The number of differing cells.
    pub fn differing(&self) -> u64 {
        self.changed + self.missing + self.extra + self.rewritten
    }
}

/// Cells of one column that differ in the same way, or an unreadable range of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Difference {
    /// `changed`, `missing`, `extra`, `rewritten` or `unreadable`; see [`VerifyTotals`].
    pub kind: String,
    /// The row, or the first row of an unreadable range.
    pub row: Vec<u8>,
    /// The family; empty for an unreadable range.
    pub family: String,
    /// The qualifier.
    pub qualifier: Vec<u8>,
    /// The timestamp of the oldest cell.
    pub oldest_micros: i64,
    /// The timestamp of the newest cell.
    pub newest_micros: i64,
    /// The number of cells; 0 for an unreadable range.
    pub cells: u64,
    /// Whether the second pass found it, so that the repair did not remove it.
    pub after_repair: bool,
    /// For an unreadable range: its end, the error and the next step.
    pub detail: String,
}

impl Admin {
    /// Compares a table with a peer for a few seconds. Writes may continue in all regions.
    ///
    /// Pass an empty `resume` first, and then each page's [`VerifyPage::next`] until there is none. A failed call can
    /// be repeated with the same token. It fails with `LINK_NOT_READY` while the link is not streaming.
    pub async fn verify_replication(&self, verification: &Verification, resume: &[u8]) -> Result<VerifyPage> {
        let request = v1::VerifyReplicationRequest {
            table: verification.table.clone(),
            peer: verification.peer.clone(),
            rows: Some(v1::RowRange {
                start: verification.rows.start.clone(),
                end: verification.rows.end.clone(),
            }),
            repair_from: verification.repair_from.clone().unwrap_or_default(),
            limit: verification.limit,
            resume_token: resume.to_vec().into(),
        };
        let verify =
            |t: Target, r| async move { Ok(t.replication().verify_replication(t.request(r)).await?.into_inner()) };
        let idempotency = match verification.repair_from {
            Some(_) => Idempotency::Idempotent,
            None => Idempotency::ReadOnly,
        };
        let response = self.execute(idempotency, request, verify).await?;
        Ok(VerifyPage {
            differences: response.differences.into_iter().map(Difference::from).collect(),
            totals: response.totals.unwrap_or_default().into(),
            tablets_done: response.tablets_done,
            tablets: response.tablets,
            rechecking: response.rechecking,
            next: Some(response.resume_token.to_vec()).filter(|token| !token.is_empty()),
            equal: response.equal,
        })
    }
}

impl From<v1::VerifyTotals> for VerifyTotals {
    fn from(totals: v1::VerifyTotals) -> VerifyTotals {
        VerifyTotals {
            cells: totals.cells,
            rows_differing: totals.rows_differing,
            changed: totals.changed,
            missing: totals.missing,
            extra: totals.extra,
            rewritten: totals.rewritten,
            unreadable: totals.unreadable,
            repaired: totals.repaired,
            remaining: totals.remaining,
            bytes_exchanged: totals.bytes_exchanged,
        }
    }
}

impl From<v1::Difference> for Difference {
    fn from(difference: v1::Difference) -> Difference {
        Difference {
            kind: difference.kind,
            row: difference.row.to_vec(),
            family: difference.family,
            qualifier: difference.qualifier.to_vec(),
            oldest_micros: difference.oldest_micros,
            newest_micros: difference.newest_micros,
            cells: difference.cells,
            after_repair: difference.after_repair,
            detail: difference.detail,
        }
    }
}
