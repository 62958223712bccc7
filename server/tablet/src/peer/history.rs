//! Detects that either end of a stream was rolled back, in the manner of Raft's log matching (INV-46).
//!
//! ```text
//! history := acked_seq varint | prev_hlc varint | n varint, n x varint     each hlc minus the one before, wrapping
//! ```
//! HLC times increase along a feed, so a received record `(seq, hlc)` bounds all others: earlier ones are not newer,
//! and later ones are not older. An origin that was rolled back reuses sequence numbers for newer records, which breaks
//! that order. A target that was rolled back lacks records that it has acknowledged.

use crate::peer::cursor::Cursor;
use tidemark_base::codec::{Malformed, Reader, put_varint};
use tidemark_base::{Error, ErrorKind, Hlc, Reason};

/// What a message says about its stream's history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamHistory {
    /// The target has acknowledged every record through this one.
    pub acked_seq: u64,
    /// A lower bound for the hlc of the record before the message; the minimum if unknown.
    pub prev_hlc: Hlc,
    /// The greatest hlc of each record, ending with the message's last; the minimum for an unreadable record.
    pub record_hlcs: Vec<Hlc>,
}

impl StreamHistory {
    /// Rejects a message for `first_seq..=last_seq` that contradicts what `cursor` has received.
    pub(crate) fn check(&self, first_seq: u64, last_seq: u64, cursor: &Cursor) -> Result<(), Error> {
        let reject = |reason, message| Err(Error::new(ErrorKind::FailedPrecondition, reason, message));
        if cursor.contiguous_seq < self.acked_seq {
            let (acked, has) = (self.acked_seq, cursor.contiguous_seq);
            let message = format!("the target acknowledged record {acked} of the stream, but now has only {has}");
            return reject(Reason::TargetRolledBack, message);
        }
        for (known_seq, known_hlc) in cursor.known_records() {
            let too_new = |seq: u64, hlc: Hlc| seq <= known_seq && hlc > known_hlc;
            let too_old = |seq: u64, hlc: Hlc| seq >= known_seq && hlc != Hlc::MIN && hlc < known_hlc;
            let mut records = (first_seq..=last_seq).rev().zip(self.record_hlcs.iter().rev());
            if too_new(first_seq.saturating_sub(1), self.prev_hlc)
                || records.any(|(seq, hlc)| too_new(seq, *hlc) || too_old(seq, *hlc))
            {
                let message = format!("the origin's feed no longer has the record {known_seq} that it shipped");
                return reject(Reason::OriginRolledBack, message);
            }
        }
        Ok(())
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.acked_seq);
        put_varint(out, self.prev_hlc.0);
        put_varint(out, self.record_hlcs.len() as u64);
        let mut before = self.prev_hlc;
        for hlc in &self.record_hlcs {
            put_varint(out, hlc.0.wrapping_sub(before.0));
            before = *hlc;
        }
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<StreamHistory, Malformed> {
        let (acked_seq, prev_hlc) = (r.varint()?, Hlc(r.varint()?));
        let (mut record_hlcs, mut hlc) = (Vec::new(), prev_hlc);
        for _ in 0..r.length(r.remaining(), "too many record times")? {
            hlc = Hlc(hlc.0.wrapping_add(r.varint()?));
            record_hlcs.push(hlc);
        }
        Ok(StreamHistory {
            acked_seq,
            prev_hlc,
            record_hlcs,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::cursor::ReceivedRange;
    use proptest::prelude::*;
    use tidemark_base::RowRange;

    /// A cursor that has received these ranges of a feed whose record `seq` has the hlc `10 * seq`.
    fn received(ranges: &[(u64, u64)]) -> Cursor {
        let mut cursor = Cursor::new(RowRange::all());
        for &(first, last) in ranges {
            cursor.record(ReceivedRange {
                first,
                last,
                closed_hlc: Hlc(10 * last),
                closed_epoch: 0,
            });
        }
        cursor
    }

    fn verdict(cursor: &Cursor, first_seq: u64, prev_hlc: u64, hlcs: &[u64]) -> Option<Reason> {
        let history = StreamHistory {
            acked_seq: 0,
            prev_hlc: Hlc(prev_hlc),
            record_hlcs: hlcs.iter().copied().map(Hlc).collect(),
        };
        let mut bytes = Vec::new();
        history.put(&mut bytes);
        assert_eq!(StreamHistory::read(&mut Reader::new(&bytes)).unwrap(), history);
        let checked = history.check(first_seq, first_seq + hlcs.len() as u64 - 1, cursor);
        checked.err().map(|error| error.reason())
    }

    /// INV-46.
    #[test]
    fn a_reused_sequence_number_is_detected() {
        let (cursor, rejected) = (received(&[(1, 5), (8, 9)]), Some(Reason::OriginRolledBack));
        assert_eq!(
            verdict(&cursor, 3, 20, &[30, 900]),
            rejected,
            "a duplicate by its numbers"
        );
        assert_eq!(verdict(&cursor, 6, 50, &[900]), rejected, "in a gap");
        assert_eq!(
            verdict(&cursor, 10, 900, &[910]),
            rejected,
            "the numbers have passed the cursor"
        );
        assert_eq!(
            verdict(&cursor, 5, 40, &[41]),
            rejected,
            "the origin's clock was rolled back too"
        );
    }

    /// INV-46.
    #[test]
    fn a_lost_acknowledgement_is_detected() {
        let acked = |acked_seq| StreamHistory {
            acked_seq,
            ..StreamHistory::default()
        };
        let cursor = received(&[(1, 5), (8, 9)]);
        assert!(acked(5).check(10, 10, &cursor).is_ok());
        assert_eq!(
            acked(6).check(10, 10, &cursor).unwrap_err().reason(),
            Reason::TargetRolledBack
        );
    }

    /// The next leader may have an intact copy of the record.
    #[test]
    fn an_unreadable_record_proves_nothing() {
        let mut cursor = received(&[(1, 4)]);
        assert_eq!(verdict(&cursor, 4, 30, &[0, 0]), None);
        cursor.record(ReceivedRange {
            first: 5,
            last: 5,
            closed_hlc: Hlc::MIN,
            closed_epoch: 0,
        });
        cursor.unreadable_seq = 5;
        assert_eq!(verdict(&cursor, 5, 40, &[50, 60]), None);
    }

    proptest! {
        #[test]
        fn one_history_is_accepted_in_any_order(ranges in proptest::collection::vec((1u64..30, 0u64..5), 1..20)) {
            let ranges: Vec<(u64, u64)> = ranges.into_iter().map(|(first, more)| (first, first + more)).collect();
            for (at, &(first, last)) in ranges.iter().enumerate() {
                let hlcs: Vec<u64> = (first..=last).map(|seq| 10 * seq).collect();
                prop_assert_eq!(verdict(&received(&ranges[..at]), first, 10 * (first - 1), &hlcs), None);
            }
        }
    }
}
