//! Compares what the two regions have read: chooses the next scan, finds the differing cells and builds their repair.
//!
//! Both regions scan from the same position and cut their cells into pieces by size, so equal regions return equal
//! pieces. From the first unequal piece, the scan is repeated with smaller pieces, and finally as a list of cells.
//! Lists bring both sides back to a common position, after which the pieces grow again.

use super::DifferenceKind;
use super::messages::read_order;
use std::cmp::Ordering;
use tidemark_base::row_entry::{OwnedScope, RowEntry};
use tidemark_base::{CommitTs, FamilyId, TimestampRange};
use tidemark_proto::replication::{Cell, Cursor, Piece, Scanned};

/// The pieces of one scan, and the factor between their sizes.
pub(super) const PIECES: u64 = 16;
/// The smallest piece and the shortest list: about 400 small cells.
const PIECE_BYTES_MIN: u64 = 32 << 10;
/// The largest piece that is cut in the order of a scan: about 100,000 small cells.
pub(super) const SCANNED_BYTES_MAX: u64 = PIECE_BYTES_MIN * PIECES * PIECES;
/// The largest piece. It consists of whole rows, whose series data is read by block.
pub(super) const PIECE_BYTES_MAX: u64 = SCANNED_BYTES_MAX * PIECES;
/// The longest list, not counting its last cell.
pub(super) const LIST_BYTES_MAX: u64 = 1 << 20;

/// One of the two regions that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Here,
    Peer,
}

/// A coordinate at which the regions differ.
#[derive(Debug)]
pub(super) struct Mismatch<'a> {
    pub(super) kind: DifferenceKind,
    /// The local cell, unless only the peer has one.
    pub(super) cell: &'a Cell,
    here: Option<&'a Cell>,
    peer: Option<&'a Cell>,
}

/// The result of comparing two scans.
#[derive(Debug, Default)]
pub(super) struct Compared<'a> {
    pub(super) next: Cursor,
    pub(super) cells: u64,
    pub(super) mismatches: Vec<Mismatch<'a>>,
    /// The corruption that keeps the rest of the unit from being compared.
    pub(super) unreadable: Option<(Side, &'a str)>,
}

/// The cursor of a new unit.
pub(super) fn first_cursor() -> Cursor {
    Cursor {
        bytes: PIECE_BYTES_MAX,
        ..Cursor::default()
    }
}

/// Compares the regions' responses to the scan that `cursor` describes.
pub(super) fn compare_scans<'a>(cursor: &Cursor, here: &'a Scanned, peer: &'a Scanned) -> Compared<'a> {
    if cursor.lists {
        compare_lists(cursor, here, peer)
    } else {
        compare_pieces(cursor, here, peer)
    }
}

fn compare_pieces<'a>(cursor: &Cursor, here: &Scanned, peer: &Scanned) -> Compared<'a> {
    let is_same = |a: &Piece, b: &Piece| a.digest == b.digest && a.cells == b.cells;
    let equal = here
        .pieces
        .iter()
        .zip(&peer.pieces)
        .take_while(|(a, b)| is_same(a, b))
        .count();
    let has_more = |side: &Scanned| side.pieces.len() > equal;
    let has_more_cells = |side: &Scanned| side.pieces[equal..].iter().any(|piece| piece.cells > 0);
    // A side that has merely run out of time says nothing about the other's further pieces.
    let contradicts = |side: &Scanned, other| side.unreadable.is_some() || (has_more_cells(other) && side.is_last);
    let differs = (has_more(here) && has_more(peer)) || contradicts(here, peer) || contradicts(peer, here);
    // With a time range, pieces of the same cells can end at different rows, and both sides have read up to the
    // earlier end. A piece without a position reaches the end of the rows.
    let last_pieces = [here, peer].map(|side| side.pieces[..equal].last());
    let ends = last_pieces.into_iter().flatten().map(|piece| &piece.last);
    let end = ends.filter(|end| !end.row.is_empty()).min_by_key(|end| read_order(end));
    let equal = &here.pieces[..equal];
    let bytes = if differs {
        cursor.bytes / PIECES
    } else {
        cursor.bytes.saturating_mul(PIECES)
    };
    Compared {
        next: Cursor {
            after: end.or(cursor.after.as_ref()).cloned(),
            bytes: bytes.clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX),
            lists: bytes < PIECE_BYTES_MIN,
            is_done: !differs && here.is_last && peer.is_last,
        },
        cells: equal.iter().map(|piece| piece.cells).sum(),
        ..Compared::default()
    }
}

fn compare_lists<'a>(cursor: &Cursor, here: &'a Scanned, peer: &'a Scanned) -> Compared<'a> {
    let (mut ours, mut theirs) = (&here.cells[..], &peer.cells[..]);
    let (mut out, mut last) = (Compared::default(), None);
    loop {
        // A cell is absent on one side only if that side has listed a later one, or has none left.
        let order = match (ours.first(), theirs.first()) {
            (Some(a), Some(b)) => read_order(&a.position).cmp(&read_order(&b.position)),
            (Some(_), None) if peer.is_last => Ordering::Less,
            (None, Some(_)) if here.is_last => Ordering::Greater,
            _ => break,
        };
        let a = order.is_le().then(|| ours.split_off_first()).flatten();
        let b = order.is_ge().then(|| theirs.split_off_first()).flatten();
        out.cells += 1;
        out.mismatches.extend(Mismatch::of(a, b));
        last = a.or(b).map(|cell| &cell.position);
    }
    let sides = [(Side::Here, here, ours), (Side::Peer, peer, theirs)];
    out.unreadable = sides
        .into_iter()
        .filter(|(_, _, left)| left.is_empty())
        .find_map(|(side, scanned, _)| Some((side, scanned.unreadable.as_deref()?)));
    // Differences tend to be adjacent, so lists grow while they find some.
    let lists = !out.mismatches.is_empty();
    out.next = Cursor {
        after: last.or(cursor.after.as_ref()).cloned(),
        bytes: if lists {
            cursor.bytes.saturating_mul(2).clamp(PIECE_BYTES_MIN, LIST_BYTES_MAX)
        } else {
            PIECE_BYTES_MIN
        },
        lists,
        is_done: out.unreadable.is_some() || (here.is_last && peer.is_last),
    };
    out
}

impl<'a> Mismatch<'a> {
    fn of(here: Option<&'a Cell>, peer: Option<&'a Cell>) -> Option<Mismatch<'a>> {
        let (kind, cell) = match (here, peer) {
            (Some(a), None) => (DifferenceKind::Missing, a),
            (None, Some(b)) => (DifferenceKind::Extra, b),
            (Some(a), Some(b)) if a.hash != b.hash => (DifferenceKind::Changed, a),
            (Some(a), Some(b)) if a.commit_ts != b.commit_ts => (DifferenceKind::Rewritten, a),
            _ => return None,
        };
        Some(Mismatch { kind, cell, here, peer })
    }

    /// The entries that give the coordinate the state it has on the `source` side, in every region.
    ///
    /// INV-52: they have their own commit timestamp. Copying the source's could put two values under one (R5).
    pub(super) fn repair(&self, source: Side, commit_ts: CommitTs) -> impl Iterator<Item = RowEntry> {
        let (position, family) = (&self.cell.position, FamilyId(self.cell.family));
        let (row, qualifier) = (position.row.clone(), position.qualifier.clone());
        let wanted = if source == Side::Here { self.here } else { self.peer };
        // Two values under one commit timestamp must never meet, so they are deleted as well as overwritten: a sync
        // round sweeps deleted cells before it copies. At one commit timestamp, deletes precede puts (R11).
        let is_tie = self
            .here
            .zip(self.peer)
            .is_some_and(|(a, b)| a.commit_ts == b.commit_ts);
        let tombstone = (wanted.is_none() || is_tie).then(|| RowEntry::Tombstone {
            row: row.clone(),
            scope: OwnedScope::Column {
                family,
                qualifier: qualifier.clone(),
            },
            timestamps: TimestampRange::one(position.timestamp),
            commit_ts,
        });
        let cell = wanted.map(|cell| RowEntry::Cell {
            row,
            family,
            qualifier,
            timestamp: position.timestamp,
            commit_ts,
            value: cell.value.clone(),
        });
        tombstone.into_iter().chain(cell)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;
    use prost::Message;
    use std::collections::BTreeMap;
    use tidemark_proto::replication::Position;

    /// Values by row. A cell is as large as the smallest piece, so that few cells need every level.
    type Table = BTreeMap<u16, u8>;

    fn scan(table: &Table, cursor: &Cursor, pieces_max: usize) -> Scanned {
        let cells = table.iter().map(|(row, value)| Cell {
            position: Position {
                row: Bytes::copy_from_slice(&row.to_be_bytes()),
                ..Position::default()
            },
            hash: vec![*value].into(),
            ..Cell::default()
        });
        let is_ahead = |cell: &Cell| cursor.after.as_ref().is_none_or(|at| cell.position.row > at.row);
        let cells: Vec<Cell> = cells.filter(is_ahead).collect();
        let per_piece = (cursor.bytes / PIECE_BYTES_MIN) as usize;
        let wanted = per_piece * if cursor.lists { 1 } else { pieces_max };
        let read = &cells[..wanted.min(cells.len())];
        let piece = |cells: &[Cell]| Piece {
            digest: cells.iter().flat_map(Message::encode_to_vec).collect(),
            cells: cells.len() as u64,
            last: cells[cells.len() - 1].position.clone(),
        };
        Scanned {
            pieces: read.chunks(per_piece).map(piece).collect(),
            cells: read.to_vec(),
            is_last: read.len() < wanted,
            ..Scanned::default()
        }
    }

    #[test]
    fn equal_pieces_that_end_at_different_rows_continue_after_the_earlier_row() {
        let ending_at = |row: &'static str| Scanned {
            pieces: vec![Piece {
                last: Position {
                    row: row.into(),
                    ..Position::default()
                },
                ..Piece::default()
            }],
            is_last: row.is_empty(),
            ..Scanned::default()
        };
        for rows in [["c", "k"], ["k", "c"], ["c", ""], ["", "c"]] {
            let [here, peer] = rows.map(ending_at);
            let next = compare_scans(&first_cursor(), &here, &peer).next;
            assert_eq!(
                next,
                Cursor {
                    after: ending_at("c").pieces.pop().map(|piece| piece.last),
                    ..first_cursor()
                }
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn every_difference_is_found_once(
            rows in 0..600u16,
            edits in prop::collection::vec((any::<bool>(), 0..640u16, 1..40u16, prop::option::of(0..2u8)), 0..4),
            pieces_max in (1..=16usize, 1..=16usize),
        ) {
            let mut here: Table = (0..rows).map(|row| (row, 0)).collect();
            let mut peer = here.clone();
            for (is_here, first, count, value) in edits {
                let table = if is_here { &mut here } else { &mut peer };
                for row in first..first + count {
                    match value {
                        Some(value) => table.insert(row, value),
                        None => table.remove(&row),
                    };
                }
            }
            let (mut cursor, mut found, mut cells) = (first_cursor(), Vec::new(), 0);
            while !cursor.is_done {
                let (a, b) = (scan(&here, &cursor, pieces_max.0), scan(&peer, &cursor, pieces_max.1));
                let compared = compare_scans(&cursor, &a, &b);
                let rows = compared.mismatches.iter().map(|mismatch| &mismatch.cell.position.row);
                found.extend(rows.map(|row| u16::from_be_bytes([row[0], row[1]])));
                cells += compared.cells;
                cursor = compared.next;
            }
            let expected: Vec<u16> = (0..700).filter(|row| here.get(row) != peer.get(row)).collect();
            prop_assert_eq!(found, expected);
            here.extend(peer);
            prop_assert_eq!(cells, here.len() as u64);
        }
    }

    #[test]
    fn regions_that_are_both_unreadable_are_not_equal() {
        let failed = Scanned {
            unreadable: Some("corrupt".into()),
            ..Scanned::default()
        };
        let mut compared = compare_scans(&first_cursor(), &failed, &failed);
        while !compared.next.is_done {
            compared = compare_scans(&compared.next, &failed, &failed);
        }
        assert_eq!(compared.unreadable, Some((Side::Here, "corrupt")));
    }
}
