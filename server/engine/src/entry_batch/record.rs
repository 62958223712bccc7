//! The records of an entry batch, and their decoding.
//!
//! ```text
//! batch   := empty | 0x01 | greatest hlc u64 | record+ | crc32c u32 over all bytes before it
//! record  := kind u8 | row name | family u32 | body slice
//! name    := bytes shared with the previous name varint | rest slice
//!
//! kind                body
//! 1 cells             cell+
//! 2 block             a series block
//! 3 row tombstone     commit_ts (14) | from i64 | to i64
//! 4 family tombstone  the same
//! 5 column tombstone  the same | qualifier
//! 6 range tombstone   the same | end
//! 7 limit entry       commit_ts (14) | max_versions u32, or 0 | end
//!
//! cell    := flags u8 | [1: qualifier name] | [2: epoch u32 | region u16] | timestamp delta | hlc delta | value slice
//! end     := 0x00 | 0x01 | row
//! ```

use crate::series::transfer::BlockReader;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{
    CellRef, CommitTs, FamilyId, Hlc, RegionId, RowRange, Scope, TimestampRange, TombstoneRef, VersionLimit,
};

/// First byte of an entry batch.
pub(super) const FORMAT: u8 = 1;
pub(super) const HEADER_BYTES: usize = 9;
pub(super) const CHECKSUM_BYTES: usize = 4;
/// Cell flag: the qualifier differs from the previous cell's.
pub(super) const NEW_QUALIFIER: u8 = 1;
/// Cell flag: the epoch or region differs from the previous cell's.
pub(super) const NEW_ORIGIN: u8 = 2;

/// What a record holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Cells = 1,
    Block = 2,
    RowTombstone = 3,
    FamilyTombstone = 4,
    ColumnTombstone = 5,
    RangeTombstone = 6,
    Limit = 7,
}

/// A record whose body is still encoded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record<'a> {
    pub(super) kind: Kind,
    /// The row, or the first row of a range.
    pub(crate) row: &'a [u8],
    /// 0 for a tombstone over all families.
    pub(crate) family: FamilyId,
    pub(super) body: &'a [u8],
}

/// Calls `each` for every record between the header and the checksum.
pub(super) fn for_each(
    records: &[u8],
    mut each: impl FnMut(Record<'_>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let mut r = Reader::new(records);
    let mut row = Vec::new();
    while !r.is_empty() {
        let kind = r.u8()?;
        read_name(&mut r, &mut row)?;
        let family = FamilyId(r.u32()?);
        let kind = match (kind, family.0) {
            (1, 1..) => Kind::Cells,
            (2, 1..) => Kind::Block,
            (3, 0) => Kind::RowTombstone,
            (4, 1..) => Kind::FamilyTombstone,
            (5, 1..) => Kind::ColumnTombstone,
            (6, _) => Kind::RangeTombstone,
            (7, 1..) => Kind::Limit,
            _ => return Err(Malformed("invalid kind or family in entry batch record")),
        };
        let body = r.slice(records.len(), "entry batch record too long")?;
        each(Record {
            kind,
            row: &row,
            family,
            body,
        })?;
    }
    Ok(())
}

impl<'a> Record<'a> {
    pub(super) fn has_cells(&self) -> bool {
        matches!(self.kind, Kind::Cells | Kind::Block)
    }

    /// The series block, if the record is one.
    pub(crate) fn block(&self) -> Option<&'a [u8]> {
        (self.kind == Kind::Block).then_some(self.body)
    }

    /// Visits the cells of a record of either kind that has them.
    pub(crate) fn cells(&self, reader: &mut BlockReader, mut each: impl FnMut(CellRef<'_>)) -> Result<(), Malformed> {
        let Some(block) = self.block() else {
            return self.plain_cells(each);
        };
        reader.for_each_cell(block, |qualifier, point, value| {
            each(CellRef {
                row: self.row,
                family: self.family,
                qualifier,
                timestamp: point.timestamp,
                commit_ts: point.commit_ts,
                value,
            });
        })
    }

    /// Visits the cells of a [`Kind::Cells`] record.
    pub(super) fn plain_cells(&self, mut each: impl FnMut(CellRef<'_>)) -> Result<(), Malformed> {
        let mut r = Reader::new(self.body);
        let (mut qualifier, mut timestamp, mut commit_ts) = (Vec::new(), 0i64, CommitTs::MIN);
        loop {
            let flags = r.u8()?;
            if flags > NEW_QUALIFIER | NEW_ORIGIN {
                return Err(Malformed("unknown cell flags in entry batch"));
            }
            if flags & NEW_QUALIFIER != 0 {
                read_name(&mut r, &mut qualifier)?;
            }
            if flags & NEW_ORIGIN != 0 {
                (commit_ts.epoch, commit_ts.region) = (r.u32()?, RegionId(r.u16()?));
            }
            timestamp = timestamp.wrapping_add(read_delta(&mut r)?);
            commit_ts.hlc = Hlc(commit_ts.hlc.0.wrapping_add_signed(read_delta(&mut r)?));
            each(CellRef {
                row: self.row,
                family: self.family,
                qualifier: &qualifier,
                timestamp,
                commit_ts,
                value: r.slice(self.body.len(), "value too long")?,
            });
            if r.is_empty() {
                return Ok(());
            }
        }
    }

    /// Decodes a record of any of the tombstone kinds.
    pub(super) fn tombstone(&self) -> Result<TombstoneRef<'a>, Malformed> {
        let mut r = Reader::new(self.body);
        let commit_ts = CommitTs::decode(&r.array()?);
        let (from, to) = (r.i64()?, r.i64()?);
        let family = self.family;
        let scope = match (self.kind, r.take(r.remaining())?) {
            (Kind::RowTombstone, []) => Scope::Row,
            (Kind::FamilyTombstone, []) => Scope::Family { family },
            (Kind::ColumnTombstone, qualifier) => Scope::Column { family, qualifier },
            (Kind::RangeTombstone, end) => Scope::RowRange {
                end: read_end(end)?,
                family: (family.0 != 0).then_some(family),
            },
            _ => return Err(Malformed("trailing bytes after tombstone")),
        };
        Ok(TombstoneRef {
            row: self.row,
            scope,
            timestamps: TimestampRange { from, to },
            commit_ts,
        })
    }

    /// Decodes a [`Kind::Limit`] record.
    pub(super) fn limit(&self) -> Result<VersionLimit, Malformed> {
        let mut r = Reader::new(self.body);
        let commit_ts = CommitTs::decode(&r.array()?);
        let max_versions = Some(r.u32()?).filter(|max| *max > 0);
        Ok(VersionLimit {
            rows: RowRange {
                start: Bytes::copy_from_slice(self.row),
                end: read_end(r.take(r.remaining())?)?.map(Bytes::copy_from_slice),
            },
            family: self.family,
            max_versions,
            commit_ts,
        })
    }
}

/// Replaces the previous name with the next.
fn read_name(r: &mut Reader<'_>, name: &mut Vec<u8>) -> Result<(), Malformed> {
    name.truncate(r.length(name.len(), "shared prefix too long")?);
    name.extend_from_slice(r.slice(usize::MAX, "name too long")?);
    Ok(())
}

fn read_delta(r: &mut Reader<'_>) -> Result<i64, Malformed> {
    let zigzag = r.varint()?;
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

fn read_end(bytes: &[u8]) -> Result<Option<&[u8]>, Malformed> {
    match bytes {
        [0] => Ok(None),
        [1, end @ ..] => Ok(Some(end)),
        _ => Err(Malformed("invalid end of row range")),
    }
}
