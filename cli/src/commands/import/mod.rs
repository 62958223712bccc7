//! `tidemark import`: loads files through the batching writer, with checkpoints for `--resume`.
//!
//! `source` parses the files, and `checkpoint` persists progress. Results are processed in file order, so a checkpoint
//! always describes a prefix of the file.

mod checkpoint;
mod source;

pub(super) use self::checkpoint::with_suffix;

use self::checkpoint::{ImportCheckpoint, ImportParams, Position};
use self::source::{ParseOptions, Record, Source, TimeUnit};
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::print_record;
use clap::{Args, ValueEnum};
use futures::FutureExt;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::Value;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tidemark_client::{Client, WriteTicket, Writer, WriterOptions};

/// Records between checkpoints.
const CHECKPOINT_INTERVAL_RECORDS: u64 = 50_000;
/// Maximum number of writes whose results have not been checked.
const TICKETS_MAX: usize = 100_000;
/// The default timeout, long enough to ride out a leader election or a region failover.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What to do when a record is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnError {
    /// Stop the import
    Stop,
    /// Report and skip the record, and exit with code 5 at the end. An unavailable region still stops the import
    Skip,
}

/// Import CSV or JSON lines files
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark import readings.csv --table telemetry --family m
  tidemark import *.csv --table telemetry --family m --row 'sensor-{file}'
  tidemark import fleet.csv --table telemetry --family m --row 'device-{id}' --time-column at --time-unit ms
  tidemark import cells.csv --table telemetry --resume",
    after_help = "\
CSV files must have a header. If it is row,family,qualifier,timestamp,value (as written by export), each record is \
one cell, and so is each line of a .jsonl file. In any other CSV file, each record is one row at one timestamp: one \
field holds the time, and the others are columns named FAMILY:NAME, or NAME with --family. Empty fields are skipped.

Imports are idempotent: the same file always writes the same cells."
)]
pub(crate) struct Import {
    /// Files to import
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Table name
    #[arg(long)]
    table: String,
    /// Family for columns whose header does not name one
    #[arg(long)]
    family: Option<String>,
    /// Row key template: {file} is the file name without its extension, and {NAME} is the value of a column [default:
    /// {row} if that column exists, otherwise {file}]
    #[arg(long, alias = "row-template", value_name = "TEMPLATE")]
    row: Option<String>,
    /// Column that holds the timestamp [default: timestamp, time or datetime]
    #[arg(long, value_name = "NAME")]
    time_column: Option<String>,
    /// Unit of integer timestamps; required if they look like seconds or milliseconds [default: us]
    #[arg(long, value_enum)]
    time_unit: Option<TimeUnit>,
    /// Import only these comma-separated columns
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    columns: Vec<String>,
    /// Do not interpret backslash escapes in fields
    #[arg(long)]
    literal: bool,
    /// Resume an interrupted import; records after the checkpoint may have been edited
    #[arg(long)]
    resume: bool,
    /// What to do when a record is rejected
    #[arg(long, value_enum, default_value_t = OnError::Stop)]
    on_error: OnError,
}

/// Counters and the checkpoint position, updated in record order.
#[derive(Debug)]
struct Progress {
    on_error: OnError,
    records: u64,
    cells: u64,
    resumed: u64,
    skipped: u64,
    /// Every record of the current file before this position has been written or skipped.
    completed: Position,
    /// The client's name for the region that the checkpoint refers to.
    region_name: String,
    /// Whether a record was written to another region. The checkpoint must not advance after that.
    failed_over: bool,
}

/// The pending outcome of a record.
enum Outcome {
    /// The record has no cells.
    Empty,
    /// The record could not be read or parsed.
    Rejected(Failure),
    Sent {
        line: u64,
        cells: usize,
        ticket: WriteTicket,
    },
}

/// A running import.
struct Run<'a> {
    import: &'a Import,
    writer: Writer,
    /// Records whose outcome has not been processed, each with its end position.
    waiting: VecDeque<(Position, Outcome)>,
    progress: Progress,
    bar: ProgressBar,
    /// Whether the warning about a failed checkpoint has been printed.
    warned: bool,
}

pub(crate) async fn run(import: Import, context: &Context) -> Result<()> {
    let started = Instant::now();
    let options = ParseOptions {
        family: import.family.clone(),
        time_column: import.time_column.clone(),
        time_unit: import.time_unit,
        row: import.row.clone(),
        columns: import.columns.clone(),
        literal: import.literal,
    };
    // Validate all headers first, so that a wrong flag does not surface an hour into the import.
    for file in &import.files {
        Source::open(file, &options)?;
    }
    let client = context.client_with_timeout(context.timeout_or(TIMEOUT)).await?;
    let region_name = client.active_region();
    let mut checkpoints = checkpoints(&import, &options, &client).await?;
    let mut run = Run {
        import: &import,
        writer: client.table(&import.table).writer(WriterOptions::default()),
        waiting: VecDeque::new(),
        progress: Progress::new(import.on_error, region_name),
        bar: bar(&import.files)?,
        warned: false,
    };
    let mut result = Ok(());
    for (file, (checkpoint, before)) in import.files.iter().zip(&mut checkpoints) {
        result = run.file(file, &options, checkpoint, *before).await;
        if result.is_err() {
            break;
        }
    }
    run.bar.finish_and_clear();
    let Progress {
        records,
        cells,
        resumed,
        skipped,
        ..
    } = run.progress;
    let seconds = started.elapsed().as_secs_f64();
    if let Err(failure) = result {
        let next = match failure.is_rejection() {
            true => "fix the record and rerun with --resume, or skip invalid records with --on-error skip",
            false => "rerun with --resume",
        };
        let failure = failure.hint(next);
        eprintln!("imported {records} records before the error; --resume continues after them");
        return Err(if records > 0 { failure.partial() } else { failure });
    }
    for (checkpoint, _) in &checkpoints {
        checkpoint.clear()?;
    }
    let fields = [
        ("files", import.files.len().into()),
        ("records", records.into()),
        ("cells", cells.into()),
        ("resumed_after", resumed.into()),
        ("skipped", skipped.into()),
        ("seconds", ((seconds * 1_000.0).round() / 1_000.0).into()),
        (
            "cells_per_second",
            ((cells as f64 / seconds.max(0.001)).round() as u64).into(),
        ),
    ];
    print_record(context.format, &fields)?;
    match skipped {
        0 => Ok(()),
        _ => Err(Failure::new(
            ExitStatus::Partial,
            format!("{skipped} records were skipped"),
        )),
    }
}

/// The checkpoint and start position of each file. Without `--resume`, old checkpoints are removed up front, including
/// those of files that the import may never reach.
async fn checkpoints(
    import: &Import,
    options: &ParseOptions,
    client: &Client,
) -> Result<Vec<(ImportCheckpoint, Position)>> {
    let admin = client.admin();
    let table = admin.get_table(&import.table).await?;
    let region = admin.cluster_status(false).await?;
    let flags = match serde_json::to_value(options) {
        Ok(Value::Object(mut flags)) => {
            // Store the default unit explicitly, so that `--resume --time-unit us` matches an import without it.
            let unit = flags.entry("time-unit").or_insert(Value::Null);
            if unit.is_null() {
                *unit = "us".into();
            }
            flags
        }
        other => {
            return Err(Failure::new(
                ExitStatus::Rejected,
                format!("cannot serialize the flags for the checkpoint: {other:?}"),
            ));
        }
    };
    let each = import.files.iter().map(|file| {
        let mut params: ImportParams = flags.clone();
        let name = file.file_name().map(|name| name.to_string_lossy());
        params.insert("file".into(), name.into());
        params.insert("table".into(), table.name.as_str().into());
        params.insert("table ID".into(), table.id.into());
        params.insert("region".into(), region.region.as_str().into());
        params.insert("region ID".into(), region.region_id.into());
        match import.resume {
            true => ImportCheckpoint::resume(file, params),
            false => Ok((ImportCheckpoint::begin(file, params)?, Position::default())),
        }
    });
    each.collect()
}

fn bar(files: &[PathBuf]) -> Result<ProgressBar> {
    let mut bytes = 0;
    for file in files {
        bytes += std::fs::metadata(file)?.len();
    }
    // indicatif hides the bar if stderr is not a terminal.
    let bar = ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr());
    let template = "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}";
    let style =
        ProgressStyle::with_template(template).map_err(|e| Failure::new(ExitStatus::Rejected, e.to_string()))?;
    bar.set_style(style);
    Ok(bar)
}

impl Progress {
    fn new(on_error: OnError, region_name: String) -> Progress {
        Progress {
            on_error,
            records: 0,
            cells: 0,
            resumed: 0,
            skipped: 0,
            completed: Position::default(),
            region_name,
            failed_over: false,
        }
    }

    /// Whether to skip the failed record and continue. Only invalid records are skipped: an unavailable region or an
    /// unknown outcome is not the record's fault.
    fn should_skip(&self, failure: &Failure) -> bool {
        self.on_error == OnError::Skip && failure.is_rejection()
    }

    /// Counts a record that ends at `end` as written.
    fn written(&mut self, end: Position, cells: usize, region: &str) {
        self.failed_over |= region != self.region_name;
        self.records += 1;
        self.cells += cells as u64;
        self.settle(end, 0);
    }

    /// Counts a record that ends at `end` and has no cells.
    fn empty(&mut self, end: Position) {
        self.records += 1;
        self.settle(end, 0);
    }

    fn settle(&mut self, end: Position, newly_skipped: u64) {
        self.completed = Position {
            skipped: self.completed.skipped + newly_skipped,
            ..end
        };
    }

    /// Handles a failed record. Returns the warning to print if it is skipped, or else the error that stops the import.
    fn failed(&mut self, end: Position, failure: Failure) -> Result<String> {
        if !self.should_skip(&failure) {
            return Err(failure);
        }
        self.skipped += 1;
        self.settle(end, 1);
        Ok(format!("skipped: {failure}"))
    }
}

impl Run<'_> {
    async fn file(
        &mut self,
        file: &Path,
        options: &ParseOptions,
        checkpoint: &mut ImportCheckpoint,
        before: Position,
    ) -> Result<()> {
        self.progress.resumed += before.records;
        self.progress.skipped += before.skipped;
        self.progress.completed = before;
        self.bar.set_message(file.display().to_string());
        let start = self.bar.position();
        let result = self.records(file, options, checkpoint, before, start).await;
        // Abandoned writes may still be applied, but the checkpoint does not cover them.
        self.waiting.clear();
        if result.is_err() || self.import.files.len() > 1 {
            // If a later file fails, this one does not need to be imported again.
            self.save_checkpoint(checkpoint);
        }
        self.bar.set_position(start + std::fs::metadata(file)?.len());
        result
    }

    async fn records(
        &mut self,
        file: &Path,
        options: &ParseOptions,
        checkpoint: &mut ImportCheckpoint,
        before: Position,
        start: u64,
    ) -> Result<()> {
        let mut source = Source::open(file, options)?;
        let mut end = Position::default();
        while let Some(record) = source.next() {
            end.records += 1;
            end.bytes = source.position();
            if end.records <= before.records {
                // The last imported record may have gained a line terminator, but nothing else.
                if end.records == before.records && end.bytes > before.bytes + 1 {
                    return Err(checkpoint.record_extended_error());
                }
                continue;
            }
            self.bar.set_position(start + end.bytes);
            let stops = record
                .as_ref()
                .is_err_and(|failure| !self.progress.should_skip(failure));
            let outcome = match record {
                Ok(record) => self.send(record).await?,
                Err(failure) => Outcome::Rejected(failure),
            };
            self.waiting.push_back((end, outcome));
            if stops || (end.records - before.records).is_multiple_of(CHECKPOINT_INTERVAL_RECORDS) {
                self.drain(file).await?;
                self.save_checkpoint(checkpoint);
            } else {
                self.settle(file, TICKETS_MAX).await?;
            }
        }
        self.drain(file).await
    }

    async fn send(&mut self, record: Record) -> Result<Outcome> {
        let cells = record.mutation.len();
        if cells == 0 {
            return Ok(Outcome::Empty);
        }
        Ok(Outcome::Sent {
            line: record.line,
            cells,
            ticket: self.writer.write(record.mutation).await?,
        })
    }

    async fn drain(&mut self, file: &Path) -> Result<()> {
        // The tickets report the same errors, with line numbers.
        let _ = self.writer.flush().await;
        self.settle(file, 0).await
    }

    /// Processes completed results in order, and blocks while more than `waiting_max` are pending.
    async fn settle(&mut self, file: &Path, waiting_max: usize) -> Result<()> {
        loop {
            let many = self.waiting.len() > waiting_max;
            let result = match self.waiting.front_mut() {
                None => return Ok(()),
                Some((_, Outcome::Sent { ticket, .. })) if many => Some(ticket.await),
                Some((_, Outcome::Sent { ticket, .. })) => match ticket.now_or_never() {
                    None => return Ok(()),
                    result => result,
                },
                Some((_, Outcome::Empty | Outcome::Rejected(_))) => None,
            };
            let Some((end, outcome)) = self.waiting.pop_front() else {
                return Ok(());
            };
            let warning = match (outcome, result) {
                (Outcome::Sent { cells, .. }, Some(Ok(written))) => {
                    self.progress.written(end, cells, &written.region);
                    continue;
                }
                (Outcome::Sent { line, .. }, Some(Err(error))) => {
                    let position = format!("{}, line {line}", file.display());
                    self.progress.failed(end, Failure::from(error).context(&position))?
                }
                (Outcome::Rejected(failure), _) => self.progress.failed(end, failure)?,
                (Outcome::Empty | Outcome::Sent { .. }, _) => {
                    self.progress.empty(end);
                    continue;
                }
            };
            self.bar.suspend(|| eprintln!("{warning}"));
        }
    }

    /// Saves a checkpoint. A failure causes one warning and does not stop the import.
    fn save_checkpoint(&mut self, checkpoint: &mut ImportCheckpoint) {
        let completed = self.progress.completed;
        let cause = if self.progress.failed_over {
            "records were written to another region and would be imported again".to_owned()
        } else if completed == Position::default() {
            return;
        } else {
            match checkpoint.save(completed) {
                Ok(()) => return,
                Err(failure) => failure.to_string(),
            }
        };
        if !self.warned {
            self.warned = true;
            self.bar
                .suspend(|| eprintln!("warning: cannot save a checkpoint for --resume: {cause}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(records: u64) -> Position {
        Position {
            records,
            bytes: records * 10,
            skipped: 0,
        }
    }

    #[test]
    fn only_invalid_records_are_skipped() {
        let mut progress = Progress::new(OnError::Skip, "first".into());
        progress.written(position(1), 2, "first");
        progress.empty(position(2));
        assert!(progress.failed(position(3), Failure::usage("not a time")).is_ok());
        assert!(
            progress
                .failed(position(4), Failure::new(ExitStatus::Rejected, "no family"))
                .is_ok()
        );
        let io_error = Failure::from(std::io::Error::other("the disk"));
        let others = [
            Failure::new(ExitStatus::Unavailable, "no leader"),
            Failure::new(ExitStatus::UnknownOutcome, "no response"),
            io_error,
        ];
        for failure in others {
            assert!(progress.failed(position(5), failure).is_err());
        }
        let before = Position {
            skipped: 2,
            ..position(4)
        };
        assert_eq!(
            progress.completed, before,
            "the checkpoint ends before the failed record"
        );
        assert_eq!((progress.records, progress.cells, progress.skipped), (2, 2, 2));
        let mut progress = Progress::new(OnError::Stop, "first".into());
        assert!(progress.failed(position(1), Failure::usage("not a time")).is_err());
        assert_eq!((progress.completed, progress.skipped), (Position::default(), 0));
    }

    #[test]
    fn a_record_in_another_region_is_noticed() {
        let mut progress = Progress::new(OnError::Stop, "first".into());
        progress.written(position(1), 1, "first");
        assert!(!progress.failed_over);
        progress.written(position(2), 1, "second");
        progress.written(position(3), 1, "first");
        assert!(progress.failed_over);
    }
}
