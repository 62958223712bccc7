//! `Digest`: sums the digests of the tablets that overlap the requested ranges.
//!
//! The sum is order-independent, so it does not depend on how a region splits the table into tablets.

use crate::context::{ServiceContext, TableView};
use crate::convert::{row_ranges, wire_range};
use crate::data::query::clip;
use crate::data::read::replica_choice;
use crate::rpc::admission::ScanPermit;
use crate::rpc::call::Call;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader, forwarded_request};
use futures::stream::{self, StreamExt, TryStreamExt};
use tidemark_base::{Error, ReadSpec, RowRange};
use tidemark_catalog::TabletRecord;
use tidemark_proto::v1;
use tidemark_tablet::Tablet;

/// Number of tablets digested concurrently.
const TABLET_CONCURRENCY: usize = 4;

/// Row and cell counts and hashes, accumulated with wrapping addition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sum {
    rows: u64,
    cells: u64,
    content_hash: u128,
    commit_ts_hash: u128,
}

impl Sum {
    fn add(&mut self, other: Sum) {
        self.rows += other.rows;
        self.cells += other.cells;
        self.content_hash = self.content_hash.wrapping_add(other.content_hash);
        self.commit_ts_hash = self.commit_ts_hash.wrapping_add(other.commit_ts_hash);
    }

    fn wire(self) -> v1::DigestResponse {
        v1::DigestResponse {
            rows: self.rows,
            cells: self.cells,
            content_hash: self.content_hash.to_le_bytes().to_vec().into(),
            commit_ts_hash: self.commit_ts_hash.to_le_bytes().to_vec().into(),
        }
    }

    fn from_wire(response: &v1::DigestResponse) -> tidemark_base::Result<Sum> {
        let hash = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).map(u128::from_le_bytes);
        match (hash(&response.content_hash), hash(&response.commit_ts_hash)) {
            (Ok(content_hash), Ok(commit_ts_hash)) => Ok(Sum {
                rows: response.rows,
                cells: response.cells,
                content_hash,
                commit_ts_hash,
            }),
            _ => Err(Error::internal(
                "another node returned a digest hash that is not 16 bytes long",
            )),
        }
    }
}

/// Handles `Digest`.
pub async fn digest(
    context: &ServiceContext,
    call: &Call,
    request: v1::DigestRequest,
) -> Result<v1::DigestResponse, Failure> {
    let mut spec = ReadSpec {
        ranges: row_ranges(&request.ranges)?,
        ..ReadSpec::default()
    };
    spec.normalize()?;
    if spec.ranges.is_empty() {
        spec.ranges.push(RowRange::all());
    }
    // Fix the time here, so that all tablets evaluate expiry at the same instant.
    let now_micros = match request.now_micros {
        0 => context.clock.now_micros(),
        given => given,
    };
    let prepare = |table: &TableView| -> Result<_, Failure> {
        let parts = |tablet: &TabletRecord| {
            let clipped = clip(&spec.ranges, &tablet.range).into_iter();
            clipped.map(|range| (tablet.clone(), range)).collect::<Vec<_>>()
        };
        let parts: Vec<_> = table.view.tablets_of(table.id).map(parts).collect();
        Ok((table.clone(), parts))
    };
    let (table, parts) = context.with_table(&request.table, prepare).await?;
    let whole = v1::DigestRequest {
        table: table.name.clone(),
        ranges: Vec::new(),
        now_micros,
        consistency: request.consistency,
    };
    let permit = ScanPermit::default();
    let each = parts
        .into_iter()
        .map(|ranges| across_splits(context, call, &permit, &table, &whole, ranges));
    let sums: Vec<Sum> = stream::iter(each)
        .buffer_unordered(TABLET_CONCURRENCY)
        .try_collect()
        .await?;
    let mut total = Sum::default();
    sums.into_iter().for_each(|sum| total.add(sum));
    Ok(total.wire())
}

/// Digests the ranges of a tablet one at a time, or those of the tablets that have replaced it.
async fn across_splits(
    context: &ServiceContext,
    call: &Call,
    permit: &ScanPermit,
    table: &TableView,
    whole: &v1::DigestRequest,
    mut pending: Vec<(TabletRecord, RowRange)>,
) -> Result<Sum, Failure> {
    let mut total = Sum::default();
    while let Some((tablet, range)) = pending.pop() {
        match part(context, call, permit, whole, &tablet, &range).await {
            Ok(sum) => total.add(sum),
            Err(failure) => {
                let table = context.after_split(call, table, tablet.id, failure)?;
                let children = table.view.overlapping(table.id, &range).into_iter();
                pending.extend(children.map(|child| (child.clone(), range.intersect(&child.range))));
            }
        }
    }
    Ok(total)
}

async fn part(
    context: &ServiceContext,
    call: &Call,
    permit: &ScanPermit,
    whole: &v1::DigestRequest,
    tablet: &TabletRecord,
    range: &RowRange,
) -> Result<Sum, Failure> {
    let (now_micros, replicas) = (whole.now_micros, replica_choice(whole.consistency)?);
    let local = |replica: Tablet| {
        let range = range.clone();
        async move {
            if replicas == ReplicaChoice::Leader {
                context.read_index_waiters.confirm(&replica).await?;
            }
            let permit = permit.take(&context.admission, &call.principal).await?;
            let digest = replica.digest(range, now_micros, permit).await?;
            let sum = Sum {
                rows: digest.rows,
                cells: digest.cells,
                content_hash: digest.content_hash,
                commit_ts_hash: digest.commit_ts_hash,
            };
            Ok(sum.wire())
        }
    };
    let remote = |mut client: v1::data_client::DataClient<_>, hop| {
        let request = v1::DigestRequest {
            ranges: vec![wire_range(range)],
            ..whole.clone()
        };
        async move {
            Ok(client
                .digest(forwarded_request(context, request, hop))
                .await?
                .into_inner())
        }
    };
    let policy = Forwarding::read(replicas);
    let (response, _) = at_leader(context, call, tablet, policy, local, remote).await?;
    Ok(Sum::from_wire(&response)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_wrap_and_round_trip() {
        let mut sum = Sum {
            rows: 1,
            cells: 2,
            content_hash: u128::MAX,
            commit_ts_hash: 5,
        };
        sum.add(Sum {
            rows: 1,
            cells: 1,
            content_hash: 3,
            commit_ts_hash: 1,
        });
        assert_eq!(
            (sum.rows, sum.cells, sum.content_hash, sum.commit_ts_hash),
            (2, 3, 2, 6)
        );
        assert_eq!(Sum::from_wire(&sum.wire()).unwrap(), sum);
        assert!(Sum::from_wire(&v1::DigestResponse::default()).is_err());
    }
}
