//! Restores a backup into a temporary table, which gets the requested name only when it is complete (INV-83).

use crate::error::{BackupError, Result};
use crate::id::random_suffix;
use crate::lease::RestoreLease;
use crate::manifest::{MANIFEST, Manifest, Part};
use crate::merge::{Sink, merge};
use crate::page::PageReader;
use crate::store::Store;
use crate::{Meter, Progress};
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::Cell;
use std::time::Duration;
use tidemark_base::limits::TABLETS_AT_CREATE_MAX;
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, RowRange};
use tidemark_client::{
    Admin, Client, ClientError, ExportOptions, Family, FamilyChange, RowMutation, ScanRequest, Table, TableChange,
    TableSpec,
};

/// A request is sent once it has this size or this many cells. A large row takes several.
const BATCH_BYTES: usize = 2 << 20;
const BATCH_CELLS: u64 = 20_000;
/// The temporary table takes any timestamp, because the source's limit may have been lowered since a write.
const MAX_FUTURE_WHILE_LOADING: Duration = Duration::from_secs(99 * 365 * 86_400);

/// The options of [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The name of the new table.
    pub table: String,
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
    /// Rows written.
    pub rows: u64,
    /// Cells written.
    pub cells: u64,
    /// Cells that have expired since the backup. They were written only with [`RestoreOptions::without_ttl`].
    pub expired_cells: u64,
    /// Why the cells are not those that the manifest counts, for the first key range in which they are not.
    mismatch: Option<String>,
    /// Temporary tables of other restores to this name, which were killed or are still running.
    pub leftovers: Vec<String>,
}

/// Restores a backup as a new, unreplicated table in the client's first region. If it fails, or `cancel` completes
/// first, no table has the requested name. It tries to drop its temporary table, unless that is fully loaded.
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
    let prefix = format!("{name:.47}.restoring-");
    names.retain(|other| other.starts_with(&prefix));
    let chain = manifest.load_chain(store).await?;
    let spec = table_spec(store, manifest, options, format!("{prefix}{:06x}", random_suffix()))?;
    let job = Job {
        table: client.table(&spec.name).in_region_at(0)?,
        meter: Meter::new(manifest.parts.len(), progress),
        must_drop: Cell::new(true),
        store,
        manifest,
        chain,
        spec,
        options,
    };
    match job.run(&admin, cancel).await {
        Ok(restored) => Ok(Restored {
            leftovers: names,
            ..restored
        }),
        Err(error) if job.must_drop.get() => Err(clean_up(&admin, &job.spec.name, error).await),
        Err(error) => Err(error),
    }
}

/// The server would advise a grant on the temporary table, whose name is random.
fn explain_denial(error: ClientError) -> BackupError {
    if error.kind() != ErrorKind::PermissionDenied {
        return error.into();
    }
    let denial = Error::new(error.kind(), error.reason(), "a restore needs admin on the cluster")
        .action("ask a cluster admin to run: tidemark access grant admin --to PRINCIPAL --all-tables");
    BackupError::Client(denial.into())
}

/// Drops the temporary table, and extends the error if that fails.
async fn clean_up(admin: &Admin, temporary: &str, error: BackupError) -> BackupError {
    match admin.drop_table(temporary).await {
        Err(dropping) if dropping.reason() != tidemark_base::Reason::TableNotFound => BackupError::rejected(
            format!("{error}; the temporary table {temporary} may remain"),
            format!("check tidemark table list, and run: tidemark table drop {temporary}"),
        ),
        _ => error,
    }
}

pub(crate) fn table_spec(
    store: &Store,
    manifest: &Manifest,
    options: &RestoreOptions,
    name: String,
) -> Result<TableSpec> {
    let families: Option<Vec<Family>> = manifest.families.iter().map(|family| family.settings()).collect();
    let unknown = || {
        store.damaged(
            &manifest.id,
            MANIFEST,
            "has a family setting that this release does not know",
        )
    };
    let mut families = families.ok_or_else(unknown)?;
    for family in &mut families {
        family.ttl = family.ttl.filter(|_| !options.without_ttl);
    }
    let parts = manifest.parts.len();
    let wanted = options.tablets_max.unwrap_or(parts);
    let tablets = wanted.min(parts).min(TABLETS_AT_CREATE_MAX);
    let start_of = |tablet: usize| manifest.parts[tablet * parts / tablets].rows.start.to_vec();
    Ok(TableSpec {
        split_at: (1..tablets).map(start_of).collect(),
        max_future: Some(MAX_FUTURE_WHILE_LOADING),
        // The name is unique, and this makes the request safe to retry.
        if_not_exists: true,
        ..TableSpec::new(name, families)
    })
}

struct Job<'a> {
    store: &'a Store,
    manifest: &'a Manifest,
    chain: Vec<Manifest>,
    spec: TableSpec,
    table: Table,
    options: &'a RestoreOptions,
    /// False if the creation of the temporary table was denied, and once the table is worth keeping.
    must_drop: Cell<bool>,
    meter: Meter<'a>,
}

impl Job<'_> {
    async fn run(&self, admin: &Admin, cancel: impl Future<Output = ()>) -> Result<Restored> {
        // A server rejects a cell that has expired, so the table gets its TTLs only once it is loaded.
        let mut loading = self.spec.clone();
        let take_ttl = |family: &mut Family| {
            Some(FamilyChange {
                ttl: Some(Some(family.ttl.take()?)),
                ..FamilyChange::new(&family.name)
            })
        };
        let set_families = loading.families.iter_mut().filter_map(take_ttl).collect();
        let load = async {
            let created = admin.create_table(loading).await.map_err(|error| {
                self.must_drop.set(error.kind() != ErrorKind::PermissionDenied);
                explain_denial(error)
            })?;
            // The cluster's clock decides what has expired. That of this machine might discard live cells.
            let page = self
                .table
                .export(&created, &RowRange::all(), ExportOptions::default())
                .await?;
            let parts = stream::iter(&self.manifest.parts).map(|part| self.load_part(part, page.now_micros));
            let parts = parts.buffer_unordered(self.options.parallel.max(1));
            Ok::<_, BackupError>((created.id, parts.try_collect::<Vec<Restored>>().await?))
        };
        let (id, parts) = tokio::select! {
            loaded = load => loaded?,
            () = cancel => return Err(BackupError::rejected("the restore was interrupted", "run it again")),
        };
        let change = TableChange {
            set_families,
            max_future: Some(Duration::from_millis(self.manifest.max_future_ms)),
            ..TableChange::default()
        };
        // The change can safely be repeated, and hours of work should not be lost to one leader change.
        if admin.alter_table(&self.spec.name, change.clone()).await.is_err() {
            admin.alter_table(&self.spec.name, change).await?;
        }
        self.must_drop.set(false);
        let (temporary, name) = (&self.spec.name, &self.options.table);
        let kept = |problem: String, advice: &str| {
            let message = format!("{problem}; the cells are in table {temporary}");
            BackupError::rejected(message, format!("{advice}: tidemark table rename {temporary} {name}"))
        };
        if let Some(mismatch) = parts.iter().find_map(|part| part.mismatch.clone()) {
            return Err(kept(
                mismatch,
                "drop that table and restore another backup, or accept it as it is",
            ));
        }
        let renamed = admin.rename_table(id, name).await;
        renamed.map_err(|error| kept(error.to_string(), "check tidemark table list, free the name, and run"))?;
        Ok(Restored {
            rows: parts.iter().map(|part| part.rows).sum(),
            cells: parts.iter().map(|part| part.cells).sum(),
            expired_cells: parts.iter().map(|part| part.expired_cells).sum(),
            ..Restored::default()
        })
    }

    async fn load_part(&self, part: &Part, now_micros: i64) -> Result<Restored> {
        let mut loader = Loader {
            job: self,
            now_micros,
            merged: 0,
            batch: Vec::new(),
            batch_bytes: 0,
            batch_cells: 0,
            row: Vec::new(),
            restored: Restored::default(),
        };
        merge(self.store, &self.chain, &part.rows, &mut loader).await?;
        loader.flush().await?;
        let (mut restored, rows) = (loader.restored, &part.rows);
        // The table has no TTLs yet, so it must have exactly what was written.
        let found = self.table.count(ScanRequest::range(rows.clone())).await?;
        if (found.rows, found.cells) != (restored.rows, restored.cells) {
            let message = format!(
                "the new table has {} cells in {} rows where {} cells in {} rows were written",
                found.cells, found.rows, restored.cells, restored.rows
            );
            return Err(BackupError::rejected(
                message,
                "run it again, and let nothing else write to the table",
            ));
        }
        restored.mismatch = part.check_count(&self.manifest.id, loader.merged);
        self.meter.add(1, 0);
        Ok(restored)
    }
}

/// Writes the cells of one part in batches.
struct Loader<'a> {
    job: &'a Job<'a>,
    now_micros: i64,
    /// The cells that the chain gave, including the expired ones.
    merged: u64,
    batch: Vec<RowMutation>,
    batch_bytes: usize,
    batch_cells: u64,
    /// The row of the last cell written.
    row: Vec<u8>,
    restored: Restored,
}

impl Loader<'_> {
    async fn flush(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.job.table.mutate_rows(&self.batch).await?;
        }
        self.job.meter.add(0, self.batch_cells);
        self.restored.cells += self.batch_cells;
        self.batch.clear();
        (self.batch_bytes, self.batch_cells) = (0, 0);
        Ok(())
    }
}

impl Sink for Loader<'_> {
    async fn push(&mut self, family: usize, cell: &PageReader) -> Result<()> {
        let job = self.job;
        self.merged += 1;
        if job.manifest.families[family].is_expired(cell.timestamp, self.now_micros) {
            self.restored.expired_cells += 1;
            if !job.options.without_ttl {
                return Ok(());
            }
        }
        let family = &job.spec.families[family];
        let Some(value) = family.types.of(&cell.qualifier).decode(&cell.value) else {
            let problem = format!("gives family {} another type than its values have", family.name);
            return Err(job.store.damaged(&job.manifest.id, MANIFEST, problem));
        };
        if self.row != cell.row {
            self.row.clone_from(&cell.row);
            self.restored.rows += 1;
        }
        let open = self.batch.pop_if(|last| last.row()[..] == cell.row[..]);
        let mutation = open.unwrap_or_else(|| RowMutation::new(&cell.row));
        self.batch
            .push(mutation.put(&family.name, &cell.qualifier, cell.timestamp, value));
        self.batch_bytes += cell.row.len() + cell.qualifier.len() + cell.value.len();
        self.batch_cells += 1;
        if self.batch_bytes >= BATCH_BYTES || self.batch_cells >= BATCH_CELLS {
            self.flush().await?;
        }
        Ok(())
    }
}
