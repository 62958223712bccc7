//! What the two ends of a copy tell each other before it starts, so that only differences cross the link.

use crate::sync::deletes::{DELETES_BYTES_MAX, Deletes, RANGES_MAX};
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{Hlc, RegionId, VersionLimit};
use tidemark_records as records;
use tidemark_records::field::{count, ensure};

/// The field numbers of `deletes.ranges`.
const RANGES: [u64; 2] = [2, 2];

/// The sending tablet's description of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyOrigin {
    /// The sync round.
    pub round: u64,
    /// The sending region.
    pub region: RegionId,
    /// The sender has had all of the target's entries through this hlc, and has gained no others that old.
    pub common_hlc: Hlc,
    /// The sender had a link before this round, so the target's deletes may have been meant for its cells.
    pub relinked: bool,
}

/// The cells that a target needs: the recent ones, and all in the rows where it has purged a recent delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyFilter {
    pub(crate) after_hlc: Hlc,
    pub(crate) deletes: Deletes,
}

impl CopyFilter {
    pub(crate) fn new(after_hlc: Hlc, purged: &Deletes) -> CopyFilter {
        let deletes = (after_hlc > Hlc::MIN).then(|| purged.split(after_hlc).1);
        CopyFilter {
            after_hlc,
            deletes: deletes.unwrap_or_default(),
        }
    }

    /// Selects the rows whose older cells are needed too, given the sender's limit entries.
    ///
    /// A limit that the sender has recently set and raised again evicted cells by the versions of that time. The target
    /// never had that limit, so it may have purged a version that was overwritten later, and would then evict less.
    pub(crate) fn whole_rows(&self, limits: Vec<VersionLimit>) -> impl Fn(&[u8]) -> bool + Sync {
        let slots = |limit: &VersionLimit| limit.max_versions.unwrap_or(u32::MAX);
        let was_raised = |limit: &&VersionLimit| {
            let mut later = limits.iter().filter(|other| other.commit_ts > limit.commit_ts);
            later.any(|other| other.family == limit.family && slots(other) > slots(limit))
        };
        let recent = limits.iter().filter(|limit| limit.commit_ts.hlc > self.after_hlc);
        let ranges = Vec::from_iter(recent.filter(was_raised).map(|limit| limit.rows.clone()));
        move |row| self.deletes.may_touch(row) || ranges.iter().any(|range| range.contains(row))
    }

    /// Extends the filter by what another target tablet needs.
    pub fn merge(&mut self, other: CopyFilter) {
        self.after_hlc = self.after_hlc.min(other.after_hlc);
        self.deletes.add_all(other.deletes);
    }

    /// Encodes the filter as a `tidemark.storage.v1.CopyFilter` of less than 2 MiB.
    pub fn encode(&self) -> Bytes {
        let record = records::CopyFilter {
            after_hlc: self.after_hlc.0,
            deletes: self.deletes.to_record(),
        };
        records::encode(&record).into()
    }

    /// The inverse of [`CopyFilter::encode`].
    pub fn decode(bytes: &[u8]) -> Result<CopyFilter, Malformed> {
        ensure(bytes.len() <= DELETES_BYTES_MAX, "the copy filter is too long")?;
        ensure(
            count(bytes, &RANGES)? <= RANGES_MAX,
            "the copy filter has too many ranges",
        )?;
        let record: records::CopyFilter = records::decode(bytes)?;
        Ok(CopyFilter {
            after_hlc: Hlc(record.after_hlc),
            deletes: Deletes::from_record(record.deletes)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-66: the ranges of a peer's filter are counted before they are allocated.
    #[test]
    fn too_many_ranges_are_refused_before_decoding() {
        let mut record = records::CopyFilter::default();
        record.deletes.ranges.resize(RANGES_MAX + 1, Default::default());
        let refused = CopyFilter::decode(&records::encode(&record));
        assert_eq!(refused, Err(Malformed("the copy filter has too many ranges")));
    }
}
