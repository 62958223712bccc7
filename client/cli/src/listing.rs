//! Streams cells to the output of `get`, `scan` and `export`: one record per cell, or for series in a table, one line
//! per row and timestamp.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{CELL_COLUMNS, OutputFormat, Printer, cell_value, push_row};
use crate::syntax::bytes::escape;
use crate::syntax::selection::CellSelection;
use crate::syntax::time::format_time;
use crate::wide::cell_bytes;
use futures::TryStreamExt;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Arc;
use tidemark_client::{Cell, Client, Family, Layout, Row, ScanRequest, Table};

/// A page of a series table ends after this many lines or bytes of cells.
const PAGE_LINES: usize = 1_000;
const PAGE_BYTES: usize = 2 << 20;
/// A page with more columns would be unreadable, and is printed with one line per cell.
const PAGE_COLUMNS_MAX: usize = 32;

/// How far a listing of cells has come.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) rows: u64,
    /// The resume token, if the scan failed after it.
    token: Option<Vec<u8>>,
}

impl Progress {
    /// Tells how to continue, if the scan failed because the servers were unavailable.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let Some(token) = self
            .token
            .as_ref()
            .filter(|_| failure.code() == ExitStatus::Unavailable)
        else {
            return failure;
        };
        let token = hex::encode(token);
        failure.replace_hint(format!(
            "for the remaining cells, repeat the command with --resume {token}"
        ))
    }
}

/// Makes `request` continue from the value of `--resume`.
pub(crate) fn resumed(request: ScanRequest, token: Option<&str>) -> Result<ScanRequest> {
    let Some(token) = token else { return Ok(request) };
    let bytes = hex::decode(token)
        .ok()
        .filter(|bytes| !bytes.is_empty())
        .ok_or_else(|| {
            Failure::usage("the value of --resume is not a resume token").hint("copy it from the interrupted command")
        })?;
    Ok(request.resume(bytes))
}

/// Passes the chunks of a scan to `each`.
pub(crate) async fn for_each_chunk(
    table: &Table,
    request: ScanRequest,
    progress: &mut Progress,
    mut each: impl FnMut(&Row) -> Result<()>,
) -> Result<()> {
    let mut chunks = table.scan_chunks(request);
    let (mut key, mut token) = (None, None);
    loop {
        let next = chunks.try_next().await;
        let next = next.inspect_err(|_| progress.token = token.take().map(Vec::from));
        let Some(chunk) = next? else { return Ok(()) };
        each(&chunk.row)?;
        // If the output is slower than the network, the stream never waits, and a signal would go unnoticed.
        tokio::task::coop::consume_budget().await;
        progress.rows += u64::from(key.as_ref() != Some(&chunk.row.key));
        (key, token) = (Some(chunk.row.key), chunk.resume_token);
    }
}

/// True if the output is a table and a selected family has the series layout.
pub(crate) async fn shows_series(
    context: &Context,
    client: &Client,
    table: &str,
    cells: &CellSelection,
) -> Result<bool> {
    if context.format != OutputFormat::Table {
        return Ok(false);
    }
    let families = client.admin().get_table(table).await?.families;
    let mut selected = families.iter().filter(|family| cells.selects_family(&family.name));
    Ok(selected.any(|family| matches!(family.layout, Some(Layout::Series { .. }))))
}

/// The columns of wide output, in the order of a row's cells.
#[derive(Default)]
pub(crate) struct WideColumns(BTreeSet<(Arc<str>, Vec<u8>)>);

impl WideColumns {
    pub(crate) fn add(&mut self, cells: &[Cell]) {
        for column in cells.chunk_by(|a, b| a.family == b.family && a.qualifier == b.qualifier) {
            self.0.insert((column[0].family.clone(), column[0].qualifier.to_vec()));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The families and qualifiers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.0.iter().map(|(family, qualifier)| (&family[..], &qualifier[..]))
    }

    pub(crate) fn header(&self) -> Vec<String> {
        let columns = self
            .0
            .iter()
            .map(|(family, qualifier)| format!("{family}:{}", escape(qualifier)));
        ["row".to_owned(), "timestamp".to_owned()]
            .into_iter()
            .chain(columns)
            .collect()
    }

    /// The record for the cells of one row and timestamp, which are in column order, and the number of cells that have
    /// no column in it.
    pub(crate) fn record(&self, key: &[u8], cells: &[Cell], families: &[Family]) -> (Vec<Value>, usize) {
        let time = cells.first().map(|cell| format_time(cell.timestamp.as_micros()));
        let mut record = vec![escape(key).into(), time.into()];
        let (mut rest, mut found) = (cells.iter().peekable(), 0);
        for (family, qualifier) in &self.0 {
            let order = |cell: &Cell| (&cell.family, &cell.qualifier[..]).cmp(&(family, &qualifier[..]));
            while rest.next_if(|cell| order(cell).is_lt()).is_some() {}
            let cell = rest.next_if(|cell| order(cell).is_eq());
            found += usize::from(cell.is_some());
            record.push(cell.map_or(Value::Null, |cell| cell_value(cell, families)));
        }
        (record, cells.len() - found)
    }
}

/// Prints a table with one line per row and timestamp. Each page has the columns that occur in it.
pub(crate) struct SeriesTable<W> {
    out: W,
    lines: Vec<Row>,
    bytes: usize,
}

impl<W: Write> SeriesTable<W> {
    pub(crate) fn new(out: W) -> SeriesTable<W> {
        let lines = Vec::new();
        SeriesTable { out, lines, bytes: 0 }
    }

    /// Adds the cells of one row and timestamp.
    pub(crate) fn push(&mut self, key: &[u8], cells: &[Cell]) -> Result<()> {
        if self.lines.len() >= PAGE_LINES || self.bytes >= PAGE_BYTES {
            self.print_page()?;
        }
        self.bytes += cells.iter().map(cell_bytes).sum::<usize>();
        self.lines.push(Row::new(key.to_vec(), cells.to_vec()));
        Ok(())
    }

    /// Prints the last page, which is only a header if there were no cells.
    pub(crate) fn finish(mut self) -> Result<()> {
        self.print_page()
    }

    fn print_page(&mut self) -> Result<()> {
        let lines = std::mem::take(&mut self.lines);
        self.bytes = 0;
        let mut columns = WideColumns::default();
        lines.iter().for_each(|line| columns.add(&line.cells));
        let is_wide = columns.len() <= PAGE_COLUMNS_MAX;
        let header = if is_wide {
            columns.header()
        } else {
            CELL_COLUMNS.map(str::to_owned).to_vec()
        };
        let mut printer = Printer::new(OutputFormat::Table, header, &mut self.out)?;
        for line in &lines {
            if is_wide {
                printer.push(columns.record(&line.key, &line.cells, &[]).0)?
            } else {
                push_row(&mut printer, line)?
            }
        }
        printer.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::Timestamp;

    fn cell(family: &str, qualifier: &'static str, value: &'static str) -> Cell {
        Cell::new(
            family,
            qualifier,
            Timestamp::from_micros(1_000_000),
            tidemark_client::Value::Bytes(value.into()),
        )
    }

    #[test]
    fn a_record_has_gaps_and_counts_unknown_columns() {
        let mut columns = WideColumns::default();
        columns.add(&[cell("a-b", "x", ""), cell("a", "x", ""), cell("a", "z", "")]);
        assert_eq!(columns.header(), ["row", "timestamp", "a:x", "a:z", "a-b:x"]);
        let line = [cell("a", "x", "1"), cell("a", "y", "2"), cell("a-b", "x", "3")];
        let expected = vec![
            "r".into(),
            "1970-01-01T00:00:01Z".into(),
            "1".into(),
            Value::Null,
            "3".into(),
        ];
        assert_eq!(columns.record(b"r", &line, &[]), (expected, 1));
    }

    #[test]
    fn a_resume_token_must_be_hexadecimal() {
        for (token, is_valid) in [("00ff", true), ("", false), ("0", false), ("zz", false), ("aé0", false)] {
            assert_eq!(resumed(ScanRequest::all(), Some(token)).is_ok(), is_valid, "{token}");
        }
    }
}
