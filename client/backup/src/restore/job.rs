//! The steps of one restore: load, count and publish.

use super::{MAX_FUTURE_WHILE_LOADING, RestoreOptions, Restored, explain_denial, micros, selected_parts};
use crate::Meter;
use crate::batch::Sink;
use crate::counts::{self, Counted};
use crate::days::DAY_MICROS;
use crate::error::{BackupError, Result};
use crate::id::random_suffix;
use crate::layers::{Layers, Wanted};
use crate::manifest::Manifest;
use crate::settings::StoredSettings;
use crate::store::Store;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{ClusterVersion, ErrorKind, FamilyId, RowRange};
use tidemark_client::{
    Admin, BackupPageOptions, Client, ClientError, Family, FamilyChange, Filter, LoadBatch, Rollup, ScanRequest, Table,
    TableChange, TableInfo, TableSpec, Timestamp, TimestampRange,
};

/// The days are loaded in at most this many stages. Each reads the indexes, and ends with a record of the progress.
const STAGES_MAX: usize = 64;

pub(super) struct Job<'a> {
    pub(super) client: &'a Client,
    pub(super) admin: Admin,
    pub(super) store: &'a Store,
    pub(super) manifest: &'a Manifest,
    pub(super) chain: Vec<Manifest>,
    /// The temporary table, with the TTLs that it gets in the end.
    pub(super) spec: TableSpec,
    pub(super) options: &'a RestoreOptions,
    pub(super) meter: Meter<'a>,
}

impl Job<'_> {
    /// The table has no TTLs while it is loaded, so that cells that expire meanwhile do not change its counts.
    pub(super) async fn create_table(&self) -> Result<TableInfo> {
        let mut spec = self.spec.clone();
        spec.is_restore = true;
        spec.families.iter_mut().for_each(|family| family.ttl = None);
        self.admin.create_table(spec).await.map_err(explain_denial)
    }

    fn is_open(&self, info: &TableInfo) -> bool {
        info.name == self.options.table
    }

    fn table(&self, info: &TableInfo) -> Result<Table> {
        Ok(self.client.table(&info.name).in_region_at(0)?)
    }

    /// Loads what the table lacks, and counts it. Also returns the first difference from the backup's counts.
    pub(super) async fn run(&self, info: &mut TableInfo) -> Result<(Restored, Option<String>)> {
        // Any page has the IDs of the families, and the cluster's clock, which decides what has expired.
        let (table, row) = (self.table(info)?, RowRange::row(&[0]));
        let page = table.read_backup_page(info, &row, BackupPageOptions::default()).await?;
        let families = self.manifest.families.iter().map(|stored| {
            let found = page.families.iter().find(|(_, family)| family.name == stored.name);
            found.map(|(id, _)| (stored, FamilyId(*id)))
        });
        let altered = || BackupError::rejected(format!("table {} has lost a family", info.name), "");
        let (start, end) = micros(self.options.timestamps);
        let wanted = Wanted {
            families: families.collect::<Option<_>>().ok_or_else(altered)?,
            timestamps: tidemark_base::TimestampRange::for_read(start, end).map_err(ClientError::from)?,
        };
        if info.restore.is_some() {
            self.load(info, &wanted).await?;
        } else if !has_settings(info) {
            let message = format!("the restore into table {} has been ended", info.name);
            return Err(BackupError::rejected(message, "drop that table"));
        }
        // Writes, deletes and expiry may have changed the counts, or an earlier run has checked them.
        if self.is_open(info) || has_settings(info) {
            let wanted = Filter::new().timestamps(self.options.timestamps);
            let found = self.table(info)?.count(ScanRequest::all().filter(wanted)).await?;
            let restored = Restored {
                rows: found.rows,
                cells: found.cells,
                ..Restored::default()
            };
            return Ok((restored, None));
        }
        let parts = self.for_each_part(async |rows, layers| {
            let expected = counts::expected(&layers.newest, rows, wanted.timestamps);
            let end = self.options.timestamps.end;
            let counted = counts::count(&table, rows, end, &expected, &self.manifest.families, page.now_micros).await?;
            self.meter.add(1, 0);
            Ok(counted)
        });
        let parts: Vec<Counted> = parts.await?;
        let restored = Restored {
            rows: parts.iter().map(|part| part.rows).sum(),
            cells: parts.iter().map(|part| part.cells).sum(),
            expired_cells: Some(parts.iter().map(|part| part.expired_cells).sum()),
            ..Restored::default()
        };
        Ok((restored, parts.into_iter().find_map(|part| part.mismatch)))
    }

    /// The indexes of a large table do not fit into memory together, so each call reads them again.
    async fn for_each_part<T>(&self, work: impl AsyncFn(&RowRange, &Layers<'_>) -> Result<T>) -> Result<Vec<T>> {
        let work = &work;
        let parts = stream::iter(selected_parts(self.manifest, self.options)).map(|rows| async move {
            let layers = Layers::open(self.store, &self.chain, &rows).await?;
            work(&rows, &layers).await
        });
        parts.buffer_unordered(self.options.parallel.max(1)).try_collect().await
    }

    /// Loads everything outside the pages of days, and then the days, newest first.
    async fn load(&self, info: &mut TableInfo, wanted: &Wanted<'_>) -> Result<()> {
        let loaded_from = info.restore.as_ref().and_then(|restore| restore.loaded_from_micros);
        let loader = self.loader(info)?;
        let days = self.for_each_part(async |rows, layers| {
            if loaded_from.is_none() {
                let one_key = Filter::new().cells_per_row(1).strip_values();
                let last = ScanRequest::range(rows.clone()).filter(one_key).reverse(true).limit(1);
                let last = loader.table.scan(last).try_next().await?.map(|row| row.key);
                layers.load(wanted, last.as_deref(), &mut &loader).await?;
            }
            Ok(BTreeSet::from_iter(layers.days()))
        });
        let days = BTreeSet::from_iter(days.await?.into_iter().flatten());
        let is_left = |before: &i64| *before > wanted.timestamps.from && loaded_from.is_none_or(|from| *before <= from);
        let days = Vec::from_iter(days.into_iter().rev().filter(is_left));
        for stage in days.chunks(days.len().div_ceil(STAGES_MAX).max(1)) {
            self.record_progress(info, stage[0]).await?;
            let loader = self.loader(info)?;
            let loaded = self.for_each_part(async |_, layers| {
                for before in stage {
                    layers.load_day(wanted, *before, &mut &loader).await?;
                }
                Ok(())
            });
            loaded.await?;
        }
        self.record_progress(info, i64::MIN).await
    }

    fn loader(&self, info: &TableInfo) -> Result<Loader<'_>> {
        Ok(Loader {
            table: self.table(info)?,
            info: info.clone(),
            meter: &self.meter,
        })
    }

    /// Records that everything from a timestamp on is loaded, and opens the table if that is early and wanted.
    async fn record_progress(&self, info: &mut TableInfo, from: i64) -> Result<()> {
        let read_at = self
            .manifest
            .as_of_micros
            .unwrap_or(self.manifest.id.started_ms() * 1_000);
        let has_last_day = (i64::MIN + 1..=read_at - DAY_MICROS).contains(&from);
        let opens = self.options.newest_first && has_last_day && !self.is_open(info);
        let mut change = if opens {
            self.settings(info)
        } else {
            TableChange::default()
        };
        change.loaded_from = Some(Timestamp::from_micros(from));
        self.alter(info, change).await?;
        if opens {
            *info = self.admin.rename_table(info.id, &self.options.table).await?;
        }
        self.meter.update(|progress| {
            progress.loaded_from_micros = Some(from);
            progress.is_open = self.is_open(info);
        });
        Ok(())
    }

    /// Gives the loaded table its settings and its name.
    pub(super) async fn publish(&self, info: &TableInfo, mismatch: Option<String>) -> Result<()> {
        let name = &self.options.table;
        if self.is_open(info) {
            return self.end_open_restore(info).await;
        }
        let kept = |problem: String, table: &str, advice: &str| {
            let message = format!("{problem}; the cells are in table {table}");
            BackupError::rejected(message, format!("{advice}: tidemark table rename {table} {name}"))
        };
        if let Some(mismatch) = mismatch {
            // Under its temporary name, the next run would take a table with its final settings as checked.
            let aside = format!("{name:.41}.mismatched-{:06x}", random_suffix());
            let renamed = self.admin.rename_table(info.id, &aside).await?;
            self.end_restore(&renamed, self.settings(info)).await?;
            let advice = "drop that table and restore another backup, or accept it as it is";
            return Err(kept(format!("backup {} {mismatch}", self.manifest.id), &aside, advice));
        }
        // The nodes may link a rollup as soon as it is defined, and a linked table cannot be renamed. So the restore of
        // a rollup ends under the final name.
        let is_rollup = self.rollup(info).is_some();
        let mut settings = self.settings(info);
        settings.end_restore = !is_rollup;
        let settled = self.alter(info, settings).await;
        settled.map_err(|error| self.unfinished(info, error))?;
        let deleted = self.delete_later_cells(&self.table(info)?).await;
        deleted.map_err(|error| self.unfinished(info, error))?;
        let advice = "check tidemark table list, free the name, and run";
        let renamed = self.admin.rename_table(info.id, name).await;
        let renamed = match renamed {
            Err(error) if is_rollup => return Err(self.unfinished(info, error.into())),
            renamed => renamed.map_err(|error| kept(error.to_string(), &info.name, advice))?,
        };
        if is_rollup {
            self.end_open_restore(&renamed).await?;
        }
        Ok(())
    }

    /// Ends the restore of a table that has its name and its settings already.
    async fn end_open_restore(&self, info: &TableInfo) -> Result<()> {
        let mut change = TableChange::default();
        change.rollup = self.rollup(info).map(Some);
        let ended = self.end_restore(info, change).await;
        ended.map_err(|error| self.unfinished(info, error))
    }

    /// The definition that the table gets. The nodes would fill a part of a rollup with the other rows and times.
    fn rollup(&self, info: &TableInfo) -> Option<Rollup> {
        let is_whole = self.options.rows == [RowRange::all()] && self.options.timestamps == TimestampRange::ALL;
        let rollup = self.manifest.settings.as_ref()?.rollup()?;
        (is_whole && info.cluster_version >= ClusterVersion::SAFE_DEFAULTS).then_some(rollup)
    }

    /// Says which of the backup's settings the table lacks.
    pub(super) fn notes(&self, info: &TableInfo) -> Vec<String> {
        let name = &self.options.table;
        let Some(settings) = &self.manifest.settings else {
            return vec![format!(
                "the backup is from before release 0.4.0 was finalized, and has no history window, change log, \
                 max-rpo or rollup definition; check them: tidemark table describe {name}"
            )];
        };
        match settings.rollup() {
            Some(rollup) if self.rollup(info).is_none() => vec![format!(
                "{name} is not updated, because only a whole rollup in a finalized region keeps its definition; to \
                 update it: tidemark rollup create {name} {rollup}"
            )],
            _ => Vec::new(),
        }
    }

    /// Deletes the cells after the time range, which were loaded only to evict versions. No load may follow.
    async fn delete_later_cells(&self, table: &Table) -> Result<()> {
        let is_limited = self
            .manifest
            .families
            .iter()
            .any(|family| family.max_versions.is_some());
        if let Some(end) = self.options.timestamps.end.filter(|_| is_limited)
            // The client does not retry a delete, but this one can safely be repeated.
            && table.delete_all_rows(end..).await.is_err()
        {
            table.delete_all_rows(end..).await?;
        }
        Ok(())
    }

    /// The change that gives the table its final settings.
    fn settings(&self, info: &TableInfo) -> TableChange {
        let max_future = Duration::from_millis(self.manifest.max_future_ms);
        let stored = match &self.manifest.settings {
            Some(stored) => stored,
            None => &StoredSettings::assumed(&self.spec.families, max_future, info.cluster_version),
        };
        let with_ttl = |family: &Family| Some(FamilyChange::new(&family.name).ttl(family.ttl?));
        stored
            .change(info.cluster_version)
            .set_families(self.spec.families.iter().filter_map(with_ttl))
            .max_future(max_future)
    }

    async fn end_restore(&self, table: &TableInfo, mut change: TableChange) -> Result<()> {
        change.end_restore = true;
        self.alter(table, change).await
    }

    async fn alter(&self, table: &TableInfo, mut change: TableChange) -> Result<()> {
        change.restored_table_id = table.id;
        // The client does not retry a change of a table, but those of a restore can safely be repeated.
        if self.admin.alter_table(&table.name, change.clone()).await.is_err() {
            self.admin.alter_table(&table.name, change).await?;
        }
        Ok(())
    }

    /// Drops the temporary table if another run would fail in the same way, and says what remains. An open table has
    /// writes of its own, and stays.
    pub(super) async fn stop(&self, info: &TableInfo, error: BackupError) -> BackupError {
        use ErrorKind::{FailedPrecondition, InvalidArgument, NotFound, PermissionDenied};
        match &error {
            BackupError::Client(cause) if cause.kind() == NotFound => return error,
            BackupError::Client(cause) if cause.reason() == tidemark_base::Reason::Superseded => return error,
            _ if self.is_open(info) => return self.unfinished(info, error),
            BackupError::Client(cause)
                if matches!(cause.kind(), FailedPrecondition | InvalidArgument | PermissionDenied) => {}
            BackupError::Damaged { .. } => {}
            _ => return self.unfinished(info, error),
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

    fn unfinished(&self, info: &TableInfo, cause: BackupError) -> BackupError {
        let first = match cause.action() {
            "" => String::new(),
            action => format!("{action}; then "),
        };
        let same = match self.options.timestamps {
            TimestampRange::ALL => "the same command",
            _ => "the same command, with the same absolute times,",
        };
        let (id, table) = (&self.manifest.id, &info.name);
        let give_up = if self.is_open(info) {
            format!("tidemark table alter {table} --end-restore")
        } else {
            format!("tidemark table drop {table}")
        };
        BackupError::Unfinished {
            action: format!(
                "{first}run {same} to continue (with --backup {id} if there is a newer backup by then), or give up \
                 with: {give_up}"
            ),
            cause: Box::new(cause),
        }
    }
}

/// False while the table has the settings with which it is loaded.
fn has_settings(info: &TableInfo) -> bool {
    info.max_future != MAX_FUTURE_WHILE_LOADING || info.families.iter().any(|family| family.ttl.is_some())
}

struct Loader<'a> {
    table: Table,
    info: TableInfo,
    meter: &'a Meter<'a>,
}

impl Sink for &Loader<'_> {
    async fn load(&mut self, batch: LoadBatch) -> Result<()> {
        let cells = self.table.load(&self.info, batch).await?;
        self.meter.add(0, cells);
        Ok(())
    }
}
