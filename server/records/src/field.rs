//! Conversions and checks for the fields that several records have. Proto3 has no required fields, no bounds and no
//! 16-bit integers.

use crate::generated;
use tidemark_base::codec::Malformed;
use tidemark_base::{CommitTs, Hlc, RegionId, RowRange, limits};

/// Fails with `violation` unless the rule holds.
pub fn ensure(holds: bool, violation: &'static str) -> Result<(), Malformed> {
    if holds { Ok(()) } else { Err(Malformed(violation)) }
}

/// A region ID.
pub fn region(id: u32) -> Result<RegionId, Malformed> {
    let id = u16::try_from(id).map_err(|_| Malformed("region ID too large"))?;
    Ok(RegionId(id))
}

/// A commit timestamp that must be present.
pub fn commit_ts(field: Option<generated::CommitTs>) -> Result<CommitTs, Malformed> {
    field.ok_or(Malformed("a commit timestamp is missing"))?.try_into()
}

impl From<CommitTs> for generated::CommitTs {
    fn from(commit_ts: CommitTs) -> generated::CommitTs {
        generated::CommitTs {
            epoch: commit_ts.epoch,
            hlc: commit_ts.hlc.0,
            region: commit_ts.region.0.into(),
        }
    }
}

impl TryFrom<generated::CommitTs> for CommitTs {
    type Error = Malformed;

    fn try_from(record: generated::CommitTs) -> Result<CommitTs, Malformed> {
        Ok(CommitTs {
            epoch: record.epoch,
            hlc: Hlc(record.hlc),
            region: region(record.region)?,
        })
    }
}

impl From<&RowRange> for generated::RowRange {
    fn from(range: &RowRange) -> generated::RowRange {
        let RowRange { start, end } = range.clone();
        generated::RowRange { start, end }
    }
}

impl TryFrom<generated::RowRange> for RowRange {
    type Error = Malformed;

    fn try_from(generated::RowRange { start, end }: generated::RowRange) -> Result<RowRange, Malformed> {
        // The range of one row ends at that row followed by a zero byte.
        let longest = start.len().max(end.as_ref().map_or(0, |end| end.len()));
        ensure(longest <= limits::ROW_BYTES_MAX + 1, "row key too long")?;
        Ok(RowRange { start, end })
    }
}
