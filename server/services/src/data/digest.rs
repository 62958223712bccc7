//! `DigestRanges`: streams the digests of the tablets that overlap the requested ranges, for the caller to add up.
//!
//! The sum is order-independent, so it does not depend on how a region splits the table into tablets. A tablet's digest
//! is sent only after those of all tablets before it, so that one row key says where to resume.

use crate::context::ServiceContext;
use crate::convert::wire_range;
use crate::data::query::{Part, Query, Responses, Selection, Sink, Walk, receive};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::forwarded_request;
use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::RowRange;
use tidemark_proto::v1;
use tidemark_tablet::{RangeDigest, Tablet};
use tonic::Status;

/// The method's name in metrics.
pub const METHOD: &str = "Data.DigestRanges";

/// Handles `DigestRanges`.
pub async fn digest(
    context: &ServiceContext,
    call: &Call,
    request: v1::DigestRequest,
) -> Result<Responses<v1::DigestResponse>, Failure> {
    let selection = Selection {
        table: &request.table,
        ranges: &request.ranges,
        filter: None,
        consistency: request.consistency,
        now_micros: 0,
    };
    let mut query = Query::plan(context, call, selection).await?;
    // All tablets evaluate expiry at the same instant, even a past one. Each of them checks INV-105.
    if request.now_micros != 0 {
        query.now_micros = request.now_micros;
    }
    let rest = RowRange {
        start: request.start_at.clone(),
        end: None,
    };
    query.parts = Vec::from_iter(
        query
            .parts
            .iter()
            .filter_map(|part| Part::of(&part.tablet, &part.ranges, &rest)),
    );
    let work = move |query, out| run(query, request, out);
    Ok(query.respond(METHOD, v1::DigestResponse::default, work).await)
}

async fn run(query: Query, request: v1::DigestRequest, out: Sink<v1::DigestResponse>) -> Result<(), Failure> {
    let (query, request) = (&query, &request);
    let start = |part: &Part| Some(digest_part(query, request, part.clone()));
    let mut walk = Walk::new(query, query.concurrency(), false);
    // By the first row of their tablet.
    let mut unsent = BTreeMap::new();
    while let Some((part, digest)) = walk.next(start).await? {
        unsent.insert(part.tablet.range.start, digest);
        if let Some(resume_at) = walk.first_unfinished_row() {
            let later = unsent.split_off(&resume_at);
            let earlier = std::mem::replace(&mut unsent, later);
            if !earlier.is_empty() {
                out.send(message(earlier.into_values(), Some(resume_at))).await?;
            }
        }
    }
    Ok(out.send(message(unsent.into_values(), None)).await?)
}

async fn digest_part(query: &Query, request: &v1::DigestRequest, part: Part) -> Result<RangeDigest, Failure> {
    let ranges = &part.ranges;
    let local = |replica: Tablet| async move {
        let permit = query.admit(&replica).await?;
        let mut sum = RangeDigest::default();
        for range in ranges {
            let start = |slot| replica.digest(range.clone(), query.now_micros, (permit.clone(), slot));
            sum.add(query.decode(&replica, start).await?);
        }
        Ok(sum)
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = v1::DigestRequest {
            table: request.table.clone(),
            ranges: ranges.iter().map(wire_range).collect(),
            now_micros: query.now_micros,
            consistency: request.consistency,
            start_at: Bytes::new(),
        };
        async move {
            let request = forwarded_request(&query.context, request, hop);
            let mut sum = RangeDigest::default();
            let add = |message: v1::DigestResponse| {
                sum.add(digest_of(&message)?);
                Ok(message.complete)
            };
            receive(client.digest_ranges(request).await?.into_inner(), add).await?;
            Ok(sum)
        }
    };
    query.read_part(&part, local, remote).await
}

/// The message with the sum of `digests`. It is the last one unless it has a row to resume at.
fn message(digests: impl IntoIterator<Item = RangeDigest>, resume_at: Option<Bytes>) -> v1::DigestResponse {
    let mut sum = RangeDigest::default();
    digests.into_iter().for_each(|digest| sum.add(digest));
    v1::DigestResponse {
        rows: sum.rows,
        cells: sum.cells,
        content_hash: sum.content_hash.to_le_bytes().to_vec().into(),
        commit_ts_hash: sum.commit_ts_hash.to_le_bytes().to_vec().into(),
        complete: resume_at.is_none(),
        resume_at: resume_at.unwrap_or_default(),
    }
}

/// What another node's message adds to the sum. A keepalive adds nothing.
fn digest_of(message: &v1::DigestResponse) -> Result<RangeDigest, Status> {
    if *message == v1::DigestResponse::default() {
        return Ok(RangeDigest::default());
    }
    let hash = |bytes: &[u8]| {
        <[u8; 16]>::try_from(bytes)
            .map(u128::from_le_bytes)
            .map_err(|_| Status::internal("another node sent a digest hash that is not 16 bytes long"))
    };
    Ok(RangeDigest {
        rows: message.rows,
        cells: message.cells,
        content_hash: hash(&message.content_hash)?,
        commit_ts_hash: hash(&message.commit_ts_hash)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_wrap_and_round_trip() {
        let of = |rows, cells, content_hash, commit_ts_hash| RangeDigest {
            rows,
            cells,
            content_hash,
            commit_ts_hash,
        };
        let mut sum = message([of(1, 2, u128::MAX, 5), of(1, 1, 3, 1)], None);
        assert_eq!(digest_of(&sum).unwrap(), of(2, 3, 2, 6));
        assert_eq!(digest_of(&v1::DigestResponse::default()).unwrap(), of(0, 0, 0, 0));
        sum.content_hash.clear();
        assert!(digest_of(&sum).is_err());
    }
}
