//! `tidemark replication verify`: compares a table with a peer region's copy, and repairs the differences.

mod progress;

use super::{Link, all, resolve_peer};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, Printer};
use crate::syntax::bytes::escape;
use crate::syntax::selection::{CellSelection, Selection};
use crate::syntax::size::{format_size, rate_arg};
use crate::syntax::time::format_time;
use clap::Args;
use indicatif::ProgressBar;
use progress::{Comparison, Progress, Stage};
use serde_json::Value;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};
use tidemark_client::{
    Admin, Difference, ProcedureError, Reason, Timestamp, TimestampRange, Verification, VerifyPage, VerifyTotals,
};

/// The default timeout of one request. A server gives up on a link, and says why, well before it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval of progress lines if stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
const COLUMNS: [&str; 8] = [
    "difference",
    "row",
    "family",
    "qualifier",
    "cells",
    "oldest",
    "newest",
    "detail",
];

/// Compare a table with a peer while writes continue; exit with code 1 if they differ
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark replication verify telemetry --peer west
  tidemark replication verify --all --since -2d
  tidemark replication verify --all --rate 32MiB --progress s3://backups/tidemark
  tidemark replication verify telemetry --peer west --prefix device-17
  tidemark replication verify telemetry --peer west --repair --from east --yes",
    after_help = "\
Differences describe the peer: a cell is changed there, missing there, extra there, or rewritten (the same value from \
another write). Exit code 3 means that the comparison could not be completed."
)]
pub(crate) struct Verify {
    /// Table name
    #[arg(required_unless_present = "all")]
    table: Option<String>,
    /// Compare all replicated tables, one after the other, with each of their peers
    #[arg(long, conflicts_with_all = ["table", "prefix", "start", "end", "repair"])]
    all: bool,
    /// Peer region name; optional with --all, or if there is only one
    #[arg(long)]
    peer: Option<String>,
    /// Only rows whose key starts with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Start key (inclusive)
    #[arg(long)]
    start: Option<String>,
    /// End key (exclusive)
    #[arg(long)]
    end: Option<String>,
    /// Only cells with a timestamp at or after this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "repair")]
    since: Option<String>,
    /// Only cells with a timestamp before this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "repair")]
    until: Option<String>,
    /// Stored bytes per second to read in each region, on average, such as 32MiB; no limit by default
    #[arg(long, value_name = "SIZE", value_parser = rate_arg)]
    rate: Option<u64>,
    /// Save the progress in this directory or object store URL; the same command then continues an interrupted run
    #[arg(long, value_name = "LOCATION")]
    progress: Option<String>,
    /// Maximum number of differences to list, up to 10000; the totals count all
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    limit: u32,
    /// Overwrite or delete every differing cell as in the region given by --from; newer writes are kept
    #[arg(long, requires = "from")]
    repair: bool,
    /// The region whose cells are right: this one or the peer
    #[arg(long, value_name = "REGION", requires = "repair")]
    from: Option<String>,
    /// Repair without asking
    #[arg(long, requires = "repair")]
    yes: bool,
}

pub(super) async fn run(verify: Verify, context: &Context) -> Result<()> {
    let selection = Selection {
        prefix: verify.prefix.clone(),
        start: verify.start.clone(),
        end: verify.end.clone(),
        cells: CellSelection {
            since: verify.since.clone(),
            until: verify.until.clone(),
            ..CellSelection::default()
        },
        ..Selection::default()
    };
    let mut request = Verification {
        rows: selection.range()?,
        timestamps: selection.cells.timestamps()?,
        rate: verify.rate.and_then(NonZeroU64::new),
        repair_from: verify.from.clone(),
        limit: verify.limit,
        ..Verification::new("", "")
    };
    let admin = context.admin_with_timeout(context.timeout_or(TIMEOUT)).await?;
    let here = admin.cluster_status(false).await?.region;
    if let Some(table) = &verify.table {
        let link = Link {
            table: table.clone(),
            peer: verify.peer.clone(),
        };
        request.peer = resolve_peer(&admin, &link, true).await?;
        request.table = link.table;
    }
    if let Some(source) = &request.repair_from {
        confirm_repair(&request, &here, source, verify.yes)?;
    }
    let mut command = Command {
        progress: Progress::open(&verify, &here).await?,
        listing: Listing {
            format: context.format,
            names_link: verify.all,
            printer: None,
        },
        admin,
        here,
    };
    let verdict = if verify.all {
        command.verify_all(verify.peer.as_deref(), &request).await
    } else {
        command.verify_link(request).await
    };
    command.progress.finish().await;
    let printed = command.listing.finish(verdict.is_ok());
    verdict.and(printed)
}

/// What the comparisons of one command share.
struct Command {
    admin: Admin,
    /// The name of the connected region.
    here: String,
    listing: Listing,
    progress: Progress,
}

impl Command {
    /// Continues after a failure, so that one broken link does not leave the other tables unchecked.
    async fn verify_all(&mut self, only: Option<&str>, template: &Verification) -> Result<()> {
        let mut failures = Vec::new();
        for table in all::tables(&self.admin, only).await? {
            for peer in table.peers.iter().filter(|peer| only.is_none_or(|only| only == *peer)) {
                let request = Verification {
                    table: table.name.clone(),
                    peer: peer.clone(),
                    ..template.clone()
                };
                if let Err(failure) = self.verify_link(request).await {
                    failures.push((format!("{} with {peer}", table.name), failure));
                }
            }
        }
        all::conclude("verification", failures)
    }

    /// Continues the saved comparison of a table with a peer, or begins one.
    async fn verify_link(&mut self, request: Verification) -> Result<()> {
        let Verification { table, peer, .. } = &request;
        let Some(saved) = self.progress.saved(table, peer) else {
            return self.compare(&request, Comparison::begin(&request)).await;
        };
        if saved.stage == Stage::Equal {
            let scope = describe_scope(saved.timestamps(), Some(saved.began_micros));
            eprintln!("{table} was equal in {} and {peer}{scope}", self.here);
            return Ok(());
        }
        eprintln!(
            "continuing the comparison of {table} with {peer} that began at {}",
            format_time(saved.began_micros)
        );
        // A relative time keeps the meaning that it had when the comparison began.
        let continued = Verification {
            timestamps: saved.timestamps(),
            ..request.clone()
        };
        self.compare(&continued, saved).await
    }

    /// Runs a comparison from its stage to its end, and returns the verdict.
    async fn compare(&mut self, request: &Verification, mut comparison: Comparison) -> Result<()> {
        let resume = comparison.token();
        let mut report = Report {
            request,
            here: &self.here,
            listing: &mut self.listing,
            resumed_from: (!resume.is_empty()).then_some(comparison.began_micros),
            listed_cells: 0,
            // indicatif hides the spinner if stderr is not a terminal.
            bar: ProgressBar::new_spinner(),
            logged: Instant::now(),
        };
        report.bar.enable_steady_tick(Duration::from_millis(200));
        let mut run = self.admin.verify_from(request, resume);
        let last = loop {
            let on_retry = |error: &ProcedureError| {
                report.progress(format!("retrying: {error}"));
                Ok::<(), ProcedureError>(())
            };
            let page = match run.next_page(on_retry).await {
                Ok(page) => page,
                Err(error) => {
                    // The server refuses the token of a table that was linked again. The next run must not repeat it.
                    if error
                        .request
                        .as_ref()
                        .is_some_and(|error| error.reason() == Reason::RequestInvalid)
                    {
                        comparison.stage = Stage::New;
                        self.progress.save(&comparison).await;
                    }
                    break Err(error.into());
                }
            };
            if let Err(failure) = report.show(&page) {
                break Err(failure);
            }
            comparison.advance(&page);
            self.progress.save(&comparison).await;
            if page.next.is_none() {
                break Ok(page);
            }
        };
        report.finish(last)
    }
}

fn confirm_repair(request: &Verification, here: &str, source: &str, yes: bool) -> Result<()> {
    let Verification { table, peer, .. } = request;
    if source != here && source != peer {
        return Err(Failure::usage(format!("--from must be {here} or {peer}")));
    }
    let other = if source == here { peer } else { here };
    let consequences = [
        format!("cells that only {other} has are deleted in all regions, even if they are acknowledged writes"),
        format!("cells that differ get the value from {source}, even if {other} has overwritten or deleted them"),
        "if the table keeps history, that of the repaired tablets starts again".to_owned(),
        "writes made during the repair are kept; to list the differences first, omit --repair".to_owned(),
    ];
    confirm(&format!("repairing {table} from {source}"), &consequences, yes)
}

/// The differences on stdout.
struct Listing {
    format: OutputFormat,
    /// Each record starts with its table and peer.
    names_link: bool,
    /// Created for the first difference.
    printer: Option<Printer>,
}

impl Listing {
    fn printer(&mut self) -> Result<&mut Printer> {
        let link: &[&str] = if self.names_link { &["table", "peer"] } else { &[] };
        Ok(match &mut self.printer {
            Some(printer) => printer,
            none => none.insert(Printer::stdout(self.format, &[link, &COLUMNS[..]].concat())?),
        })
    }

    fn push(&mut self, request: &Verification, mut record: Vec<Value>) -> Result<()> {
        if self.names_link {
            record.splice(..0, [request.table.as_str().into(), request.peer.as_str().into()]);
        }
        self.printer()?.push(record)
    }

    /// An empty list is printed only if it means that the regions are equal.
    fn finish(&mut self, is_equal: bool) -> Result<()> {
        if is_equal && self.format != OutputFormat::Table {
            self.printer()?;
        }
        self.printer.take().map_or(Ok(()), Printer::finish)
    }
}

/// The output of one comparison.
struct Report<'a> {
    request: &'a Verification,
    here: &'a str,
    listing: &'a mut Listing,
    /// When the interrupted run began, if this one continues it.
    resumed_from: Option<i64>,
    listed_cells: u64,
    bar: ProgressBar,
    logged: Instant,
}

impl Report<'_> {
    fn show(&mut self, page: &VerifyPage) -> Result<()> {
        for difference in &page.differences {
            let record = record(difference, self.here, &self.request.peer);
            // A closed pipe normally ends a command with code 0, which would claim that the regions are equal.
            let closed = |error| Failure::new(ExitStatus::Rejected, format!("cannot list the differences: {error}"));
            self.bar
                .suspend(|| self.listing.push(self.request, record))
                .map_err(closed)?;
            self.listed_cells += difference.cells;
        }
        let pass = if page.rechecking {
            "checking repairs"
        } else {
            "comparing"
        };
        self.progress(format!(
            "{pass}: {} of {} tablets, {} cells, {} differ",
            page.tablets_done,
            page.tablets,
            page.totals.cells,
            page.totals.differing()
        ));
        Ok(())
    }

    fn progress(&mut self, text: String) {
        if self.bar.is_hidden() && self.logged.elapsed() >= LOG_INTERVAL {
            self.logged = Instant::now();
            eprintln!("{text}");
        }
        self.bar.set_message(text);
    }

    /// Completes the output. Succeeds only if the run has ended and the regions are equal.
    fn finish(self, last: Result<VerifyPage>) -> Result<()> {
        self.bar.finish_and_clear();
        // A table is held back until it is complete, and belongs before the summary.
        let printed = match self.listing.format {
            OutputFormat::Table => self.listing.finish(false),
            _ => Ok(()),
        };
        let VerifyPage { totals, equal, .. } = last?;
        let Verification { table, peer, .. } = self.request;
        let here = self.here;
        let exchanged = format_size(totals.bytes_exchanged);
        let scope = describe_scope(self.request.timestamps, self.resumed_from);
        eprintln!("compared {} cells; exchanged {exchanged} between regions", totals.cells);
        let unlisted = (totals.differing() + totals.remaining).saturating_sub(self.listed_cells);
        if unlisted > 0 {
            let advice = match self.resumed_from {
                Some(_) => "the interrupted run may have listed them",
                None => "raise --limit, or select fewer rows",
            };
            eprintln!("{unlisted} differing cells are not listed; {advice}");
        }
        if let Some(source) = self.request.repair_from.as_ref().filter(|_| totals.repaired > 0) {
            eprintln!("repaired {} from {source}", summary(&totals));
        }
        if equal {
            eprintln!("{table} is equal in {here} and {peer}{scope}");
            return printed;
        }
        let (what, hint) = if totals.remaining > 0 {
            let hint = "run the repair again; if the cells still differ, rebuild the other region with: \
                        tidemark replication resync";
            (format!("{} cells after the repair", totals.remaining), hint.to_owned())
        } else if totals.differing() > totals.repaired {
            let hint = format!(
                "to keep one region's cells: tidemark replication verify {table} --peer {peer} --repair --from \
                 REGION; to keep the writes of both: tidemark replication resync {table} --peer {peer}"
            );
            (summary(&totals), hint)
        } else {
            let hint = "follow the advice for each unreadable range, and verify again";
            (format!("{} unreadable ranges", totals.unreadable), hint.to_owned())
        };
        let message = format!("{table} differs between {here} and {peer}{scope}: {what}");
        Err(Failure::new(ExitStatus::Rejected, message).hint(hint))
    }
}

/// What limits a verdict, to be appended to it.
fn describe_scope(timestamps: TimestampRange, resumed_from: Option<i64>) -> String {
    let text = |bound: Option<Timestamp>| bound.map(|bound| format_time(bound.as_micros()));
    let range = match (text(timestamps.start), text(timestamps.end)) {
        (None, None) => String::new(),
        (Some(start), None) => format!(" for timestamps since {start}"),
        (None, Some(end)) => format!(" for timestamps before {end}"),
        (Some(start), Some(end)) => format!(" for timestamps since {start} and before {end}"),
    };
    match resumed_from {
        Some(began) => format!("{range}, in a run that began at {}", format_time(began)),
        None => range,
    }
}

fn summary(totals: &VerifyTotals) -> String {
    let kinds = [
        (totals.changed, "changed"),
        (totals.missing, "missing"),
        (totals.extra, "extra"),
        (totals.rewritten, "rewritten"),
    ];
    let found = kinds.iter().filter(|(cells, _)| *cells > 0);
    let found: Vec<String> = found.map(|(cells, kind)| format!("{cells} {kind}")).collect();
    let (cells, rows) = (totals.differing(), totals.rows_differing);
    format!("{cells} cells in {rows} rows ({})", found.join(", "))
}

fn record(difference: &Difference, here: &str, peer: &str) -> Vec<Value> {
    let detail = match difference.kind.as_str() {
        "changed" => "the values differ".to_owned(),
        "missing" => format!("only in {here}"),
        "extra" => format!("only in {peer}"),
        "rewritten" => "the same value from different writes".to_owned(),
        _ => difference.detail.clone(),
    };
    let time = |micros| Value::from((difference.cells > 0).then(|| format_time(micros)));
    vec![
        difference.kind.clone().into(),
        escape(&difference.row).into(),
        difference.family.clone().into(),
        escape(&difference.qualifier).into(),
        difference.cells.into(),
        time(difference.oldest_micros),
        time(difference.newest_micros),
        if difference.after_repair {
            format!("after the repair: {detail}").into()
        } else {
            detail.into()
        },
    ]
}
