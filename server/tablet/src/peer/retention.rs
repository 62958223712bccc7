//! Retention changes: the row entries that a change of TTLs or version limits writes, and the report of the new
//! settings that goes to the peers with them (R10, R11).
//!
//! ```text
//! retention change := report | n varint, n x (family u32 | through i64) | n varint, n x limit
//! report           := commit_ts(14) | range | n varint, n x (family u32 | ttl varint | max_versions varint)
//! limit            := commit_ts(14) | range | family u32 | max_versions varint
//! ```
//! A TTL (in microseconds) or a version limit of 0 means none.

use crate::command::codec::{get_commit_ts, get_range, put_commit_ts, put_range};
use tidemark_base::codec::{Malformed, Reader, put_varint};
use tidemark_base::{
    CommitTs, FamilyId, FamilySettings, RowRange, Scope, TimestampRange, TombstoneRef, VersionLimit, limits,
};

/// The retention settings of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyRetention {
    /// The family.
    pub family: FamilyId,
    /// The family's TTL in microseconds.
    pub ttl_micros: Option<i64>,
    /// The family's version limit.
    pub max_versions: Option<u32>,
}

impl FamilyRetention {
    pub(crate) fn of(settings: &FamilySettings) -> FamilyRetention {
        FamilyRetention {
            family: settings.id,
            ttl_micros: settings.ttl_micros,
            max_versions: settings.max_versions,
        }
    }
}

/// The retention settings that a tablet uses from a commit timestamp on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionReport {
    /// When the tablet applied the settings.
    pub commit_ts: CommitTs,
    /// The tablet's rows.
    pub rows: RowRange,
    /// All of its live families.
    pub families: Vec<FamilyRetention>,
}

impl RetentionReport {
    pub(crate) fn family(&self, family: FamilyId) -> Option<&FamilyRetention> {
        self.families.iter().find(|retention| retention.family == family)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_commit_ts(out, self.commit_ts);
        put_range(out, &self.rows);
        put_varint(out, self.families.len() as u64);
        for retention in &self.families {
            out.extend_from_slice(&retention.family.0.to_le_bytes());
            put_varint(out, retention.ttl_micros.map_or(0, i64::unsigned_abs));
            put_varint(out, retention.max_versions.map_or(0, u64::from));
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<RetentionReport, Malformed> {
        let (commit_ts, rows) = (get_commit_ts(r)?, get_range(r)?);
        let mut families = Vec::new();
        for _ in 0..r.length(limits::FAMILIES_MAX, "too many families")? {
            families.push(FamilyRetention {
                family: FamilyId(r.u32()?),
                ttl_micros: get_setting(r)?,
                max_versions: get_setting(r)?,
            });
        }
        Ok(RetentionReport {
            commit_ts,
            rows,
            families,
        })
    }
}

/// What one schema change means for a tablet's rows. It is applied atomically, in every region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionChange {
    /// The new settings.
    pub report: RetentionReport,
    /// For each family whose TTL was raised or removed, the greatest timestamp that had expired.
    pub expired: Vec<(FamilyId, i64)>,
    /// The new limit entries.
    pub limits: Vec<VersionLimit>,
}

impl RetentionChange {
    /// The tombstones that keep expired cells deleted under a longer TTL.
    pub fn tombstones(&self) -> impl Iterator<Item = TombstoneRef<'_>> {
        let RetentionReport { commit_ts, rows, .. } = &self.report;
        self.expired.iter().map(|&(family, through)| TombstoneRef {
            row: &rows.start,
            scope: Scope::RowRange {
                end: rows.end.as_deref(),
                family: Some(family),
            },
            timestamps: TimestampRange {
                to: through,
                ..TimestampRange::ALL
            },
            commit_ts: *commit_ts,
        })
    }

    /// The part that concerns the rows in `range` and the families that `keep` accepts, if there are such rows.
    pub(crate) fn clip(&self, range: &RowRange, keep: impl Fn(FamilyId) -> bool) -> Option<RetentionChange> {
        let mut part = self.clone();
        part.report.rows = self.report.rows.intersect(range);
        part.expired.retain(|(family, _)| keep(*family));
        for limit in &mut part.limits {
            limit.rows = limit.rows.intersect(&part.report.rows);
        }
        part.limits.retain(|limit| keep(limit.family) && !limit.rows.is_empty());
        (!part.report.rows.is_empty()).then_some(part)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        self.report.put(out);
        put_varint(out, self.expired.len() as u64);
        for (family, through) in &self.expired {
            out.extend_from_slice(&family.0.to_le_bytes());
            out.extend_from_slice(&through.to_le_bytes());
        }
        put_varint(out, self.limits.len() as u64);
        for limit in &self.limits {
            put_commit_ts(out, limit.commit_ts);
            put_range(out, &limit.rows);
            out.extend_from_slice(&limit.family.0.to_le_bytes());
            put_varint(out, limit.max_versions.map_or(0, u64::from));
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<RetentionChange, Malformed> {
        let mut change = RetentionChange {
            report: RetentionReport::read(r)?,
            expired: Vec::new(),
            limits: Vec::new(),
        };
        for _ in 0..r.length(limits::FAMILIES_MAX, "too many families")? {
            change.expired.push((FamilyId(r.u32()?), r.i64()?));
        }
        for _ in 0..r.length(r.remaining(), "too many limit entries")? {
            change.limits.push(VersionLimit {
                commit_ts: get_commit_ts(r)?,
                rows: get_range(r)?,
                family: FamilyId(r.u32()?),
                max_versions: get_setting(r)?,
            });
        }
        if change.expired.iter().any(|(_, through)| *through < 0) {
            return Err(Malformed("a negative timestamp has expired"));
        }
        // The receiver advances its clock to the change's commit timestamp, which must cover every entry (R7).
        let latest = change.report.commit_ts.hlc;
        if change.limits.iter().any(|limit| limit.commit_ts.hlc > latest) {
            return Err(Malformed("a limit entry is later than its retention change"));
        }
        Ok(change)
    }
}

fn get_setting<T: TryFrom<u64>>(r: &mut Reader<'_>) -> Result<Option<T>, Malformed> {
    let value = Some(r.varint()?).filter(|value| *value != 0);
    let value = value.map(T::try_from).transpose();
    value.map_err(|_| Malformed("a retention setting is too large"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::peer::feed::FeedEntry;
    use tidemark_base::{Hlc, RegionId};

    /// Family 7 loses its TTL when timestamp 9 has expired, and gets a limit of 3 versions.
    pub(crate) fn example() -> RetentionChange {
        let commit_ts = CommitTs {
            epoch: 0,
            hlc: Hlc(258),
            region: RegionId(1),
        };
        let (family, rows, max_versions) = (FamilyId(7), RowRange::all(), Some(3));
        RetentionChange {
            report: RetentionReport {
                commit_ts,
                rows: rows.clone(),
                families: vec![FamilyRetention {
                    family,
                    ttl_micros: None,
                    max_versions,
                }],
            },
            expired: vec![(family, 9)],
            limits: vec![VersionLimit {
                rows,
                family,
                max_versions,
                commit_ts,
            }],
        }
    }

    #[test]
    fn a_retention_change_has_the_documented_bytes() {
        let commit_ts_and_range = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 1, 0, 0];
        let golden = [
            &[3][..],
            &commit_ts_and_range,
            &[1, 7, 0, 0, 0, 0, 3],
            &[1, 7, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0],
            &[1],
            &commit_ts_and_range,
            &[7, 0, 0, 0, 3],
        ]
        .concat();
        let entry = FeedEntry::Retention(example());
        assert_eq!(entry.encode(), golden);
        assert_eq!(FeedEntry::decode(&golden.into()).unwrap(), entry);
    }
}
