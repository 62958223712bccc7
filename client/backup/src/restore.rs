//! Restores a backup into a temporary table, which gets the requested name only when it is complete (INV-83).

use crate::error::{BackupError, Result};
use crate::id::random_suffix;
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
use tidemark_base::{Error, ErrorKind};
use tidemark_client::{
    Admin, Client, ClientError, Family, FamilyChange, RowMutation, Table, TableChange, TableSpec, now_micros,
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
    /// Temporary tables of other restores to this name, which were killed or are still running.
    pub leftovers: Vec<String>,
}

/// Restores a backup as a new, unreplicated table in the client's first region. If it fails, or `cancel` completes
/// first, it tries to drop its temporary table, and no table has the requested name.
pub async fn restore(
    client: &Client,
    store: &Store,
    manifest: &Manifest,
    options: &RestoreOptions,
    progress: &dyn Fn(Progress),
    cancel: impl Future<Output = ()>,
) -> Result<Restored> {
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
        now_micros: now_micros(),
        may_exist: Cell::new(true),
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
        Err(error) if job.may_exist.get() => Err(clean_up(&admin, &job.spec.name, error).await),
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
    now_micros: i64,
    /// False once the creation of the temporary table has been denied.
    may_exist: Cell<bool>,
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
                self.may_exist.set(error.kind() != ErrorKind::PermissionDenied);
                explain_denial(error)
            })?;
            let parts = stream::iter(&self.manifest.parts).map(|part| self.load_part(part));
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
        admin.rename_table(id, &self.options.table).await?;
        Ok(Restored {
            rows: parts.iter().map(|part| part.rows).sum(),
            cells: parts.iter().map(|part| part.cells).sum(),
            expired_cells: parts.iter().map(|part| part.expired_cells).sum(),
            leftovers: Vec::new(),
        })
    }

    async fn load_part(&self, part: &Part) -> Result<Restored> {
        let mut loader = Loader {
            job: self,
            batch: Vec::new(),
            batch_bytes: 0,
            batch_cells: 0,
            row: Vec::new(),
            restored: Restored::default(),
        };
        merge(self.store, &self.chain, &part.rows, &mut loader).await?;
        loader.flush().await?;
        self.meter.add(1, 0);
        Ok(loader.restored)
    }
}

/// Writes the cells of one part in batches.
struct Loader<'a> {
    job: &'a Job<'a>,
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
        if job.manifest.families[family].is_expired(cell.timestamp, job.now_micros) {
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
