//! The quarantine: remote row mutations that cannot be applied yet (R17). They keep their commit timestamps, hold the
//! stream's complete watermark below the oldest of them, and are replayed automatically once the cause is resolved.
//!
//! A row is quarantined iff it refers to an *unknown* family: one that is neither live nor dropped here. Mutations of a
//! dropped family are discarded, and the rest of their row is applied immediately (O12).
//!
//! `pin_hlc` is the smallest hlc in the entry. For a record that does not decode, it is the smallest possible one: the
//! stream's watermark on arrival, plus one. Memory holds only these pins, about 100 bytes per entry. Each entry is
//! charged at least [`ENTRY_BYTES_MIN`] against the size limit, so that tiny entries cannot exhaust memory.

use crate::command::codec::{expect_end, truncate};
use crate::peer::batch::REMOTE_BYTES_MAX;
use crate::peer::cursor::StreamId;
use crate::peer::feed::at_offset;
use crate::state_keys::PREFIX_QUARANTINE;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{CommitTs, FamilyId, Hlc, MutationRef, PackedBatch, RegionId, RowRef, Scope, TableSchema, limits};
use tidemark_engine::{Engine, EngineError};
use tidemark_records as records;
use tidemark_records::field::ensure;
use tidemark_records::quarantine_entry::{Content, Elsewhere, Rows};

/// The minimum size charged for an entry against the quarantine limit.
pub const ENTRY_BYTES_MIN: u64 = 1 << 10;
/// Maximum number of row keys listed per entry.
pub const SAMPLE_ROWS_MAX: usize = 3;
/// Maximum bytes read to build one page. Each listed entry is read in full.
const PAGE_BYTES_MAX: usize = 32 << 20;

/// A summary of one quarantine entry, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantineEntry {
    /// The stream that delivered it.
    pub stream: StreamId,
    /// The entry's sequence number in the origin's feed.
    pub seq: u64,
    /// Row mutations in it; 1 for a record that does not decode.
    pub rows: u64,
    /// The origin hlc of its oldest row; a lower bound for a record that does not decode.
    pub oldest_hlc: Hlc,
    /// True for a record that does not decode. No schema change can replay it.
    pub unreadable: bool,
    /// Why it was quarantined.
    pub cause: String,
    /// Size of the rows as a packed batch, or of the undecodable record.
    pub bytes: u64,
    /// The first row keys, at most [`SAMPLE_ROWS_MAX`]. Empty for a record that does not decode.
    pub sample_rows: Vec<Bytes>,
}

/// One page of the listing returned by [`crate::Tablet::quarantine`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuarantinePage {
    /// The entries, ordered by stream and sequence number.
    pub entries: Vec<QuarantineEntry>,
    /// True if further entries exist.
    pub more: bool,
}

pub use tidemark_records::Discarded;

/// The contents of a quarantine entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryContent {
    Rows {
        first: CommitTs,
        offsets: Vec<u32>,
        batch: PackedBatch,
    },
    Unreadable {
        bytes: Bytes,
    },
    /// A record that does not decode and may contain rows for this tablet. Another tablet stores its bytes.
    Elsewhere,
}

/// A state record of the quarantine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) pin_hlc: Hlc,
    pub(crate) cause: String,
    pub(crate) content: EntryContent,
}

impl Entry {
    /// An entry for rows that refer to an unknown family. `offsets` has one element per row of `batch`.
    pub(crate) fn rows(first: CommitTs, offsets: Vec<u32>, batch: PackedBatch, cause: String) -> Entry {
        let least = offsets.iter().copied().min().unwrap_or(0);
        Entry {
            pin_hlc: at_offset(first, u64::from(least)).hlc,
            cause,
            content: EntryContent::Rows { first, offsets, batch },
        }
    }

    pub(crate) fn rows_len(&self) -> u64 {
        match &self.content {
            EntryContent::Rows { batch, .. } => batch.rows_len() as u64,
            EntryContent::Unreadable { .. } => 1,
            EntryContent::Elsewhere => 0,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let content = match self.content.clone() {
            EntryContent::Rows { first, offsets, batch } => Content::Rows(Rows {
                first: first.into(),
                offsets,
                batch: batch.bytes().clone(),
            }),
            EntryContent::Unreadable { bytes } => Content::Unreadable(bytes),
            EntryContent::Elsewhere => Content::Elsewhere(Elsewhere {}),
        };
        records::encode(&records::QuarantineEntry {
            pin_hlc: self.pin_hlc.0,
            cause: truncate(&self.cause).to_owned(),
            content: Some(content),
        })
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Entry, Malformed> {
        let record: records::QuarantineEntry = records::decode(value)?;
        ensure(truncate(&record.cause).len() == record.cause.len(), "text too long")?;
        let content = match record.content.ok_or(Malformed("the quarantine entry has no content"))? {
            Content::Rows(Rows { first, offsets, batch }) => {
                ensure(batch.len() <= limits::BATCH_BYTES_MAX, "packed batch too long")?;
                let batch = PackedBatch::parse(batch).map_err(|_| Malformed("packed batch does not parse"))?;
                ensure(offsets.len() == batch.rows_len(), "not one offset per row")?;
                ensure(
                    offsets.iter().all(|offset| (*offset as usize) < limits::BATCH_ROWS_MAX),
                    "offset too large",
                )?;
                let first = first.try_into()?;
                EntryContent::Rows { first, offsets, batch }
            }
            Content::Unreadable(bytes) => {
                ensure(bytes.len() <= REMOTE_BYTES_MAX, "record too long")?;
                EntryContent::Unreadable { bytes }
            }
            Content::Elsewhere(_) => EntryContent::Elsewhere,
        };
        Ok(Entry {
            pin_hlc: Hlc(record.pin_hlc),
            cause: record.cause,
            content,
        })
    }

    /// Summarises the entry for operators.
    pub(crate) fn summarize(self, stream: StreamId, seq: u64) -> QuarantineEntry {
        let rows = self.rows_len();
        let (unreadable, bytes, sample_rows) = match self.content {
            EntryContent::Rows { batch, .. } => (false, batch.bytes().len(), first_rows(&batch)),
            EntryContent::Unreadable { bytes } => (true, bytes.len(), Vec::new()),
            EntryContent::Elsewhere => (true, 0, Vec::new()),
        };
        QuarantineEntry {
            stream,
            seq,
            rows,
            oldest_hlc: self.pin_hlc,
            unreadable,
            cause: self.cause,
            bytes: bytes as u64,
            sample_rows,
        }
    }
}

pub(crate) fn key(stream: StreamId, seq: u64) -> Vec<u8> {
    let mut key = PREFIX_QUARANTINE.to_vec();
    key.extend_from_slice(&stream.encode());
    key.extend_from_slice(&seq.to_be_bytes());
    key
}

pub(crate) fn parse_key(key: &[u8]) -> Result<(StreamId, u64), Malformed> {
    let mut r = Reader::new(key);
    if r.take(PREFIX_QUARANTINE.len())? != PREFIX_QUARANTINE {
        return Err(Malformed("not a quarantine key"));
    }
    let stream = StreamId::read(&mut r)?;
    let seq = u64::from_be_bytes(r.array()?);
    expect_end(&r)?;
    Ok((stream, seq))
}

/// Lists up to `limit` quarantine entries, optionally restricted to one peer region.
pub(crate) fn page(engine: &dyn Engine, region: Option<RegionId>, limit: usize) -> Result<QuarantinePage, EngineError> {
    let prefix = match region {
        Some(region) => [PREFIX_QUARANTINE, &region.0.to_be_bytes()].concat(),
        None => PREFIX_QUARANTINE.to_vec(),
    };
    let (mut listing, mut from, mut bytes) = (QuarantinePage::default(), Vec::new(), 0);
    loop {
        let records = engine.state_scan(&prefix, &from, 1)?;
        let Some((key, value)) = records.first() else {
            return Ok(listing);
        };
        if listing.entries.len() >= limit || bytes > PAGE_BYTES_MAX {
            listing.more = true;
            return Ok(listing);
        }
        bytes += value.len();
        let corrupt = |e: Malformed| EngineError::Inconsistent(format!("corrupt quarantine entry: {}", e.0));
        let (stream, seq) = parse_key(key).map_err(corrupt)?;
        let entry = Entry::decode(value).map_err(corrupt)?;
        listing.entries.push(entry.summarize(stream, seq));
        from = [&key[..], &[0]].concat();
    }
}

fn first_rows(batch: &PackedBatch) -> Vec<Bytes> {
    let row = |row: RowRef<'_>| match row {
        RowRef::Mutation { row, .. } => Bytes::copy_from_slice(row),
        RowRef::RangeDelete { start, .. } => Bytes::copy_from_slice(start),
    };
    batch.rows().take(SAMPLE_ROWS_MAX).map(row).collect()
}

/// The first family in `row` that is not live, if any. A local write to it must be rejected.
pub(crate) fn family_not_live(schema: &TableSchema, row: &RowRef<'_>) -> Option<FamilyId> {
    family_where(row, |family| schema.family(family).is_none())
}

/// The first family in a peer's `row` that is unknown here, if any. The row must then be quarantined.
pub(crate) fn unknown_family(schema: &TableSchema, row: &RowRef<'_>) -> Option<FamilyId> {
    family_where(row, |family| schema.is_unknown(family))
}

fn family_where(row: &RowRef<'_>, picks: impl Fn(FamilyId) -> bool) -> Option<FamilyId> {
    let RowRef::Mutation { mutations, .. } = row else {
        return None;
    };
    mutations.clone().filter_map(family_of).find(|family| picks(*family))
}

/// The family that a mutation refers to; `None` for a row delete.
pub(crate) fn family_of(mutation: MutationRef<'_>) -> Option<FamilyId> {
    match mutation {
        MutationRef::Put { family, .. } => Some(family),
        MutationRef::Delete { scope, .. } => match scope {
            Scope::Column { family, .. } | Scope::Family { family } => Some(family),
            Scope::Row | Scope::RowRange { .. } => None,
        },
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pin {
    pin_hlc: Hlc,
    rows: u64,
    charged: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct StreamPins {
    by_seq: BTreeMap<u64, Pin>,
    by_hlc: BTreeSet<(Hlc, u64)>,
    rows: u64,
}

/// The in-memory index of the quarantine: what watermarks and the size limit need, without the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pins {
    streams: BTreeMap<StreamId, StreamPins>,
    charged: u64,
}

impl Pins {
    /// Adds or replaces an entry. `value_len` is the length of its state record.
    pub(crate) fn put(&mut self, stream: StreamId, seq: u64, entry: &Entry, value_len: usize) {
        self.remove(stream, seq);
        let pin = Pin {
            pin_hlc: entry.pin_hlc,
            rows: entry.rows_len(),
            charged: charge(value_len),
        };
        let pins = self.streams.entry(stream).or_default();
        pins.by_seq.insert(seq, pin);
        pins.by_hlc.insert((pin.pin_hlc, seq));
        pins.rows += pin.rows;
        self.charged += pin.charged;
    }

    /// Removes an entry. Returns its row count and charged bytes if it existed.
    pub(crate) fn remove(&mut self, stream: StreamId, seq: u64) -> Option<(u64, u64)> {
        let pins = self.streams.get_mut(&stream)?;
        let pin = pins.by_seq.remove(&seq)?;
        pins.by_hlc.remove(&(pin.pin_hlc, seq));
        pins.rows -= pin.rows;
        self.charged -= pin.charged;
        if pins.by_seq.is_empty() {
            self.streams.remove(&stream);
        }
        Some((pin.rows, pin.charged))
    }

    /// The IDs of all entries from one region.
    pub(crate) fn of_region(&self, region: RegionId) -> Vec<(StreamId, u64)> {
        let entry_ids = self.streams.iter().filter(|(stream, _)| stream.region == region);
        entry_ids
            .flat_map(|(stream, pins)| pins.by_seq.keys().map(move |seq| (*stream, *seq)))
            .collect()
    }

    /// Total bytes charged against the quarantine limit.
    pub(crate) fn charged(&self) -> u64 {
        self.charged
    }

    /// True if the entry exists.
    pub(crate) fn has(&self, stream: StreamId, seq: u64) -> bool {
        self.streams
            .get(&stream)
            .is_some_and(|pins| pins.by_seq.contains_key(&seq))
    }

    /// The smallest hlc in the entry, if it exists.
    pub(crate) fn pin_hlc(&self, stream: StreamId, seq: u64) -> Option<Hlc> {
        Some(self.streams.get(&stream)?.by_seq.get(&seq)?.pin_hlc)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// The streams that have entries.
    pub(crate) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.streams.keys().copied()
    }

    /// Number of quarantined rows of a stream.
    pub(crate) fn rows(&self, stream: StreamId) -> u64 {
        self.streams.get(&stream).map_or(0, |p| p.rows)
    }

    /// The smallest quarantined hlc of a stream.
    pub(crate) fn oldest_hlc(&self, stream: StreamId) -> Option<Hlc> {
        let pins = self.streams.get(&stream)?;
        pins.by_hlc.first().map(|(hlc, _)| *hlc)
    }
}

/// The bytes charged for an entry whose state record has this length.
pub(crate) fn charge(value_len: usize) -> u64 {
    (value_len as u64).max(ENTRY_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn stream() -> StreamId {
        StreamId {
            region: RegionId(2),
            tablet: 9,
        }
    }

    fn unreadable(pin_hlc: u64) -> Entry {
        Entry {
            pin_hlc: Hlc(pin_hlc),
            cause: "sum".to_owned(),
            content: EntryContent::Unreadable {
                bytes: Bytes::from_static(b"xy"),
            },
        }
    }

    #[test]
    fn an_entry_and_its_key_round_trip() {
        let entry = unreadable(5);
        assert_eq!(Entry::decode(&entry.encode()).unwrap(), entry);
        let key = key(stream(), 258);
        assert_eq!(key, [b'q', 0, 2, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(parse_key(&key).unwrap(), (stream(), 258));
    }

    #[test]
    fn a_pin_alone_round_trips_and_holds_like_any_other() {
        let pin = Entry {
            content: EntryContent::Elsewhere,
            ..unreadable(5)
        };
        let value = pin.encode();
        assert_eq!(Entry::decode(&value).unwrap(), pin);
        let mut pins = Pins::default();
        pins.put(stream(), 4, &pin, value.len());
        assert_eq!((pins.oldest_hlc(stream()), pins.rows(stream())), (Some(Hlc(5)), 0));
    }

    #[test]
    fn pins_add_up_and_go_away() {
        let mut pins = Pins::default();
        pins.put(stream(), 4, &unreadable(40), 10);
        pins.put(stream(), 5, &unreadable(30), 4_000);
        pins.put(stream(), 5, &unreadable(35), 4_000);
        assert_eq!(pins.oldest_hlc(stream()), Some(Hlc(35)));
        assert_eq!((pins.rows(stream()), pins.charged()), (2, 4_000 + ENTRY_BYTES_MIN));
        pins.remove(stream(), 5);
        assert_eq!(pins.oldest_hlc(stream()), Some(Hlc(40)));
        pins.remove(stream(), 4);
        assert_eq!(pins, Pins::default());
    }

    proptest! {
        #[test]
        fn the_decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = parse_key(&bytes);
            let _ = Entry::decode(&bytes);
        }
    }
}
