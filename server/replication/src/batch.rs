//! Encoding and compression of a ship batch: consecutive feed records of one stream, as sent to a peer region.
//!
//! ```text
//! batch  := 'R' 0x01 | records varint (1..=100,000) | record{records}          little endian
//! record := seq u64
//!           | kind u8              0 a feed record, as the origin wrote it (docs/internals/formats/feed.md)
//!                                  1 bytes that the origin itself cannot decode
//!           | [cause slice]        kind 1 only: the decoding error, UTF-8, at most 256 bytes
//!           | body slice
//!           | crc32c u32           over the preceding bytes of the record
//! slice  := length varint | bytes
//! ```
//! Sequence numbers increase strictly. Record bodies are copied verbatim, unless they have been inherited in a
//! split. The per-record checksum detects corruption in transit before anything is decoded. Corruption that
//! happened earlier is caught by the checksum inside the client's packed batch: such a record is sent as kind 1 and
//! quarantined at the target, and the other records are applied (R17).
//!
//! The batch is compressed as a whole; see [`compress`]. docs/internals/formats/ship.md shows the golden test's
//! example.

use crate::protocol::ShipCodec;
use crate::settings::{SHIP_BATCH_BYTES_MAX, SHIP_BATCH_RECORDS_MAX};
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice, put_varint};
use tidemark_base::limits;
use tidemark_base::{Error, Reason, Result};

const MAGIC: [u8; 2] = [b'R', 1];
const KIND_RECORD: u8 = 0;
const KIND_UNREADABLE: u8 = 1;
/// An unreadable record's cause is truncated to this length.
const CAUSE_BYTES_MAX: usize = 256;
/// Largest feed record: one packed batch, its header, and an offset for each row.
pub(crate) const BODY_BYTES_MAX: usize = limits::BATCH_BYTES_MAX + limits::BATCH_ROWS_MAX * 5 + (4 << 10);
/// Smaller batches do not shrink enough to be worth compressing.
const COMPRESS_FROM_BYTES: usize = 256;
/// Below this size LZ4 compresses about as well as zstd, for a fraction of the CPU (ADR 18).
const ZSTD_FROM_BYTES: usize = 1 << 10;
const ZSTD_LEVEL: i32 = 1;

/// One record of a ship batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchRecord {
    /// Sequence number in the stream.
    pub seq: u64,
    /// The feed record's bytes, verbatim.
    pub body: Bytes,
    /// The decoding error, if the origin cannot decode the record.
    pub unreadable: Option<String>,
}

/// Encodes a ship batch. [`decode_batch`] rejects it if it is empty, or unless its sequence numbers strictly increase.
pub fn encode_batch(records: &[BatchRecord]) -> Vec<u8> {
    let bytes: usize = records.iter().map(|record| record.body.len() + 32).sum();
    let mut out = Vec::with_capacity(bytes + 8);
    out.extend_from_slice(&MAGIC);
    put_varint(&mut out, records.len() as u64);
    for record in records {
        let from = out.len();
        out.extend_from_slice(&record.seq.to_le_bytes());
        match &record.unreadable {
            None => out.push(KIND_RECORD),
            Some(cause) => {
                out.push(KIND_UNREADABLE);
                put_slice(&mut out, truncate_cause(cause).as_bytes());
            }
        }
        put_slice(&mut out, &record.body);
        let sum = crc32c::crc32c(&out[from..]);
        out.extend_from_slice(&sum.to_le_bytes());
    }
    out
}

/// Decodes a ship batch from untrusted bytes, checking limits, order and checksums. Record bodies are zero-copy slices
/// of `bytes`.
pub fn decode_batch(bytes: &Bytes) -> std::result::Result<Vec<BatchRecord>, Malformed> {
    let mut reader = Reader::new(bytes);
    match reader.array()? {
        MAGIC => {}
        [b'R', 2..=u8::MAX] => return Err(Malformed::NEWER),
        _ => return Err(Malformed("not a ship batch")),
    }
    let count = reader.length(SHIP_BATCH_RECORDS_MAX, "too many records in the ship batch")?;
    if count == 0 {
        return Err(Malformed("empty ship batch"));
    }
    // A record takes at least 14 bytes, so a false count cannot cause a large allocation.
    let mut records: Vec<BatchRecord> = Vec::with_capacity(count.min(reader.remaining() / 14));
    for _ in 0..count {
        let record = decode_record(bytes, &mut reader)?;
        if records.last().is_some_and(|last| last.seq >= record.seq) {
            return Err(Malformed("sequence numbers do not increase"));
        }
        records.push(record);
    }
    if !reader.is_empty() {
        return Err(Malformed("bytes after the last record"));
    }
    Ok(records)
}

fn decode_record(bytes: &Bytes, reader: &mut Reader<'_>) -> std::result::Result<BatchRecord, Malformed> {
    let from = reader.position();
    let seq = reader.u64()?;
    let unreadable = match reader.u8()? {
        KIND_RECORD => None,
        KIND_UNREADABLE => {
            let cause = reader.slice(CAUSE_BYTES_MAX, "cause too long")?;
            Some(String::from_utf8_lossy(cause).into_owned())
        }
        _ => return Err(Malformed("unknown kind of record")),
    };
    let length = reader.slice(BODY_BYTES_MAX, "record too long")?.len();
    let end = reader.position();
    let body = bytes.slice(end - length..end);
    if crc32c::crc32c(&bytes[from..end]) != reader.u32()? {
        return Err(Malformed("record checksum mismatch"));
    }
    Ok(BatchRecord { seq, body, unreadable })
}

fn truncate_cause(cause: &str) -> &str {
    let mut end = cause.len().min(CAUSE_BYTES_MAX);
    while !cause.is_char_boundary(end) {
        end -= 1;
    }
    &cause[..end]
}

/// Compresses an encoded batch: with LZ4 if it is small, with zstd otherwise, and not at all if it does not shrink.
pub fn compress(batch: Vec<u8>) -> (ShipCodec, Bytes) {
    let compressed = match batch.len() {
        ..COMPRESS_FROM_BYTES => None,
        COMPRESS_FROM_BYTES..ZSTD_FROM_BYTES => Some((ShipCodec::Lz4, lz4_flex::block::compress(&batch))),
        ZSTD_FROM_BYTES.. => zstd::bulk::compress(&batch, ZSTD_LEVEL)
            .ok()
            .map(|bytes| (ShipCodec::Zstd, bytes)),
    };
    match compressed {
        Some((codec, bytes)) if bytes.len() < batch.len() => (codec, bytes.into()),
        _ => (ShipCodec::None, batch.into()),
    }
}

/// Reverses [`compress`]. `declared` is the uncompressed size that the origin reported. A size above
/// [`SHIP_BATCH_BYTES_MAX`] is rejected before allocating. So is input that decompresses to any other size.
pub fn decompress(codec: ShipCodec, packed: &Bytes, declared: u64) -> Result<Bytes> {
    let declared = usize::try_from(declared)
        .ok()
        .filter(|bytes| *bytes <= SHIP_BATCH_BYTES_MAX)
        .ok_or_else(|| {
            Error::invalid(
                Reason::RequestTooLarge,
                format!("a ship batch of {declared} bytes exceeds the limit of {SHIP_BATCH_BYTES_MAX}"),
            )
            .action("lower ship_bytes_max in the sending region")
        })?;
    let batch = match codec {
        ShipCodec::None => packed.clone(),
        ShipCodec::Zstd => zstd::bulk::decompress(packed, declared)
            .map_err(|error| corrupt(&format!("decompression failed: {error}")))?
            .into(),
        ShipCodec::Lz4 => decompress_lz4(packed, declared)?.into(),
    };
    if batch.len() != declared {
        return Err(corrupt(&format!(
            "size is {} bytes, but the header declares {declared}",
            batch.len()
        )));
    }
    Ok(batch)
}

/// Decompresses one LZ4 block into at most `declared` bytes.
fn decompress_lz4(packed: &[u8], declared: usize) -> Result<Vec<u8>> {
    // LZ4 expands by less than 255 times, so a short input with a false size cannot cause a large allocation.
    let mut out = vec![0; declared.min(packed.len().saturating_mul(255))];
    let len = lz4_flex::block::decompress_into(packed, &mut out)
        .map_err(|error| corrupt(&format!("decompression failed: {error}")))?;
    out.truncate(len);
    Ok(out)
}

/// The error for a batch that was corrupted in transit or built incorrectly. Nothing was applied; the origin re-reads
/// its feed and retries.
pub(crate) fn corrupt(why: &str) -> Error {
    Error::invalid(Reason::MessageMalformed, format!("corrupt ship batch: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn sample() -> Vec<BatchRecord> {
        vec![
            BatchRecord {
                seq: 5,
                body: Bytes::from_static(b"ab"),
                unreadable: None,
            },
            BatchRecord {
                seq: 6,
                body: Bytes::from_static(b"?"),
                unreadable: Some("bad".into()),
            },
        ]
    }

    /// The example in docs/internals/formats/ship.md.
    #[test]
    fn golden() {
        let mut expected = vec![b'R', 1, 2];
        for body in [
            vec![5, 0, 0, 0, 0, 0, 0, 0, 0, 2, b'a', b'b'],
            vec![6, 0, 0, 0, 0, 0, 0, 0, 1, 3, b'b', b'a', b'd', 1, b'?'],
        ] {
            let sum = crc32c::crc32c(&body);
            expected.extend_from_slice(&body);
            expected.extend_from_slice(&sum.to_le_bytes());
        }
        assert_eq!(encode_batch(&sample()), expected);
        assert_eq!(hex::encode(&expected), GOLDEN_HEX);
        assert_eq!(decode_batch(&expected.into()).unwrap(), sample());
    }

    const GOLDEN_HEX: &str = "520102050000000000000000026162443d7a8306000000000000000103626164013fb598cb63";

    #[test]
    fn a_corrupt_or_unordered_batch_is_rejected() {
        let good = encode_batch(&sample());
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            assert!(decode_batch(&bad.into()).is_err(), "byte {at}");
            assert!(decode_batch(&good[..at].to_vec().into()).is_err());
        }
        let mut unordered = sample();
        unordered.swap(0, 1);
        assert!(decode_batch(&encode_batch(&unordered).into()).is_err());
        let long = "é".repeat(300);
        assert_eq!(truncate_cause(&long).len(), 256);
    }

    #[test]
    fn the_codec_depends_on_size_and_compressibility() {
        let codec_of = |batch: Vec<u8>| {
            let (codec, packed) = compress(batch.clone());
            assert!(packed.len() <= batch.len());
            assert_eq!(decompress(codec, &packed, batch.len() as u64).unwrap(), batch);
            assert_eq!(ShipCodec::from_code(codec.code()), Some(codec));
            codec.code()
        };
        assert_eq!(
            [3, 255, 256, 1_023, 1_024].map(|len| codec_of(vec![7; len])),
            [0, 0, 2, 2, 1]
        );
        for len in [500, 5_000] {
            let mut random = vec![0; len];
            tidemark_runtime::RngSource::from_seed(1).fill(&mut random);
            assert_eq!(codec_of(random), 0);
        }
    }

    #[test]
    fn a_wrong_or_oversized_declared_size_is_rejected() {
        let batch = vec![7u8; 100_000];
        let lz4 = (ShipCodec::Lz4, lz4_flex::block::compress(&batch).into());
        for (codec, packed) in [compress(batch.clone()), lz4] {
            assert!(packed.len() < 1_000);
            assert_eq!(decompress(codec, &packed, 100_000).unwrap(), batch);
            let reason = |declared| decompress(codec, &packed, declared).unwrap_err().reason();
            for wrong in [0, 99_999, 100_001, SHIP_BATCH_BYTES_MAX as u64] {
                assert_eq!(reason(wrong), Reason::MessageMalformed);
            }
            assert_eq!(reason(SHIP_BATCH_BYTES_MAX as u64 + 1), Reason::RequestTooLarge);
            assert_eq!(reason(u64::MAX), Reason::RequestTooLarge);
        }
    }

    /// An LZ4 block has no checksum, so the records' checksums must catch what the decoder accepts.
    #[test]
    fn a_corrupt_lz4_block_never_yields_other_records() {
        let mut records = sample();
        records[0].body = b"metric_00=49.9 ".repeat(30).into();
        let batch = encode_batch(&records);
        let declared = batch.len() as u64;
        let (codec, good) = compress(batch);
        assert_eq!(codec, ShipCodec::Lz4);
        let decode = |packed: Bytes| decode_batch(&decompress(codec, &packed, declared).ok()?).ok();
        assert_eq!(decode(good.clone()), Some(records.clone()));
        for at in 0..good.len() {
            assert_eq!(decode(good.slice(..at)), None, "truncated at {at}");
            for bit in 0..8 {
                let mut bad = good.to_vec();
                bad[at] ^= 1 << bit;
                assert!(decode(bad.into()).is_none_or(|found| found == records), "byte {at}");
            }
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_batch(&bytes);
            let mut with_head = vec![b'R', 1];
            with_head.extend_from_slice(&bytes);
            let _ = decode_batch(&with_head.into());
            let _ = decompress(ShipCodec::Zstd, &bytes, 1_000);
            let _ = decompress(ShipCodec::Lz4, &bytes, 1_000);
        }

        #[test]
        fn round_trip(bodies in vec((vec(any::<u8>(), 0..50), any::<bool>()), 1..20)) {
            let records: Vec<BatchRecord> = bodies.into_iter().enumerate().map(|(n, (body, bad))| BatchRecord {
                seq: n as u64 * 3,
                body: body.into(),
                unreadable: bad.then(|| "cause".to_owned()),
            }).collect();
            prop_assert_eq!(decode_batch(&encode_batch(&records).into()).unwrap(), records);
        }
    }
}
