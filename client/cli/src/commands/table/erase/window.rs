//! Makes a history window let go of the deleted rows, and leaves the table protected (INV-182).
//!
//! A window never moves back, so a moment at the shortest length is enough, and the hours of the rewrite run under the
//! full window. Turning the window off would also end the holds of an undo that is running.

use super::copies::Copies;
use super::stages;
use crate::failure::{ExitStatus, Failure, Result};
use crate::syntax::bytes::escape;
use crate::syntax::time::format_duration;
use futures::{Stream, StreamExt, TryStreamExt};
use std::time::{Duration, Instant};
use tidemark_client::{Filter, RowRange, ScanRequest, TableChange};

const SHORTEST: Duration = Duration::from_secs(1);
/// How long the shorter window may take to reach the tablets of all regions.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RESTORE_ATTEMPTS: u32 = 3;

/// Returns the length of a window that keeps the rows, unless some of them have not even been deleted. A node names
/// only its first obstacle, and the history must not be given up for an erasure that then fails.
pub(super) async fn length_to_restart(copies: &Copies, ranges: &[RowRange]) -> Result<Duration> {
    let (table, client) = (&copies.table, &copies.regions[0].client);
    let one_key = Filter::new().cells_per_row(1).strip_values();
    let first = ScanRequest::ranges(ranges.iter().cloned()).filter(one_key).limit(1);
    if let Some(row) = client.table(table).scan(first).try_next().await? {
        let key = escape(&row.key);
        let message = format!("the rows are not erased: row {key} has cells");
        return Err(Failure::new(ExitStatus::Rejected, message)
            .hint("stop whatever writes it, and delete it with `tidemark delete`"));
    }
    let length = client.admin().get_table(table).await?.history_window;
    length.ok_or_else(|| {
        let message = format!("the end of the history window of {table} has not reached every tablet yet");
        Failure::new(ExitStatus::Unavailable, message).hint("run the command again")
    })
}

/// Empties the window. It has its `length` again afterwards, also after an error or one of the `stops`.
pub(super) async fn restart(
    copies: &Copies,
    ranges: &[RowRange],
    length: Duration,
    stops: &mut (impl Stream<Item = ()> + Unpin),
) -> Result<()> {
    let command = format!(
        "tidemark table alter {} --history {}",
        copies.table,
        format_duration(length)
    );
    eprintln!("shortening the history window for a moment; if this command is killed now, run: {command}");
    // This is not interrupted, because it could then take effect after the length was set back.
    let mut released = set_length(copies, SHORTEST).await;
    if released.is_ok() {
        released = tokio::select! {
            released = wait_until_released(copies, ranges) => released,
            _ = stops.next() => Err(super::interrupted()),
        };
    }
    let mut restored = set_length(copies, length).await;
    for _ in 1..RESTORE_ATTEMPTS {
        if restored.as_ref().is_err_and(Failure::is_transient) {
            restored = set_length(copies, length).await;
        }
    }
    restored.map_err(|failure| {
        failure
            .context("cannot restore the history window")
            .replace_hint(command)
    })?;
    eprintln!(
        "the history window of {} is {} again",
        copies.table,
        format_duration(length)
    );
    released
}

/// The change also reaches the other regions.
async fn set_length(copies: &Copies, length: Duration) -> Result<()> {
    let admin = copies.regions[0].client.admin();
    admin
        .alter_table(&copies.table, TableChange::default().history(length))
        .await?;
    Ok(())
}

async fn wait_until_released(copies: &Copies, ranges: &[RowRange]) -> Result<()> {
    let deadline = Instant::now() + ARRIVAL_TIMEOUT;
    while stages::check(copies, ranges).await?.iter().any(stages::is_held) {
        if Instant::now() >= deadline {
            let message = "the rows are not erased: the shorter history window has not reached every region";
            let hint = format!(
                "check the links, and try again: tidemark replication status {}",
                copies.table
            );
            return Err(Failure::new(ExitStatus::Unavailable, message).hint(hint));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
