//! `Aggregate`: each tablet computes partial aggregates for its ranges, and the coordinating node merges them.

use crate::context::{ServiceContext, TableView};
use crate::convert::{filter, row_ranges, wire_range};
use crate::data::read::{FamilyNames, replica_choice};
use crate::rpc::admission::ScanPermit;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader, forwarded_request};
use futures::stream::{self, StreamExt};
use tidemark_base::aggregate::{AggregateSpec, Aggregates, NumberForm, Stats};
use tidemark_base::{Error, ReadSpec, Reason, Result, RowRange, TableSchema, limits};
use tidemark_catalog::TabletRecord;
use tidemark_proto::v1;
use tidemark_tablet::Tablet;

/// Number of tablets aggregated concurrently. Each occupies a blocking thread.
const TABLET_CONCURRENCY: usize = 4;
/// Maximum size of a response, which is a single message.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Estimated size of a group, excluding its row, family and qualifier.
const GROUP_BYTES: usize = 64;

/// Handles `Aggregate`.
pub async fn aggregate(
    context: &ServiceContext,
    call: &Call,
    mut request: v1::AggregateRequest,
) -> std::result::Result<v1::AggregateResponse, Failure> {
    let replicas = replica_choice(request.consistency)?;
    let aggregation = aggregate_spec(&request)?;
    let mut spec = ReadSpec {
        ranges: row_ranges(&request.ranges)?,
        ..ReadSpec::default()
    };
    spec.normalize()?;
    if spec.ranges.is_empty() {
        spec.ranges.push(RowRange::all());
    }
    // Fix the time here, so that all tablets evaluate expiry at the same instant.
    if request.now_micros == 0 {
        request.now_micros = context.clock.now_micros();
    }
    let prepare = |table: &TableView| -> std::result::Result<_, Failure> {
        let filter = filter(request.filter.as_ref(), &table.schema, &table.name)?;
        let part = |tablet: &TabletRecord| {
            let ranges = spec.ranges.iter().map(|range| range.intersect(&tablet.range));
            let ranges: Vec<RowRange> = ranges.filter(|range| !range.is_empty()).collect();
            (!ranges.is_empty()).then(|| (tablet.clone(), ranges))
        };
        let parts: Vec<_> = table.view.tablets_of(table.id).filter_map(part).collect();
        Ok((table.clone(), filter, parts))
    };
    let (table, filter, parts) = context.with_table(&request.table, prepare).await?;
    let permit = ScanPermit::default();
    let parts = parts.into_iter().map(|(tablet, ranges)| {
        let spec = ReadSpec {
            ranges,
            filter: filter.clone(),
            ..ReadSpec::default()
        };
        let part = Part {
            context,
            call,
            table: &table,
            request: &request,
            aggregation,
            replicas,
            permit: &permit,
        };
        part.execute(tablet, spec)
    });
    let mut responses = stream::iter(parts).buffer_unordered(TABLET_CONCURRENCY);
    let mut all = Aggregates::new(aggregation);
    while let Some(response) = responses.next().await {
        merge(&mut all, &response?, &table.schema)?;
    }
    Ok(wire(&mut all, &FamilyNames::of(&table.schema))?)
}

fn aggregate_spec(request: &v1::AggregateRequest) -> Result<AggregateSpec> {
    let form = match v1::NumberFormat::try_from(request.format) {
        Ok(v1::NumberFormat::Float) => NumberForm::Float,
        Ok(v1::NumberFormat::Integer) => NumberForm::Integer,
        Ok(v1::NumberFormat::Text) => NumberForm::Text,
        Err(_) => {
            let message = format!("unknown number format {}", request.format);
            return Err(Error::invalid(Reason::NumberFormUnsupported, message).action("use float, integer or text"));
        }
    };
    if request.bucket_micros < 0 {
        return Err(Error::invalid(Reason::BucketInvalid, "the bucket length is negative")
            .action("specify a length in microseconds, or 0 for a single bucket"));
    }
    Ok(AggregateSpec {
        form,
        bucket_micros: Some(request.bucket_micros).filter(|length| *length > 0),
        by_row: request.by_row,
    })
}

struct Part<'a> {
    context: &'a ServiceContext,
    call: &'a Call,
    table: &'a TableView,
    request: &'a v1::AggregateRequest,
    aggregation: AggregateSpec,
    replicas: ReplicaChoice,
    permit: &'a ScanPermit,
}

impl Part<'_> {
    async fn execute(
        self,
        tablet: TabletRecord,
        spec: ReadSpec,
    ) -> std::result::Result<v1::AggregateResponse, Failure> {
        let (replicas, now_micros, aggregation) = (self.replicas, self.request.now_micros, self.aggregation);
        let (context, permit) = (self.context, self.permit);
        let remote_request = v1::AggregateRequest {
            ranges: spec.ranges.iter().map(wire_range).collect(),
            ..self.request.clone()
        };
        let local = |replica: Tablet| {
            let spec = spec.clone();
            async move {
                if replicas == ReplicaChoice::Leader {
                    context.read_index_waiters.confirm(&replica).await?;
                }
                let permit = permit.take(&context.admission).await?;
                let schema = replica.schema();
                let mut groups = replica.aggregate(spec, now_micros, aggregation, permit).await?;
                wire(
                    &mut groups,
                    &FamilyNames::of(schema.as_deref().unwrap_or(&self.table.schema)),
                )
            }
        };
        let remote = |mut client: v1::data_client::DataClient<_>, timeout| {
            let request = remote_request.clone();
            async move {
                Ok(client
                    .aggregate(forwarded_request(context, request, timeout))
                    .await?
                    .into_inner())
            }
        };
        let policy = Forwarding::read(replicas);
        let (response, _) = at_leader(self.context, self.call, &tablet, policy, local, remote).await?;
        Ok(response)
    }
}

/// Merges one tablet's groups into `all`. Like a read, it omits families that were dropped in the meantime.
fn merge(all: &mut Aggregates, part: &v1::AggregateResponse, schema: &TableSchema) -> Result<()> {
    for group in &part.groups {
        let Some(family) = schema.family_named(&group.family) else {
            continue;
        };
        let stats = Stats {
            count: group.count,
            sum: group.sum,
            min: group.min.unwrap_or(f64::INFINITY),
            max: group.max.unwrap_or(f64::NEG_INFINITY),
            others: group.non_numeric,
        };
        all.add_stats(&group.row, family.id, &group.qualifier, group.bucket, &stats)?;
    }
    Ok(())
}

fn too_large() -> Error {
    let message = format!("the aggregate response exceeds {RESPONSE_BYTES_MAX} bytes");
    Error::invalid(Reason::ResponseTooLarge, message)
        .action("request fewer rows, longer buckets, or no grouping by row")
}

fn wire(all: &mut Aggregates, names: &FamilyNames) -> Result<v1::AggregateResponse> {
    let mut bytes = 0;
    let mut groups = Vec::new();
    for (key, bucket, stats) in all.groups() {
        let Some(family) = names.get(key.family) else { continue };
        bytes += key.row.len() + key.qualifier.len() + family.len() + GROUP_BYTES;
        if bytes > RESPONSE_BYTES_MAX {
            return Err(too_large());
        }
        let some = |number: f64| (stats.count > 0).then_some(number);
        groups.push(v1::AggregateGroup {
            row: key.row.clone(),
            family: family.to_owned(),
            qualifier: key.qualifier.clone(),
            bucket,
            count: stats.count,
            sum: stats.sum,
            min: some(stats.min),
            max: some(stats.max),
            non_numeric: stats.others,
        });
    }
    debug_assert!(
        groups.len() <= limits::AGGREGATE_GROUPS_MAX,
        "the group limit is enforced during aggregation"
    );
    Ok(v1::AggregateResponse { groups })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilySettings, RegionId};

    #[test]
    fn merged_partial_aggregates_equal_the_whole() {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings::new("m", 0));
        let (family, names) = (schema.families[0].id, FamilyNames::of(&schema));
        let aggregation = AggregateSpec {
            bucket_micros: Some(10),
            ..AggregateSpec::default()
        };
        let mut whole = Aggregates::new(aggregation);
        let mut merged = Aggregates::new(aggregation);
        for part in 0..3i64 {
            let mut tablet = Aggregates::new(aggregation);
            for timestamp in 0..30 {
                let value = match timestamp % 7 {
                    0 => b"none".to_vec(),
                    _ => ((part * 100 + timestamp) as f64).to_be_bytes().to_vec(),
                };
                for all in [&mut tablet, &mut whole] {
                    all.add(b"r", family, b"q", timestamp, &value).unwrap();
                }
            }
            merge(&mut merged, &wire(&mut tablet, &names).unwrap(), &schema).unwrap();
        }
        let (whole, merged) = (wire(&mut whole, &names).unwrap(), wire(&mut merged, &names).unwrap());
        assert_eq!(whole, merged);
        assert_eq!(whole.groups.len(), 3);
        schema.families.clear();
        let mut none = Aggregates::new(aggregation);
        merge(&mut none, &whole, &schema).unwrap();
        assert_eq!(none.groups().count(), 0, "a dropped family is omitted");
    }

    #[test]
    fn bad_requests_are_rejected() {
        let reason = |request: v1::AggregateRequest| aggregate_spec(&request).unwrap_err().reason();
        let request = v1::AggregateRequest {
            format: 9,
            ..v1::AggregateRequest::default()
        };
        assert_eq!(reason(request), Reason::NumberFormUnsupported);
        let request = v1::AggregateRequest {
            bucket_micros: -1,
            ..v1::AggregateRequest::default()
        };
        assert_eq!(reason(request), Reason::BucketInvalid);
    }
}
