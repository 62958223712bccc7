//! Drives the stages of an erasure in all regions of one table.

use super::copies::Copies;
use crate::failure::{ExitStatus, Failure, Result};
use futures::future::try_join_all;
use std::time::{Duration, Instant};
use tidemark_client::{EraseRowsResponse, EraseStage, Erasure, RowRange};

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node may be away once the work has begun. A restart should not waste hours of it.
const ABSENCE_MAX: Duration = Duration::from_secs(300);
/// How long a stage may make no progress. One step rewrites a whole replica.
const STALL_MAX: Duration = Duration::from_secs(6 * 3_600);
/// The same for the check, which only waits.
const CHECK_STALL_MAX: Duration = Duration::from_secs(90);
const FAILURES_SHOWN: usize = 10;
/// Part of the failure of a node whose history window keeps the rows.
const HELD: &str = "history keeps the deleted cells";

/// Runs the stages in order, and returns each region's confirmation.
pub(super) async fn run_all(copies: &Copies, ranges: &[RowRange]) -> Result<Vec<EraseRowsResponse>> {
    let erasure = Erasure::new(&copies.table, ranges);
    for stage in [EraseStage::Check, EraseStage::Rewrite, EraseStage::Reopen] {
        run_stage(copies, &erasure, stage, is_done).await?;
    }
    run_stage(copies, &erasure, EraseStage::Confirm, is_done).await
}

/// Runs only the check. It also succeeds if nothing but the history window is in the way; see [`is_held`].
pub(super) async fn check(copies: &Copies, ranges: &[RowRange]) -> Result<Vec<EraseRowsResponse>> {
    let erasure = Erasure::new(&copies.table, ranges);
    run_stage(copies, &erasure, EraseStage::Check, is_done_or_held).await
}

/// True if every node of the region has answered, and the history window is the only obstacle that they name.
pub(super) fn is_held(progress: &EraseRowsResponse) -> bool {
    let is_settled = progress.waiting.is_empty() && progress.unreachable.is_empty();
    is_settled && !progress.failures.is_empty() && progress.failures.iter().all(|line| line.contains(HELD))
}

fn is_done(progress: &EraseRowsResponse) -> bool {
    progress.done
}

fn is_done_or_held(progress: &EraseRowsResponse) -> bool {
    progress.done || is_held(progress)
}

/// Polls all regions until they have finished the stage at the same time (INV-152).
async fn run_stage(
    copies: &Copies,
    erasure: &Erasure,
    stage: EraseStage,
    has_finished: fn(&EraseRowsResponse) -> bool,
) -> Result<Vec<EraseRowsResponse>> {
    let Copies { table, regions, .. } = copies;
    let admins = Vec::from_iter(regions.iter().map(|region| region.client.admin()));
    let (absence_max, stall_max) = match stage {
        EraseStage::Check => (Duration::ZERO, CHECK_STALL_MAX),
        _ => (ABSENCE_MAX, STALL_MAX),
    };
    let began = Instant::now();
    let (mut shown_at, mut complete_at, mut advanced_at, mut most_done) = (began, began, began, 0);
    loop {
        let polled = try_join_all(admins.iter().map(|admin| admin.erase_rows(erasure, stage))).await;
        let polled = polled.map_err(|error| Failure::from(error).context("the erasure is not confirmed"))?;
        if polled.iter().all(has_finished) {
            return Ok(polled);
        }
        let lines = |of: fn(&EraseRowsResponse) -> &Vec<String>| {
            let mut lines = Vec::new();
            for (region, progress) in regions.iter().zip(&polled) {
                lines.extend(of(progress).iter().map(|line| format!("{}, {line}", region.name)));
            }
            lines
        };
        let (failures, absent) = (lines(|it| &it.failures), lines(|it| &it.unreachable));
        let waiting = lines(|it| &it.waiting);
        let done: u32 = polled.iter().map(|progress| progress.replicas_done).sum();
        if done > most_done {
            most_done = done;
            advanced_at = Instant::now();
        }
        // The other nodes may yet find an obstacle that giving up the history would not remove.
        let awaits_others = stage == EraseStage::Check && !(waiting.is_empty() && absent.is_empty());
        if failures.iter().any(|line| !line.contains(HELD)) || (!failures.is_empty() && !awaits_others) {
            let failure = not_confirmed(ExitStatus::Rejected, &failures);
            if regions.len() > 1 && failures.iter().any(|line| line.contains("has cells")) {
                let hint = "if another region has deleted the rows, first wait for that: tidemark replication wait";
                return Err(failure.hint(format!("{hint} {table}")));
            }
            return Err(failure);
        }
        if absent.is_empty() {
            complete_at = Instant::now();
        } else if complete_at.elapsed() >= absence_max {
            let hint = "every node must take part: start it, or remove it and destroy its disk; then try again";
            return Err(not_confirmed(ExitStatus::Unavailable, &absent).hint(hint));
        }
        if advanced_at.elapsed() >= stall_max {
            let hint = "check `tidemark cluster health`, and try again";
            return Err(not_confirmed(ExitStatus::Unavailable, &waiting).hint(hint));
        }
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            shown_at = Instant::now();
            let all: u32 = polled.iter().map(|progress| progress.replicas).sum();
            let name = stage.as_str_name().trim_start_matches("ERASE_STAGE_").to_lowercase();
            let first = absent.iter().chain(&waiting).next().map_or("", String::as_str);
            eprintln!("{name} of {table}: {done} of {all} replicas; {first}");
        }
        tokio::time::sleep((began.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

fn not_confirmed(status: ExitStatus, causes: &[String]) -> Failure {
    let shown = &causes[..causes.len().min(FAILURES_SHOWN)];
    Failure::new(status, format!("the rows are not erased:\n  {}", shown.join("\n  ")))
}
