//! `tidemark changes`: prints a table's change stream as JSON lines.

use crate::commands::archive;
use crate::commands::import::with_suffix;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::OutputFormat;
use crate::signals::stop_requests;
use crate::stderr::say;
use crate::syntax::bytes::escape;
use crate::syntax::selection::Selection;
use crate::syntax::time::{format_time, time_arg};
use clap::Args;
use futures::{StreamExt, TryStreamExt};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_client::{
    ChangeGap, ChangePage, ChangesRequest, Checkpoint, Client, ClientError, Reason, RowRange, Timestamp,
};
use tokio::task::JoinHandle;

/// How long a full pipe may delay the exit after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Follow a table's puts and deletes, as JSON lines
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark changes telemetry
  tidemark changes telemetry --from -1h --until now
  tidemark changes telemetry --snapshot --heal-gaps --checkpoint checkpoint >> changes.jsonl
  tidemark changes telemetry --from 2026-03-01 --archive s3://lake/telemetry",
    after_help = "\
The table needs a change log: see tidemark table alter --changes. The times are those at which the changes were \
committed, rounded down to a millisecond, and not the timestamps of the cells. A change can be printed more than once, \
and out of order. Without --until or --no-follow, the command runs until it is stopped."
)]
pub(crate) struct Changes {
    /// Table name
    table: String,
    /// Start with the changes that were committed at this time [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    from: Option<Timestamp>,
    /// Also print the cells that the table already has
    #[arg(long, conflicts_with = "from")]
    snapshot: bool,
    /// Print only the changes that were committed before this time, and then exit
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_arg)]
    until: Option<Timestamp>,
    /// Exit once the changes up to now are printed. Unlike --until, it leaves out none that it has received
    #[arg(long, conflicts_with_all = ["until", "archive"])]
    no_follow: bool,
    /// Keep the stream's token in this file. If it exists, continue there, whatever the start and the rows given
    #[arg(long, value_name = "FILE")]
    checkpoint: Option<PathBuf>,
    /// If the log lacks changes, print the cells that were written during the gap instead of failing
    #[arg(long)]
    heal_gaps: bool,
    /// Read this archive first, and then continue with the table's log; it needs the program tidemark-archive
    #[arg(
        long,
        value_name = "URL",
        requires = "from",
        conflicts_with_all = ["snapshot", "checkpoint", "heal_gaps"]
    )]
    archive: Option<String>,
    /// Only rows whose key starts with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"], help_heading = "Selection")]
    prefix: Option<String>,
    /// Start key (inclusive)
    #[arg(long, help_heading = "Selection")]
    start: Option<String>,
    /// End key (exclusive)
    #[arg(long, help_heading = "Selection")]
    end: Option<String>,
}

pub(crate) async fn run(changes: Changes, context: &Context) -> Result<()> {
    if context.global.output.is_some_and(|it| it != OutputFormat::Jsonl) {
        return Err(Failure::usage("changes are printed only as JSON lines").hint("remove --output"));
    }
    if changes
        .from
        .zip(changes.until)
        .is_some_and(|(from, until)| from >= until)
    {
        return Err(Failure::usage("--from must be before --until"));
    }
    if let Some(url) = &changes.archive {
        return archive::execute(&changes.archive_arguments(url), context);
    }
    let request = changes.request()?.heal_gaps(changes.heal_gaps);
    let client = context.client().await?;
    let end = match changes.until {
        None if changes.no_follow => Some(changes.end_of_log(&client).await?),
        until => until,
    };
    let mut pages = client.table(&changes.table).changes(request);
    let mut printer = PagePrinter::new(BufWriter::new(io::stdout()), changes.until);
    let mut stop = stop_on_signal()?;
    let mut closed = std::pin::pin!(stdout_closed());
    loop {
        let page = tokio::select! {
            biased;
            _ = &mut stop => return changes.stopped(),
            () = &mut closed => return Ok(()),
            page = pages.try_next() => page.map_err(|error| changes.explain(error))?,
        };
        let Some(page) = page else { return changes.stopped() };
        page.gaps.iter().for_each(report_gap);
        printer.print(&page)?;
        let Some(checkpoint) = &page.checkpoint else { continue };
        // A later run would miss the changes that --until has left out.
        if let Some(path) = &changes.checkpoint
            && !printer.has_skipped
        {
            let saved = save(path, &checkpoint.token);
            saved.map_err(|error| Failure::from(error).context(&format!("cannot write {}", path.display())))?;
        }
        // It does not wait for `complete_through`, which stands still while a peer is down.
        if end.is_some_and(|end| checkpoint.read_through >= end) && checkpoint.snapshots_pending == 0 {
            report_end(&changes, &client, checkpoint, printer.has_skipped).await;
            return Ok(());
        }
    }
}

impl Changes {
    fn rows(&self) -> Result<RowRange> {
        let selection = Selection {
            prefix: self.prefix.clone(),
            start: self.start.clone(),
            end: self.end.clone(),
            ..Selection::default()
        };
        selection.range()
    }

    /// The present time by the servers' clocks. With this machine's, `--no-follow` could end too early, or never.
    async fn end_of_log(&self, client: &Client) -> Result<Timestamp> {
        let mut pages = client
            .table(&self.table)
            .changes(ChangesRequest::now().rows(self.rows()?));
        while let Some(page) = pages.try_next().await.map_err(|error| self.explain(error))? {
            if let Some(checkpoint) = page.checkpoint {
                return Ok(checkpoint.read_through);
            }
        }
        Err(Failure::new(ExitStatus::Partial, "the change stream has ended"))
    }

    fn request(&self) -> Result<ChangesRequest> {
        let rows = self.rows()?;
        if let Some(path) = &self.checkpoint {
            match std::fs::read(path) {
                Ok(token) => {
                    say(format_args!("continuing after the checkpoint in {}", path.display()));
                    return Ok(ChangesRequest::resume(token));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Failure::usage(format!("cannot read {}: {error}", path.display()))),
            }
        }
        let request = match self.from {
            Some(time) => ChangesRequest::from_time(time),
            None if self.snapshot => ChangesRequest::snapshot(),
            None => ChangesRequest::now(),
        };
        Ok(request.rows(rows))
    }

    fn archive_arguments(&self, url: &str) -> Vec<String> {
        let mut arguments = ["changes", &self.table, "--archive", url].map(str::to_owned).to_vec();
        for (flag, time) in [("--from", self.from), ("--until", self.until)] {
            if let Some(time) = time {
                arguments.extend([flag.to_owned(), format_time(time.as_micros())]);
            }
        }
        for (flag, key) in [
            ("--prefix", &self.prefix),
            ("--start", &self.start),
            ("--end", &self.end),
        ] {
            arguments.extend(key.as_ref().map(|key| format!("{flag}={key}")));
        }
        arguments
    }

    fn stopped(&self) -> Result<()> {
        if self.until.is_some() || self.no_follow {
            return Err(Failure::new(
                ExitStatus::Partial,
                "stopped before all changes were printed",
            ));
        }
        Ok(())
    }

    fn explain(&self, error: ClientError) -> Failure {
        let reason = error.reason();
        let failure = Failure::from(error);
        match reason {
            Reason::ChangesGap => failure.replace_hint(
                "add --heal-gaps for the cells of the gap, or read older changes with --from and --archive",
            ),
            Reason::ChangesOff => failure.replace_hint(format!("tidemark table alter {} --changes 6h", self.table)),
            _ => failure,
        }
    }
}

/// Prints the changes that were committed before `--until`.
struct PagePrinter<W> {
    out: W,
    /// Rounded down like `--from`, so that adjacent intervals do not overlap.
    until: Option<Timestamp>,
    has_skipped: bool,
}

impl<W: Write> PagePrinter<W> {
    fn new(out: W, until: Option<Timestamp>) -> PagePrinter<W> {
        PagePrinter {
            out,
            until: until.map(|time| Timestamp::from_millis(time.as_millis())),
            has_skipped: false,
        }
    }

    fn print(&mut self, page: &ChangePage) -> io::Result<()> {
        for change in &page.changes {
            let committed = Timestamp::from_millis(change.commit.hlc.ms() as i64);
            if self.until.is_some_and(|until| committed >= until) {
                self.has_skipped = true;
            } else {
                serde_json::to_writer(&mut self.out, change)?;
                self.out.write_all(b"\n")?;
            }
        }
        self.out.flush()
    }
}

/// Says what a finished command may have left for a later run.
async fn report_end(changes: &Changes, client: &Client, checkpoint: &Checkpoint, has_skipped: bool) {
    if has_skipped && changes.checkpoint.is_some() {
        say("note: the checkpoint stays before the changes that --until has left out; to pass them, use --no-follow");
    }
    if changes.until.is_none_or(|until| checkpoint.complete_through >= until) {
        return;
    }
    let table = client.admin().get_table(&changes.table).await;
    if !table.is_ok_and(|table| table.peers.is_empty()) {
        say(format_args!(
            "note: this is all that region {} has; changes that another region committed after {} may still arrive",
            checkpoint.region,
            format_time(checkpoint.complete_through.as_micros()),
        ));
    }
}

fn report_gap(gap: &ChangeGap) {
    let end = gap.rows.end.as_deref();
    let outcome = if gap.permanent {
        "no snapshot replaces"
    } else {
        "a snapshot follows for"
    };
    say(format_args!(
        "warning: {outcome} a gap in the rows from \"{}\" to {}: {}",
        escape(&gap.rows.start),
        end.map_or("the end".to_owned(), |end| format!("\"{}\"", escape(end))),
        gap.cause
    ));
}

/// Replaces the file atomically.
fn save(path: &Path, token: &[u8]) -> io::Result<()> {
    // After a power failure, the token must not be ahead of an output file. A pipe or a terminal cannot be synced.
    #[cfg(unix)]
    {
        let output = File::from(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?);
        if output.metadata()?.is_file() {
            output.sync_data()?;
        }
    }
    let draft = with_suffix(path, "-draft");
    let mut file = File::create(&draft)?;
    file.write_all(token)?;
    file.sync_data()?;
    std::fs::rename(draft, path)
}

/// Resolves at the first signal, so that the command can end after a whole line.
fn stop_on_signal() -> io::Result<JoinHandle<()>> {
    let mut signals = stop_requests()?;
    Ok(tokio::spawn(async move {
        signals.next().await;
        tokio::spawn(async {
            tokio::time::sleep(STOP_TIMEOUT).await;
            std::process::exit(ExitStatus::Partial as i32)
        });
    }))
}

/// Resolves once the reader of a pipe is gone. Otherwise `| head` would wait for the table's next change.
async fn stdout_closed() {
    #[cfg(target_os = "linux")]
    {
        // The checked constructor would make stdout non-blocking.
        let copy = std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned();
        if let Ok(pipe) = copy.and_then(tokio::net::unix::pipe::Sender::from_owned_fd_unchecked)
            && pipe.ready(tokio::io::Interest::ERROR).await.is_ok()
        {
            return;
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::{Change, CommitTs, Hlc, Operation, TimestampRange};

    #[test]
    fn until_leaves_out_its_own_millisecond() {
        let mut printer = PagePrinter::new(Vec::new(), Some(Timestamp::from_micros(7_500)));
        for (ms, has_skipped) in [(6, false), (7, true), (5, true)] {
            let mut page = ChangePage::default();
            page.changes.push(Change {
                row: "r".into(),
                commit: CommitTs {
                    hlc: Hlc::from_ms(ms),
                    ..CommitTs::MIN
                },
                snapshot: 0,
                operation: Operation::DeleteRange {
                    end: None,
                    timestamps: TimestampRange::ALL,
                },
            });
            printer.print(&page).unwrap();
            assert_eq!(printer.has_skipped, has_skipped);
        }
        assert_eq!(String::from_utf8(printer.out).unwrap().lines().count(), 2);
    }
}
