//! Writes records through the batching writer, and accounts for every reading.
//!
//! `encode` builds the mutations, `progress` counts their outcomes, and `collisions` finds readings that replaced each
//! other. Outcomes are processed in file order, so a checkpoint always describes a prefix of the file.

mod collisions;
mod encode;
mod progress;
#[cfg(test)]
mod tests;

pub(super) use self::progress::Totals;

use self::collisions::{Collision, Collisions, Place};
use self::encode::Encoded;
use self::progress::{Loss, Outcome, Progress};
use super::checkpoint::{ImportCheckpoint, Position};
use super::input::Input;
use super::source::Source;
use super::{Import, OnDuplicate};
use crate::failure::{Failure, Result};
use futures::FutureExt;
use indicatif::ProgressBar;
use std::collections::{HashSet, VecDeque};
use std::time::Duration;
use tidemark_client::{Client, ClientError, ErrorKind, Reason, WriteTicket, Writer, WriterOptions, Written};
use tidemark_mapping::record::Record;
use tidemark_mapping::schema::Schema;

/// Records between checkpoints.
const CHECKPOINT_INTERVAL_RECORDS: u64 = 50_000;
/// How long a partial batch waits. Latency does not matter here, and full batches cost the servers less.
const LINGER: Duration = Duration::from_millis(100);
/// Records between looks at the results of earlier writes.
const POLL_INTERVAL_RECORDS: u64 = 1_000;

/// A record whose writes may be in flight.
struct Pending {
    line: u64,
    /// The number of its entries at the front of `Loader::tickets`.
    writes: usize,
    outcome: Outcome,
}

/// A running import.
pub(super) struct Loader {
    writer: Writer,
    schema: Schema,
    bar: ProgressBar,
    progress: Progress,
    /// `None` with `--on-duplicate last`.
    collisions: Option<Collisions>,
    encoded: Encoded,
    /// The records whose outcomes have not been counted yet. There are at most [`CHECKPOINT_INTERVAL_RECORDS`] of them.
    pending: VecDeque<Pending>,
    /// The writes of `pending`, each with its number of cells.
    tickets: VecDeque<(WriteTicket, u64)>,
    /// The client's name for the region that the checkpoints refer to.
    region: String,
    /// Whether a record was written to another region. Checkpoints must not advance after that.
    failed_over: bool,
    /// The notes and warnings that are printed only once.
    printed: HashSet<String>,
}

impl Loader {
    pub(super) fn new(import: &Import, client: &Client, schema: Schema, bar: ProgressBar, is_verbose: bool) -> Loader {
        Loader {
            writer: client.table(import.table()).writer(
                WriterOptions::default()
                    .linger(LINGER)
                    .wait_for_peer(import.peer_wait.wait_for_peer),
            ),
            schema,
            bar,
            progress: Progress::new(import.on_error, is_verbose),
            collisions: (import.on_duplicate == OnDuplicate::Report).then(Collisions::new),
            encoded: Encoded::default(),
            pending: VecDeque::new(),
            tickets: VecDeque::new(),
            region: client.active_region(),
            failed_over: false,
            printed: HashSet::new(),
        }
    }

    /// Imports the file with index `file`, starting after the records that `checkpoint` covers.
    pub(super) async fn load(&mut self, file: usize, source: &mut Source, checkpoint: &ImportCheckpoint) -> Result<()> {
        self.bar.set_message(source.name().to_owned());
        self.replay(file, source, checkpoint)?;
        let result = self.write_records(file, source, checkpoint).await;
        self.progress.totals.routine += source.routine_messages();
        self.progress.totals.withheld += source.withheld_values();
        self.drain(source).await;
        self.print_notes(source);
        self.save(checkpoint);
        if let Err(failure) = result {
            self.progress.stop_with(failure);
        }
        self.progress.stop.take().map_or(Ok(()), Err)
    }

    /// Lets the writer bring the last records to a peer, in case their region has just failed.
    pub(super) async fn close(&self) -> Result<()> {
        self.writer.clone().close().await.map_err(not_resent)
    }

    /// Reads the records that an earlier run completed, to verify them and to know their cells and times.
    fn replay(&mut self, file: usize, source: &mut Source, checkpoint: &ImportCheckpoint) -> Result<()> {
        let start = checkpoint.start();
        let (mut record, mut digest) = (Record::default(), 0);
        for _ in 0..start.records {
            let outcome = self.read(file, source, &mut record, digest)?;
            digest = outcome.ok_or_else(|| checkpoint.changed())?.digest;
        }
        if digest != start.digest {
            return Err(checkpoint.changed());
        }
        self.progress.totals.resumed += start.records;
        self.progress.totals.skipped += start.skipped;
        self.progress.completed = start;
        Ok(())
    }

    async fn write_records(&mut self, file: usize, source: &mut Source, checkpoint: &ImportCheckpoint) -> Result<()> {
        let (mut record, mut digest) = (Record::default(), checkpoint.start().digest);
        let mut count = 0u64;
        while self.progress.stop.is_none()
            && let Some(outcome) = self.read(file, source, &mut record, digest)?
        {
            digest = outcome.digest;
            let stops = outcome.losses.iter().any(|loss| !self.progress.skips(loss));
            let writes = self.encoded.mutations.len();
            for mutation in self.encoded.mutations.drain(..) {
                let cells = mutation.len() as u64;
                self.tickets.push_back((self.writer.write(mutation).await?, cells));
            }
            let line = record.line;
            self.pending.push_back(Pending { line, writes, outcome });
            count += 1;
            if stops {
                break;
            } else if count.is_multiple_of(CHECKPOINT_INTERVAL_RECORDS) {
                self.drain(source).await;
                self.print_notes(source);
                self.save(checkpoint);
            } else if count.is_multiple_of(POLL_INTERVAL_RECORDS) || source.is_live() {
                self.settle(source, false).await;
            }
        }
        Ok(())
    }

    /// Reads the next record into `self.encoded`. `digest` is that of the record before it.
    fn read(&mut self, file: usize, source: &mut Source, record: &mut Record, digest: u64) -> Result<Option<Outcome>> {
        let mut outcome = Outcome::default();
        self.encoded.mutations.clear();
        match source.next(record) {
            Ok(false) => return Ok(None),
            Ok(true) => self.encoded.encode(record, source, &self.schema, &mut outcome),
            Err(failure) if failure.is_rejection() => outcome.losses.push(Loss {
                noun: "record",
                count: 1,
                cause: "that could not be read".to_owned(),
                failure,
            }),
            Err(failure) => return Err(failure),
        }
        outcome.digest = digest;
        let line = record.line;
        for fingerprint in self.encoded.fingerprints.drain(..) {
            outcome.digest = fingerprint.chain(outcome.digest);
            if let Some(collisions) = &mut self.collisions {
                collisions
                    .add(fingerprint, Place { file, line }, record.time)
                    .map_err(spill_failure)?;
            }
        }
        Ok(Some(outcome))
    }

    /// Waits for all writes, and counts their outcomes.
    async fn drain(&mut self, source: &Source) {
        // After an outage, waiting for the remaining writes would only repeat the timeout. They may still be applied,
        // but the checkpoint does not cover them.
        if self.progress.stop.as_ref().is_none_or(Failure::is_rejection) {
            let flushed = self.writer.flush().await;
            self.settle(source, true).await;
            // The tickets have reported all errors, with line numbers, except for rows that were lost after them.
            if let Err(error) = flushed
                && error.kind() != ErrorKind::InvalidArgument
            {
                self.progress.stop_with(not_resent(error));
            }
        }
    }

    /// Counts the outcomes of pending records in order: all of them, or only those that are already known.
    async fn settle(&mut self, source: &Source, waits: bool) {
        while let Some(mut pending) = self.pending.pop_front() {
            while pending.writes > 0
                && let Some((ticket, cells)) = self.tickets.front_mut()
            {
                let result: std::result::Result<Written, ClientError> = match (&mut *ticket).now_or_never() {
                    Some(result) => result,
                    None if waits => ticket.await,
                    None => return self.pending.push_front(pending),
                };
                match result {
                    Ok(written) => {
                        self.failed_over |= written.region != self.region;
                        pending.outcome.written += *cells;
                    }
                    Err(error) => pending.outcome.losses.push(Loss {
                        noun: "cell",
                        count: *cells,
                        cause: cause(&error),
                        failure: source.locate(error, pending.line),
                    }),
                }
                pending.writes -= 1;
                self.tickets.pop_front();
            }
            for warning in self.progress.settle(pending.outcome) {
                self.bar.suspend(|| eprintln!("{warning}"));
            }
        }
    }

    /// Saves a checkpoint. A failure causes a warning and does not stop the import.
    fn save(&mut self, checkpoint: &ImportCheckpoint) {
        let completed = self.progress.completed;
        let cause = if self.failed_over {
            "records were written to another region and would be imported again".to_owned()
        } else if completed == Position::default() {
            return;
        } else {
            match checkpoint.save(completed) {
                Ok(()) => return,
                Err(failure) => failure.to_string(),
            }
        };
        self.print_once(format!("warning: cannot save a checkpoint for --resume: {cause}"));
    }

    fn print_notes(&mut self, source: &Source) {
        for note in source.notes() {
            self.print_once(format!("note: {note}"));
        }
    }

    fn print_once(&mut self, text: String) {
        if !self.printed.contains(&text) {
            self.bar.suspend(|| eprintln!("{text}"));
            self.printed.insert(text);
        }
    }

    /// Prints what was not stored, and returns the counters.
    pub(super) fn finish(mut self, inputs: &[Input]) -> Result<Totals> {
        self.bar.finish_and_clear();
        for line in self.progress.losses() {
            eprintln!("{line}");
        }
        if let Some(collisions) = self.collisions {
            let (count, examples) = collisions.finish().map_err(spill_failure)?;
            for collision in &examples {
                eprintln!("replaced: {}", describe(collision, inputs));
            }
            self.progress.totals.replaced = count;
        }
        Ok(self.progress.totals)
    }
}

fn not_resent(error: ClientError) -> Failure {
    Failure::from(error).hint("import the files again, without --resume")
}

fn cause(error: &ClientError) -> String {
    match error.reason() {
        Reason::CellExpired => "older than the TTL (CELL_EXPIRED)".to_owned(),
        Reason::PeerPending => "in a peer region yet, only in this one (PEER_PENDING)".to_owned(),
        reason if error.is_unknown_outcome() => format!("whose outcome is unknown ({reason})"),
        reason => format!("that failed with {reason}"),
    }
}

fn describe(collision: &Collision, inputs: &[Input]) -> String {
    let Collision { lost, by, .. } = collision;
    let name = |place: &Place| inputs.get(place.file).map(Input::name).unwrap_or_default();
    let other = if lost.file == by.file {
        String::new()
    } else {
        format!("{}, ", name(by))
    };
    let difference = if collision.is_sub_microsecond {
        "the same row and column, and a time in the same microsecond"
    } else {
        "another value for the same row, column and time"
    };
    format!(
        "{}, line {}: {other}line {} has {difference}",
        name(lost),
        lost.line,
        by.line
    )
}

fn spill_failure(error: std::io::Error) -> Failure {
    Failure::from(error)
        .context("the temporary file that tracks duplicate cells")
        .hint("set TMPDIR to a directory with 24 bytes of space per reading, or use --on-duplicate last")
}
