//! Restores a backup into a temporary table, which gets the requested name only when it is complete (INV-83).
//!
//! The temporary name is a hash of what is restored, so the same command finds the table again and continues. The
//! table is the only record of the progress: each part is loaded in row order, with one request in flight, and the
//! table gets its final settings only after its counts have been checked.

use crate::counts::{self, Counted};
use crate::error::{BackupError, Result};
use crate::id::random_suffix;
use crate::layers::{Layers, Sink, Wanted};
use crate::lease::RestoreLease;
use crate::manifest::{MANIFEST, Manifest};
use crate::store::Store;
use crate::{Meter, Progress};
use futures::{StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tidemark_base::codec::put_slice;
use tidemark_base::limits::TABLETS_AT_CREATE_MAX;
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, FamilyId, RowRange};
use tidemark_client::{
    Admin, BackupPageOptions, Client, ClientError, Family, FamilyChange, Filter, LoadBatch, ScanRequest, Table,
    TableChange, TableInfo, TableSpec, Timestamp, TimestampRange,
};
use xxhash_rust::xxh3::xxh3_64;

/// The temporary table takes any timestamp, because the source's limit may have been lowered since a write.
const MAX_FUTURE_WHILE_LOADING: Duration = Duration::from_secs(99 * 365 * 86_400);

/// The options of [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The name of the new table.
    pub table: String,
    /// The rows to restore. The range must not be empty.
    pub rows: RowRange,
    /// The timestamps to restore.
    pub timestamps: TimestampRange,
    /// Create the families without TTLs, which also restores the cells that have expired since the backup.
    pub without_ttl: bool,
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
    /// Those of them that have expired since the backup, which only [`RestoreOptions::without_ttl`] keeps visible.
    /// `None` if an earlier run had already set the TTLs; `rows` and `cells` then count what is visible.
    pub expired_cells: Option<u64>,
    /// It continued with the temporary table of an earlier run.
    pub resumed: bool,
    /// Temporary tables of other restores to this name, which have stopped or are still running.
    pub leftovers: Vec<String>,
}

/// Restores a backup as a new, unreplicated table in the client's first region. If it fails, or `cancel` completes
/// first, no table has the requested name. After [`BackupError::Unfinished`], a call with the same options continues.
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
    let lease = RestoreLease::new(store, &manifest.id);
    lease.write().await.unwrap_or_else(unprotected);
    let restored = tokio::select! {
        restored = restore_leased(client, store, manifest, options, progress, cancel) => restored,
        never = lease.renew() => match never {},
    };
    lease.release().await;
    restored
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
        let action = format!("choose another: tidemark backup list --from {}", store.url());
        return Err(BackupError::rejected(
            format!("backup {} has just been pruned", manifest.id),
            action,
        ));
    }
    let (admin, name) = (client.admin().in_region_at(0)?, &options.table);
    check_name("table", name).map_err(|error| BackupError::rejected(error.message(), error.next_action()))?;
    let tables = admin.list_tables().await.map_err(explain_denial)?;
    let mut names: Vec<String> = tables.into_iter().map(|table| table.name).collect();
    if names.contains(name) {
        let message = format!("table {name} exists, and a restore never changes an existing table");
        return Err(BackupError::rejected(message, "choose another name with --table"));
    }
    if options.rows.is_empty() {
        return Err(BackupError::rejected(
            "the key range is empty",
            "give an end after the start",
        ));
    }
    let (prefix, temporary) = temporary_name(manifest, options);
    let resumed = names.contains(&temporary);
    names.retain(|other| other.starts_with(&prefix) && *other != temporary);
    let job = Job {
        table: client.table(&temporary).in_region_at(0)?,
        meter: Meter::new(selected_parts(manifest, options).len(), progress),
        chain: manifest.load_chain(store).await?,
        spec: table_spec(store, manifest, options, temporary)?,
        admin,
        store,
        manifest,
        options,
    };
    let info = if resumed {
        job.admin.get_table(&job.spec.name).await?
    } else {
        job.create_table().await?
    };
    let loaded = tokio::select! {
        loaded = job.load(&info) => loaded,
        () = cancel => Err(BackupError::rejected("the restore was interrupted", "")),
    };
    let (restored, mismatch) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return Err(job.stop(error).await),
    };
    job.publish(&info, mismatch).await?;
    Ok(Restored {
        resumed,
        leftovers: names,
        ..restored
    })
}

/// The prefix of the temporary tables for the requested name, and the name for this backup and these options.
pub(crate) fn temporary_name(manifest: &Manifest, options: &RestoreOptions) -> (String, String) {
    let (rows, (start, end)) = (&options.rows, micros(options.timestamps));
    let (name, without_ttl) = (&options.table, options.without_ttl);
    let mut key = format!("{} {name} {start:?} {end:?} {without_ttl}", manifest.id).into_bytes();
    put_slice(&mut key, &rows.start);
    put_slice(&mut key, rows.end.as_deref().unwrap_or_default());
    let prefix = format!("{name:.41}.restoring-");
    let name = format!("{prefix}{:012x}", xxh3_64(&key) >> 16);
    (prefix, name)
}

fn micros(TimestampRange { start, end }: TimestampRange) -> (Option<i64>, Option<i64>) {
    (start.map(Timestamp::as_micros), end.map(Timestamp::as_micros))
}

/// The requested rows of each part that has some.
fn selected_parts(manifest: &Manifest, options: &RestoreOptions) -> Vec<RowRange> {
    let parts = manifest.parts.iter().filter(|part| part.rows.overlaps(&options.rows));
    parts.map(|part| part.rows.intersect(&options.rows)).collect()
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
    let parts = selected_parts(manifest, options);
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

struct Job<'a> {
    admin: Admin,
    store: &'a Store,
    manifest: &'a Manifest,
    chain: Vec<Manifest>,
    /// The temporary table, with the TTLs that it gets in the end.
    spec: TableSpec,
    table: Table,
    options: &'a RestoreOptions,
    meter: Meter<'a>,
}

impl Job<'_> {
    /// The table has no TTLs while it is loaded, so that cells that expire meanwhile do not change its counts.
    async fn create_table(&self) -> Result<TableInfo> {
        let mut spec = self.spec.clone();
        spec.families.iter_mut().for_each(|family| family.ttl = None);
        self.admin.create_table(spec).await.map_err(explain_denial)
    }

    /// Loads what the table lacks, and counts it. Also returns the first difference from the backup's counts.
    async fn load(&self, info: &TableInfo) -> Result<(Restored, Option<String>)> {
        // An earlier run has loaded and checked everything. Cells may have expired since, so a check would fail now.
        if info.max_future != MAX_FUTURE_WHILE_LOADING || info.families.iter().any(|family| family.ttl.is_some()) {
            let wanted = Filter::new().timestamps(self.options.timestamps);
            let found = self.table.count(ScanRequest::all().filter(wanted)).await?;
            let restored = Restored {
                rows: found.rows,
                cells: found.cells,
                ..Restored::default()
            };
            return Ok((restored, None));
        }
        // Any page has the IDs of the families, and the cluster's clock, which decides what has expired.
        let page = self
            .table
            .read_backup_page(info, &RowRange::row(&[0]), BackupPageOptions::default())
            .await?;
        let families = self.manifest.families.iter().map(|stored| {
            let found = page.families.iter().find(|(_, family)| family.name == stored.name);
            found.map(|(id, _)| (stored, FamilyId(*id)))
        });
        let altered = || BackupError::rejected(format!("table {} has lost a family", info.name), "drop that table");
        let (start, end) = micros(self.options.timestamps);
        let wanted = Wanted {
            families: families.collect::<Option<_>>().ok_or_else(altered)?,
            timestamps: tidemark_base::TimestampRange::for_read(start, end).map_err(ClientError::from)?,
        };
        let parts = stream::iter(selected_parts(self.manifest, self.options));
        let parts = parts.map(|rows| self.load_part(info, rows, &wanted, page.now_micros));
        let parts: Vec<Counted> = parts
            .buffer_unordered(self.options.parallel.max(1))
            .try_collect()
            .await?;
        let restored = Restored {
            rows: parts.iter().map(|part| part.rows).sum(),
            cells: parts.iter().map(|part| part.cells).sum(),
            expired_cells: Some(parts.iter().map(|part| part.expired_cells).sum()),
            ..Restored::default()
        };
        Ok((restored, parts.into_iter().find_map(|part| part.mismatch)))
    }

    async fn load_part(
        &self,
        info: &TableInfo,
        rows: RowRange,
        wanted: &Wanted<'_>,
        now_micros: i64,
    ) -> Result<Counted> {
        let layers = Layers::open(self.store, &self.chain, &rows).await?;
        let one_key = Filter::new().cells_per_row(1).strip_values();
        let last = ScanRequest::range(rows.clone()).filter(one_key).reverse(true).limit(1);
        let last = self.table.scan(last).try_next().await?.map(|row| row.key);
        layers
            .load(wanted, last.as_deref(), &mut Loader { job: self, info })
            .await?;
        let expected = counts::expected(&layers.newest, &rows, wanted.timestamps);
        let selection = (&rows, self.options.timestamps.end);
        let counted = counts::count(&self.table, selection, &expected, &self.manifest.families, now_micros).await?;
        self.meter.add(1, 0);
        Ok(counted)
    }

    /// Gives the loaded table its settings and its name.
    async fn publish(&self, info: &TableInfo, mismatch: Option<String>) -> Result<()> {
        let name = &self.options.table;
        let kept = |problem: String, table: &str, advice: &str| {
            let message = format!("{problem}; the cells are in table {table}");
            BackupError::rejected(message, format!("{advice}: tidemark table rename {table} {name}"))
        };
        if let Some(mismatch) = mismatch {
            // Under its temporary name, the next run would take a table with its final settings as checked.
            let aside = format!("{name:.41}.mismatched-{:06x}", random_suffix());
            self.admin.rename_table(info.id, &aside).await?;
            self.apply_settings(&aside).await?;
            let advice = "drop that table and restore another backup, or accept it as it is";
            return Err(kept(format!("backup {} {mismatch}", self.manifest.id), &aside, advice));
        }
        let settled = self.apply_settings(&info.name).await;
        settled.map_err(|error| self.unfinished(error))?;
        let deleted = self.delete_later_cells().await;
        deleted.map_err(|error| self.unfinished(error))?;
        let advice = "check tidemark table list, free the name, and run";
        let renamed = self.admin.rename_table(info.id, name).await;
        renamed
            .map(drop)
            .map_err(|error| kept(error.to_string(), &info.name, advice))
    }

    /// Deletes the cells after the time range, which were loaded only to evict versions. No load may follow.
    async fn delete_later_cells(&self) -> Result<()> {
        let is_limited = self
            .manifest
            .families
            .iter()
            .any(|family| family.max_versions.is_some());
        if let Some(end) = self.options.timestamps.end.filter(|_| is_limited)
            // The client does not retry a delete, but this one can safely be repeated.
            && self.table.delete_all_rows(end..).await.is_err()
        {
            self.table.delete_all_rows(end..).await?;
        }
        Ok(())
    }

    async fn apply_settings(&self, table: &str) -> Result<()> {
        let with_ttl = |family: &Family| Some(FamilyChange::new(&family.name).ttl(family.ttl?));
        let change = TableChange::default()
            .set_families(self.spec.families.iter().filter_map(with_ttl))
            .max_future(Duration::from_millis(self.manifest.max_future_ms));
        // The client does not retry a change of a table, but this one can safely be repeated.
        if self.admin.alter_table(table, change.clone()).await.is_err() {
            self.admin.alter_table(table, change).await?;
        }
        Ok(())
    }

    /// Drops the temporary table if another run would fail in the same way, and says what remains.
    async fn stop(&self, error: BackupError) -> BackupError {
        use ErrorKind::{FailedPrecondition, InvalidArgument, NotFound, PermissionDenied};
        match &error {
            BackupError::Client(cause) if cause.kind() == NotFound => return error,
            BackupError::Client(cause)
                if matches!(cause.kind(), FailedPrecondition | InvalidArgument | PermissionDenied) => {}
            BackupError::Damaged { .. } => {}
            _ => return self.unfinished(error),
        }
        let temporary = &self.spec.name;
        match self.admin.drop_table(temporary).await {
            Err(dropping) if dropping.kind() != NotFound => BackupError::rejected(
                format!("{error}; the temporary table {temporary} may remain"),
                format!("check tidemark table list, and run: tidemark table drop {temporary}"),
            ),
            _ => error,
        }
    }

    fn unfinished(&self, cause: BackupError) -> BackupError {
        let first = match cause.action() {
            "" => String::new(),
            action => format!("{action}; then "),
        };
        let same = match self.options.timestamps {
            TimestampRange::ALL => "the same command",
            _ => "the same command, with the same absolute times,",
        };
        let (id, temporary) = (&self.manifest.id, &self.spec.name);
        BackupError::Unfinished {
            action: format!(
                "{first}run {same} to continue (with --backup {id} if there is a newer backup by then), or give up \
                 with: tidemark table drop {temporary}"
            ),
            cause: Box::new(cause),
        }
    }
}

struct Loader<'a> {
    job: &'a Job<'a>,
    info: &'a TableInfo,
}

impl Sink for Loader<'_> {
    async fn load(&mut self, batch: LoadBatch) -> Result<()> {
        let cells = self.job.table.load(self.info, batch).await?;
        self.job.meter.add(0, cells);
        Ok(())
    }
}
