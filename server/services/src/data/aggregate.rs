//! `Aggregate`: streams any number of groups in bounded memory (ADR 26).
//!
//! ```text
//! for each window of the group order:
//!   each tablet in the window -> its least groups that fit in memory, locally or as a single-pass request
//!   merge                     -> the window shrinks to what every tablet has covered
//!   send the groups; the next window starts where this one ended
//! ```

use crate::context::{ServiceContext, TableView};
use crate::convert::aggregate::{self as convert, wire_group, wire_position};
use crate::convert::selector::attribute;
use crate::convert::wire_range;
use crate::data::query::{Part, Query, Responses, Selection, Sink, Walk, receive};
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::forwarded_request;
use tidemark_base::ReadSpec;
use tidemark_base::aggregate::{
    AggregateSpec, Aggregates, PassResult, Passes, RecordCounter, Window, pack_groups, unpack_groups,
};
use tidemark_base::limits::{AGGREGATE_PASS_BYTES_MAX, AGGREGATE_TABLETS_PER_NODE};
use tidemark_proto::v1;
use tidemark_tablet::Tablet;
use tonic::{Status, Streaming};

/// The method's name in metrics.
pub const METHOD: &str = "Data.Aggregate";
/// Maximum size of the groups in a message, unless it has only one.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The groups of one tablet's pass while the node's memory for groups is used up.
const PASS_BYTES_MIN: usize = 256 << 10;
/// Rather than make passes smaller than this, fewer tablets are read at a time: each pass reads its tablets again.
const PASS_BYTES_WANTED: usize = 2 << 20;
/// A running tablet holds one pass, and the merged result as much again.
const PASSES_PER_TABLET: usize = 2;

/// Handles `Aggregate`.
pub async fn aggregate(
    context: &ServiceContext,
    call: &Call,
    request: v1::AggregateRequest,
) -> Result<Responses<v1::AggregateResponse>, Failure> {
    let mut spec = convert::spec(&request)?;
    let window = convert::window(&request)?;
    let selection = Selection {
        table: &request.table,
        ranges: &request.ranges,
        filter: request.filter.as_ref(),
        consistency: request.consistency,
        now_micros: request.now_micros,
    };
    let query = Query::plan(context, call, selection).await?;
    if let Some(column) = &request.by_attribute {
        let resolve = |table: &TableView| Ok(attribute(column, &table.schema, &table.name)?);
        spec.by_attribute = Some(context.with_table(&request.table, resolve).await?);
    }
    Ok(query
        .respond(METHOD, v1::AggregateResponse::default, |query, out| async move {
            let aggregation = Aggregation {
                query,
                request,
                spec,
                out,
            };
            aggregation.run(window).await
        })
        .await)
}

struct Aggregation {
    query: Query,
    request: v1::AggregateRequest,
    spec: AggregateSpec,
    out: Sink<v1::AggregateResponse>,
}

/// How one pass uses its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PassLimits {
    /// The number of tablets that are read at a time.
    concurrency: usize,
    /// The size of each tablet's groups.
    bytes_max: usize,
}

impl PassLimits {
    /// The limits that fit into `reserved_bytes`, with at most `concurrency` tablets.
    fn within(reserved_bytes: usize, concurrency: usize) -> PassLimits {
        let fitting = reserved_bytes / (PASSES_PER_TABLET * PASS_BYTES_WANTED);
        let concurrency = concurrency.min(fitting.max(AGGREGATE_TABLETS_PER_NODE));
        let bytes_max = (reserved_bytes / (PASSES_PER_TABLET * concurrency)).max(PASS_BYTES_MIN);
        PassLimits { concurrency, bytes_max }
    }
}

impl Aggregation {
    async fn run(&self, window: Window) -> Result<(), Failure> {
        if let Some(single) = &self.request.single_pass {
            let (limits, _reserved) = if self.query.call.forwarded {
                let limits = PassLimits {
                    concurrency: AGGREGATE_TABLETS_PER_NODE,
                    bytes_max: (single.bytes_max as usize).clamp(PASS_BYTES_MIN, AGGREGATE_PASS_BYTES_MAX),
                };
                (limits, None)
            } else {
                self.reserve()
            };
            return self.send(self.pass(window, limits).await?, true).await;
        }
        let starts = self.query.parts.iter().map(|part| part.tablet.range.start.clone());
        let mut passes = Passes::new(&self.spec, window.start, starts.collect(), self.query.concurrency());
        while let Some(window) = passes.window().cloned() {
            let (limits, _reserved) = self.reserve();
            let result = self.pass(window, limits).await?;
            passes.advance(&result);
            self.send(result, passes.window().is_none()).await?;
        }
        Ok(())
    }

    /// The limits of the next pass, and its memory (INV-66).
    fn reserve(&self) -> (PassLimits, Option<tidemark_runtime::Permit>) {
        let concurrency = self.query.concurrency();
        let wanted = PASSES_PER_TABLET * concurrency * AGGREGATE_PASS_BYTES_MAX;
        let reserved = self.query.context.admission.working_memory(wanted);
        let bytes = reserved.as_ref().map_or(0, tidemark_runtime::Permit::bytes);
        (PassLimits::within(bytes, concurrency), reserved)
    }

    /// Merges the tablets' results for a window. Later tablets get the window as far as it has shrunk by then.
    async fn pass(&self, window: Window, limits: PassLimits) -> Result<PassResult, Failure> {
        let PassLimits { concurrency, bytes_max } = limits;
        // By row, the tablets' groups are disjoint. Dropping some would only make the next pass compute them again.
        let tablets = if self.spec.by_row { concurrency } else { 1 };
        let all = Aggregates::new(self.spec.clone(), &self.query.table.schema, window);
        let mut all = all.with_budget(tablets * bytes_max);
        let mut walk = Walk::new(&self.query, concurrency, false);
        loop {
            let (rows, window) = (all.rows(), all.window());
            let start = |part: &Part| {
                let part = Part::of(&part.tablet, &part.ranges, &rows)?;
                Some(self.tablet(part, window.clone(), bytes_max))
            };
            match walk.next(start).await? {
                Some((_, result)) => all.merge(result),
                None => return Ok(all.finish()),
            }
        }
    }

    async fn tablet(&self, part: Part, window: Window, bytes_max: usize) -> Result<PassResult, Failure> {
        let query = &self.query;
        let local = |replica: Tablet| {
            let schema = replica.schema().unwrap_or_else(|| query.table.schema.clone());
            let window = &window;
            let new = move || Aggregates::new(self.spec.clone(), &schema, window.clone()).with_budget(bytes_max);
            let mut spec = ReadSpec {
                ranges: part.ranges.clone(),
                filter: query.filter.clone(),
                ..ReadSpec::default()
            };
            new().narrow(&mut spec.filter);
            async move {
                if self.request.count_records {
                    let new = || RecordCounter::new(new(), self.request.with_statistics.clone());
                    return query.reduce(replica, spec, new).await?.finish();
                }
                Ok(query.reduce(replica, spec, new).await?.finish())
            }
        };
        let remote = |mut client: v1::data_client::DataClient<_>, hop| {
            let request = v1::AggregateRequest {
                ranges: part.ranges.iter().map(wire_range).collect(),
                now_micros: query.now_micros,
                start_at: Some(wire_position(&window.start)),
                single_pass: Some(v1::SinglePass {
                    end_before: window.end.as_ref().map(wire_position),
                    bytes_max: bytes_max as u32,
                }),
                packed: true,
                ..self.request.clone()
            };
            async move {
                let request = forwarded_request(&query.context, request, hop);
                receive_pass(client.aggregate(request).await?.into_inner()).await
            }
        };
        query.read_part(&part, local, remote).await
    }

    /// Sends the result of a pass, in at least one message.
    async fn send(&self, result: PassResult, is_last: bool) -> Result<(), Failure> {
        let mut rest = &result.groups[..];
        loop {
            let mut bytes = 0;
            let fitting = rest.iter().take_while(|(key, stats)| {
                bytes += key.group_bytes(stats);
                bytes <= MESSAGE_BYTES_MAX
            });
            let (batch, after) = rest.split_at(fitting.count().max(1).min(rest.len()));
            rest = after;
            let next = rest.first().map(|(key, _)| key);
            let done = next.is_none();
            let mut message = v1::AggregateResponse {
                resume_at: next.or(result.end.as_ref()).map(wire_position),
                now_micros: self.query.now_micros,
                complete: done && is_last,
                ..v1::AggregateResponse::default()
            };
            if self.request.packed {
                message.packed = pack_groups(batch);
            } else {
                message
                    .groups
                    .extend(batch.iter().cloned().map(|(key, stats)| wire_group(key, stats)))
            }
            self.out.send(message).await?;
            if done {
                return Ok(());
            }
        }
    }
}

/// Collects a single pass from another node.
async fn receive_pass(messages: Streaming<v1::AggregateResponse>) -> Result<PassResult, Status> {
    let (mut groups, mut end) = (Vec::new(), None);
    let add = |message: v1::AggregateResponse| {
        unpack_groups(&message.packed, |key, stats| groups.push((key, stats)))
            .map_err(|e| Status::internal(format!("another node sent {e}")))?;
        end = message.resume_at.map(convert::position);
        Ok(message.complete)
    };
    receive(messages, add).await?;
    Ok(PassResult { groups, end })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-66
    #[test]
    fn a_pass_reads_fewer_tablets_at_a_time_when_memory_is_short() {
        let within = |mib: usize| {
            let limits = PassLimits::within(mib << 20, 12);
            (limits.concurrency, limits.bytes_max >> 10)
        };
        assert_eq!(
            [384, 32, 8, 0].map(within),
            [(12, 16_384), (8, 2_048), (4, 1_024), (4, 256)]
        );
    }
}
