//! Converts the polls of an erasure.

use super::row_ranges;
use std::sync::Arc;
use tidemark_base::{Error, Reason, Result, TableId, TabletId};
use tidemark_control::{EraseProgress, EraseStage, Erasure};
use tidemark_proto::{internal as wire, v1};
use tidemark_tablet::RowSet;

/// Validates a poll for `table`.
pub fn erasure(table: TableId, request: &v1::EraseRowsRequest) -> Result<(Erasure, EraseStage)> {
    let malformed = |message: &str| Error::invalid(Reason::RequestInvalid, message).action("see EraseRowsRequest");
    let stage = match request.stage() {
        v1::EraseStage::Unspecified => return Err(malformed("the stage of the erasure is missing")),
        v1::EraseStage::Check => EraseStage::Check,
        v1::EraseStage::Rewrite => EraseStage::Rewrite,
        v1::EraseStage::Reopen => EraseStage::Reopen,
        v1::EraseStage::Confirm => EraseStage::Confirm,
    };
    if request.id == 0 {
        return Err(malformed("the ID of the erasure is missing"));
    }
    let (id, rows) = (request.id, Arc::new(RowSet::new(row_ranges(&request.ranges)?)?));
    Ok((Erasure { id, table, rows }, stage))
}

pub(crate) fn progress_to_wire(progress: EraseProgress) -> wire::EraseResponse {
    wire::EraseResponse {
        is_done: progress.is_done,
        tablets_done: progress.tablets_done.iter().map(|tablet| tablet.0).collect(),
        bytes: progress.bytes,
        waiting: progress.waiting,
        failure: progress.failure,
        remains: progress.remains.into_iter().collect(),
    }
}

pub(crate) fn progress_from_wire(response: wire::EraseResponse) -> EraseProgress {
    EraseProgress {
        is_done: response.is_done,
        tablets_done: response.tablets_done.into_iter().map(TabletId).collect(),
        bytes: response.bytes,
        waiting: response.waiting,
        failure: response.failure,
        remains: response.remains.into_iter().collect(),
    }
}
