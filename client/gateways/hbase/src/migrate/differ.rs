//! Reads a span of one family from both clusters side by side, holding one page of each.

use crate::catalog::MappedTable;
use crate::cell::Cell;
use crate::migrate::compare::{Comparison, Sides, Verdict};
use crate::migrate::pair::Pair;
use crate::migrate::progress::Window;
use crate::migrate::source::SourceScan;
use crate::migrate::span::{Span, scan_order};
use anyhow::Result;
use futures::TryStreamExt;
use std::cmp::Ordering;
use std::collections::VecDeque;
use tidemark_client::{ChunkScan, Filter, ScanRequest, Timestamp, TimestampRange};

pub(crate) struct Differ<'a> {
    source: SourceScan<'a>,
    theirs: VecDeque<Cell>,
    table: &'a MappedTable,
    /// `None` at the end.
    target: Option<ChunkScan>,
    ours: VecDeque<Cell>,
    /// The last cell of Tidemark's previous chunk, if its row continues.
    boundary: Option<Cell>,
    comparison: Comparison,
}

pub(crate) fn now_ms() -> i64 {
    Timestamp::now().as_micros() / 1_000
}

impl<'a> Differ<'a> {
    pub(crate) fn new(pair: &'a Pair, span: &Span, window: Window) -> Result<Differ<'a>> {
        // Families are compared one by one, because escaping their names changes their order.
        let (family, range) = (pair.table.family(&span.family)?, span.to_range());
        let (start, end) = (window.since_ms.map(Timestamp::from_millis), None);
        let filter = Filter::new().families([&family.name]);
        let request = ScanRequest::range(range.clone()).filter(filter.timestamps(TimestampRange { start, end }));
        Ok(Differ {
            source: pair.scan_source(span.clone()).since(window.since_ms),
            theirs: VecDeque::new(),
            table: &pair.table,
            target: (!range.is_empty()).then(|| pair.table.table.scan_chunks(request)),
            ours: VecDeque::new(),
            boundary: None,
            comparison: Comparison::new(family, window.until_ms),
        })
    }

    /// The next cell that either side has.
    pub(crate) async fn next(&mut self) -> Result<Option<(Sides, Verdict)>> {
        if self.theirs.is_empty() {
            self.theirs = self.source.next().await?.unwrap_or_default().into();
        }
        while self.ours.is_empty()
            && let Some(target) = &mut self.target
        {
            let Some(chunk) = target.try_next().await? else {
                self.target = None;
                break;
            };
            self.ours = self.table.to_cells(chunk.row)?.into();
            // Of several versions in one millisecond only the newest counts, also if a chunk ends between them.
            let last = self.ours.back().filter(|_| chunk.continues).cloned();
            if let Some(previous) = std::mem::replace(&mut self.boundary, last) {
                self.ours.retain(|cell| scan_order(cell, &previous).is_ne());
            }
        }
        let sides = merge(&mut self.theirs, &mut self.ours);
        Ok(sides.map(|sides| {
            let verdict = self.comparison.judge(&sides, now_ms());
            (sides, verdict)
        }))
    }
}

/// Takes the first cell. An empty side counts as ended.
fn merge(theirs: &mut VecDeque<Cell>, ours: &mut VecDeque<Cell>) -> Option<Sides> {
    let order = match (theirs.front(), ours.front()) {
        (Some(theirs), Some(ours)) => scan_order(theirs, ours),
        (Some(_), None) => Ordering::Less,
        (None, _) => Ordering::Greater,
    };
    Some(match order {
        Ordering::Less => Sides::Source(theirs.pop_front()?),
        Ordering::Greater => Sides::Target(ours.pop_front()?),
        Ordering::Equal => Sides::Both(theirs.pop_front()?, ours.pop_front()?),
    })
}
