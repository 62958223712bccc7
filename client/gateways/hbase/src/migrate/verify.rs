//! `verify`: compares every cell of both clusters, and repairs Tidemark's.
//!
//! ```text
//! for each family and region:
//!   read both sides; a row with a difference is a suspect
//!   now and then: read the suspects again until they are equal or `--settle` is over, and report the others
//!                 repair those, until a read finds nothing to repair
//!                 only then mark the rows so far as finished
//! for each parked row: remove its record if it is equal now, or else report it
//! ```
//! A repair can race with replication, and bring back a cell that has just been deleted. The read after it finds that.

use crate::cell::Cell;
use crate::limits::{
    DIFFERENCES_PER_ROW_MAX, MIGRATION_PARALLEL_DEFAULT, MIGRATION_PARALLEL_MAX, PROGRESS_SAVE_INTERVAL,
    REPAIR_ATTEMPTS, SOURCE_PAGE_BYTES, SUSPECTS_AGE_MAX, SUSPECTS_MAX,
};
use crate::migrate::compare::Verdict;
use crate::migrate::differ::{Differ, now_ms};
use crate::migrate::findings::replicates;
use crate::migrate::output::{conclude, escaped, place, print};
use crate::migrate::pair::{Clusters, OFFLINE, Pair};
use crate::migrate::progress::{Progress, Tally, Window};
use crate::migrate::span::Span;
use crate::migrate::sweep::Sweep;
use crate::names::TableName;
use crate::pb::replication_state::State;
use crate::write::{self, COPYING};
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use clap::{Args, value_parser};
use std::io::IsTerminal;
use std::mem::take;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const COMMAND: &str = "verify";

#[derive(Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Options {
    /// Cells from this time on may differ, because replication lags: now, a time such as -10m, or RFC 3339
    #[arg(long, value_name = "TIME", default_value = "-1m", allow_hyphen_values = true, value_parser = time_ms)]
    until: i64,
    /// Use no cut-off, because the writes have stopped
    #[arg(long, conflicts_with = "until")]
    all: bool,
    /// Read only the cells with a timestamp from this time on, such as the cut-off of the last run
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = time_ms)]
    since: Option<i64>,
    /// Continue an interrupted run, with its cut-off and its results so far
    #[arg(long, conflicts_with_all = ["since", "until", "all"])]
    resume: bool,
    /// How long a row that differs is read again before it is reported
    #[arg(long, value_name = "DURATION", default_value = "16s", value_parser = tidemark_serving::duration_arg)]
    settle: Duration,
    /// Write and delete cells in Tidemark until they are the same as in HBase
    #[arg(long)]
    repair: bool,
    /// Repair without asking
    #[arg(long, requires = "repair")]
    yes: bool,
    /// How many of HBase's regions to read at once
    #[arg(long, value_name = "N", default_value_t = MIGRATION_PARALLEL_DEFAULT)]
    #[arg(value_parser = value_parser!(u8).range(1..=i64::from(MIGRATION_PARALLEL_MAX)))]
    parallel: u8,
}

/// The verification of one table.
struct Verification {
    sweep: Sweep,
    window: Window,
    options: Arc<Options>,
}

/// What to do about the differences of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Count,
    Print,
    Repair,
}

/// The result of one read of a row.
#[derive(Default)]
struct RowResult {
    tally: Tally,
    differences: u64,
    /// Whether Tidemark has rejected a part of the repair.
    is_rejected: bool,
}

pub(crate) async fn run(clusters: &Arc<Clusters>, tables: &[TableName], options: Options) -> Result<ExitCode> {
    if options.repair && !options.yes && !confirm_repair()? {
        eprintln!("error: the repair was not confirmed, and nothing was changed\nnext: add --yes");
        return Ok(ExitCode::from(2));
    }
    let (options, mut verifications) = (Arc::new(options), Vec::new());
    for name in tables {
        let pair = Pair::open(clusters, name).await?;
        verifications.push(Arc::new(Verification::start(pair, options.clone()).await?));
    }
    let mut is_equal = true;
    for verification in &verifications {
        is_equal &= verification
            .run()
            .await
            .map_err(|error| anyhow!("{error:#}\nnext: the verification is NOT complete; continue it with --resume"))?;
    }
    for verification in &verifications {
        verification.sweep.forget().await?;
    }
    let windows = || verifications.iter().map(|verification| verification.window);
    let success = if windows().any(|window| window.until_ms.is_some()) {
        "before the cut-over, stop the writers, let the peer catch up, and verify with --all"
    } else if windows().any(|window| window.since_ms.is_some()) {
        "older cells were not read; if they are verified and unchanged since, remove the peer and move the writers"
    } else {
        "remove the peer, and point the applications at the gateway"
    };
    let failure = if options.repair {
        "change or delete the rejected cells in HBase, check that the peer is not lagging, and verify again"
    } else {
        "let the peer catch up, or without one run `tidemark-hbase copy --since`; then verify again with --repair"
    };
    Ok(conclude(is_equal, success, failure))
}

impl Verification {
    async fn start(pair: Pair, options: Arc<Options>) -> Result<Verification> {
        let name = pair.name();
        ensure!(
            pair.record(COPYING).await?.is_none(),
            "the copy of {name} is not complete\nnext: run `tidemark-hbase copy` again"
        );
        ensure_repairable(&pair, &options).await?;
        // Resuming is not the default: rows that were equal before an interruption long ago prove nothing now.
        let progress = if options.resume {
            let saved = Sweep::saved(&pair, COMMAND).await?;
            saved.with_context(|| format!("{name} has no interrupted verification\nnext: run it without --resume"))?
        } else {
            let (since_ms, until_ms) = (options.since, (!options.all).then_some(options.until));
            ensure!(
                since_ms.is_none_or(|since_ms| since_ms < until_ms.unwrap_or_else(now_ms)),
                "nothing would be compared\nnext: give --since a time in the past and before the cut-off"
            );
            Progress::new(&pair.clusters.source.cluster_id, Window { since_ms, until_ms })
        };
        let window = progress.window;
        let sweep = Sweep::new(pair, COMMAND, progress);
        sweep.save().await?;
        Ok(Verification { sweep, window, options })
    }

    /// Prints the result, and returns whether the table is equal.
    async fn run(self: &Arc<Self>) -> Result<bool> {
        let pair = &self.sweep.pair;
        let families: Vec<Bytes> = pair.table.families.iter().map(|f| f.hbase_name.clone()).collect();
        let work = |span| self.clone().verify_span(span);
        self.sweep.run(&families, self.options.parallel, work).await?;
        let (parked, tally) = (self.review_parked(&families).await?, self.sweep.tally());
        let is_equal = tally.failed_rows == 0 && parked == 0;
        if is_equal && self.window.until_ms.is_none() {
            pair.set_record(OFFLINE, None).await?;
        }
        let verdict = match (is_equal, tally.recent) {
            (false, _) => "different",
            (true, 0) if self.window.since_ms.is_some() => "equal-since",
            (true, 0) => "equal",
            (true, _) => "equal-before-cut-off",
        };
        let (since, until) = (time_text(self.window.since_ms)?, time_text(self.window.until_ms)?);
        let cells = format!(
            "cells={} recent={} expired={}",
            tally.cells, tally.recent, tally.expired
        );
        let rows = format!(
            "differing_rows={} repaired_rows={}",
            tally.failed_rows, tally.repaired_rows
        );
        print(
            pair.name(),
            format_args!("{verdict} {cells} {rows} parked_rows={parked} since={since} cut_off={until}"),
        )?;
        Ok(is_equal)
    }

    async fn verify_span(self: Arc<Self>, span: Span) -> Result<()> {
        let mut differ = Differ::new(&self.sweep.pair, &span, self.window)?;
        let (mut tally, mut suspects, mut since) = (Tally::default(), Vec::new(), Instant::now());
        let mut next = differ.next().await?;
        while let Some((first, _)) = &next {
            let (row, mut result) = (first.cell().row.clone(), RowResult::default());
            let patience = if suspects.is_empty() {
                PROGRESS_SAVE_INTERVAL
            } else {
                SUSPECTS_AGE_MAX
            };
            if suspects.len() >= SUSPECTS_MAX || since.elapsed() >= patience {
                tally += self.resolve(take(&mut suspects)).await?;
                self.sweep.advance(span.before(&row), take(&mut tally));
                since = Instant::now();
            }
            while let Some((_, verdict)) = next.take_if(|(sides, _)| sides.cell().row == row) {
                result.count(verdict);
                next = differ.next().await?;
            }
            if result.differences == 0 {
                tally += result.tally;
            } else {
                suspects.push(Span::row(&span.family, &row));
            }
        }
        tally += self.resolve(suspects).await?;
        self.sweep.advance(Some(span), tally);
        Ok(())
    }

    /// Reads rows that have differed again. Each is counted as its last read has found it.
    async fn resolve(&self, mut rows: Vec<Span>) -> Result<Tally> {
        let (mut tally, eighth) = (Tally::default(), self.options.settle / 8);
        let mut rounds = Vec::new();
        if !eighth.is_zero() {
            rounds.extend([0, 1, 2].map(|eighths| (eighths, Action::Count)));
        }
        rounds.push((5, Action::Print));
        if self.options.repair {
            rounds.push((0, Action::Repair));
            rounds.extend([(1, Action::Repair); REPAIR_ATTEMPTS - 1]);
            rounds.push((1, Action::Count));
        }
        let mut is_reported = false;
        for (index, &(eighths, action)) in rounds.iter().enumerate() {
            if rows.is_empty() {
                break;
            }
            tokio::time::sleep(eighth * eighths).await;
            if action == Action::Repair {
                ensure_repairable(&self.sweep.pair, &self.options).await?;
            }
            for row in take(&mut rows) {
                let result = self.examine(&row, self.window, action).await?;
                if result.differences == 0 {
                    tally.repaired_rows += u64::from(is_reported);
                } else if result.is_rejected || index + 1 == rounds.len() {
                    tally.failed_rows += 1;
                } else {
                    rows.push(row);
                    continue;
                }
                tally += result.tally;
            }
            is_reported |= action == Action::Print;
        }
        Ok(tally)
    }

    async fn examine(&self, row: &Span, window: Window, action: Action) -> Result<RowResult> {
        let (pair, mut result) = (&self.sweep.pair, RowResult::default());
        let (mut differ, mut repairs, mut bytes) = (Differ::new(pair, row, window)?, Vec::new(), 0);
        while let Some((sides, verdict)) = differ.next().await? {
            result.count(verdict);
            if verdict != Verdict::Different {
                continue;
            }
            if action == Action::Print && result.differences <= DIFFERENCES_PER_ROW_MAX {
                print(pair.name(), format_args!("{} {}", sides.keyword(), place(sides.cell())))?;
            } else if action == Action::Repair {
                // Newer versions come first, so an extra one is deleted before it can evict a missing one.
                for cell in sides.into_repair() {
                    bytes += cell.encoded_len() as u64;
                    repairs.push(detached(cell));
                }
                if bytes >= SOURCE_PAGE_BYTES {
                    result.is_rejected |= !pair.store(take(&mut repairs)).await?.rejected.is_empty();
                    bytes = 0;
                }
            }
        }
        if !repairs.is_empty() {
            result.is_rejected |= !pair.store(repairs).await?.rejected.is_empty();
        }
        Ok(result)
    }

    /// Returns how many rows remain parked. The cut-off does not apply: what replication has skipped will not arrive.
    async fn review_parked(&self, families: &[Bytes]) -> Result<u64> {
        let (pair, mut remaining) = (&self.sweep.pair, 0);
        for write::Parked { row, reason } in write::parked_rows(&pair.clusters.catalog, pair.name()).await? {
            let mut differences = 0;
            for family in families {
                differences += self
                    .examine(&Span::row(family, &row), Window::default(), Action::Count)
                    .await?
                    .differences;
            }
            if differences == 0 {
                write::unpark(&pair.clusters.catalog, pair.name(), &row).await?;
            } else {
                remaining += 1;
                print(pair.name(), format_args!("parked row={} {reason}", escaped(&row)))?;
            }
        }
        Ok(remaining)
    }
}

impl RowResult {
    fn count(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Equal => self.tally.cells += 1,
            Verdict::Expired => self.tally.expired += 1,
            Verdict::Recent => self.tally.recent += 1,
            Verdict::Different => self.differences += 1,
        }
    }
}

/// A copy that does not keep the cell's whole page in memory.
fn detached(mut cell: Cell) -> Cell {
    for part in [
        &mut cell.row,
        &mut cell.family,
        &mut cell.qualifier,
        &mut cell.value,
        &mut cell.tags,
    ] {
        *part = Bytes::copy_from_slice(part);
    }
    cell
}

/// The cut-over removes the peer. After it, a repair would delete what the applications have written.
async fn ensure_repairable(pair: &Pair, options: &Options) -> Result<()> {
    if !options.repair || pair.record(OFFLINE).await?.is_some() {
        return Ok(());
    }
    let peers = pair.clusters.peers().await?;
    let mut enabled = peers
        .iter()
        .filter(|peer| peer.state.state == i32::from(State::Enabled));
    ensure!(
        enabled.any(|peer| replicates(&peer.config, &pair.schema)),
        "HBase does not replicate {} to a running gateway; after the cut-over, a repair would delete the applications' \
         writes\nnext: before the cut-over, enable the peer",
        pair.name()
    );
    Ok(())
}

fn confirm_repair() -> Result<bool> {
    eprintln!("A repair overwrites and deletes cells in Tidemark, including any that applications have written there.");
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("Is HBase still the only store that they write to, and should Tidemark be repaired? [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

pub(super) fn time_text(time_ms: Option<i64>) -> Result<String> {
    let time = time_ms.map(jiff::Timestamp::from_millisecond).transpose()?;
    Ok(time.map_or_else(|| "none".to_owned(), |time| time.to_string()))
}

pub(super) fn time_ms(text: &str) -> Result<i64, String> {
    let time_ms = tidemark_serving::time_arg(text)?.as_millis();
    if time_ms <= 0 {
        return Err("give a time after 1970".to_owned());
    }
    Ok(time_ms)
}
