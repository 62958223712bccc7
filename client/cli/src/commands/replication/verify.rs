//! `tidemark replication verify`: compares a table with a peer region's copy, and repairs the differences.

use super::{Link, all, resolve_peer};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{OutputFormat, Printer};
use crate::syntax::bytes::escape;
use crate::syntax::selection::Selection;
use crate::syntax::size::format_size;
use crate::syntax::time::format_time;
use clap::Args;
use indicatif::ProgressBar;
use serde_json::Value;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, Difference, ProcedureError, Verification, VerifyPage, VerifyTotals};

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
  tidemark replication verify --all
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
        prefix: verify.prefix,
        start: verify.start,
        end: verify.end,
        ..Selection::default()
    };
    let rows = selection.range()?;
    let admin = context.admin_with_timeout(context.timeout_or(TIMEOUT)).await?;
    let here = admin.cluster_status(false).await?.region;
    let mut listing = Listing {
        format: context.format,
        names_link: verify.all,
        printer: None,
    };
    let Some(table) = verify.table else {
        return verify_all(&admin, &here, verify.peer.as_deref(), verify.limit, listing).await;
    };
    let link = Link {
        table,
        peer: verify.peer,
    };
    let request = Verification {
        peer: resolve_peer(&admin, &link, true).await?,
        table: link.table,
        rows,
        repair_from: verify.from,
        limit: verify.limit,
    };
    if let Some(source) = &request.repair_from {
        confirm_repair(&request, &here, source, verify.yes)?;
    }
    let verdict = verify_link(&admin, &request, &here, &mut listing).await;
    let printed = listing.finish(verdict.is_ok());
    verdict.and(printed)
}

/// Continues after a failure, so that one broken link does not leave the other tables unchecked.
async fn verify_all(admin: &Admin, here: &str, only: Option<&str>, limit: u32, mut listing: Listing) -> Result<()> {
    let mut failures = Vec::new();
    for table in all::tables(admin, only).await? {
        for peer in table.peers.iter().filter(|peer| only.is_none_or(|only| only == *peer)) {
            let request = Verification {
                limit,
                ..Verification::new(&table.name, peer)
            };
            if let Err(failure) = verify_link(admin, &request, here, &mut listing).await {
                failures.push((format!("{} with {peer}", table.name), failure));
            }
        }
    }
    let printed = listing.finish(failures.is_empty());
    all::conclude("verification", failures).and(printed)
}

async fn verify_link(admin: &Admin, request: &Verification, here: &str, listing: &mut Listing) -> Result<()> {
    let mut report = Report {
        request,
        here,
        listing,
        listed_cells: 0,
        // indicatif hides the spinner if stderr is not a terminal.
        bar: ProgressBar::new_spinner(),
        logged: Instant::now(),
    };
    report.bar.enable_steady_tick(Duration::from_millis(200));
    let show = |page: std::result::Result<&VerifyPage, &ProcedureError>| match page {
        Ok(page) => report.show(page),
        Err(failure) => {
            report.progress(format!("retrying: {failure}"));
            Ok(())
        }
    };
    let last = admin.verify_to_end(request, show).await;
    report.finish(last)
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
        let (here, exchanged) = (self.here, format_size(totals.bytes_exchanged));
        eprintln!("compared {} cells; exchanged {exchanged} between regions", totals.cells);
        let unlisted = (totals.differing() + totals.remaining).saturating_sub(self.listed_cells);
        if unlisted > 0 {
            eprintln!("{unlisted} differing cells are not listed; raise --limit, or select fewer rows");
        }
        if let Some(source) = self.request.repair_from.as_ref().filter(|_| totals.repaired > 0) {
            eprintln!("repaired {} from {source}", summary(&totals));
        }
        if equal {
            eprintln!("{table} is equal in {here} and {peer}");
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
        let message = format!("{table} differs between {here} and {peer}: {what}");
        Err(Failure::new(ExitStatus::Rejected, message).hint(hint))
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
