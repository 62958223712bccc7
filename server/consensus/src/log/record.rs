//! The on-disk format of the Raft log: segments, frames and records. Codes never change meaning.
//!
//! ```text
//! segment := header frame*                                      log-<number, 16 hex digits>.seg
//! header  := "TIDELOG1" | number u64 | format u32 = 1 | crc32c u32 of the 20 bytes before     24 bytes
//! frame   := "TMFR" | bytes u32 | sequence u64 | crc32c u32 of the 16 bytes before | record*  20 bytes + records
//! record  := bytes u32 | crc32c u32 of the body | body          `bytes` is the body's length
//! body    := kind u8 | group u64 | fields
//!   1 entry     position | payload kind u8 | payload            appended after the group's last entry
//!   2 moved     the same fields                                 rewritten so that its old segment can be removed
//!   3 vote      term u64 | node u64 | committed u8
//!   4 truncate  from u64                                        removes the entries from this index on
//!   5 purge     position                                        removes the entries up to this one
//!   6 destroyed                                                 removes the group
//!   7 committed position                                        a hint
//!   8 state     flags u8 | [vote] | [purged position] | [committed position] | [floor]      flags: 1, 2, 4, 8
//!   9 reset     present u8 | [floor position]                   leaves only the vote, uncommitted, and this floor
//! ```
//!
//! If 0x80 is added to the payload kind, the payload is its length as u32 and then one LZ4 block (ADR 88).
//!
//! A frame is one group commit: one write and one sync. The next frame is written only after that sync, and `sequence`
//! numbers the frames across all segments without gaps. So an invalid frame that is followed by a valid one is corrupt,
//! not torn (see `recovery`).
//!
//! The first frame of every segment starts with a state record for each group, so that votes and purge positions
//! survive the removal of older segments. Segments are removed oldest first.
//!
//! Example: the record of a blank entry at term 2, leader 3, index 4 of group 5:
//!
//! ```text
//! 22 00 00 00  |  crc32c  |  01  05 00 00 00 00 00 00 00  02 00 00 00 00 00 00 00  03 00 … 00  04 00 … 00  00
//! ```

use crate::codec;
use crate::mutants::trust_short_body;
use crate::types::{Entry, LogPosition, Payload, Vote};
use bytes::Bytes;
use tidemark_base::GroupId;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_runtime::mutant;

pub(crate) const SEGMENT_HEADER_BYTES: usize = 24;
pub(crate) const FRAME_HEADER_BYTES: usize = 20;
/// Size of the length and checksum that precede a body.
pub(crate) const RECORD_HEADER_BYTES: usize = 8;

const SEGMENT_MAGIC: &[u8; 8] = b"TIDELOG1";
const FRAME_MAGIC: &[u8; 4] = b"TMFR";
const FORMAT: u32 = 1;

const ENTRY: u8 = 1;
const MOVED: u8 = 2;
const VOTE: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;
const DESTROYED: u8 = 6;
const COMMITTED: u8 = 7;
const STATE: u8 = 8;
const RESET: u8 = 9;

/// Added to the kind of a compressed payload.
const COMPRESSED: u8 = 0x80;
/// A smaller payload takes one page of the disk either way.
const COMPRESSED_BYTES_MIN: usize = 2 << 10;
/// LZ4 shrinks nothing by more than this factor.
const COMPRESSION_RATIO_MAX: usize = 255;

/// The content of a group's state record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateRecord {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) committed: Option<LogPosition>,
    pub(crate) floor: Option<LogPosition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Entry { group: GroupId, entry: Entry, moved: bool },
    Vote { group: GroupId, vote: Vote },
    Truncate { group: GroupId, from: u64 },
    Purge { group: GroupId, upto: LogPosition },
    Reset { group: GroupId, floor: Option<LogPosition> },
    Destroyed { group: GroupId },
    Committed { group: GroupId, position: LogPosition },
    State { group: GroupId, state: StateRecord },
}

/// Encodes the header of segment `number`.
pub(crate) fn encode_segment_header(number: u64) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut header = [0; SEGMENT_HEADER_BYTES];
    header[..8].copy_from_slice(SEGMENT_MAGIC);
    header[8..16].copy_from_slice(&number.to_le_bytes());
    header[16..20].copy_from_slice(&FORMAT.to_le_bytes());
    let crc = crc32c::crc32c(&header[..20]);
    header[20..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Validates a segment header and returns the segment number.
pub(crate) fn decode_segment_header(header: &[u8; SEGMENT_HEADER_BYTES]) -> Result<u64, Malformed> {
    if &header[..8] != SEGMENT_MAGIC {
        return Err(Malformed("segment magic"));
    }
    let (crc, format) = (u32_at(header, 20), u32_at(header, 16));
    if crc32c::crc32c(&header[..20]) != crc {
        return Err(Malformed("segment header checksum"));
    }
    if format != FORMAT {
        return Err(Malformed::NEWER);
    }
    Ok(u64_at(header, 8))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Reserves space for a frame header, which [`finish_frame`] fills in after the records are added.
pub(crate) fn begin_frame(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.resize(start + FRAME_HEADER_BYTES, 0);
    start
}

/// Fills in the header of the frame that spans `out[start..]`.
pub(crate) fn finish_frame(out: &mut [u8], start: usize, sequence: u64) {
    let bytes = u32::try_from(out.len() - start - FRAME_HEADER_BYTES).expect("a frame is far below 4 GiB");
    let header = &mut out[start..start + FRAME_HEADER_BYTES];
    header[..4].copy_from_slice(FRAME_MAGIC);
    header[4..8].copy_from_slice(&bytes.to_le_bytes());
    header[8..16].copy_from_slice(&sequence.to_le_bytes());
    let crc = crc32c::crc32c(&header[..16]);
    header[16..].copy_from_slice(&crc.to_le_bytes());
}

/// Validates a frame header and returns the length of its records and its sequence number.
pub(crate) fn decode_frame_header(header: &[u8]) -> Result<(u32, u64), Malformed> {
    if header.len() < FRAME_HEADER_BYTES || &header[..4] != FRAME_MAGIC {
        return Err(Malformed("frame magic"));
    }
    if crc32c::crc32c(&header[..16]) != u32_at(header, 16) {
        return Err(Malformed("frame header checksum"));
    }
    Ok((u32_at(header, 4), u64_at(header, 8)))
}

/// Offset of the first frame magic at or after `from`.
pub(crate) fn find_frame_magic(bytes: &[u8], from: usize) -> Option<usize> {
    bytes
        .get(from..)?
        .windows(FRAME_MAGIC.len())
        .position(|window| window == FRAME_MAGIC)
        .map(|at| from + at)
}

fn record(out: &mut Vec<u8>, kind: u8, group: GroupId, fields: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
    out.push(kind);
    codec::put_u64(out, group.0);
    fields(out);
    let body = start + RECORD_HEADER_BYTES;
    let bytes = u32::try_from(out.len() - body).expect("limits keep every record far below 4 GiB");
    let crc = crc32c::crc32c(&out[body..]);
    out[start..start + 4].copy_from_slice(&bytes.to_le_bytes());
    out[start + 4..body].copy_from_slice(&crc.to_le_bytes());
}

/// Appends the record of an entry and returns its length.
pub(crate) fn put_entry(
    out: &mut Vec<u8>,
    group: GroupId,
    position: &LogPosition,
    payload_kind: u8,
    payload: &[u8],
    moved: bool,
) -> u32 {
    let start = out.len();
    record(out, if moved { MOVED } else { ENTRY }, group, |out| {
        codec::put_position(out, position);
        put_payload(out, payload_kind, payload);
    });
    (out.len() - start) as u32
}

fn put_payload(out: &mut Vec<u8>, kind: u8, payload: &[u8]) {
    if payload.len() >= COMPRESSED_BYTES_MIN {
        let compressed = lz4_flex::block::compress_prepend_size(payload);
        if compressed.len() < payload.len() {
            out.push(kind | COMPRESSED);
            out.extend_from_slice(&compressed);
            return;
        }
    }
    out.push(kind);
    out.extend_from_slice(payload);
}

fn decode_payload(kind: u8, stored: Bytes) -> Result<Payload, Malformed> {
    if kind & COMPRESSED == 0 {
        return codec::payload_from(kind, stored);
    }
    let length = Reader::new(&stored).u32()? as usize;
    let block = &stored[size_of::<u32>()..];
    // A false length must not cause a large allocation.
    let mut payload = vec![0; length.min(block.len().saturating_mul(COMPRESSION_RATIO_MAX))];
    match lz4_flex::block::decompress_into(block, &mut payload) {
        Ok(written) if written == length => codec::payload_from(kind & !COMPRESSED, payload.into()),
        _ => Err(Malformed("compressed payload")),
    }
}

pub(crate) fn put_vote(out: &mut Vec<u8>, group: GroupId, vote: &Vote) {
    record(out, VOTE, group, |out| codec::put_vote(out, vote));
}

pub(crate) fn put_truncate(out: &mut Vec<u8>, group: GroupId, from: u64) {
    record(out, TRUNCATE, group, |out| codec::put_u64(out, from));
}

pub(crate) fn put_purge(out: &mut Vec<u8>, group: GroupId, upto: &LogPosition) {
    record(out, PURGE, group, |out| codec::put_position(out, upto));
}

pub(crate) fn put_reset(out: &mut Vec<u8>, group: GroupId, floor: Option<&LogPosition>) {
    record(out, RESET, group, |out| {
        out.push(u8::from(floor.is_some()));
        if let Some(floor) = floor {
            codec::put_position(out, floor);
        }
    });
}

pub(crate) fn put_destroyed(out: &mut Vec<u8>, group: GroupId) {
    record(out, DESTROYED, group, |_| {});
}

pub(crate) fn put_committed(out: &mut Vec<u8>, group: GroupId, position: &LogPosition) {
    record(out, COMMITTED, group, |out| codec::put_position(out, position));
}

pub(crate) fn put_state(out: &mut Vec<u8>, group: GroupId, state: &StateRecord) {
    record(out, STATE, group, |out| {
        let flag = |present: bool, bit: u8| if present { bit } else { 0 };
        let flags = flag(state.vote.is_some(), 1) | flag(state.purged.is_some(), 2);
        out.push(flags | flag(state.committed.is_some(), 4) | flag(state.floor.is_some(), 8));
        if let Some(vote) = &state.vote {
            codec::put_vote(out, vote);
        }
        for position in [&state.purged, &state.committed, &state.floor].into_iter().flatten() {
            codec::put_position(out, position);
        }
    });
}

/// Decodes one record and removes it from the front of `rest`.
pub(crate) fn decode(rest: &mut Bytes) -> Result<Record, Malformed> {
    if rest.len() < RECORD_HEADER_BYTES {
        return Err(Malformed("record header"));
    }
    let (bytes, crc) = (u32_at(rest, 0) as usize, u32_at(rest, 4));
    let after_header = &rest[RECORD_HEADER_BYTES..];
    let (bytes, crc) = mutant!(TornTailTrusted => trust_short_body(after_header, bytes, crc), else (bytes, crc));
    if after_header.len() < bytes {
        return Err(Malformed("record length"));
    }
    let body = rest.slice(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + bytes);
    if crc32c::crc32c(&body) != crc {
        return Err(Malformed("record checksum"));
    }
    let record = decode_body(body)?;
    *rest = rest.slice(RECORD_HEADER_BYTES + bytes..);
    Ok(record)
}

/// The length of the first record, including its header, according to that header.
pub(crate) fn declared_len(rest: &[u8]) -> Option<usize> {
    let header = rest.get(..RECORD_HEADER_BYTES)?;
    Some(RECORD_HEADER_BYTES + u32_at(header, 0) as usize)
}

pub(crate) fn decode_body(body: Bytes) -> Result<Record, Malformed> {
    let mut reader = Reader::new(&body);
    let kind = reader.u8()?;
    let group = GroupId(reader.u64()?);
    let record = match kind {
        ENTRY | MOVED => {
            let position = codec::read_position(&mut reader)?;
            let code = reader.u8()?;
            let payload = decode_payload(code, body.slice(reader.position()..))?;
            return Ok(Record::Entry {
                group,
                entry: Entry { position, payload },
                moved: kind == MOVED,
            });
        }
        VOTE => Record::Vote {
            group,
            vote: codec::read_vote(&mut reader)?,
        },
        TRUNCATE => Record::Truncate {
            group,
            from: reader.u64()?,
        },
        PURGE => Record::Purge {
            group,
            upto: codec::read_position(&mut reader)?,
        },
        RESET => {
            let floor = match reader.u8()? {
                0 => None,
                1 => Some(codec::read_position(&mut reader)?),
                _ => return Err(Malformed("reset flag")),
            };
            Record::Reset { group, floor }
        }
        DESTROYED => Record::Destroyed { group },
        COMMITTED => Record::Committed {
            group,
            position: codec::read_position(&mut reader)?,
        },
        STATE => Record::State {
            group,
            state: decode_state(&mut reader)?,
        },
        _ => return Err(Malformed::NEWER),
    };
    codec::finish(reader)?;
    Ok(record)
}

fn decode_state(reader: &mut Reader) -> Result<StateRecord, Malformed> {
    let flags = reader.u8()?;
    if flags > 15 {
        return Err(Malformed::NEWER);
    }
    let vote = (flags & 1 != 0).then(|| codec::read_vote(reader)).transpose()?;
    let purged = codec::read_position_if(reader, flags & 2 != 0)?;
    let committed = codec::read_position_if(reader, flags & 4 != 0)?;
    let floor = codec::read_position_if(reader, flags & 8 != 0)?;
    Ok(StateRecord {
        vote,
        purged,
        committed,
        floor,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidemark_base::NodeId;

    const AT: LogPosition = LogPosition {
        term: 2,
        leader: NodeId(3),
        index: 4,
    };

    #[test]
    fn a_record_has_the_documented_bytes() {
        let mut out = Vec::new();
        assert_eq!(put_entry(&mut out, GroupId(5), &AT, 0, b"", false), 42);
        let mut body = vec![1u8];
        for value in [5u64, 2, 3, 4] {
            body.extend_from_slice(&value.to_le_bytes());
        }
        body.push(0);
        assert_eq!(&out[..4], [0x22, 0, 0, 0]);
        assert_eq!(&out[4..8], crc32c::crc32c(&body).to_le_bytes());
        assert_eq!(&out[8..], body);
        assert_eq!(out.len(), RECORD_HEADER_BYTES + 1 + 8 + 24 + 1);
    }

    #[test]
    fn headers_have_the_documented_bytes() {
        let header = encode_segment_header(0x0102);
        assert_eq!(&header[..20], b"TIDELOG1\x02\x01\0\0\0\0\0\0\x01\0\0\0");
        assert_eq!(decode_segment_header(&header).unwrap(), 0x0102);
        let mut frame = Vec::new();
        let start = begin_frame(&mut frame);
        frame.extend_from_slice(b"xyz");
        finish_frame(&mut frame, start, 9);
        assert_eq!(&frame[..16], b"TMFR\x03\0\0\0\x09\0\0\0\0\0\0\0");
        assert_eq!(decode_frame_header(&frame).unwrap(), (3, 9));
    }

    #[test]
    fn every_record_round_trips() {
        let vote = Vote {
            term: 7,
            node: NodeId(1),
            committed: true,
        };
        let group = GroupId(5);
        let mut out = Vec::new();
        put_entry(&mut out, group, &AT, 1, b"hello", true);
        put_vote(&mut out, group, &vote);
        put_truncate(&mut out, group, 9);
        put_purge(&mut out, group, &AT);
        put_destroyed(&mut out, group);
        put_committed(&mut out, group, &AT);
        let state = StateRecord {
            vote: Some(vote),
            purged: None,
            committed: Some(AT),
            floor: Some(LogPosition { index: 9, ..AT }),
        };
        put_state(&mut out, group, &state);
        put_reset(&mut out, group, Some(&AT));
        put_reset(&mut out, group, None);
        let mut rest = Bytes::from(out);
        let mut records = Vec::new();
        while !rest.is_empty() {
            records.push(decode(&mut rest).unwrap());
        }
        let entry = Entry {
            position: AT,
            payload: Payload::Command(Bytes::from_static(b"hello")),
        };
        let expected = vec![
            Record::Entry {
                group,
                entry,
                moved: true,
            },
            Record::Vote { group, vote },
            Record::Truncate { group, from: 9 },
            Record::Purge { group, upto: AT },
            Record::Destroyed { group },
            Record::Committed { group, position: AT },
            Record::State { group, state },
            Record::Reset { group, floor: Some(AT) },
            Record::Reset { group, floor: None },
        ];
        assert_eq!(records, expected);
    }

    #[test]
    fn readings_are_compressed_and_a_false_length_is_rejected() {
        let reading = |n: u32| (f64::from(2_000 + n * 7_919 % 1_000) / 100.0).to_be_bytes();
        let readings = Bytes::from_iter((0..2_000).flat_map(reading));
        for command in [readings, Bytes::from(vec![0; 1 << 20])] {
            let mut out = Vec::new();
            put_entry(&mut out, GroupId(5), &AT, 1, &command, false);
            assert!(out.len() < command.len() * 2 / 3, "{} bytes", out.len());
            let Ok(Record::Entry { entry, .. }) = decode(&mut Bytes::from(out.clone())) else {
                panic!("the entry does not decode");
            };
            let length = command.len() as u32;
            assert!(entry.payload == Payload::Command(command));
            let body = &mut out[RECORD_HEADER_BYTES..];
            assert_eq!((body[33], u32_at(body, 34)), (0x81, length));
            for wrong in [0, length - 1, length + 1, u32::MAX] {
                body[34..38].copy_from_slice(&wrong.to_le_bytes());
                assert!(decode_body(Bytes::copy_from_slice(body)).is_err(), "{wrong}");
            }
        }
    }

    proptest! {
        #[test]
        fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_frame_header(&bytes);
            let mut rest = Bytes::from(bytes.clone());
            let _ = decode(&mut rest);
            let _ = decode_payload(COMPRESSED | 1, bytes.clone().into());
            // Also fuzz the body, bypassing the checksum.
            let _ = decode_body(bytes.into());
        }
    }
}
