//! Restores a backup into a temporary table, which gets the requested name only when it is complete (INV-83), or when
//! it has the last day if that was asked for (ADR 91).
//!
//! The temporary name is a hash of what is restored, so the same command finds the table again and continues. The
//! table is the only record of the progress. At first each part is loaded in row order, with one request in flight.
//! Then the table records each day that has been loaded, and it gets its final settings after its counts are checked.

mod job;

use crate::error::{BackupError, Result};
use crate::lease::{Holder, RENEWAL};
use crate::manifest::{MANIFEST, Manifest, Part};
use crate::store::Store;
use crate::{Meter, Progress};
use job::Job;
use std::time::Duration;
use tidemark_base::codec::put_slice;
use tidemark_base::limits::TABLETS_AT_CREATE_MAX;
use tidemark_base::names::check_name;
use tidemark_base::shell::quote;
use tidemark_base::{Error, ErrorKind, RowRange};
use tidemark_client::{Client, ClientError, Family, TableInfo, TableSpec, Timestamp, TimestampRange};
use xxhash_rust::xxh3::xxh3_64;

/// The temporary table takes any timestamp, because the source's limit may have been lowered since a write.
const MAX_FUTURE_WHILE_LOADING: Duration = Duration::from_secs(99 * 365 * 86_400);

/// The options of [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The name of the new table.
    pub table: String,
    /// The rows to restore, as ascending ranges that do not overlap. The restore rejects an empty range.
    pub rows: Vec<RowRange>,
    /// The timestamps to restore.
    pub timestamps: TimestampRange,
    /// Create the families without TTLs, which also restores the cells that have expired since the backup.
    pub without_ttl: bool,
    /// Give the table its name once the backup's last day is loaded. It then takes writes, and a read of older times
    /// fails with `COPY_INCOMPLETE` until they are loaded. The counts are not compared with the backup's.
    pub newest_first: bool,
    /// The most tablets to create. `None` keeps the source's split points, up to the limit for a new table.
    pub tablets_max: Option<usize>,
    /// How many key ranges are written at a time.
    pub parallel: usize,
}

/// The result of [`restore`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Rows loaded.
    pub rows: u64,
    /// Cells loaded.
    pub cells: u64,
    /// How many of the loaded cells have expired since the backup. Only [`RestoreOptions::without_ttl`] keeps those
    /// cells visible. The value is `None` if the table had its TTLs before it was counted; `rows` and `cells` then
    /// count what is visible.
    pub expired_cells: Option<u64>,
    /// Whether the restore continued with the temporary table of an earlier run.
    pub resumed: bool,
    /// Temporary tables of other restores to this name, which have stopped or are still running.
    pub leftovers: Vec<String>,
    /// What the operator should know about the table's settings.
    pub notes: Vec<String>,
}

/// Restores a backup as a new, unreplicated table in the client's first region. If it fails, or `cancel` completes
/// first, no table has the requested name, unless [`RestoreOptions::newest_first`] has opened it.
///
/// After [`BackupError::Unfinished`], a call with the same options continues.
/// It tries to drop its temporary table if the backup is damaged or the cluster rejects a request for good.
///
/// `unprotected` is called with the cause if the location is not writable, so that `prune` cannot know of the restore.
pub async fn restore(
    client: &Client,
    store: &Store,
    manifest: &Manifest,
    options: &RestoreOptions,
    progress: &dyn Fn(Progress),
    unprotected: impl FnOnce(BackupError),
    cancel: impl Future<Output = ()>,
) -> Result<Restored> {
    let lease = Holder::of_restore(store, &manifest.id);
    lease.renew().await.unwrap_or_else(unprotected);
    let restored = tokio::select! {
        restored = restore_leased(client, store, manifest, options, progress, cancel) => restored,
        never = keep_renewing(&lease) => match never {},
    };
    lease.remove().await;
    restored
}

/// A failed renewal does not end the restore, which notices by itself if a file has gone.
async fn keep_renewing(lease: &Holder<'_>) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(RENEWAL).await;
        let _ = lease.renew().await;
    }
}

async fn restore_leased(
    client: &Client,
    store: &Store,
    manifest: &Manifest,
    options: &RestoreOptions,
    progress: &dyn Fn(Progress),
    cancel: impl Future<Output = ()>,
) -> Result<Restored> {
    // INV-93: a prune that has not seen the lease has removed the manifest by now.
    if Manifest::load(store, &manifest.id).await?.is_none() {
        let action = format!("choose another: tidemark backup list --from {}", quote(store.url()));
        return Err(BackupError::rejected(
            format!("backup {} has just been pruned", manifest.id),
            action,
        ));
    }
    let (admin, name) = (client.admin().in_region_at(0)?, &options.table);
    check_name("table", name).map_err(|error| BackupError::rejected(error.message(), error.next_action()))?;
    let tables = admin.list_tables().await.map_err(explain_denial)?;
    let (prefix, temporary) = temporary_name(manifest, options);
    check_request(&tables, options, &temporary)?;
    let earlier = tables.iter().find(|table| table.name == *name);
    let earlier = earlier.or_else(|| tables.iter().find(|table| table.name == temporary));
    let names = tables.iter().map(|table| table.name.clone());
    let leftovers = names
        .filter(|other| other.starts_with(&prefix) && *other != temporary)
        .collect();
    let job = Job {
        meter: Meter::new(selected_parts(manifest, options).len(), progress),
        chain: manifest.load_chain(store).await?,
        spec: table_spec(store, manifest, options, temporary)?,
        client,
        admin,
        store,
        manifest,
        options,
    };
    let mut info = match earlier {
        Some(table) => job.admin.get_table(&table.name).await?,
        None => job.create_table().await?,
    };
    let loaded = tokio::select! {
        loaded = job.run(&mut info) => loaded,
        () = cancel => Err(BackupError::rejected("the restore was interrupted", "")),
    };
    let (restored, mismatch) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return Err(job.stop(&info, error).await),
    };
    job.publish(&info, mismatch).await?;
    Ok(Restored {
        notes: job.notes(&info),
        resumed: earlier.is_some(),
        leftovers,
        ..restored
    })
}

/// A table may have the requested name only if this restore has opened it.
fn check_request(tables: &[TableInfo], options: &RestoreOptions, temporary: &str) -> Result<()> {
    let name = &options.table;
    match tables
        .iter()
        .find(|table| table.name == *name)
        .map(|table| &table.restore)
    {
        Some(None) => {
            let message = format!("table {name} exists, and a restore never changes an existing table");
            return Err(BackupError::rejected(message, "choose another name with --table"));
        }
        Some(Some(restore)) if restore.temporary_name != temporary => {
            let message = format!("table {name} is being restored from another backup, or with other options");
            let action = "repeat that command, with --backup if there is a newer backup, and with the table under \
                          the name that the command gave it; or choose another name";
            return Err(BackupError::rejected(message, action));
        }
        _ => {}
    }
    let is_ours = |table: &&TableInfo| table.restore.as_ref().is_some_and(|it| it.temporary_name == temporary);
    if let Some(TableInfo { name: other, .. }) = tables.iter().find(is_ours)
        && other != name
        && other != temporary
    {
        let message = format!("the table of this restore has been renamed to {other}");
        let action = format!("drop it, or run: tidemark table rename {other} {temporary}; then repeat this command");
        return Err(BackupError::rejected(message, action));
    }
    if options.rows.is_empty() || options.rows.iter().any(RowRange::is_empty) {
        return Err(BackupError::rejected(
            "the key range is empty",
            "give an end after the start",
        ));
    }
    // Later cells are loaded to evict versions, and would be visible until the end.
    if options.newest_first && options.timestamps.end.is_some() {
        let message = "a table cannot be opened early if the timestamps have an end";
        return Err(BackupError::rejected(message, "leave out --newest-first or --until"));
    }
    Ok(())
}

/// The prefix of the temporary tables for the requested name, and the name for this backup and these options.
pub(crate) fn temporary_name(manifest: &Manifest, options: &RestoreOptions) -> (String, String) {
    let (start, end) = micros(options.timestamps);
    let (name, without_ttl) = (&options.table, options.without_ttl);
    let mut key = format!("{} {name} {start:?} {end:?} {without_ttl}", manifest.id).into_bytes();
    for rows in &options.rows {
        put_slice(&mut key, &rows.start);
        put_slice(&mut key, rows.end.as_deref().unwrap_or_default());
    }
    let prefix = format!("{name:.41}.restoring-");
    let name = format!("{prefix}{:012x}", xxh3_64(&key) >> 16);
    (prefix, name)
}

fn micros(TimestampRange { start, end }: TimestampRange) -> (Option<i64>, Option<i64>) {
    (start.map(Timestamp::as_micros), end.map(Timestamp::as_micros))
}

/// The requested ranges, divided where the parts of the backup end.
fn selected_parts(manifest: &Manifest, options: &RestoreOptions) -> Vec<RowRange> {
    let parts = manifest.parts.iter();
    parts.flat_map(|part| selected_in(part, options)).collect()
}

fn selected_in(part: &Part, options: &RestoreOptions) -> Vec<RowRange> {
    let ranges = options.rows.iter().filter(|rows| part.rows.overlaps(rows));
    ranges.map(|rows| part.rows.intersect(rows)).collect()
}

/// The server would advise a grant on the temporary table, whose name changes with each backup.
fn explain_denial(error: ClientError) -> BackupError {
    if error.kind() != ErrorKind::PermissionDenied {
        return error.into();
    }
    let denial = Error::new(error.kind(), error.reason(), "a restore needs admin on the cluster")
        .action("ask a cluster admin to run: tidemark access grant admin --to PRINCIPAL --all-tables");
    BackupError::Client(denial.into())
}

pub(crate) fn table_spec(
    store: &Store,
    manifest: &Manifest,
    options: &RestoreOptions,
    name: String,
) -> Result<TableSpec> {
    let families: Option<Vec<Family>> = manifest.families.iter().map(|family| family.settings()).collect();
    let unknown = || crate::manifest::Unreadable::Unsupported.of_file(store, &manifest.id, MANIFEST);
    let mut families = families.ok_or_else(unknown)?;
    for family in &mut families {
        family.ttl = family.ttl.filter(|_| !options.without_ttl);
    }
    // Rows that shared a tablet share one again.
    let first_selected = |part| selected_in(part, options).into_iter().next();
    let parts: Vec<RowRange> = manifest.parts.iter().filter_map(first_selected).collect();
    let wanted = options.tablets_max.unwrap_or(parts.len());
    let tablets = wanted.min(parts.len()).min(TABLETS_AT_CREATE_MAX);
    let start_of = |tablet: usize| parts[tablet * parts.len() / tablets].start.to_vec();
    Ok(TableSpec::new(name, families)
        .split_at((1..tablets).map(start_of))
        .max_future(MAX_FUTURE_WHILE_LOADING)
        .precision(
            manifest
                .millisecond_precision
                .then_some(tidemark_client::Precision::Milliseconds),
        )
        // This makes the request safe to retry.
        .if_not_exists(true))
}
