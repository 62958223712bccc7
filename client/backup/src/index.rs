//! The index of a part: which rows each page has, and where it is. The serde names define the format.

use crate::manifest::{FileRef, Span, hex_range};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidemark_base::RowRange;

/// The contents of `PART.index`, and of `PART.progress` until the part is finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Index {
    /// The size of each object, by name.
    pub(crate) objects: BTreeMap<String, u64>,
    /// The layers, oldest first. All layers but the last were adopted from interrupted backups. The pieces of a layer
    /// follow each other from the part's first row. In a finished part, the pieces of the last layer reach the part's
    /// end.
    pub(crate) layers: Vec<Vec<Piece>>,
    /// The pages with the series blocks of all layers. Those of a layer and a day are in row order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) days: Vec<DayPage>,
    /// The newest mark for all rows that some layer has.
    pub(crate) spans: Vec<Span>,
    /// Some tablet had the record of the previous backup (INV-92).
    pub(crate) has_continued: bool,
    /// Some tablet lacked the record of a mark.
    pub(crate) has_diverged: bool,
}

/// Rows that were read at one point in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    #[serde(with = "hex_range")]
    pub(crate) rows: RowRange,
    /// The piece replaces all its rows, so older layers are not needed for them.
    pub(crate) full: bool,
    /// Cells that had expired at this time are not part of the backup, although older layers may hold them.
    pub(crate) expiry_micros: i64,
    /// Whether the piece's last page names rows that the piece replaces.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) replaces: bool,
    /// The cells in `pages` and in the pages of days.
    pub(crate) cells: u64,
    pub(crate) count: Count,
    /// The pages that hold the cells outside blocks, and in older backups the blocks too. Only a large row has more
    /// than one page.
    pub(crate) pages: Vec<FileRef>,
}

/// Series blocks of several pieces of one layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DayPage {
    pub(crate) layer: usize,
    /// Blocks of other rows do not count, and neither do those for which the layer has no piece.
    #[serde(with = "hex_range")]
    pub(crate) rows: RowRange,
    /// All timestamps are less.
    pub(crate) before: i64,
    pub(crate) page: FileRef,
}

/// How many cells the table had in some rows. A restore must give as many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Count {
    /// Only the cells at or after this timestamp were counted.
    pub(crate) from: i64,
    pub(crate) cells: u64,
    /// A restore may give more: the changes of a large row were read over some time, during which cells can disappear.
    pub(crate) is_lower_bound: bool,
}

impl Index {
    /// The pieces that the backup has read itself.
    pub(crate) fn newest(&self) -> &[Piece] {
        self.layers.last().map_or(&[], Vec::as_slice)
    }

    /// The pieces of all layers.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.layers.iter().flatten()
    }

    /// The pages of all layers.
    pub(crate) fn pages(&self) -> impl Iterator<Item = &FileRef> {
        let of_pieces = self.pieces().flat_map(|piece| &piece.pages);
        of_pieces.chain(self.days.iter().map(|day| &day.page))
    }

    /// How many cells the rows had, if all were counted.
    pub(crate) fn table_cells(&self) -> Option<u64> {
        let counts = self.newest().iter().map(|piece| piece.count);
        counts
            .map(|count| (count.from == i64::MIN).then_some(count.cells))
            .sum()
    }
}
