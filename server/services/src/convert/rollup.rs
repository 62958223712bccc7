//! Converts the definition of a rollup.

use bytes::Bytes;
use tidemark_base::aggregate::Interval;
use tidemark_base::rollup::{Grouping, Rollup};
use tidemark_base::{Error, FamilyId, Reason, Result};
use tidemark_catalog::RollupChange;
use tidemark_proto::v1::{self, rollup::Grouping as WireGrouping, rollup::Interval as WireInterval};

/// A history ID has 32 hexadecimal digits.
const HISTORY_BYTES_MAX: usize = 32;

/// The change that the fields of an `AlterTableRequest` ask for.
pub fn change(rollup: Option<v1::Rollup>, end: bool) -> Result<Option<RollupChange>> {
    let definition = match (rollup, end) {
        (None, false) => return Ok(None),
        (None, true) => None,
        (Some(rollup), false) => Some(definition(rollup)?),
        (Some(_), true) => return Err(invalid("`rollup` and `end_rollup` exclude each other")),
    };
    Ok(Some(RollupChange { definition }))
}

fn definition(wire: v1::Rollup) -> Result<Rollup> {
    let rollup = Rollup {
        source: wire.source,
        family: wire.family,
        columns: wire.columns,
        interval: match wire.interval.ok_or_else(|| invalid("a rollup needs an interval"))? {
            WireInterval::BucketMicros(micros) => Interval::Micros(micros),
            WireInterval::BucketDays(days) => Interval::Days(days),
            WireInterval::BucketWeeks(weeks) => Interval::Weeks(weeks),
            WireInterval::BucketMonths(months) => Interval::Months(months),
        },
        timezone: wire.timezone,
        grouping: match wire.grouping {
            None => Grouping::Fleet,
            Some(WireGrouping::ByPrefix(prefix)) if prefix.separator.len() > 1 => {
                return Err(invalid("a separator is one byte"));
            }
            Some(WireGrouping::ByPrefix(prefix)) => Grouping::Prefix {
                length: prefix.length,
                separator: prefix.separator.first().copied(),
            },
            Some(WireGrouping::ByColumn(v1::Column { family, qualifier })) => Grouping::Column { family, qualifier },
        },
        window_micros: i64::try_from(wire.window_ms.saturating_mul(1_000)).unwrap_or(i64::MAX),
        source_id: wire.source_id.map(source_id).transpose()?,
    };
    // The catalog chooses the default window. Nothing oversized may reach its log.
    let window_micros = match rollup.window_micros {
        0 => rollup.default_window_micros(None),
        given => given,
    };
    Rollup {
        window_micros,
        ..rollup.clone()
    }
    .check()?;
    Ok(rollup)
}

fn source_id(wire: v1::RollupSource) -> Result<(String, FamilyId)> {
    if wire.history.len() > HISTORY_BYTES_MAX {
        return Err(invalid("`source_id` has no history ID of a table"));
    }
    Ok((wire.history, FamilyId(wire.family_id)))
}

/// Encodes a definition.
pub fn wire_rollup(rollup: &Rollup) -> v1::Rollup {
    v1::Rollup {
        source: rollup.source.clone(),
        family: rollup.family.clone(),
        columns: rollup.columns.clone(),
        interval: Some(match rollup.interval {
            Interval::Micros(micros) => WireInterval::BucketMicros(micros),
            Interval::Days(days) => WireInterval::BucketDays(days),
            Interval::Weeks(weeks) => WireInterval::BucketWeeks(weeks),
            Interval::Months(months) => WireInterval::BucketMonths(months),
        }),
        timezone: rollup.timezone.clone(),
        grouping: match rollup.grouping.clone() {
            Grouping::Fleet => None,
            Grouping::Prefix { length, separator } => Some(WireGrouping::ByPrefix(v1::KeyPrefix {
                length,
                separator: Bytes::from_iter(separator),
            })),
            Grouping::Column { family, qualifier } => Some(WireGrouping::ByColumn(v1::Column { family, qualifier })),
        },
        window_ms: rollup.window_micros.unsigned_abs() / 1_000,
        source_id: rollup.source_id.clone().map(|source| v1::RollupSource {
            history: source.0,
            family_id: source.1.0,
        }),
    }
}

fn invalid(message: &str) -> Error {
    Error::invalid(Reason::RequestInvalid, message).action("see Rollup in types.proto")
}
