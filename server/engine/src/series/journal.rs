//! The series writes of one commit. They are stored as one value, from which a restart rebuilds the head in memory.
//!
//! ```text
//! writes := (esc(row) slice | family u32 | start i64 | header slice | body slice)*
//! ```
//! A header and its body together are one point or one block. An empty header stands for the previous one.

use std::ops::Range;
use tidemark_base::FamilyId;
use tidemark_base::codec::{Malformed, Reader, put_slice};

/// A point or block for the time block at `start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Write<'a> {
    /// Escaped as in a key.
    pub(crate) row: &'a [u8],
    pub(crate) family: FamilyId,
    pub(crate) start: i64,
    pub(crate) header: &'a [u8],
    pub(crate) body: &'a [u8],
}

impl<'a> Write<'a> {
    pub(crate) fn block(row: &'a [u8], family: FamilyId, start: i64, block: &'a [u8]) -> Write<'a> {
        let (header, body) = block.split_at(block.len().min(1));
        Write {
            row,
            family,
            start,
            header,
            body,
        }
    }

    /// The timestamp of a point, or the start of a block's time block.
    pub(crate) fn timestamp(&self) -> i64 {
        let of_point = self.body.first_chunk().filter(|_| self.is_point());
        of_point.map_or(self.start, |bytes| i64::from_le_bytes(*bytes))
    }

    pub(crate) fn is_point(&self) -> bool {
        super::joined::is_points(self.header)
    }
}

/// Encodes writes.
#[derive(Default)]
pub(crate) struct Writes {
    bytes: Vec<u8>,
    header: Range<usize>,
}

impl Writes {
    pub(crate) fn push(&mut self, write: Write<'_>) {
        let out = &mut self.bytes;
        put_slice(out, write.row);
        out.extend_from_slice(&write.family.0.to_le_bytes());
        out.extend_from_slice(&write.start.to_le_bytes());
        if out[self.header.clone()] == *write.header {
            out.push(0);
        } else {
            put_slice(out, write.header);
            self.header = out.len() - write.header.len()..out.len();
        }
        put_slice(out, write.body);
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Calls `each` for every write.
pub(crate) fn for_each_write<'a>(bytes: &'a [u8], mut each: impl FnMut(Write<'a>)) -> Result<(), Malformed> {
    let (mut r, mut header) = (Reader::new(bytes), &[][..]);
    while !r.is_empty() {
        let row = r.slice(bytes.len(), "row key too long")?;
        let (family, start) = (FamilyId(r.u32()?), r.i64()?);
        let new = r.slice(bytes.len(), "header too long")?;
        header = if new.is_empty() { header } else { new };
        let body = r.slice(bytes.len(), "body too long")?;
        each(Write {
            row,
            family,
            start,
            header,
            body,
        });
    }
    Ok(())
}
