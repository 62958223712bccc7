//! `Count`: each tablet counts its rows and cells, and the coordinating node adds them up.

use crate::context::ServiceContext;
use crate::convert::wire_range;
use crate::data::query::{Part, Query, Responses, Selection, truncated};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, at_leader, forwarded_request};
use futures::stream::{self, StreamExt, TryStreamExt};
use tidemark_base::ReadSpec;
use tidemark_base::aggregate::Counter;
use tidemark_base::limits::AGGREGATE_TABLET_CONCURRENCY;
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
    if request.rows_limit > 0 {
        return count_in_order(query, request, query.parts.clone()).await;
    }
    let counts = stream::iter(query.parts.clone()).map(|part| count_in_order(query, request, vec![part]));
    let counts: Vec<_> = counts
        .buffer_unordered(AGGREGATE_TABLET_CONCURRENCY)
        .try_collect()
        .await?;
    Ok(counts.into_iter().fold((0, 0), add))
}

fn add(total: (u64, u64), part: (u64, u64)) -> (u64, u64) {
    (total.0 + part.0, total.1 + part.1)
}

/// Counts one part at a time, because each tablet's limit depends on the tablets before it.
async fn count_in_order(query: &Query, request: &v1::CountRequest, parts: Vec<Part>) -> Result<(u64, u64), Failure> {
    let as_stack = |mut parts: Vec<Part>| {
        if !request.reverse {
            parts.reverse();
        }
        parts
    };
    let (mut stack, mut total) = (as_stack(parts), (0, 0));
    while let Some(part) = stack.pop() {
        let left = (request.rows_limit > 0).then(|| request.rows_limit.saturating_sub(total.0));
        if left == Some(0) {
            break;
        }
        match count_part(query, request, &part, left).await {
            Ok(counts) => total = add(total, counts),
            Err(failure) => stack.extend(as_stack(query.after_split(&part, failure)?)),
        }
    }
    Ok(total)
}

async fn count_part(
    query: &Query,
    request: &v1::CountRequest,
    part: &Part,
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
            let mut messages = client.count(request).await?.into_inner();
            loop {
                let message = messages.message().await?.ok_or_else(truncated)?;
                if message.complete {
                    // Dropping an open stream would reset it, and the server limits resets.
                    let _ = messages.message().await;
                    return Ok((message.rows, message.cells));
                }
            }
        }
    };
    let policy = Forwarding::read(query.replicas);
    let (counts, _) = at_leader(&query.context, &query.call, &part.tablet, policy, local, remote).await?;
    Ok(counts)
}
