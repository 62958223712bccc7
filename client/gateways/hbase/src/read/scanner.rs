//! [`Scanner`]: moves cells from a source through a matcher into results.
//!
//! ```text
//! source -> piece of a row -> matcher -> pending cells of that row -> results
//! ```
//! Without a filter, the source encodes most rows into the results itself, and their pieces are empty.
//!
//! Every stage holds a bounded part of a row, unless the client or the filter needs it whole.

use super::pages::Pages;
use super::results::Results;
use super::source::{Source, Span};
use crate::catalog::{Catalog, Target};
use crate::cell::Cell;
use crate::exception::Result;
use crate::filter::{Matcher, memory_of};
use bytes::Bytes;
use std::collections::VecDeque;
use std::vec;

pub(super) struct Scanner {
    source: Source,
    pub(super) matcher: Matcher,
    /// The row that the source has last delivered a piece of.
    pub(super) row: Option<Bytes>,
    /// The part of that piece that the matcher has not seen, and whether the row ends with it.
    input: Option<(vec::IntoIter<Cell>, bool)>,
    pending: VecDeque<Cell>,
    is_row_complete: bool,
    is_exhausted: bool,
    /// The filter accepts no row beyond this region, though it does not get to see one.
    is_last_region: bool,
    has_failed: bool,
}

impl Scanner {
    pub(super) fn new(target: &Target, span: Span, matcher: Matcher) -> Result<Scanner> {
        let pushdown = matcher.pushdown();
        let (source, is_last_region) = match target {
            Target::Meta => (Source::meta(span, &pushdown)?, false),
            Target::Region(region) => {
                let is_last = if span.reversed {
                    !region.start.is_empty() && pushdown.rows.start >= region.start
                } else {
                    pushdown.rows.end.as_ref().is_some_and(|end| *end <= region.end)
                };
                let pages = Pages::new(region.table.clone(), pushdown, &span.within(region), span.reversed)?;
                (Source::Table(Box::new(pages)), is_last)
            }
        };
        Ok(Scanner {
            is_exhausted: matcher.is_done(),
            source,
            matcher,
            row: None,
            input: None,
            pending: VecDeque::new(),
            is_row_complete: false,
            is_last_region,
            has_failed: false,
        })
    }

    /// Adds results until there is no room or no row, but at least one. If it is cancelled, no cell is lost: each is in
    /// `results` or still in the scanner.
    pub(super) async fn fill(&mut self, catalog: &Catalog, results: &mut Results) -> Result<()> {
        debug_assert!(!self.has_failed, "the scanner may have lost cells in an earlier error");
        let filled = self.add_results(catalog, results).await;
        self.has_failed = filled.is_err();
        filled
    }

    async fn add_results(&mut self, catalog: &Catalog, results: &mut Results) -> Result<()> {
        loop {
            results.take(&mut self.pending, self.is_row_complete);
            if results.is_full() || self.is_finished() {
                return Ok(());
            }
            if self.input.is_none() {
                if self.source.prefers_pause() && !results.parts.is_empty() {
                    return Ok(());
                }
                debug_assert!(
                    !self.is_row_complete || self.pending.is_empty(),
                    "a row that the source adds to the results would overtake this one"
                );
                let Some(piece) = self.source.next(catalog, results).await? else {
                    self.is_exhausted = true;
                    continue;
                };
                (self.row, self.is_row_complete) = (Some(piece.row), false);
                self.input = Some((piece.cells.into_iter(), piece.ends_row));
            }
            if !self.match_input(!results.quota.cuts_rows())? {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Whether it has returned everything in its region.
    pub(super) fn is_finished(&self) -> bool {
        self.is_exhausted && self.pending.is_empty()
    }

    /// Whether the filter has ended the scan, so that the client need not ask further regions.
    pub(super) fn ends_scan(&self) -> bool {
        self.is_finished() && (self.is_last_region || self.matcher.is_done())
    }

    /// Gives up what it can read again.
    pub(super) fn release(&mut self) {
        if let Source::Table(pages) = &mut self.source {
            pages.release();
        }
    }

    /// An estimate of the memory that it holds.
    pub(super) fn memory(&self) -> usize {
        let input = self.input.iter().flat_map(|(cells, _)| cells.as_slice());
        let cells: usize = input.chain(&self.pending).map(memory_of).sum();
        cells + self.pending.capacity() * size_of::<Cell>() + self.matcher.memory() + self.source.memory()
    }

    /// Returns false if it has stopped in order to yield.
    fn match_input(&mut self, keeps_row: bool) -> Result<bool> {
        let Some((cells, ends_row)) = &mut self.input else {
            return Ok(true);
        };
        for cell in cells {
            self.matcher.push(cell, keeps_row, &mut self.pending)?;
            if self.matcher.end_turn() {
                return Ok(false);
            }
        }
        if *ends_row {
            self.matcher.end_row(&mut self.pending)?;
            if let Source::Table(pages) = &mut self.source {
                pages.count_row(!self.pending.is_empty());
            }
            (self.is_row_complete, self.is_exhausted) = (true, self.matcher.is_done());
        }
        self.input = None;
        if let (Source::Table(pages), Some(row)) = (&mut self.source, &self.row) {
            let skip = self.matcher.skippable(row, pages.last_family());
            pages.skip(skip);
        }
        Ok(true)
    }
}
