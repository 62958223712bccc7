//! Reads a tablet's feed: the next batch to ship, or the age of the oldest unread write. These functions block.
//!
//! An undecodable record does not stop the stream. Unless the other replicas have a good copy (INV-60), it is shipped
//! as unreadable and quarantined at the target, where an operator can see it (R17).

use crate::batch::{BatchRecord, compress, encode_batch};
use crate::protocol::ShipCodec;
use crate::receive::partition::{Decoded, decode_records};
use crate::settings::SHIP_BATCH_RECORDS_MAX;
use bytes::Bytes;
use tidemark_base::Hlc;
use tidemark_tablet::{FeedEntry, Tablet};

/// Maximum bytes scanned by one [`peek`].
const PEEK_BYTES: usize = 256 << 10;

/// An encoded and compressed batch, ready to send.
#[derive(Clone, Debug)]
pub struct EncodedBatch {
    /// Sequence number of the last record.
    pub last_seq: u64,
    /// Compression of `records`.
    pub codec: ShipCodec,
    /// The compressed batch.
    pub records: Bytes,
    /// The size of the batch before compression.
    pub records_bytes: u64,
    /// Number of row mutations.
    pub rows: u64,
    /// When the oldest record that carries rows was written.
    pub oldest_rows_ms: Option<u64>,
    /// HLC time of the last readable record.
    pub closed_hlc: Hlc,
    /// When that record was written.
    pub closed_ms: u64,
    /// The batch is near the size limit, so the feed probably has more.
    pub full: bool,
}

/// The result of [`read_batch`].
#[derive(Clone, Debug)]
pub enum FeedRead {
    /// The next batch.
    Batch(Box<EncodedBatch>),
    /// No records at or after the requested sequence number.
    Empty,
    /// The feed starts after the requested sequence number.
    Trimmed {
        /// The feed's first sequence number.
        first_seq: u64,
    },
}

/// Reads a batch of about `bytes_max` bytes starting at `from_seq`. If `fresh`, a feed that starts later is not a gap:
/// no earlier record was meant for this peer.
pub fn read_batch(tablet: &Tablet, from_seq: u64, fresh: bool, bytes_max: usize) -> Result<FeedRead, String> {
    let mut feed = tablet
        .store()
        .and_then(|store| store.feed(from_seq, bytes_max))
        .map_err(|error| error.to_string())?;
    let Some(first) = feed.first() else {
        return Ok(FeedRead::Empty);
    };
    if first.seq > from_seq && !fresh {
        return Ok(FeedRead::Trimmed { first_seq: first.seq });
    }
    let expected = first.seq..;
    if let Some((record, seq)) = feed.iter().zip(expected).find(|(record, seq)| record.seq != *seq) {
        return Err(format!("record {seq} is missing before record {}", record.seq));
    }
    let read_bytes: usize = feed.iter().map(|record| record.bytes.len()).sum();
    // The read stops before a record that would not fit, so a full batch can be smaller than the limit.
    let mut full = read_bytes >= bytes_max / 2 || feed.len() > SHIP_BATCH_RECORDS_MAX;
    feed.truncate(SHIP_BATCH_RECORDS_MAX);
    let mut records: Vec<BatchRecord> = feed
        .into_iter()
        .map(|record| BatchRecord {
            seq: record.seq,
            body: record.bytes,
            unreadable: None,
        })
        .collect();
    let mut decoded = decode_records(records.clone());
    if decoded.coalescible_len() < records.len() {
        records.truncate(decoded.coalescible_len());
        (decoded, full) = (decode_records(records.clone()), true);
    }
    let unreadable = records.iter().zip(&decoded.records);
    let unreadable = unreadable.filter(|(_, decoded)| matches!(decoded, Decoded::Unreadable(_)));
    // `min` asks about every record, so that they are all compared before the next attempt.
    let disputed = unreadable.map(|(record, _)| record.seq);
    if let Some(seq) = disputed.filter(|seq| !tablet.is_unreadable_everywhere(*seq)).min() {
        return Err(format!(
            "record {seq} does not decode; asking the other replicas for theirs"
        ));
    }
    let (range, mut rows) = (&tablet.descriptor().range, decoded.rows);
    for (record, decoded) in records.iter_mut().zip(&decoded.records) {
        if let Decoded::Write { batch, .. } = decoded
            && !batch.rows().all(|row| row.overlaps(range))
            && let Some((body, own_rows)) = FeedEntry::clip(&record.body, range)
        {
            record.body = body;
            rows -= (batch.rows_len() - own_rows) as u64;
        }
        if let Decoded::Unreadable(unreadable) = decoded {
            tracing::error!(
                tablet = %tablet.descriptor().tablet, seq = record.seq, cause = %unreadable.cause,
                "unreadable feed record; shipping it to the peer's quarantine"
            );
            record.unreadable = Some(format!("unreadable at its origin: {}", unreadable.cause));
        }
    }
    let last_seq = records.last().map_or(from_seq, |record| record.seq);
    debug_assert!(!records.is_empty() && records.is_sorted_by(|earlier, later| earlier.seq < later.seq));
    let batch = encode_batch(&records);
    let records_bytes = batch.len() as u64;
    let (codec, records) = compress(batch);
    Ok(FeedRead::Batch(Box::new(EncodedBatch {
        last_seq,
        codec,
        records,
        records_bytes,
        rows,
        oldest_rows_ms: decoded.oldest_rows_ms,
        closed_hlc: decoded.closed_hlc,
        closed_ms: decoded.closed_ms,
        full,
    })))
}

/// The result of [`peek`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peeked {
    /// The first record that carries rows: its sequence number, and when it was written.
    pub found: Option<(u64, u64)>,
    /// Last sequence number scanned.
    pub to_seq: u64,
}

/// Scans a bounded part of the feed from `from_seq` for the first record that carries rows.
pub fn peek(tablet: &Tablet, from_seq: u64) -> Result<Peeked, String> {
    let feed = tablet
        .store()
        .and_then(|store| store.feed(from_seq, PEEK_BYTES))
        .map_err(|error| error.to_string())?;
    let mut to_seq = from_seq.saturating_sub(1);
    for record in feed {
        let seq = record.seq;
        let decoded = decode_records(vec![BatchRecord {
            seq,
            body: record.bytes,
            unreadable: None,
        }]);
        if let Some(written_ms) = decoded.oldest_rows_ms {
            return Ok(Peeked {
                found: Some((seq, written_ms)),
                to_seq: seq,
            });
        }
        to_seq = seq;
    }
    Ok(Peeked { found: None, to_seq })
}
