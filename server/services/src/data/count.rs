//! `Count`: each tablet counts its rows and cells, and the coordinating node adds them up.

use crate::context::ServiceContext;
use crate::convert::wire_range;
use crate::data::query::{Part, Query, Responses, Selection, Walk, receive};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::forwarded_request;
use tidemark_base::ReadSpec;
use tidemark_base::aggregate::Counter;
use tidemark_proto::v1;

/// The method's name in metrics.
pub const METHOD: &str = "Data.Count";

/// Handles `Count`.
pub async fn count(
    context: &ServiceContext,
    call: &Call,
    request: v1::CountRequest,
) -> Result<Responses<v1::CountResponse>, Failure> {
    let selection = Selection {
        table: &request.table,
        ranges: &request.ranges,
        filter: request.filter.as_ref(),
        consistency: request.consistency,
        now_micros: request.now_micros,
    };
    let query = Query::plan(context, call, selection).await?;
    Ok(query
        .respond(METHOD, v1::CountResponse::default, |query, out| async move {
            let (rows, cells) = total(&query, &request).await?;
            let complete = true;
            Ok(out.send(v1::CountResponse { rows, cells, complete }).await?)
        })
        .await)
}

/// The number of rows and cells.
async fn total(query: &Query, request: &v1::CountRequest) -> Result<(u64, u64), Failure> {
    let limit = (request.rows_limit > 0).then_some(request.rows_limit);
    // Each tablet's limit depends on the tablets before it.
    let concurrency = if limit.is_some() { 1 } else { query.concurrency() };
    let mut walk = Walk::new(query, concurrency, request.reverse);
    let (mut rows, mut cells) = (0, 0);
    loop {
        let left = limit.map(|limit| limit.saturating_sub(rows));
        let start = |part: &Part| (left != Some(0)).then(|| count_part(query, request, part.clone(), left));
        let Some((_, counts)) = walk.next(start).await? else {
            return Ok((rows, cells));
        };
        rows += counts.0;
        cells += counts.1;
    }
}

async fn count_part(
    query: &Query,
    request: &v1::CountRequest,
    part: Part,
    rows_limit: Option<u64>,
) -> Result<(u64, u64), Failure> {
    let local = |replica| {
        let mut spec = ReadSpec {
            ranges: part.ranges.clone(),
            filter: query.filter.clone(),
            reverse: request.reverse && rows_limit.is_some(),
            rows_limit,
            resume_after: None,
        };
        // It does not change the counts, but would disable the engine's fast path.
        spec.filter.strip_values = false;
        async move {
            let counter = query.reduce(replica, spec, Counter::default).await?;
            Ok((counter.rows, counter.cells))
        }
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = v1::CountRequest {
            ranges: part.ranges.iter().map(wire_range).collect(),
            rows_limit: rows_limit.unwrap_or(0),
            now_micros: query.now_micros,
            ..request.clone()
        };
        async move {
            let request = forwarded_request(&query.context, request, hop);
            let mut counts = (0, 0);
            let add = |message: v1::CountResponse| {
                counts = (message.rows, message.cells);
                Ok(message.complete)
            };
            receive(client.count(request).await?.into_inner(), add).await?;
            Ok(counts)
        }
    };
    query.read_part(&part, local, remote).await
}
