//! The records of the change log: one for each Raft entry that has changed rows.
//!
//! ```text
//! record := ChangeHeader slice | part*
//! part   := slice with a feed record of rows (peer/feed.rs), which may be of any region
//! ```
//! A part can have rows of other tablets: of the parent of a split, or of a peer's wider tablet.

use crate::peer::feed::{FeedEntry, at_offset};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{CommitTs, PackedBatch};
use tidemark_records::{self as records, ChangeGap, ChangeHeader, ChangeMark};

/// A record whose parts have not been decoded yet.
pub(crate) struct Record {
    pub(crate) mark: ChangeMark,
    pub(crate) gap: Option<ChangeGap>,
    parts: Bytes,
}

/// Rows of one region.
pub(crate) struct Part {
    pub(crate) batch: PackedBatch,
    first: CommitTs,
    offsets: Option<Vec<u32>>,
}

impl Part {
    pub(crate) fn commit_ts(&self, row: usize) -> CommitTs {
        let offset = self.offsets.as_ref().map_or(row as u32, |offsets| offsets[row]);
        at_offset(self.first, offset.into())
    }
}

pub(crate) fn encode(mark: &ChangeMark, gap: Option<ChangeGap>, parts: &[u8]) -> Vec<u8> {
    let mark = Some(mark.clone());
    let header = records::encode(&ChangeHeader { mark, gap });
    let mut out = Vec::with_capacity(header.len() + parts.len() + 4);
    put_slice(&mut out, &header);
    out.extend_from_slice(parts);
    out
}

impl Record {
    pub(crate) fn decode(bytes: &Bytes) -> Result<Record, Malformed> {
        let mut r = Reader::new(bytes);
        let header: ChangeHeader = records::decode(r.slice(bytes.len(), "header too long")?)?;
        Ok(Record {
            mark: header.mark.ok_or(Malformed("the header has no mark"))?,
            gap: header.gap,
            parts: bytes.slice(bytes.len() - r.remaining()..),
        })
    }

    pub(crate) fn parts(&self) -> Result<Vec<Part>, Malformed> {
        let mut r = Reader::new(&self.parts);
        let mut parts = Vec::new();
        while !r.is_empty() {
            let bytes = self.parts.slice_ref(r.slice(self.parts.len(), "part too long")?);
            let FeedEntry::Write {
                first, offsets, batch, ..
            } = FeedEntry::decode(&bytes)?
            else {
                return Err(Malformed("a part has no rows"));
            };
            parts.push(Part { batch, first, offsets });
        }
        Ok(parts)
    }
}
