//! Rollups: tables that the nodes fill with the statistics of another table.

use super::{Admin, Family, Layout, TableChange, TableInfo, TableSpec};
use crate::error::{ClientError, Result};
use crate::{Filter, RowMutation, SERVER_TIMESTAMP, Table, Timestamp};
use bytes::Bytes;
use std::ops::Range;
use std::time::Duration;
use tidemark_base::aggregate::Interval;
use tidemark_base::rollup::{Grouping, Refresh, Rollup, STATUS_FAMILY, STATUS_ROW, Status};
use tidemark_base::{ErrorKind, FamilyId, Reason, ValueType};
use tidemark_proto::v1::{self, rollup::Grouping as WireGrouping, rollup::Interval as WireInterval};

/// The buckets of one time block of a rollup.
const BLOCK_BUCKETS: u32 = 96;
const HOUR: Duration = Duration::from_secs(3_600);

impl TableSpec {
    /// A table that can hold this rollup, whose buckets expire after `ttl`. [`Admin::define_rollup`] then fills it.
    pub fn for_rollup(name: impl Into<String>, rollup: &Rollup, ttl: Option<Duration>) -> TableSpec {
        let bucket = Duration::from_secs(rollup.bucket_micros().unsigned_abs() / 1_000_000);
        let block = Some(bucket.saturating_mul(BLOCK_BUCKETS).clamp(HOUR, 31 * 24 * HOUR));
        let buckets = Family::typed(&rollup.family, ValueType::Float64).layout(Layout::Series { block });
        let status = Family::typed(STATUS_FAMILY, ValueType::String).max_versions(1);
        TableSpec::new(name, [buckets.ttl(ttl), status])
    }
}

impl Admin {
    /// Makes the nodes fill a table from [`TableSpec::for_rollup`] and keep it up to date. `None` ends that, and leaves
    /// the cells. It needs `admin` on the table and on the source.
    pub async fn define_rollup(&self, table: &str, rollup: Option<Rollup>) -> Result<TableInfo> {
        let change = TableChange {
            rollup: Some(rollup),
            ..TableChange::default()
        };
        self.alter_table(table, change).await
    }
}

impl Table {
    /// How far this rollup is complete. All times are 0 until the nodes have begun.
    pub async fn rollup_status(&self) -> Result<Status> {
        let filter = Filter::new().families([STATUS_FAMILY]).latest(1);
        let row = self.get_filtered(STATUS_ROW, filter).await?;
        let cells = row.iter().flat_map(|row| &row.cells);
        let texts = cells.filter_map(|cell| Some((&cell.qualifier[..], std::str::from_utf8(&cell.value).ok()?)));
        Ok(Status::of_cells(texts))
    }

    /// Accepts the buckets that `status` lists as lost or as unverified. Health, the metrics and `rollup wait` then no
    /// longer report these buckets.
    pub async fn accept_rollup_buckets(&self, status: &Status) -> Result<()> {
        let cells = status.acceptance();
        if cells.is_empty() {
            return Ok(());
        }
        let mut request = RowMutation::new(STATUS_ROW);
        for (qualifier, span) in cells {
            request = request.put(STATUS_FAMILY, qualifier, SERVER_TIMESTAMP, span);
        }
        self.mutate_row(request).await.map(drop)
    }

    /// Asks the nodes to compute this rollup's buckets again, as far as they overlap `times` and no reading of theirs
    /// has expired. Returns the ID that [`Status::refreshes`] lists until that is done.
    pub async fn refresh_rollup(&self, times: Range<Timestamp>) -> Result<String> {
        if times.start >= times.end {
            let message = "the range to refresh is empty";
            return Err(ClientError::new(
                ErrorKind::InvalidArgument,
                Reason::RequestInvalid,
                message,
            ));
        }
        let refresh = Refresh {
            id: format!("{:016x}", rand::random::<u64>()),
            times: times.start.as_micros()..times.end.as_micros(),
        };
        let (qualifier, value) = refresh.cell();
        let request = RowMutation::new(STATUS_ROW).put(STATUS_FAMILY, qualifier, SERVER_TIMESTAMP, value);
        self.mutate_row(request).await?;
        Ok(refresh.id)
    }
}

pub(super) fn to_wire(rollup: Rollup) -> v1::Rollup {
    v1::Rollup {
        source: rollup.source,
        family: rollup.family,
        columns: rollup.columns,
        interval: Some(match rollup.interval {
            Interval::Micros(micros) => WireInterval::BucketMicros(micros),
            Interval::Days(days) => WireInterval::BucketDays(days),
            Interval::Weeks(weeks) => WireInterval::BucketWeeks(weeks),
            Interval::Months(months) => WireInterval::BucketMonths(months),
        }),
        timezone: rollup.timezone,
        grouping: match rollup.grouping {
            Grouping::Fleet => None,
            Grouping::Prefix { length, separator } => Some(WireGrouping::ByPrefix(v1::KeyPrefix {
                length,
                separator: Bytes::from_iter(separator),
            })),
            Grouping::Column { family, qualifier } => Some(WireGrouping::ByColumn(v1::Column { family, qualifier })),
        },
        window_ms: rollup.window_micros.unsigned_abs().div_ceil(1_000),
        source_id: rollup.source_id.map(|source| v1::RollupSource {
            history: source.0,
            family_id: source.1.0,
        }),
    }
}

pub(super) fn from_wire(wire: v1::Rollup) -> Option<Rollup> {
    Some(Rollup {
        source: wire.source,
        family: wire.family,
        columns: wire.columns,
        interval: match wire.interval? {
            WireInterval::BucketMicros(micros) => Interval::Micros(micros),
            WireInterval::BucketDays(days) => Interval::Days(days),
            WireInterval::BucketWeeks(weeks) => Interval::Weeks(weeks),
            WireInterval::BucketMonths(months) => Interval::Months(months),
        },
        timezone: wire.timezone,
        grouping: match wire.grouping {
            None => Grouping::Fleet,
            Some(WireGrouping::ByPrefix(prefix)) => Grouping::Prefix {
                length: prefix.length,
                separator: prefix.separator.first().copied(),
            },
            Some(WireGrouping::ByColumn(v1::Column { family, qualifier })) => Grouping::Column { family, qualifier },
        },
        window_micros: i64::try_from(wire.window_ms.saturating_mul(1_000)).unwrap_or(i64::MAX),
        source_id: wire
            .source_id
            .map(|source| (source.history, FamilyId(source.family_id))),
    })
}
