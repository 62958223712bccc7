//! Finds the readings that the table had when its archive began, and that expired before the backfill read them
//! (INV-190). An expired reading leaves no trace, so the archiver notes at its first start how old each family is.

use crate::coverage::first_row;
use crate::delta::Progress;
use crate::error::Result;
use crate::limits::{OLDEST_PROBES, OLDEST_TIMEOUT};
use std::collections::BTreeMap;
use std::ops::Range;
use tidemark_client::{Client, Family, Filter, RowRange, Table, TableInfo, Timestamp, TimestampRange};

/// See [`Progress::oldest_micros`].
pub async fn oldest_micros(client: &Client, table: &TableInfo, rows: &RowRange) -> BTreeMap<String, i64> {
    let reader = client.table(&table.name);
    let mut oldest = BTreeMap::new();
    for family in &table.families {
        let now = Timestamp::now().as_micros();
        let Some(expired) = expired_until(family, table, now) else {
            continue;
        };
        let mut span = expired..now;
        // A search that ends early leaves a lower bound, with which the backfill may report too much.
        let search = tokio::time::timeout(OLDEST_TIMEOUT, narrow(&reader, rows, &family.name, &mut span)).await;
        if !matches!(search, Ok(Ok(false))) {
            oldest.insert(family.name.clone(), span.start);
        }
    }
    oldest
}

/// Narrows `span` down to the family's oldest timestamp. Returns false if the family has no cell before its end.
async fn narrow(table: &Table, rows: &RowRange, family: &str, span: &mut Range<i64>) -> Result<bool> {
    if !has_cell_before(table, rows, family, span.end).await? {
        return Ok(false);
    }
    for _ in 0..OLDEST_PROBES {
        let middle = span.start.midpoint(span.end);
        if has_cell_before(table, rows, family, middle).await? {
            span.end = middle;
        } else {
            span.start = middle;
        }
    }
    Ok(true)
}

async fn has_cell_before(table: &Table, rows: &RowRange, family: &str, micros: i64) -> Result<bool> {
    let before = TimestampRange::from_micros(..micros);
    let filter = Filter::new().families([family]).timestamps(before);
    Ok(first_row(table, rows.clone(), filter).await?.is_some())
}

/// The timestamps of `step` that had readings when the archiver began, and had expired when the step ended.
pub fn expired_before_archived(
    step: &Range<i64>,
    table: &TableInfo,
    archiver: &Progress,
    step_progress: &Progress,
) -> Option<Range<i64>> {
    let mut spans = Vec::new();
    for family in &table.families {
        let oldest = match &archiver.oldest_micros {
            Some(oldest) => oldest.get(&family.name).copied(),
            None => expired_until(family, table, archiver.started_micros),
        };
        if let Some(oldest) = oldest
            && let Some(expired) = expired_until(family, table, step_progress.committed_micros)
        {
            spans.push(oldest.max(step.start)..expired.min(step.end).min(archiver.started_micros));
        }
    }
    spans.into_iter().filter(|span| !span.is_empty()).reduce(hull)
}

pub fn hull(one: Range<i64>, other: Range<i64>) -> Range<i64> {
    one.start.min(other.start)..one.end.max(other.end)
}

/// The timestamp before which the family's cells had expired at `micros`. `None` if they do not expire, or are the
/// probes of a drill.
fn expired_until(family: &Family, table: &TableInfo, micros: i64) -> Option<i64> {
    if family.name.starts_with('_') {
        return None;
    }
    let by_ttl = family
        .ttl
        .map(|ttl| (Timestamp::from_micros(micros) - ttl).as_micros().max(0));
    let change = table.ttl_changes.iter().find(|change| change.family == family.name);
    let by_former_ttl = change
        .filter(|change| change.expired_until.as_micros() > 0)
        .map(|change| {
            let before_change = (change.changed_at.as_micros() - micros).max(0);
            change.expired_until.as_micros() - before_change
        });
    by_ttl.max(by_former_ttl)
}
