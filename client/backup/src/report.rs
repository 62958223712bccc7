//! Tells the region of a complete backup, so that its console can show the age of the last one.

use crate::coverage::StandbyLag;
use crate::manifest::StoredManifest;
use crate::now_ms;
use std::time::Duration;
use tidemark_client::Table;

const TIMEOUT: Duration = Duration::from_secs(15);

/// Reports a finished backup (INV-145). Returns a note if the backup does not count. It never fails, because the backup
/// is sound either way.
pub(crate) async fn report(
    table: &Table,
    stored: &StoredManifest<'_>,
    url: &str,
    lag: Option<&StandbyLag>,
) -> Option<String> {
    let manifest = stored.manifest();
    let note = |cause: &str| Some(format!("the console will not count this backup: {cause}"));
    if manifest.partial.is_some() {
        return note("it is partial");
    }
    let complete_through = lag.map(|lag| lag.complete_through_micros);
    if complete_through == Some(None) {
        return note("the standby does not know how old its data is");
    }
    let limits = manifest.as_of_micros.into_iter().chain(complete_through.flatten());
    let data_ms = limits
        .map(|micros| micros / 1_000)
        .fold(manifest.id.started_ms(), i64::min);
    let age = Duration::from_millis(now_ms().saturating_sub(data_ms).max(0).unsigned_abs());
    let id = manifest.id.to_string();
    match tokio::time::timeout(TIMEOUT, table.record_backup(&manifest.source.history, (&id, url), age)).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => note(&error.to_string()),
        Err(_) => note("the region does not respond"),
    }
}
