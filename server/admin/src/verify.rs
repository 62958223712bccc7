//! `VerifyReplication`: converts one call of a verification for the replicator.

use tidemark_proto::v1;
use tidemark_replication::verify::{Difference, VerifyRequest};
use tidemark_services::context::ServiceContext;
use tidemark_services::convert::{read_timestamps, row_range};
use tidemark_services::rpc::errors::Failure;

/// Handles `VerifyReplication`.
pub(crate) async fn verify(
    context: &ServiceContext,
    request: v1::VerifyReplicationRequest,
) -> Result<v1::VerifyReplicationResponse, Failure> {
    // The local clock decides for how long garbage collection is held back.
    context.check_clock()?;
    context.refresh_catalog(0).await?;
    let timestamps = request.timestamps;
    let request = VerifyRequest {
        rows: row_range(&request.rows.unwrap_or_default())?.for_read()?,
        timestamps: timestamps.map(|range| read_timestamps(Some(range))).transpose()?,
        bytes_max: Some(request.bytes_max).filter(|bytes| *bytes > 0),
        table: request.table,
        peer: request.peer,
        repair_from: Some(request.repair_from).filter(|region| !region.is_empty()),
        limit: request.limit,
        resume: request.resume_token,
    };
    let page = context.replicator.verify(&request).await?;
    Ok(v1::VerifyReplicationResponse {
        equal: page.is_equal(),
        differences: page.differences.into_iter().map(wire_difference).collect(),
        totals: Some(page.totals),
        tablets_done: page.tablets_done,
        tablets: page.tablets,
        timestamps,
        bytes_compared: Some(page.bytes_compared),
        rechecking: page.rechecking,
        resume_token: page.next.unwrap_or_default(),
    })
}

fn wire_difference(difference: Difference) -> v1::Difference {
    v1::Difference {
        kind: difference.kind.name().to_owned(),
        row: difference.row,
        family: difference.family,
        qualifier: difference.qualifier,
        oldest_micros: difference.timestamps.from,
        newest_micros: difference.timestamps.to,
        cells: difference.cells,
        after_repair: difference.after_repair,
        detail: difference.detail,
    }
}
