//! Erases deleted rows from the disks of one region.

use super::Admin;
use crate::error::Result;
use crate::model::filter::wire_range;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use tidemark_base::RowRange;
use tidemark_proto::v1;

/// One attempt to erase some rows. Use the same value for all stages and regions, and a new one after a failure.
#[derive(Clone, Debug)]
pub struct Erasure(v1::EraseRowsRequest);

impl Erasure {
    /// An erasure of up to 10,000 ranges of rows.
    pub fn new(table: &str, ranges: &[RowRange]) -> Erasure {
        let random = u128::from_le_bytes(crate::rpc::request_id::new_request_id());
        Erasure(v1::EraseRowsRequest {
            table: table.to_owned(),
            ranges: ranges.iter().map(wire_range).collect(),
            id: random as u64 | 1,
            stage: 0,
        })
    }
}

impl Admin {
    /// Starts or continues a stage of an erasure in one region, and returns its progress. Call it every few seconds
    /// until the stage is done in all regions of the table, and then go on to the next, as `tidemark table erase` does.
    pub async fn erase_rows(&self, erasure: &Erasure, stage: v1::EraseStage) -> Result<v1::EraseRowsResponse> {
        let mut request = erasure.0.clone();
        request.set_stage(stage);
        let erase = |t: Target, r| async move { Ok(t.tables().erase_rows(t.request(r)).await?.into_inner()) };
        self.pinned().execute(Idempotency::Idempotent, request, erase).await
    }
}
