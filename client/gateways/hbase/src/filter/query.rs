//! What a Get or a Scan selects, apart from its rows and its filter.

use crate::exception::{Exception, Result};
use crate::pb;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Milliseconds.
pub(super) const ALL_TIME: Range<i64> = 0..i64::MAX;

/// The qualifiers of each family. An empty set means the whole family, and an empty map all families.
pub(super) type Columns = BTreeMap<Bytes, BTreeSet<Bytes>>;

pub(super) struct Query {
    pub(super) columns: Columns,
    pub(super) time: Range<i64>,
    /// The time ranges of individual families. Each range replaces `time` for its family.
    pub(super) family_times: BTreeMap<Bytes, Range<i64>>,
    pub(super) versions: u32,
    /// The cells of each row and family to leave out, and then to return.
    pub(super) offset: u64,
    pub(super) limit: Option<u64>,
    /// Whether a filter sees the families that it needs first. HBase does that unless the client objects.
    pub(super) loads_on_demand: bool,
    pub(super) reversed: bool,
    pub(super) is_existence_only: bool,
}

impl Query {
    pub(super) fn of_get(get: &pb::Get) -> Result<Query> {
        check_options(&get.attribute, get.query_metrics_enabled())?;
        Ok(Query {
            columns: columns(&get.column),
            time: get.time_range.as_ref().map_or(Ok(ALL_TIME), time)?,
            family_times: family_times(&get.cf_time_range)?,
            versions: versions(get.max_versions())?,
            offset: get.store_offset().into(),
            limit: get.store_limit.map(u64::from),
            loads_on_demand: get.load_column_families_on_demand.unwrap_or(true),
            reversed: false,
            is_existence_only: get.existence_only(),
        })
    }

    pub(super) fn of_scan(scan: &pb::Scan) -> Result<Query> {
        check_options(&scan.attribute, scan.query_metrics_enabled())?;
        if scan.mvcc_read_point() != 0 {
            return Err(Exception::unsupported("scans at an MVCC read point"));
        }
        Ok(Query {
            columns: columns(&scan.column),
            time: scan.time_range.as_ref().map_or(Ok(ALL_TIME), time)?,
            family_times: family_times(&scan.cf_time_range)?,
            versions: versions(scan.max_versions())?,
            offset: scan.store_offset().into(),
            limit: scan.store_limit.map(u64::from),
            loads_on_demand: scan.load_column_families_on_demand.unwrap_or(true),
            reversed: scan.reversed(),
            is_existence_only: false,
        })
    }

    pub(super) fn time_of(&self, family: &[u8]) -> &Range<i64> {
        self.family_times.get(family).unwrap_or(&self.time)
    }
}

/// Attributes that are not listed mean nothing to a region server without coprocessors, or change no result.
fn check_options(attributes: &[pb::NameBytesPair], wants_query_metrics: bool) -> Result<()> {
    for attribute in attributes {
        let is_on = attribute.value.as_deref() != Some(&[0][..]);
        return Err(Exception::unsupported(match attribute.name.as_str() {
            "_raw_" if is_on => "raw scans",
            "hbase.mob.scan.raw" | "hbase.mob.scan.ref.only" if is_on => "scans of MOB references",
            "VISIBILITY" => "visibility labels",
            "acl" => "cell ACLs",
            _ => continue,
        }));
    }
    if wants_query_metrics {
        return Err(Exception::unsupported("query metrics"));
    }
    Ok(())
}

fn columns(wire: &[pb::Column]) -> Columns {
    let mut columns = Columns::new();
    for column in wire {
        let qualifiers = columns.entry(column.family.clone()).or_default();
        if column.qualifier.is_empty() {
            qualifiers.clear();
        }
        qualifiers.extend(column.qualifier.iter().cloned());
    }
    columns
}

fn time(wire: &pb::TimeRange) -> Result<Range<i64>> {
    match (i64::try_from(wire.from()), wire.to.map_or(Ok(i64::MAX), i64::try_from)) {
        (Ok(start), Ok(end)) if start <= end => Ok(start..end),
        _ => Err(Exception::invalid("a time range is negative or inverted")),
    }
}

fn family_times(wire: &[pb::ColumnFamilyTimeRange]) -> Result<BTreeMap<Bytes, Range<i64>>> {
    let entry = |range: &pb::ColumnFamilyTimeRange| Ok((range.column_family.clone(), time(&range.time_range)?));
    wire.iter().map(entry).collect()
}

fn versions(count: u32) -> Result<u32> {
    if count == 0 {
        return Err(Exception::invalid("a read must ask for at least one version"));
    }
    Ok(count)
}
