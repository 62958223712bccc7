//! `tidemark undo`: takes back the deletes of an interval, or all its writes.

use crate::commands::rollup::{RollupBefore, refresh_after_undo, rollups_of};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::print_record;
use crate::syntax::command_line::connection_options;
use crate::syntax::selection::{CellSelection, NamedRows, Selection};
use crate::syntax::time::{format_time, time_arg};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::time::{Duration, Instant};
use tidemark_base::shell::option;
use tidemark_client::{Family, RowRange, Table, Timestamp, UndoPage};

/// How many tablets are restored at a time.
const CONCURRENCY: usize = 4;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long the command looks for later changes, for a hint.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Take back the deletes of an interval, or all its writes, in all regions
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark undo telemetry --from -15m --dry-run
  tidemark undo telemetry --from -15m --row device-17
  tidemark undo telemetry --from 2026-03-01T14:05:00Z --to 2026-03-01T14:06:00Z --prefix device-
  tidemark undo telemetry --writes --from -2h --to -90m --column m:pressure",
    after_help = "\
The table must have kept history since before --from: see tidemark table alter --history. The times are those at \
which the changes were made, not the timestamps of the cells. A cell stays as it is if it has been written again, \
has expired, or was also deleted outside the interval. The command is safe to repeat."
)]
pub(crate) struct Undo {
    /// Table name
    table: String,
    /// Undo the changes at or after this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    from: Timestamp,
    /// Undo the changes before this time [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    to: Option<Timestamp>,
    #[command(flatten)]
    named: NamedRows,
    /// Only in rows whose key starts with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Start key (inclusive)
    #[arg(long)]
    start: Option<String>,
    /// End key (exclusive)
    #[arg(long)]
    end: Option<String>,
    /// Only this family or column; repeatable
    #[arg(long = "column", visible_alias = "family", value_name = "FAMILY[:QUALIFIER]")]
    columns: Vec<String>,
    /// Only cells with a timestamp at or after this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    since: Option<Timestamp>,
    /// Only cells with a timestamp before this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    until: Option<Timestamp>,
    /// Undo the puts too: delete the cells that they added, and restore those that they replaced
    #[arg(long)]
    writes: bool,
    /// Count the cells, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Proceed although another region's writes may be missing; its corrections of the restored cells are then lost
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation of --writes
    #[arg(long)]
    yes: bool,
}

#[derive(Default)]
struct Totals {
    rows: u64,
    cells: u64,
    peer_pending: Option<String>,
    /// The span of the changed cells' timestamps.
    timestamps: Option<Range<Timestamp>>,
}

impl Totals {
    fn add(&mut self, page: UndoPage) {
        self.rows += page.rows.len() as u64;
        self.cells += page.cells;
        self.peer_pending = self.peer_pending.take().or(page.peer_pending);
        if let Some(added) = page.timestamps {
            let span = self.timestamps.get_or_insert(added.clone());
            *span = span.start.min(added.start)..span.end.max(added.end);
        }
    }

    async fn refresh(&self, rollups: &[RollupBefore]) -> Result<()> {
        match self.timestamps.clone() {
            Some(times) => refresh_after_undo(rollups, times).await,
            None => Ok(()),
        }
    }
}

pub(crate) async fn run(undo: Undo, context: &Context) -> Result<()> {
    let committed = undo.from..undo.to.unwrap_or_else(Timestamp::now);
    if committed.is_empty() {
        return Err(Failure::usage("the interval is empty: --to must be after --from"));
    }
    let exact = |time: Timestamp| format_time(time.as_micros());
    let selection = Selection {
        named: undo.named.clone(),
        prefix: undo.prefix.clone(),
        start: undo.start.clone(),
        end: undo.end.clone(),
        cells: CellSelection {
            columns: undo.columns.clone(),
            since: undo.since.map(exact),
            until: undo.until.map(exact),
            ..CellSelection::default()
        },
        ..Selection::default()
    };
    let request = tidemark_client::Undo::new(committed.clone())
        .filter(&selection.cells.filter()?)
        .writes(undo.writes)
        .dry_run(undo.dry_run)
        .force(undo.force);
    let ranges = selection.ranges()?;
    let client = context.client().await?;
    let (table, info) = (client.table(&undo.table), client.admin().get_table(&undo.table).await?);
    let mut rollups = Vec::new();
    if undo.writes && !undo.dry_run {
        rollups = rollups_of(&client, &info.name).await?;
        confirm_writes(&undo, &committed, &rollups)?;
    }
    let parts = ranges.iter().flat_map(|rows| by_tablet(rows, &info.split_at));
    let parts = parts.map(|rows| {
        let mut last_row = None;
        table.undo(request.clone().rows(&rows)).map_ok(move |mut page| {
            page.rows
                .retain(|row| last_row.replace(row.clone()).as_ref() != Some(row));
            page
        })
    });
    let mut pages = stream::iter(parts).flatten_unordered(CONCURRENCY);
    let (mut totals, mut shown) = (Totals::default(), Instant::now());
    let verb = if undo.dry_run { "found" } else { "changed" };
    while let Some(page) = pages.next().await {
        if page.is_err() && totals.cells > 0 && !undo.dry_run {
            eprintln!(
                "changed {} cells so far; to continue: {}{}",
                totals.cells,
                command(&undo.table, &selection, &committed),
                if undo.writes { " --writes" } else { "" }
            );
        }
        match page {
            Ok(page) => totals.add(page),
            Err(error) => {
                // A repeated undo no longer finds these cells.
                totals
                    .refresh(&rollups)
                    .await
                    .unwrap_or_else(|failure| eprintln!("warning: {failure}"));
                return Err(error.into());
            }
        }
        if shown.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("{verb} {} cells in {} rows", totals.cells, totals.rows);
            shown = Instant::now();
        }
    }
    if undo.to.is_some() && !undo.dry_run {
        report_later_changes(&table, &undo, selection, &committed).await;
    }
    let can_lose_cells = |family: &Family| family.ttl.is_some() || family.max_versions.is_some();
    // An archiver recognizes an undo by the cells that are back.
    if totals.cells == 0 && info.changes_window.is_some() && !undo.dry_run && info.families.iter().any(can_lose_cells) {
        eprintln!(
            "note: if the deleted cells have all expired, an archive of the table still hides them; see \
             docs/guides/archive.md#after-an-undo"
        );
    }
    let refreshed = totals.refresh(&rollups).await;
    report(&undo, &committed, totals, context).and(refreshed)
}

fn confirm_writes(undo: &Undo, committed: &Range<Timestamp>, rollups: &[RollupBefore]) -> Result<()> {
    let from = format_time(committed.start.as_micros());
    let to = format_time(committed.end.as_micros());
    let mut consequences = vec![format!(
        "every write to the selected cells from {from} to {to} is taken back, good readings too"
    )];
    for rollup in rollups {
        let name = rollup.table.name();
        consequences.push(format!(
            "rollup {name} is refreshed from the first to the last timestamp of those cells; in that span, a device \
             that has moved then counts for its present group"
        ));
    }
    consequences.push("to count the cells first, add --dry-run".to_owned());
    confirm(&format!("undoing writes in {}", undo.table), &consequences, undo.yes)
}

fn report(undo: &Undo, committed: &Range<Timestamp>, totals: Totals, context: &Context) -> Result<()> {
    if totals.cells == 0 && !undo.writes {
        eprintln!(
            "no cell is hidden by these deletes alone; if the rows were deleted twice, the interval must cover both"
        );
        eprintln!("to take back puts too, add --writes");
    } else if totals.cells == 0 {
        eprintln!("nothing to take back; a cell stays if it was written after --to, also by an earlier undo");
    }
    let fields = [
        ("table", undo.table.as_str().into()),
        ("from", format_time(committed.start.as_micros()).into()),
        ("to", format_time(committed.end.as_micros()).into()),
        ("rows", totals.rows.into()),
        ("cells", totals.cells.into()),
        ("dry_run", undo.dry_run.into()),
    ];
    let printed = print_record(context.format, &fields);
    totals.peer_pending.map_or(printed, |cause| {
        let message = format!("the cells are restored here and still being replicated: {cause}");
        Err(Failure::new(ExitStatus::Partial, message).hint(format!("tidemark replication wait {}", undo.table)))
    })
}

/// A delete that was run twice has printed two commands, of which neither brings anything back. Likewise, what an undo
/// of too short an interval has written is a later write for the next undo.
async fn report_later_changes(table: &Table, undo: &Undo, mut selection: Selection, committed: &Range<Timestamp>) {
    if undo.writes {
        // This spares the readings that have been taken since.
        let until = undo.until.map_or(committed.end, |until| until.min(committed.end));
        selection.cells.until = Some(format_time(until.as_micros()));
    }
    let (Ok(ranges), Ok(filter)) = (selection.ranges(), selection.cells.filter()) else {
        return;
    };
    let since = committed.start..Timestamp::now();
    let request = tidemark_client::Undo::new(since.clone()).filter(&filter);
    let request = request.writes(undo.writes).dry_run(true).force(true);
    let pages = stream::iter(&ranges).flat_map(|rows| table.undo(request.clone().rows(rows)));
    let search = pages.try_any(async |page| page.cells > 0);
    let verb = match tokio::time::timeout(SEARCH_TIMEOUT, search).await {
        Ok(Ok(false)) => return,
        Ok(Ok(true)) => "still",
        _ => "may still",
    };
    let command = command(table.name(), &selection, &since);
    if undo.writes {
        eprintln!("later writes, such as an earlier undo or late readings, {verb} change cells from before --to");
        eprintln!("to take those back too: {command} --writes");
    } else {
        eprintln!("later deletes {verb} hide cells of these rows; to undo them too: {command}");
    }
}

fn by_tablet(rows: &RowRange, split_at: &[Vec<u8>]) -> impl Iterator<Item = RowRange> {
    let starts = std::iter::once(Vec::new()).chain(split_at.iter().cloned());
    let ends = split_at.iter().map(|key| Some(key.clone().into())).chain([None]);
    let tablets = starts.zip(ends).map(|(start, end)| RowRange {
        start: start.into(),
        end,
    });
    tablets
        .map(|tablet| tablet.intersect(rows))
        .filter(|part| !part.is_empty())
}

/// The command that undoes the deletes of an interval in the selected rows, with this process's connection.
pub(super) fn command(table: &str, rows: &Selection, committed: &Range<Timestamp>) -> String {
    let [from, to] = [committed.start, committed.end].map(|time| format_time(time.as_micros()));
    let mut words = vec![format!("tidemark undo {table} --from {from} --to {to}")];
    words.extend(rows.named.keys.iter().map(|key| option("--row", key)));
    for (flag, value) in [
        ("--prefix", &rows.prefix),
        ("--start", &rows.start),
        ("--end", &rows.end),
        ("--since", &rows.cells.since),
        ("--until", &rows.cells.until),
    ] {
        words.extend(value.as_ref().map(|value| option(flag, value)));
    }
    words.extend(rows.cells.columns.iter().map(|column| option("--column", column)));
    words.extend(connection_options());
    words.join(" ")
}
