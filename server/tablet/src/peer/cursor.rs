//! Stream cursors: which feed records of a peer's tablet this tablet has received (R15, R16). Records are accepted in
//! any order, but the watermark advances only over a contiguous prefix.
//!
//! ```text
//! seq:   1 2 3 4 5 6 7 8 9 …                contiguous_seq = 4: everything up to 4 is applied
//!        # # # # . # # . .                  ahead = [(6, 7)]: applied too, but 5 is missing
//! stream id := region u16 big endian | tablet u64 big endian            (in keys, so that bytes order as ids do)
//! ```
//! A message covers a range of sequence numbers and carries the origin's closed timestamp as of the end of that range.
//! The watermark advances to that hlc and epoch when the range joins the contiguous prefix.

use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{Hlc, RegionId, RowRange};
use tidemark_records as records;
use tidemark_records::field::ensure;
use tidemark_runtime::mutant;

/// Maximum number of out-of-order ranges tracked per stream. The shipper has fewer messages in flight than this.
pub const AHEAD_MAX: usize = 64;

/// Identifies a stream by its source: one tablet of one peer region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// The origin's region.
    pub region: RegionId,
    /// The tablet ID in the origin's region.
    pub tablet: u64,
}

impl StreamId {
    /// Size of the encoded form.
    pub(crate) const LEN: usize = 10;

    pub(crate) fn encode(self) -> [u8; StreamId::LEN] {
        let mut out = [0; StreamId::LEN];
        out[..2].copy_from_slice(&self.region.0.to_be_bytes());
        out[2..].copy_from_slice(&self.tablet.to_be_bytes());
        out
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<StreamId, Malformed> {
        Ok(StreamId {
            region: RegionId(u16::from_be_bytes(r.array()?)),
            tablet: u64::from_be_bytes(r.array()?),
        })
    }
}

impl std::fmt::Display for StreamId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/tablet-{}", self.region, self.tablet)
    }
}

/// The published progress of one incoming stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamState {
    /// The key range of the source tablet.
    pub range: RowRange,
    /// Every record up to this sequence number has been applied or quarantined.
    pub contiguous_seq: u64,
    /// The applied watermark: the origin hlc through which every row has been applied or quarantined (R17).
    pub applied_hlc: Hlc,
    /// The complete watermark: like `applied_hlc`, but below the oldest quarantined row.
    pub complete_hlc: Hlc,
    /// Ranges received beyond `contiguous_seq`, ascending and inclusive.
    pub ahead: Vec<(u64, u64)>,
    /// Row mutations of this stream in quarantine now; an unreadable record counts as one.
    pub quarantined_rows: u64,
    /// Row mutations applied since the stream began, including those replayed from quarantine.
    pub rows_applied: u64,
}

/// An inclusive range of received sequence numbers, with the closed timestamp at its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReceivedRange {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) closed_hlc: Hlc,
    pub(crate) closed_epoch: u32,
}

/// A row, and the hlc of its commit timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResentRow {
    pub(crate) row: Bytes,
    pub(crate) hlc: Hlc,
}

impl From<&ResentRow> for records::stream_cursor::Resent {
    fn from(resent: &ResentRow) -> Self {
        Self {
            row: resent.row.clone(),
            hlc: resent.hlc.0,
        }
    }
}

impl From<records::stream_cursor::Resent> for ResentRow {
    fn from(record: records::stream_cursor::Resent) -> Self {
        Self {
            row: record.row,
            hlc: Hlc(record.hlc),
        }
    }
}

/// The replicated part of a stream's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) range: RowRange,
    pub(crate) contiguous_seq: u64,
    pub(crate) applied_hlc: Hlc,
    /// Every record from before this epoch has been received.
    pub(crate) applied_epoch: u32,
    pub(crate) rows_applied: u64,
    /// The last record that arrived unreadable, so that its hlc is unknown; 0 if there is none.
    pub(crate) unreadable_seq: u64,
    /// The newest row that a client has resent and that the stream has yet to bring.
    pub(crate) resent: Option<ResentRow>,
    /// The ranges that have been received out of order. They ascend, with a gap before each range.
    ahead: Vec<ReceivedRange>,
}

impl Cursor {
    pub(crate) fn new(range: RowRange) -> Cursor {
        Cursor {
            range,
            contiguous_seq: 0,
            applied_hlc: Hlc::MIN,
            applied_epoch: 0,
            rows_applied: 0,
            unreadable_seq: 0,
            resent: None,
            ahead: Vec::new(),
        }
    }

    /// The cursor from which the stream of a descendant with these rows starts.
    pub(crate) fn for_child(&self, range: &RowRange) -> Cursor {
        Cursor {
            range: range.clone(),
            rows_applied: 0,
            ..self.clone()
        }
    }

    /// True if the out-of-order ranges ascend, and do not overlap.
    pub(crate) fn is_consistent(&self) -> bool {
        let follows =
            |last: u64, next: &ReceivedRange| (last < next.first && next.first <= next.last).then_some(next.last);
        self.ahead.iter().try_fold(self.contiguous_seq, follows).is_some()
    }

    /// True if the record has been received.
    pub(crate) fn has(&self, seq: u64) -> bool {
        seq <= self.contiguous_seq || self.ahead.iter().any(|t| t.first <= seq && seq <= t.last)
    }

    /// True if every record in `first..=last` has been received.
    pub(crate) fn has_all(&self, first: u64, last: u64) -> bool {
        let from = first.max(self.contiguous_seq.saturating_add(1));
        last <= self.contiguous_seq || self.ahead.iter().any(|t| t.first <= from && last <= t.last)
    }

    /// The sequence number and exact hlc of the last record of each received range.
    pub(crate) fn known_records(&self) -> impl Iterator<Item = (u64, Hlc)> {
        let ahead = self.ahead.iter().map(|range| (range.last, range.closed_hlc));
        let ends = ahead.chain([(self.contiguous_seq, self.applied_hlc)]);
        ends.filter(|(seq, _)| *seq > self.unreadable_seq)
    }

    /// No record above this hlc has been applied.
    pub(crate) fn greatest_hlc(&self) -> Hlc {
        let ahead = self.ahead.iter().map(|range| range.closed_hlc);
        ahead.fold(self.applied_hlc, Hlc::max)
    }

    /// The greatest epoch of any received record.
    pub(crate) fn greatest_epoch(&self) -> u32 {
        let ahead = self.ahead.iter().map(|range| range.closed_epoch);
        ahead.fold(self.applied_epoch, u32::max)
    }

    pub(crate) fn ahead_len(&self) -> usize {
        self.ahead.len()
    }

    pub(crate) fn ahead(&self) -> Vec<(u64, u64)> {
        self.ahead.iter().map(|t| (t.first, t.last)).collect()
    }

    /// Marks a range as received, and advances the watermark over the contiguous prefix.
    pub(crate) fn record(&mut self, new: ReceivedRange) {
        self.ahead.push(new);
        self.ahead.sort_by_key(|t| (t.first, t.last));
        let mut merged: Vec<ReceivedRange> = Vec::with_capacity(self.ahead.len());
        for next in self.ahead.drain(..) {
            let gap = self.contiguous_seq.saturating_add(1);
            mutant!(StuckBehindFilledHole => if next != new && next.first == gap { merged.push(next); continue; });
            if next.first <= gap {
                if next.last >= self.contiguous_seq {
                    self.contiguous_seq = next.last;
                    self.applied_hlc = self.applied_hlc.max(next.closed_hlc);
                    self.applied_epoch = self.applied_epoch.max(next.closed_epoch);
                }
                continue;
            }
            match merged.last_mut() {
                Some(before) if next.first <= before.last.saturating_add(1) => {
                    before.last = before.last.max(next.last);
                    before.closed_hlc = before.closed_hlc.max(next.closed_hlc);
                    before.closed_epoch = before.closed_epoch.max(next.closed_epoch);
                }
                _ => merged.push(next),
            }
        }
        self.ahead = merged;
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let ahead = self.ahead.iter().map(|range| records::stream_cursor::Received {
            first: range.first,
            last: range.last,
            closed_hlc: range.closed_hlc.0,
            closed_epoch: range.closed_epoch,
        });
        records::encode(&records::StreamCursor {
            range: (&self.range).into(),
            contiguous_seq: self.contiguous_seq,
            applied_hlc: self.applied_hlc.0,
            applied_epoch: self.applied_epoch,
            rows_applied: self.rows_applied,
            unreadable_seq: self.unreadable_seq,
            resent: self.resent.as_ref().map(Into::into),
            ahead: ahead.collect(),
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Cursor, Malformed> {
        let record: records::StreamCursor = records::decode(bytes)?;
        ensure(record.ahead.len() <= AHEAD_MAX, "too many out-of-order ranges")?;
        let ahead = record.ahead.iter().map(|range| ReceivedRange {
            first: range.first,
            last: range.last,
            closed_hlc: Hlc(range.closed_hlc),
            closed_epoch: range.closed_epoch,
        });
        Ok(Cursor {
            range: record.range.try_into()?,
            contiguous_seq: record.contiguous_seq,
            applied_hlc: Hlc(record.applied_hlc),
            applied_epoch: record.applied_epoch,
            rows_applied: record.rows_applied,
            unreadable_seq: record.unreadable_seq,
            resent: record.resent.map(Into::into),
            ahead: ahead.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn receive(cursor: &mut Cursor, first: u64, last: u64) {
        cursor.record(ReceivedRange {
            first,
            last,
            closed_hlc: Hlc(last * 10),
            closed_epoch: last as u32,
        });
    }

    #[test]
    fn the_watermark_waits_for_the_hole() {
        let mut cursor = Cursor::new(RowRange::all());
        receive(&mut cursor, 1, 2);
        receive(&mut cursor, 5, 6);
        receive(&mut cursor, 9, 9);
        assert_eq!((cursor.contiguous_seq, cursor.applied_hlc), (2, Hlc(20)));
        assert_eq!(cursor.ahead(), [(5, 6), (9, 9)]);
        assert!(cursor.has(6) && !cursor.has(7) && cursor.has_all(1, 2) && !cursor.has_all(2, 5));
        receive(&mut cursor, 3, 4);
        assert_eq!(
            (cursor.contiguous_seq, cursor.applied_hlc),
            (6, Hlc(60)),
            "filling the gap advances the watermark over the ranges after it"
        );
        receive(&mut cursor, 7, 8);
        assert_eq!((cursor.contiguous_seq, cursor.applied_hlc), (9, Hlc(90)));
        assert!(cursor.ahead().is_empty());
    }

    #[test]
    fn a_cursor_round_trips() {
        let mut cursor = Cursor::new(RowRange::row(b"a"));
        receive(&mut cursor, 1, 2);
        receive(&mut cursor, 4, 4);
        assert_eq!(Cursor::decode(&cursor.encode()).unwrap(), cursor);
    }

    proptest! {
        #[test]
        fn any_order_with_duplicates_converges(
            mut order in Just((0u64..12).collect::<Vec<_>>()).prop_shuffle(),
            duplicates in proptest::collection::vec(0u64..12, 0..10),
        ) {
            order.extend(duplicates);
            let mut cursor = Cursor::new(RowRange::all());
            let mut seen = std::collections::BTreeSet::new();
            for chunk in order {
                receive(&mut cursor, chunk * 3 + 1, chunk * 3 + 3);
                seen.insert(chunk);
                let prefix = (0..12).take_while(|p| seen.contains(p)).count() as u64;
                prop_assert_eq!(cursor.contiguous_seq, prefix * 3);
                prop_assert_eq!(cursor.applied_hlc, Hlc(prefix * 30));
                prop_assert_eq!(u64::from(cursor.applied_epoch), prefix * 3);
                for chunk in 0..12 {
                    prop_assert_eq!(cursor.has_all(chunk * 3 + 1, chunk * 3 + 3), seen.contains(&chunk));
                }
            }
            prop_assert_eq!(Cursor::decode(&cursor.encode()).unwrap(), cursor);
        }

        #[test]
        fn the_decoder_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _ = Cursor::decode(&bytes);
        }
    }
}
