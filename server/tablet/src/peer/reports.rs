//! The retention settings that peers have reported, which decide whether backfill is safe (INV-47).
//!
//! Each incoming stream has its latest report. For rows and families that a peer has not reported on, it is assumed to
//! have the settings that the family had here when the link or the family appeared. That assumption is stored as a
//! report of the stream [`assumed`], with the least commit timestamp.

use crate::peer::cursor::StreamId;
use crate::peer::retention::{FamilyRetention, RetentionReport};
use crate::state_keys::PREFIX_REPORT;
use std::collections::BTreeMap;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, FamilyId, RegionId, RowRange, TableSchema, limits};
use tidemark_records as records;
use tidemark_records::field::ensure;

pub(crate) fn key(stream: StreamId) -> Vec<u8> {
    [PREFIX_REPORT, &stream.encode()].concat()
}

pub(crate) fn encode(report: &RetentionReport) -> Vec<u8> {
    let families = report
        .families
        .iter()
        .map(|retention| records::retention_report::Family {
            id: retention.family.0,
            ttl_micros: retention.ttl_micros,
            max_versions: retention.max_versions,
        });
    records::encode(&records::RetentionReport {
        commit_ts: report.commit_ts.into(),
        rows: (&report.rows).into(),
        families: families.collect(),
    })
}

pub(crate) fn decode(value: &[u8]) -> Result<RetentionReport, Malformed> {
    let record: records::RetentionReport = records::decode(value)?;
    ensure(record.families.len() <= limits::FAMILIES_MAX, "too many families")?;
    let families = record.families.iter().map(|family| FamilyRetention {
        family: FamilyId(family.id),
        ttl_micros: family.ttl_micros,
        max_versions: family.max_versions,
    });
    Ok(RetentionReport {
        commit_ts: record.commit_ts.try_into()?,
        rows: record.rows.try_into()?,
        families: families.collect(),
    })
}

/// The stream that holds what is assumed of a peer. No tablet has this ID.
pub(crate) fn assumed(region: RegionId) -> StreamId {
    StreamId {
        region,
        tablet: u64::MAX,
    }
}

/// The in-memory copy of a tablet's reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerReports {
    by_stream: BTreeMap<StreamId, RetentionReport>,
}

impl PeerReports {
    /// True if the stream has a later report. Records arrive in any order.
    pub(crate) fn supersedes(&self, stream: StreamId, report: &RetentionReport) -> bool {
        let known = self.by_stream.get(&stream);
        known.is_some_and(|known| known.commit_ts > report.commit_ts)
    }

    pub(crate) fn insert(&mut self, stream: StreamId, report: RetentionReport) {
        self.by_stream.insert(stream, report);
    }

    pub(crate) fn get(&self, stream: StreamId) -> Option<&RetentionReport> {
        self.by_stream.get(&stream)
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.by_stream.remove(&stream);
    }

    /// Removes a peer's reports and returns their streams.
    pub(crate) fn remove_peer(&mut self, peer: RegionId) -> Vec<StreamId> {
        let streams: Vec<StreamId> = self.of_peer(peer).map(|(stream, _)| *stream).collect();
        self.by_stream.retain(|stream, _| stream.region != peer);
        streams
    }

    /// What to assume of `peer` under `schema`: the same as before, and the local settings for new families.
    pub(crate) fn assumption(&self, peer: RegionId, schema: &TableSchema) -> RetentionReport {
        let before = self.by_stream.get(&assumed(peer));
        let families = schema.families.iter().map(|settings| {
            let known = before.and_then(|before| before.family(settings.id));
            known.copied().unwrap_or_else(|| FamilyRetention::of(settings))
        });
        RetentionReport {
            commit_ts: CommitTs::MIN,
            rows: RowRange::all(),
            families: families.collect(),
        }
    }

    /// The TTL that `peer` has for a family of a row.
    pub(crate) fn ttl(&self, peer: RegionId, row: &[u8], family: FamilyId) -> Option<i64> {
        let reports = self.of_peer(peer).filter(|(_, report)| report.rows.contains(row));
        let known = reports.filter_map(|(_, report)| Some((report.commit_ts, report.family(family)?.ttl_micros)));
        known.max()?.1
    }

    /// A lower bound on [`PeerReports::ttl`] for all peers and rows.
    pub(crate) fn shortest_ttl(&self, family: FamilyId) -> Option<i64> {
        let reports = self.by_stream.values();
        reports.filter_map(|report| report.family(family)?.ttl_micros).min()
    }

    /// True if `peer` has reported another version limit than `local`.
    pub(crate) fn has_other_limit(&self, peer: RegionId, local: &FamilyRetention) -> bool {
        let reports = self.of_peer(peer).filter(|(stream, _)| **stream != assumed(peer));
        let mut reported = reports.filter_map(|(_, report)| report.family(local.family));
        reported.any(|theirs| theirs.max_versions != local.max_versions)
    }

    fn of_peer(&self, region: RegionId) -> impl Iterator<Item = (&StreamId, &RetentionReport)> {
        self.by_stream.range(StreamId { region, tablet: 0 }..=assumed(region))
    }
}
