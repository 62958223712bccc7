//! Conversions and checks for the fields that several records have. Proto3 has no required fields, no bounds and no
//! 16-bit integers.

use crate::generated;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{CommitTs, Hlc, RegionId, RowRange, limits};

/// Fails with `violation` unless the rule holds.
pub fn ensure(holds: bool, violation: &'static str) -> Result<(), Malformed> {
    if holds { Ok(()) } else { Err(Malformed(violation)) }
}

/// Counts the elements of a repeated message field without allocating, so that a limit can be checked before decoding:
/// an empty element has two bytes, and takes a hundred or more in memory.
///
/// `path` has the field numbers from the outermost message to the repeated field.
pub fn count(message: &[u8], path: &[u64]) -> Result<usize, Malformed> {
    let Some((number, inner)) = path.split_first() else {
        return Ok(1);
    };
    let (mut reader, mut elements) = (Reader::new(message), 0);
    while !reader.is_empty() {
        let key = reader.varint()?;
        // The low bits are protobuf's wire type.
        match key & 7 {
            0 => _ = reader.varint()?,
            1 => _ = reader.u64()?,
            5 => _ = reader.u32()?,
            2 => {
                let value = reader.slice(message.len(), "a field is longer than its record")?;
                if key >> 3 == *number {
                    elements += count(value, inner)?;
                }
            }
            _ => return Err(Malformed("unknown wire type")),
        }
    }
    Ok(elements)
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
