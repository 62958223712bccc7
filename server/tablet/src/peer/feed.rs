//! Feed records (R13): the change log that a tablet ships to peer regions, in Raft log order.
//!
//! ```text
//! feed record := 0x01 | first commit_ts(14) | flags u8 | [offsets] | [request ID] | batch slice    local rows
//!              | 0x02 | commit_ts(14)                                                          closed timestamp
//!              | 0x03 | retention change (peer/retention.rs)
//!              | 0x04 | commit_ts(14) | entry batch slice                                      older entries
//! flags       := bit 0: offsets, bits 1-2: the kind of the request ID (peer/write_request_id.rs)
//! offsets     := varint n = rows of the batch, then n varints: row i has the commit_ts first with hlc + offset
//! ```
//! Without offsets, row `i` has offset `i`. The batch is the client's packed batch, byte for byte. A closed timestamp
//! promises that no further write will commit here at or below it. A record with rows makes the same promise for its
//! last commit timestamp. The worked example is the golden test below, explained in docs/internals/formats/feed.md.
//!
//! A record may be prefixed with its clock lead (`clock_lead.rs`).

use crate::clock_lead;
use crate::command::codec::{expect_end, get_batch, get_commit_ts, get_entry_batch, put_commit_ts};
use crate::peer::retention::RetentionChange;
use crate::peer::write_request_id::{self, WriteRequestId};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, PackedBatch, RowRange, limits};
use tidemark_engine::entry_batch::EntryBatch;

const KIND_WRITE: u8 = 1;
const KIND_CLOSED_TIMESTAMP: u8 = 2;
const KIND_RETENTION: u8 = 3;
const KIND_ENTRIES: u8 = 4;
const FLAG_OFFSETS: u8 = 1;

/// A feed record, decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedEntry {
    /// Row mutations that originated here.
    Write {
        /// The commit timestamp of the first row of the client's batch.
        first: CommitTs,
        /// Offset of each row's hlc from `first`; `None` = 0, 1, 2, ….
        offsets: Option<Vec<u32>>,
        /// The request ID by which a peer recognizes a retry.
        request_id: Option<WriteRequestId>,
        /// The rows.
        batch: PackedBatch,
    },
    /// No later record has a commit timestamp at or below this one.
    ClosedTimestamp {
        /// The closed timestamp.
        commit_ts: CommitTs,
    },
    /// A change of TTLs or version limits, or the settings at the start of a link.
    Retention(RetentionChange),
    /// Entries with older commit timestamps: a repair, or tombstones for copied cells that stay deleted.
    Entries {
        /// When they were written here.
        commit_ts: CommitTs,
        /// The entries.
        entry_batch: EntryBatch,
    },
}

impl FeedEntry {
    /// Encodes the record in the format given in the module documentation.
    pub fn encode(&self) -> Bytes {
        match self {
            FeedEntry::Write {
                first,
                offsets,
                request_id,
                batch,
            } => encode_write(*first, offsets.as_deref(), *request_id, batch).into(),
            FeedEntry::ClosedTimestamp { commit_ts } => encode_closed_timestamp(*commit_ts).into(),
            FeedEntry::Retention(change) => encode_retention(change).into(),
            FeedEntry::Entries { commit_ts, entry_batch } => encode_entries(*commit_ts, entry_batch).into(),
        }
    }

    /// Decodes and validates a record, including the batch's checksum, without copying.
    pub fn decode(bytes: &Bytes) -> Result<FeedEntry, Malformed> {
        let mut r = Reader::new(clock_lead::split(bytes)?.1);
        let entry = match r.u8()? {
            KIND_WRITE => {
                let first = get_commit_ts(&mut r)?;
                let flags = r.u8()?;
                let offsets = (flags & FLAG_OFFSETS != 0).then(|| get_offsets(&mut r)).transpose()?;
                let request_id = write_request_id::get(flags >> 1, &mut r)?;
                let batch = get_batch(bytes, &mut r)?;
                if offsets.as_ref().is_some_and(|o| o.len() != batch.rows_len()) {
                    return Err(Malformed("not one offset per row"));
                }
                FeedEntry::Write {
                    first,
                    offsets,
                    request_id,
                    batch,
                }
            }
            KIND_CLOSED_TIMESTAMP => FeedEntry::ClosedTimestamp {
                commit_ts: get_commit_ts(&mut r)?,
            },
            KIND_RETENTION => FeedEntry::Retention(RetentionChange::read(&mut r)?),
            KIND_ENTRIES => FeedEntry::Entries {
                commit_ts: get_commit_ts(&mut r)?,
                entry_batch: get_entry_batch(bytes, &mut r)?,
            },
            _ => return Err(Malformed("unknown kind of feed record")),
        };
        expect_end(&r)?;
        Ok(entry)
    }

    /// How many milliseconds an encoded record's commit timestamps were ahead of the clock when it was written.
    pub fn lead_ms(bytes: &[u8]) -> u64 {
        clock_lead::split(bytes).map_or(0, |(lead_ms, _)| lead_ms)
    }

    /// Shortens an encoded write that a tablet with the rows `range` has inherited. Returns the record and its number
    /// of rows in `range`, or `None` if it has no other rows.
    ///
    /// The record keeps its greatest commit timestamp, which the peer compares with the parent's (INV-46). So its last
    /// row stays even if it is the sibling's; the receiver drops it.
    pub fn clip(bytes: &Bytes, range: &RowRange) -> Option<(Bytes, usize)> {
        let entry = FeedEntry::decode(bytes).ok()?;
        let commit_ts = entry.last_commit_ts();
        let FeedEntry::Write {
            first,
            offsets,
            request_id,
            batch,
        } = entry
        else {
            return None;
        };
        let mut is_kept: Vec<bool> = batch.rows().map(|row| row.overlaps(range)).collect();
        let rows = is_kept.iter().filter(|is_kept| **is_kept).count();
        if rows == is_kept.len() {
            return None;
        }
        let offsets = offsets.unwrap_or_else(|| (0..is_kept.len() as u32).collect());
        let last = (0..offsets.len()).max_by_key(|row| offsets[*row])?;
        is_kept[last] = rows > 0;
        let record = match batch.subset(|row| is_kept[row]) {
            Some(batch) => {
                let kept = offsets.iter().zip(&is_kept).filter(|(_, is_kept)| **is_kept);
                let offsets: Vec<u32> = kept.map(|(offset, _)| *offset).collect();
                encode_write(first, Some(&offsets), request_id, &batch)
            }
            None => encode_closed_timestamp(commit_ts),
        };
        Some((clock_lead::prefix(FeedEntry::lead_ms(bytes), record.into()), rows))
    }

    /// The greatest commit timestamp in the record. A peer that has applied the record is complete through it.
    pub fn last_commit_ts(&self) -> CommitTs {
        match self {
            FeedEntry::ClosedTimestamp { commit_ts } | FeedEntry::Entries { commit_ts, .. } => *commit_ts,
            FeedEntry::Retention(change) => change.report.commit_ts,
            FeedEntry::Write {
                first, offsets, batch, ..
            } => {
                let identity = batch.rows_len() as u64 - 1;
                let last = offsets
                    .as_ref()
                    .map_or(identity, |o| o.iter().copied().max().unwrap_or(0).into());
                at_offset(*first, last)
            }
        }
    }
}

pub(crate) fn encode_write(
    first: CommitTs,
    offsets: Option<&[u32]>,
    request_id: Option<WriteRequestId>,
    batch: &PackedBatch,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + batch.bytes().len());
    out.push(KIND_WRITE);
    put_commit_ts(&mut out, first);
    out.push(offsets.map_or(0, |_| FLAG_OFFSETS) | (write_request_id::kind(request_id) << 1));
    if let Some(offsets) = offsets {
        put_varint(&mut out, offsets.len() as u64);
        offsets.iter().for_each(|o| put_varint(&mut out, u64::from(*o)));
    }
    write_request_id::put(&mut out, request_id);
    put_slice(&mut out, batch.bytes());
    out
}

pub(crate) fn encode_closed_timestamp(commit_ts: CommitTs) -> Vec<u8> {
    let mut out = vec![KIND_CLOSED_TIMESTAMP];
    put_commit_ts(&mut out, commit_ts);
    out
}

pub(crate) fn encode_retention(change: &RetentionChange) -> Vec<u8> {
    let mut out = vec![KIND_RETENTION];
    change.put(&mut out);
    out
}

pub(crate) fn encode_entries(commit_ts: CommitTs, entry_batch: &EntryBatch) -> Vec<u8> {
    let mut out = vec![KIND_ENTRIES];
    put_commit_ts(&mut out, commit_ts);
    put_slice(&mut out, entry_batch.bytes());
    out
}

/// The commit timestamp `offset` hlc units after `first`.
pub(crate) fn at_offset(first: CommitTs, offset: u64) -> CommitTs {
    CommitTs {
        hlc: first.hlc + offset,
        ..first
    }
}

fn get_offsets(r: &mut Reader<'_>) -> Result<Vec<u32>, Malformed> {
    let count = r.length(limits::BATCH_ROWS_MAX, "too many offsets")?;
    get_offset_list(r, count)
}

/// Reads `count` offsets. Each takes at least one byte, so the input length bounds the allocation.
pub(crate) fn get_offset_list(r: &mut Reader<'_>, count: usize) -> Result<Vec<u32>, Malformed> {
    if count > r.remaining() {
        return Err(Malformed("input ends early"));
    }
    let mut offsets = Vec::with_capacity(count);
    for _ in 0..count {
        let offset = u32::try_from(r.varint()?).map_err(|_| Malformed("offset too large"))?;
        if offset as usize >= limits::BATCH_ROWS_MAX {
            return Err(Malformed("offset too large"));
        }
        offsets.push(offset);
    }
    Ok(offsets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::{BatchBuilder, FamilyId, Hlc, RegionId};

    fn commit_ts(hlc: u64) -> CommitTs {
        CommitTs {
            epoch: 0,
            hlc: Hlc(hlc),
            region: RegionId(7),
        }
    }

    fn batch(rows: usize) -> PackedBatch {
        let mut builder = BatchBuilder::new();
        for i in 0..rows {
            builder.begin_row(&[b'r', i as u8]).unwrap();
            builder.put(FamilyId(0x8000_0001), b"q", 5, b"v").unwrap();
            builder.end_row().unwrap();
        }
        builder.finish().unwrap()
    }

    #[test]
    fn a_closed_timestamp_has_the_documented_bytes() {
        let entry = FeedEntry::ClosedTimestamp {
            commit_ts: commit_ts(0x0102),
        };
        let golden = [2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 7];
        assert_eq!(entry.encode(), &golden[..]);
        assert_eq!(FeedEntry::decode(&Bytes::copy_from_slice(&golden)).unwrap(), entry);
    }

    #[test]
    fn a_write_has_the_documented_bytes() {
        let batch = batch(2);
        let entry = FeedEntry::Write {
            first: commit_ts(0x0102),
            offsets: Some(vec![0, 3]),
            request_id: Some(WriteRequestId::Batch([0xAB; 16])),
            batch: batch.clone(),
        };
        let mut golden = vec![1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0, 7, 3, 2, 0, 3];
        golden.extend_from_slice(&[0xAB; 16]);
        golden.push(u8::try_from(batch.bytes().len()).unwrap());
        golden.extend_from_slice(batch.bytes());
        assert_eq!(entry.encode(), golden);
        assert_eq!(FeedEntry::decode(&entry.encode()).unwrap(), entry);
        assert_eq!(entry.last_commit_ts(), commit_ts(0x0105));
    }

    #[test]
    fn a_write_without_offsets_ends_at_its_last_row() {
        let entry = FeedEntry::Write {
            first: commit_ts(10),
            offsets: None,
            request_id: None,
            batch: batch(3),
        };
        assert_eq!(entry.last_commit_ts(), commit_ts(12));
    }

    #[test]
    fn offsets_must_fit_the_rows() {
        let bytes = encode_write(commit_ts(1), Some(&[0]), None, &batch(2));
        assert!(FeedEntry::decode(&bytes.into()).is_err());
    }

    proptest! {
        #[test]
        fn the_decoder_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = FeedEntry::decode(&bytes.clone().into());
        }

        #[test]
        fn a_flipped_byte_is_noticed_or_harmless(at in 0usize..200, xor in 1u8..) {
            let entry = FeedEntry::Write { first: commit_ts(9), offsets: None, request_id: None, batch: batch(4) };
            let mut bytes = entry.encode().to_vec();
            let at = at % bytes.len();
            bytes[at] ^= xor;
            if let Ok(FeedEntry::Write { batch: decoded, .. }) = FeedEntry::decode(&bytes.into()) {
                prop_assert_eq!(decoded, batch(4), "only the commit timestamp may have changed");
            }
        }
    }
}
