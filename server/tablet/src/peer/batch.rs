//! Remote batches: one tablet's share of a message from a peer region, and the outcome of applying it.
//!
//! ```text
//! remote batch := 0x01 | stream id | link u64 | range | first_seq u64 | last_seq u64 | closed_hlc u64
//!                 | closed_epoch u32 | history (peer/history.rs)
//!                 | parts varint, n x part | unreadable varint, n x unreadable
//!                 | retention changes varint, n x (seq u64 | retention change (peer/retention.rs))
//!                 | older entries varint, n x (seq u64 | entry batch slice)
//! part         := seq u64 | first commit_ts(14) | offsets varint n (0 = identity), n varints
//!                 | request ID kind u8 | [request ID (peer/write_request_id.rs)] | batch slice
//! unreadable   := seq u64 | cause slice | stored u8 (0, 1) | [bytes slice]      0: another tablet stores the bytes
//! ```
//! `first_seq..=last_seq` is the range of feed records that the message covers, even if none has rows for this tablet,
//! so that the cursors of all tablets under a stream advance. The first message starts at 1 (or after the last
//! acknowledged record) even if the origin's feed starts later: the missing records were not meant for this peer.
//!
//! `link` is the local schema's ID of the link under which the receiver accepted the message. The link may be replaced
//! before the batch is applied, so apply checks it again (INV-42).

use crate::command::codec::{
    expect_end, get_batch, get_commit_ts, get_entry_batch, get_range, get_text, put_commit_ts, put_range, share,
    truncate,
};
use crate::peer::cursor::StreamId;
use crate::peer::feed::{at_offset, get_offset_list};
use crate::peer::history::StreamHistory;
use crate::peer::retention::RetentionChange;
use crate::peer::write_request_id::{self, WriteRequestId};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::{CommitTs, Hlc, PackedBatch, RowRange, limits};
use tidemark_engine::entry_batch::EntryBatch;
use tidemark_records as records;

/// Maximum size of an encoded remote batch: one maximum-size record, or a message of several small ones.
pub const REMOTE_BYTES_MAX: usize = limits::BATCH_BYTES_MAX + (4 << 20);

/// This tablet's part of one message of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteBatch {
    /// The stream that the message belongs to.
    pub stream: StreamId,
    /// The link that it arrived over; see [`tidemark_base::TableSchema::link`].
    pub link: u64,
    /// The key range of the source tablet.
    pub range: RowRange,
    /// First record covered, from 1.
    pub first_seq: u64,
    /// Last record covered.
    pub last_seq: u64,
    /// The origin's closed timestamp as of `last_seq`.
    pub closed_hlc: Hlc,
    /// The epoch of that timestamp. No later record has an earlier one.
    pub closed_epoch: u32,
    /// The evidence for detecting a rollback.
    pub history: StreamHistory,
    /// Rows of this tablet, by record.
    pub parts: Vec<RemotePart>,
    /// Records that could not be read; they go to quarantine.
    pub unreadable: Vec<UnreadableRecord>,
    /// Retention changes with their sequence numbers. Apply clips them to the tablet.
    pub retention: Vec<(u64, RetentionChange)>,
    /// Entries with older commit timestamps, with their sequence numbers. Apply clips them to the tablet.
    pub entries: Vec<(u64, EntryBatch)>,
}

/// Rows of one record that belong to this tablet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemotePart {
    /// The first commit timestamp of the origin's batch.
    pub first: CommitTs,
    /// Offset of each row's hlc from `first`, one per row; empty = 0, 1, 2, ….
    pub offsets: Vec<u32>,
    /// The request ID of the feed record.
    pub request_id: Option<WriteRequestId>,
    /// The rows, as they were written.
    pub batch: PackedBatch,
    /// The sequence number of the feed record.
    pub seq: u64,
}

/// A feed record that does not decode. It may contain rows for any tablet under its stream, so each of them holds back
/// its complete watermark (R17). One tablet stores the bytes for diagnosis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableRecord {
    /// The sequence number of the feed record.
    pub seq: u64,
    /// The decoding error.
    pub cause: String,
    /// The received bytes; `None` if another tablet stores them.
    pub bytes: Option<Bytes>,
}

/// The result of applying a [`RemoteBatch`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteOutcome {
    /// This tablet has accepted every record up to this sequence number.
    pub contiguous_seq: u64,
    /// The origin hlc through which every row has been applied here.
    pub complete_hlc: Hlc,
    /// Rows applied by this call.
    pub rows_applied: u64,
    /// Rows of this stream and of its ancestors that are in quarantine after this call.
    pub rows_quarantined_now: u64,
    /// True if every covered record had already been accepted.
    pub duplicate: bool,
    /// The tablet files rows with a lower commit epoch as late writes (R21).
    pub late_below: u32,
    /// The epoch of its region's latest failover, or 0.
    pub promoted: u32,
    /// The tablet has discarded rows that the origin had committed through this time, and no sync round has restored
    /// them.
    pub discarded_ms: Option<u64>,
}

impl RemotePart {
    /// The commit timestamp of row `index`.
    pub fn commit_ts(&self, index: usize) -> CommitTs {
        let offset = self.offsets.get(index).map_or(index as u64, |o| u64::from(*o));
        at_offset(self.first, offset)
    }

    /// The greatest commit timestamp in the part.
    pub fn last_commit_ts(&self) -> CommitTs {
        let identity = (self.batch.rows_len() as u64).saturating_sub(1);
        let greatest = self.offsets.iter().copied().max().map_or(identity, u64::from);
        at_offset(self.first, greatest)
    }
}

impl RemoteBatch {
    /// The greatest hlc in the batch. The local clock must pass it before assigning another commit timestamp (R7).
    pub fn greatest_hlc(&self) -> Hlc {
        let rows = self.parts.iter().map(|p| p.last_commit_ts().hlc);
        let changes = self.retention.iter().map(|(_, change)| change.report.commit_ts.hlc);
        let entries = self.entries.iter().map(|(_, entry_batch)| entry_batch.greatest_hlc());
        rows.chain(changes).chain(entries).max().unwrap_or(Hlc::MIN)
    }

    /// A lower bound for the commit timestamp of every entry in the batch.
    pub(crate) fn least_commit_ts(&self) -> CommitTs {
        let rows = self.parts.iter().map(|p| p.first);
        let changes = self.retention.iter().map(|(_, change)| change.report.commit_ts);
        let entries = self.entries.iter().map(|_| CommitTs::MIN);
        rows.chain(changes).chain(entries).min().unwrap_or(CommitTs::MAX)
    }

    /// Encodes the batch in the format given in the module documentation.
    pub fn encode(&self) -> Bytes {
        let payload: usize = self.parts.iter().map(|p| p.batch.bytes().len() + 64).sum();
        let mut out = Vec::with_capacity(128 + payload);
        out.push(1);
        out.extend_from_slice(&self.stream.encode());
        out.extend_from_slice(&self.link.to_le_bytes());
        put_range(&mut out, &self.range);
        for value in [self.first_seq, self.last_seq, self.closed_hlc.0] {
            out.extend_from_slice(&value.to_le_bytes());
        }
        out.extend_from_slice(&self.closed_epoch.to_le_bytes());
        self.history.put(&mut out);
        put_varint(&mut out, self.parts.len() as u64);
        for part in &self.parts {
            out.extend_from_slice(&part.seq.to_le_bytes());
            put_commit_ts(&mut out, part.first);
            put_varint(&mut out, part.offsets.len() as u64);
            part.offsets.iter().for_each(|o| put_varint(&mut out, u64::from(*o)));
            out.push(write_request_id::kind(part.request_id));
            write_request_id::put(&mut out, part.request_id);
            put_slice(&mut out, part.batch.bytes());
        }
        put_varint(&mut out, self.unreadable.len() as u64);
        for record in &self.unreadable {
            out.extend_from_slice(&record.seq.to_le_bytes());
            put_slice(&mut out, truncate(&record.cause).as_bytes());
            out.push(u8::from(record.bytes.is_some()));
            if let Some(bytes) = &record.bytes {
                put_slice(&mut out, bytes);
            }
        }
        put_varint(&mut out, self.retention.len() as u64);
        for (seq, change) in &self.retention {
            out.extend_from_slice(&seq.to_le_bytes());
            change.put(&mut out);
        }
        put_varint(&mut out, self.entries.len() as u64);
        for (seq, entry_batch) in &self.entries {
            out.extend_from_slice(&seq.to_le_bytes());
            put_slice(&mut out, entry_batch.bytes());
        }
        out.into()
    }

    /// Decodes and validates a batch, including its packed batches, without copying the rows.
    pub fn decode(bytes: &Bytes) -> Result<RemoteBatch, Malformed> {
        if bytes.len() > REMOTE_BYTES_MAX {
            return Err(Malformed("remote batch too long"));
        }
        let mut r = Reader::new(bytes);
        if r.u8()? != 1 {
            return Err(Malformed("not a remote batch of format 1"));
        }
        let mut batch = RemoteBatch {
            stream: StreamId::read(&mut r)?,
            link: r.u64()?,
            range: get_range(&mut r)?,
            first_seq: r.u64()?,
            last_seq: r.u64()?,
            closed_hlc: Hlc(r.u64()?),
            closed_epoch: r.u32()?,
            history: StreamHistory::read(&mut r)?,
            parts: Vec::new(),
            unreadable: Vec::new(),
            retention: Vec::new(),
            entries: Vec::new(),
        };
        if batch.first_seq == 0 || batch.last_seq < batch.first_seq {
            return Err(Malformed("invalid sequence number range"));
        }
        // Each record takes more than one byte, so the lists cannot outgrow the input.
        for _ in 0..r.length(bytes.len(), "too many parts")? {
            let part = get_part(bytes, &mut r)?;
            batch.check_seq(part.seq, batch.parts.last().map(|p| p.seq))?;
            batch.parts.push(part);
        }
        for _ in 0..r.length(bytes.len(), "too many unreadable records")? {
            let record = UnreadableRecord {
                seq: r.u64()?,
                cause: get_text(&mut r)?.to_owned(),
                bytes: match r.u8()? {
                    0 => None,
                    1 => Some(share(bytes, r.slice(REMOTE_BYTES_MAX, "record too long")?)),
                    _ => return Err(Malformed("the stored flag must be 0 or 1")),
                },
            };
            batch.check_seq(record.seq, batch.unreadable.last().map(|p| p.seq))?;
            if batch.parts.binary_search_by_key(&record.seq, |p| p.seq).is_ok() {
                return Err(Malformed("a record is listed as both readable and unreadable"));
            }
            batch.unreadable.push(record);
        }
        for _ in 0..r.length(bytes.len(), "too many retention changes")? {
            let seq = r.u64()?;
            batch.check_seq(seq, batch.retention.last().map(|(seq, _)| *seq))?;
            batch.retention.push((seq, RetentionChange::read(&mut r)?));
        }
        for _ in 0..r.length(bytes.len(), "too many entry batches")? {
            let seq = r.u64()?;
            batch.check_seq(seq, batch.entries.last().map(|(seq, _)| *seq))?;
            batch.entries.push((seq, get_entry_batch(bytes, &mut r)?));
        }
        expect_end(&r)?;
        Ok(batch)
    }

    fn check_seq(&self, seq: u64, before: Option<u64>) -> Result<(), Malformed> {
        let inside = self.first_seq <= seq && seq <= self.last_seq;
        if inside && before.is_none_or(|b| b < seq) {
            Ok(())
        } else {
            Err(Malformed("records are not ascending inside the range"))
        }
    }
}

fn get_part(whole: &Bytes, r: &mut Reader<'_>) -> Result<RemotePart, Malformed> {
    let seq = r.u64()?;
    let first = get_commit_ts(r)?;
    let count = r.length(limits::BATCH_ROWS_MAX, "too many offsets")?;
    let offsets = get_offset_list(r, count)?;
    let request_id = write_request_id::get(r.u8()?, r)?;
    let batch = get_batch(whole, r)?;
    if !offsets.is_empty() && offsets.len() != batch.rows_len() {
        return Err(Malformed("not one offset per row"));
    }
    if batch.has_server_timestamps() {
        return Err(Malformed("a remote row has an unassigned timestamp"));
    }
    Ok(RemotePart {
        first,
        offsets,
        request_id,
        batch,
        seq,
    })
}

impl RemoteOutcome {
    /// Encodes the outcome as a `tidemark.storage.v1.RemoteOutcome`.
    pub fn encode(&self) -> Bytes {
        let record = records::RemoteOutcome {
            contiguous_seq: self.contiguous_seq,
            complete_hlc: self.complete_hlc.0,
            rows_applied: self.rows_applied,
            rows_quarantined_now: self.rows_quarantined_now,
            duplicate: self.duplicate,
            late_below: self.late_below,
            promoted: self.promoted,
            discarded_ms: self.discarded_ms,
        };
        records::encode(&record).into()
    }

    /// The inverse of [`RemoteOutcome::encode`].
    pub fn decode(bytes: &[u8]) -> Result<RemoteOutcome, Malformed> {
        let record: records::RemoteOutcome = records::decode(bytes)?;
        Ok(RemoteOutcome {
            contiguous_seq: record.contiguous_seq,
            complete_hlc: Hlc(record.complete_hlc),
            rows_applied: record.rows_applied,
            rows_quarantined_now: record.rows_quarantined_now,
            duplicate: record.duplicate,
            late_below: record.late_below,
            promoted: record.promoted,
            discarded_ms: record.discarded_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::{BatchBuilder, FamilyId, RegionId};

    fn example() -> RemoteBatch {
        let mut builder = BatchBuilder::new();
        builder.begin_row(b"r").unwrap();
        builder.put(FamilyId(0x8000_0001), b"q", 5, b"v").unwrap();
        builder.end_row().unwrap();
        RemoteBatch {
            stream: StreamId {
                region: RegionId(2),
                tablet: 9,
            },
            link: 6,
            range: RowRange::all(),
            first_seq: 1,
            last_seq: 3,
            closed_hlc: Hlc(0x50),
            closed_epoch: 7,
            history: StreamHistory {
                acked_seq: 0,
                prev_hlc: Hlc(0x10),
                record_hlcs: vec![Hlc(0x30), Hlc(0x44), Hlc(0x50)],
            },
            parts: vec![RemotePart {
                first: CommitTs {
                    epoch: 0,
                    hlc: Hlc(0x40),
                    region: RegionId(2),
                },
                offsets: vec![4],
                request_id: Some(WriteRequestId::Batch([0xAB; 16])),
                batch: builder.finish().unwrap(),
                seq: 2,
            }],
            unreadable: vec![UnreadableRecord {
                seq: 3,
                cause: "checksum".to_owned(),
                bytes: Some(Bytes::from_static(b"??")),
            }],
            retention: Vec::new(),
            entries: Vec::new(),
        }
    }

    #[test]
    fn a_remote_batch_has_the_documented_bytes() {
        let batch = example();
        let mut golden = vec![1, 0, 2, 0, 0, 0, 0, 0, 0, 0, 9, 6, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        for value in [1u64, 3, 0x50] {
            golden.extend_from_slice(&value.to_le_bytes());
        }
        golden.extend_from_slice(&[7, 0, 0, 0, 0, 0x10, 3, 0x20, 0x14, 0x0c]);
        golden.push(1);
        golden.extend_from_slice(&2u64.to_le_bytes());
        golden.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x40, 0, 2, 1, 4, 1]);
        golden.extend_from_slice(&[0xAB; 16]);
        golden.push(u8::try_from(batch.parts[0].batch.bytes().len()).unwrap());
        golden.extend_from_slice(batch.parts[0].batch.bytes());
        golden.push(1);
        golden.extend_from_slice(&3u64.to_le_bytes());
        golden.extend_from_slice(b"\x08checksum\x01\x02??\x00\x00");
        assert_eq!(batch.encode(), golden);
        assert_eq!(RemoteBatch::decode(&golden.into()).unwrap(), batch);
        assert_eq!(batch.greatest_hlc(), Hlc(0x44));
        let mut elsewhere = batch;
        elsewhere.unreadable[0].bytes = None;
        let encoded = elsewhere.encode();
        assert!(encoded.ends_with(b"\x08checksum\x00\x00\x00"));
        assert_eq!(RemoteBatch::decode(&encoded).unwrap(), elsewhere);
    }

    #[test]
    fn a_retention_change_round_trips_and_advances_the_clock() {
        let mut batch = example();
        batch.retention.push((1, crate::peer::retention::tests::example()));
        assert_eq!(RemoteBatch::decode(&batch.encode()).unwrap(), batch);
        assert_eq!(batch.greatest_hlc(), Hlc(258));
    }

    #[test]
    fn outcomes_round_trip() {
        let outcome = RemoteOutcome {
            contiguous_seq: 7,
            complete_hlc: Hlc(8),
            rows_applied: 9,
            rows_quarantined_now: 10,
            duplicate: true,
            late_below: 11,
            promoted: 12,
            discarded_ms: Some(13),
        };
        assert_eq!(RemoteOutcome::decode(&outcome.encode()).unwrap(), outcome);
    }

    #[test]
    fn a_record_outside_the_range_is_rejected() {
        let mut batch = example();
        batch.parts[0].seq = 4;
        assert!(RemoteBatch::decode(&batch.encode()).is_err());
        let mut batch = example();
        batch.first_seq = 4;
        assert!(RemoteBatch::decode(&batch.encode()).is_err());
        let mut batch = example();
        batch.unreadable[0].seq = 2;
        assert!(RemoteBatch::decode(&batch.encode()).is_err());
    }

    proptest! {
        #[test]
        fn the_decoders_never_panic(at in 0usize..300, xor in 1u8.., truncate in 0usize..300) {
            let mut bytes = example().encode().to_vec();
            let at = at % bytes.len();
            bytes[at] ^= xor;
            bytes.truncate(truncate.max(1));
            let _ = RemoteBatch::decode(&bytes.clone().into());
            let _ = RemoteOutcome::decode(&bytes);
        }
    }
}
