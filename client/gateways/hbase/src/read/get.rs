//! Gets, alone or in a batch.
//!
//! Gets that select the same cells share a point read. A scanner takes over whatever a point read cannot answer:
//! hbase:meta, the closest row before a key, a response beyond 16 MiB, or a family that was added a moment ago.

use super::results::{Found, Quota, Results, to_result, with_cells};
use super::scanner::Scanner;
use super::selection::{may_lack_versions, to_filter};
use super::source::Span;
use crate::bulkheads::CallKind;
use crate::call::{Call, Reply};
use crate::catalog::{Catalog, Target};
use crate::cell::Cell;
use crate::exception::{Class, Exception, Result};
use crate::filter::{Matcher, Pushdown, memory_of};
use crate::gateway::Gateway;
use crate::limits::{GET_READS_MAX, GETS_BYTES_MAX, GETS_PER_READ_MAX};
use crate::pb;
use crate::rpc::cell_block::CellBlock;
use futures::{StreamExt, stream};
use std::collections::VecDeque;
use std::slice;
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_base::value::excerpt;
use tidemark_client::{ClientError, Filter, Reason, Row, StaleResponses};
use tokio::sync::Semaphore;

/// Older clients expect the cells of a Get in the message, even if they use cell blocks otherwise.
const FIRST_WITH_CELL_BLOCK: (u32, u32) = (1, 3);

/// The Gets of one region.
struct Batch<'a> {
    catalog: &'a Catalog,
    large_gets: &'a Semaphore,
    target: Target,
    /// [`Target::stale_responses`] before the first read.
    stale_before: StaleResponses,
    has_reloaded: bool,
    /// The answers, in the order of the Gets. The Gets that have no answer at the end are sent back.
    answers: Vec<Option<Result<Found>>>,
    answer_bytes: usize,
}

/// Gets with the same pushdown.
struct Group<'a> {
    pushdown: Pushdown,
    /// `None` if they need a scanner.
    filter: Option<Filter>,
    gets: Vec<(usize, &'a pb::Get, Matcher)>,
}

pub(crate) async fn get(gateway: &Gateway, call: &Call) -> Result<Reply> {
    let request: pb::GetRequest = call.decode()?;
    let target = gateway.catalog.target(&request.region).await?;
    let _place = gateway.bulkheads.enter_for(&target, CallKind::Get).await?;
    let mut answers = get_many(gateway, &target, slice::from_ref(&request.get)).await;
    let (found, mut block) = (answers.pop().unwrap_or_else(|| Err(sent_back()))?, Vec::new());
    let result = Some(if call.caller.version < FIRST_WITH_CELL_BLOCK {
        pb::Result {
            stale: found.is_stale.then_some(true),
            ..with_cells(found.cells, found.exists)
        }
    } else {
        to_result(&call.caller, found, &mut block)
    });
    Ok(Reply::with_cells(&pb::GetResponse { result }, block))
}

/// One result for each Get, in order.
pub(crate) async fn get_many(gateway: &Gateway, target: &Target, gets: &[pb::Get]) -> Vec<Result<Found>> {
    let mut batch = Batch {
        catalog: &gateway.catalog,
        large_gets: &gateway.scanners.large_gets,
        target: target.clone(),
        stale_before: target.stale_responses(),
        has_reloaded: false,
        answers: vec![None; gets.len()],
        answer_bytes: 0,
    };
    let (mut groups, mut filter_bytes) = (Vec::new(), 0);
    for (at, get) in gets.iter().enumerate() {
        match batch.prepare(at, get, &mut groups).await {
            Ok(bytes) => filter_bytes += bytes,
            Err(error) => batch.answers[at] = Some(Err(error)),
        }
        if (at + 1) % GETS_PER_READ_MAX == 0 || at + 1 == gets.len() || filter_bytes > GETS_BYTES_MAX {
            batch.read(std::mem::take(&mut groups)).await;
            filter_bytes = 0;
        }
        if batch.is_full() {
            break;
        }
        // Compiling a filter takes a while.
        tokio::task::consume_budget().await;
    }
    let answers = batch.answers.into_iter();
    answers
        .map(|answer| answer.unwrap_or_else(|| Err(sent_back())))
        .collect()
}

impl Batch<'_> {
    fn is_full(&self) -> bool {
        self.answer_bytes > GETS_BYTES_MAX
    }

    /// Adds a Get to its group, and returns the memory of its filter.
    async fn prepare<'a>(&mut self, at: usize, get: &'a pb::Get, groups: &mut Vec<Group<'a>>) -> Result<usize> {
        if get.row.is_empty() {
            return Err(Exception::invalid("the row key of a Get is empty"));
        }
        let matcher = Matcher::for_get(get)?;
        let (pushdown, bytes) = (matcher.pushdown(), matcher.memory());
        let mut filter = None;
        if let Target::Region(region) = &mut self.target {
            if !region.contains(&get.row) {
                let message = format!("row {} is not in the region that the Get names", excerpt(&get.row));
                return Err(Exception::new(Class::WrongRegion, message));
            }
            if !self.has_reloaded && pushdown.columns.keys().any(|name| region.table.family(name).is_err()) {
                region.table = self.catalog.reload(&region.table.name).await?;
                self.has_reloaded = true;
            }
            if !get.closest_row_before() && get.row.len() <= ROW_BYTES_MAX {
                filter = Some(to_filter(&region.table, &pushdown)?);
            }
        }
        match groups.iter_mut().rfind(|group| group.filter == filter) {
            Some(group) => group.gets.push((at, get, matcher)),
            None => {
                let gets = vec![(at, get, matcher)];
                groups.push(Group { pushdown, filter, gets });
            }
        }
        Ok(bytes)
    }

    async fn read(&mut self, groups: Vec<Group<'_>>) {
        let target = self.target.clone();
        let reads: Vec<_> = groups.into_iter().map(|group| point_read(&target, group)).collect();
        let mut reads = stream::iter(reads).buffer_unordered(GET_READS_MAX);
        while let Some((group, rows)) = reads.next().await {
            for (at, get, matcher) in group.gets {
                if self.is_full() {
                    return;
                }
                let cells = match &rows {
                    Some(Ok(rows)) => self.match_row(get, matcher, &group.pushdown, rows).await,
                    Some(Err(error)) if error.reason() != Reason::ResponseTooLarge => Err(error.clone().into()),
                    Some(Err(_)) => {
                        let _permit = self.large_gets.acquire().await;
                        self.scan_row(get, matcher).await
                    }
                    None => self.scan_row(get, matcher).await,
                };
                self.answers[at] = Some(cells.map(|cells| self.found(get, cells)));
            }
        }
    }

    fn found(&mut self, get: &pb::Get, mut cells: Vec<Cell>) -> Found {
        let exists = get.existence_only().then_some(!cells.is_empty());
        if exists.is_some() {
            cells = Vec::new();
        }
        self.answer_bytes += cells.iter().map(memory_of).sum::<usize>();
        Found {
            cells,
            exists,
            is_stale: self.target.stale_responses() != self.stale_before,
        }
    }

    async fn match_row(
        &self,
        get: &pb::Get,
        mut matcher: Matcher,
        pushdown: &Pushdown,
        rows: &[Row],
    ) -> Result<Vec<Cell>> {
        let (Target::Region(region), Ok(at)) = (&self.target, rows.binary_search_by(|row| row.key.cmp(&get.row)))
        else {
            return Ok(Vec::new());
        };
        let cells = match region.table.to_cells(rows[at].clone()) {
            Ok(cells) if !may_lack_versions(pushdown, rows[at].cells.len(), cells.len()) => cells,
            _ => return self.scan_row(get, matcher).await,
        };
        let mut out = VecDeque::new();
        for cell in cells {
            matcher.push(cell, true, &mut out)?;
            if matcher.end_turn() {
                tokio::task::yield_now().await;
            }
        }
        matcher.end_row(&mut out)?;
        tokio::task::consume_budget().await;
        Ok(out.into())
    }

    async fn scan_row(&self, get: &pb::Get, matcher: Matcher) -> Result<Vec<Cell>> {
        if get.closest_row_before() && get.filter.is_some() {
            return Err(Exception::unsupported("a filter on the closest row before a key"));
        }
        let mut scanner = Scanner::new(&self.target, Span::of_get(get), matcher)?;
        let mut results = Results::new(Quota::ONE_ROW, CellBlock::default());
        // Boxed to keep the future of every other Get small.
        Box::pin(scanner.fill(self.catalog, &mut results)).await?;
        results.cells.into_cells()
    }
}

/// The group's rows that exist, in the order of their keys.
async fn point_read<'a>(
    target: &Target,
    mut group: Group<'a>,
) -> (Group<'a>, Option<std::result::Result<Vec<Row>, ClientError>>) {
    let (Target::Region(region), Some(filter)) = (target, group.filter.take()) else {
        return (group, None);
    };
    let keys: Vec<_> = group.gets.iter().map(|(_, get, _)| get.row.clone()).collect();
    let rows = Box::pin(region.table.table.read_rows(keys, filter)).await;
    (group, Some(rows))
}

fn sent_back() -> Exception {
    Exception::new(
        Class::ResultTooLarge,
        "the results of the batch are too large for one response",
    )
}
