//! Reads and clears a table's review list: its quarantined records, late writes and salvaged cells.

use super::Admin;
use crate::error::Result;
use crate::model::row::Cell;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_proto::v1;

pub use tidemark_proto::v1::review_entry::Content as ReviewContent;
pub use tidemark_proto::v1::{
    ClearReviewRequest, ClearReviewResponse, LateDelete, LateTotals, QuarantinedRecord, ReviewEntry, ReviewKind,
};

/// The result of [`Admin::list_review`]: reads the entries page by page.
#[derive(Debug)]
pub struct ReviewList {
    admin: Admin,
    /// Asks for the next page.
    request: v1::ListReviewRequest,
    page: std::vec::IntoIter<ReviewEntry>,
    late_totals: LateTotals,
    salvaged: u64,
    is_truncated: bool,
}

impl Admin {
    /// Starts to read a table's review list: one kind or all, from one origin or from all. Each region has its own
    /// list; an unpinned handle uses the first region.
    pub async fn list_review(&self, table: &str, kind: Option<ReviewKind>, peer: Option<&str>) -> Result<ReviewList> {
        let mut list = ReviewList {
            admin: self.pinned(),
            request: v1::ListReviewRequest {
                table: table.to_owned(),
                kind: kind.unwrap_or(ReviewKind::Unspecified).into(),
                peer: peer.unwrap_or_default().to_owned(),
                ..v1::ListReviewRequest::default()
            },
            page: Vec::new().into_iter(),
            late_totals: LateTotals::default(),
            salvaged: 0,
            is_truncated: false,
        };
        list.read_page().await?;
        Ok(list)
    }

    /// Permanently deletes entries of one kind from a table's review list. The table's cells do not change, but the
    /// peer does not resend quarantined rows. An unpinned handle uses the first region.
    pub async fn clear_review(&self, request: ClearReviewRequest) -> Result<ClearReviewResponse> {
        // A retry would not count the quarantined records that the first attempt deleted.
        let idempotency = match request.kind() {
            ReviewKind::Late | ReviewKind::Salvage => Idempotency::Idempotent,
            _ => Idempotency::None,
        };
        let clear = |t: Target, r| async move { Ok(t.review().clear_review(t.request(r)).await?.into_inner()) };
        self.pinned().execute(idempotency, request, clear).await
    }
}

impl ReviewList {
    /// Returns the next entry, or `None` after the last. After an error, calling it again repeats the request.
    pub async fn next_entry(&mut self) -> Result<Option<ReviewEntry>> {
        while self.page.as_slice().is_empty() && !self.request.page_token.is_empty() {
            self.read_page().await?;
        }
        Ok(self.page.next())
    }

    /// The size of the table's whole list of late writes when reading began. All zero unless that kind is listed.
    pub fn late_totals(&self) -> LateTotals {
        self.late_totals
    }

    /// The cells in the table's whole salvage list when reading began, with expired ones, which are not returned. Zero
    /// unless that kind is listed.
    pub fn salvaged(&self) -> u64 {
        self.salvaged
    }

    /// Whether a tablet that has been read so far has more quarantined records than the server lists.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    async fn read_page(&mut self) -> Result<()> {
        let list = |t: Target, r| async move { Ok(t.review().list_review(t.request(r)).await?.into_inner()) };
        let request = self.request.clone();
        let response = self.admin.execute(Idempotency::ReadOnly, request, list).await?;
        self.page = response.entries.into_iter();
        self.request.page_token = response.next_page_token;
        self.late_totals = response.late_totals.unwrap_or(self.late_totals);
        self.salvaged = response.salvaged.unwrap_or(self.salvaged);
        self.is_truncated |= response.truncated;
        Ok(())
    }
}

/// Converts the cell of a [`ReviewContent::Cell`].
impl From<v1::Cell> for Cell {
    fn from(cell: v1::Cell) -> Cell {
        Cell::from_wire(cell.family.as_str().into(), cell)
    }
}
