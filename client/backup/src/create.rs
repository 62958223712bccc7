//! Takes a backup: the lease first, then pages and an index for each tablet, and the manifest last (INV-83).

use crate::coverage::{Coverage, StandbyLag};
use crate::error::{BackupError, Result, blocking};
use crate::id::BackupId;
use crate::inventory::{Backup, State, list};
use crate::manifest::{FileRef, LEASE, Lease, MANIFEST, Manifest, Part, Piece, Source, Span, StoredFamily, seal};
use crate::page::{PageWriter, Replaced};
use crate::store::Store;
use crate::{Meter, Progress, now_ms};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::RefCell;
use std::time::Duration;
use tidemark_base::cells::for_each_cell;
use tidemark_base::{Reason, RowRange};
use tidemark_client::{Admin, Client, ExportMark, ExportPage, Table, TableInfo};

/// The default for [`CreateOptions::chain_max`].
pub const CHAIN_DEFAULT: usize = 32;
const LEASE_RENEWAL: Duration = Duration::from_secs(60);
/// How long a failed backup tries to release its lease, which otherwise runs out.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a large row is started before its read fails for good.
const ROW_ATTEMPTS: usize = 3;

/// The options of [`create`].
#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// The most backups that a restore may need. A backup that would exceed it is a full one, so 1 forces that.
    pub chain_max: usize,
    /// How many tablets are read at a time.
    pub parallel: usize,
    /// Back up an incomplete copy of the table too, and mark the backup as partial.
    pub allow_incomplete: bool,
}

/// The result of [`create`].
#[derive(Clone, Debug)]
pub struct Created {
    /// The new backup.
    pub manifest: Manifest,
    /// Why more than the changes was copied, if that is unexpected.
    pub notes: Vec<String>,
    /// Set if the region was a standby with a large or unknown RPO when the backup started.
    pub lag: Option<StandbyLag>,
}

/// Backs up a table of the client's first region. It fails once `cancel` completes, and if a family changes meanwhile.
/// It fails with `COPY_INCOMPLETE` if the region's copy is incomplete at the start or the end, unless that is allowed.
/// A failed backup leaves files, but no manifest.
pub async fn create(
    client: &Client,
    name: &str,
    store: &Store,
    options: CreateOptions,
    progress: &dyn Fn(Progress),
    cancel: impl Future<Output = ()>,
) -> Result<Created> {
    let admin = client.admin().in_region_at(0)?;
    let info = admin.get_table(name).await?;
    let source = Source {
        cluster: client.cluster(),
        region: client.active_region(),
        table: info.name.clone(),
        table_id: info.id,
    };
    let Coverage { gap, lag } = Coverage::check(&admin, &info, &source.region, options.allow_incomplete).await?;
    let (backups, mut notes) = (list(store, Some(name)).await?, Vec::new());
    // The marks of an earlier backup may be ahead of a region that has lost data.
    let chain_max = if gap.is_some() { 1 } else { options.chain_max };
    let base = choose_base(&backups, &source, chain_max, &mut notes);
    // The ID must sort after the base's, even if another machine with a faster clock took that.
    let after_ms = base.map_or(0, |base| base.id.started_ms() + 1);
    let job = Job {
        id: BackupId::new(name, now_ms().max(after_ms)),
        table: client.table(name).in_region_at(0)?,
        meter: Meter::new(info.split_at.len() + 1, progress),
        totals: RefCell::default(),
        admin,
        info,
        store,
        base,
    };
    job.write_lease(false).await?;
    let copied = tokio::select! {
        manifest = job.copy(source, options, gap) => manifest,
        error = job.renew_lease() => Err(error),
        () = cancel => Err(BackupError::rejected("the backup was interrupted", "run it again")),
    };
    let manifest = match copied {
        Ok(manifest) => manifest,
        Err(error) => {
            let _ = tokio::time::timeout(RELEASE_TIMEOUT, job.write_lease(true)).await;
            return Err(error);
        }
    };
    store.put(&job.id, MANIFEST, seal(&manifest)?).await?;
    if base.is_some() && job.totals.borrow().has_full {
        notes.push(
            "some key ranges were copied in full, because of a range delete, a change of a family's limits, a copy or \
             repair between regions, a new primary, or a removed node"
                .to_owned(),
        );
    }
    Ok(Created { manifest, notes, lag })
}

/// The newest backup of the same table, if it can be extended.
pub(crate) fn choose_base<'a>(
    backups: &'a [Backup],
    source: &Source,
    chain_max: usize,
    notes: &mut Vec<String>,
) -> Option<&'a Manifest> {
    let of_source = |backup: &&Backup| backup.manifest.as_ref().is_some_and(|found| found.source == *source);
    let newest = backups.iter().rfind(of_source).filter(|_| chain_max > 1)?;
    if let State::Damaged { file, problem } = &newest.state {
        notes.push(format!("this is a full backup, because {file} {problem}"));
        return None;
    }
    if newest.state == State::Partial {
        notes.push(format!("this is a full backup, because {} is partial", newest.id));
        return None;
    }
    if newest.chain.len() + 1 >= chain_max {
        notes.push(format!(
            "this is a full backup, because the chain has reached {chain_max} backups"
        ));
        return None;
    }
    newest.manifest.as_ref()
}

#[derive(Default)]
struct Totals {
    /// The families of the first page, which all others must have too.
    families: Option<Vec<StoredFamily>>,
    expiry_micros: Option<i64>,
    cells: u64,
    bytes: u64,
    files: u64,
    has_full: bool,
    needs_base: bool,
}

struct Job<'a> {
    id: BackupId,
    admin: Admin,
    table: Table,
    info: TableInfo,
    store: &'a Store,
    base: Option<&'a Manifest>,
    meter: Meter<'a>,
    totals: RefCell<Totals>,
}

impl Job<'_> {
    fn chain(&self) -> Vec<BackupId> {
        let ids = self.base.iter().flat_map(|base| base.chain.iter().chain([&base.id]));
        ids.cloned().collect()
    }

    async fn write_lease(&self, released: bool) -> Result<()> {
        let chain = self.chain();
        let lease = seal(&Lease { chain, released })?;
        self.store.put(&self.id, LEASE, lease).await.map(drop)
    }

    /// Returns only if a renewal fails.
    async fn renew_lease(&self) -> BackupError {
        loop {
            tokio::time::sleep(LEASE_RENEWAL).await;
            if let Err(error) = self.write_lease(false).await {
                return error;
            }
        }
    }

    async fn copy(&self, source: Source, options: CreateOptions, gap: Option<String>) -> Result<Manifest> {
        let keys = || self.info.split_at.iter().cloned().map(Bytes::from);
        let bounds = [Bytes::new()]
            .into_iter()
            .chain(keys())
            .zip(keys().map(Some).chain([None]));
        let copies = stream::iter(bounds.enumerate())
            .map(|(number, (start, end))| self.copy_part(number, RowRange { start, end }));
        let mut parts: Vec<Part> = copies.buffer_unordered(options.parallel.max(1)).try_collect().await?;
        // A family that is dropped while the last page is read has lost cells, although no page shows the change.
        let info = self.admin.get_table(&self.info.name).await?;
        if info.families != self.info.families {
            return Err(self.families_changed());
        }
        let at_end = Coverage::check(&self.admin, &info, &source.region, options.allow_incomplete).await?;
        parts.sort_by(|a, b| a.rows.start.cmp(&b.rows.start));
        let manifest = {
            let totals = self.totals.borrow();
            Manifest {
                id: self.id.clone(),
                source,
                chain: if totals.needs_base { self.chain() } else { Vec::new() },
                partial: gap.or(at_end.gap),
                finished_ms: now_ms(),
                cells: totals.cells,
                bytes: totals.bytes,
                files: totals.files,
                expiry_micros: totals.expiry_micros.unwrap_or_default(),
                max_future_ms: self.info.max_future.as_millis() as u64,
                families: totals.families.clone().unwrap_or_default(),
                parts,
            }
        };
        // If this process was suspended for longer than its lease, a prune may have removed files.
        self.write_lease(false).await?;
        manifest.check_sizes(self.store).await?;
        manifest.load_chain(self.store).await?;
        Ok(manifest)
    }

    async fn copy_part(&self, number: usize, rows: RowRange) -> Result<Part> {
        let since = self.base.and_then(|base| base.mark(&rows));
        let (mut pieces, mut spans) = (Vec::<Piece>::new(), Vec::<Span>::new());
        let mut rest = rows.clone();
        loop {
            let name = format!("{number:05}-{:06}", pieces.len());
            let (piece, span) = self.copy_piece(&name, &rest, since).await?;
            // A tablet's first mark is the oldest, so it holds for all its pages.
            if spans.last().is_none_or(|last| !last.rows.contains(&rest.start)) {
                spans.push(span);
            }
            let next = piece.rows.end.clone().filter(|end| rest.contains(end));
            pieces.push(piece);
            match next {
                Some(start) => rest.start = start,
                None => break,
            }
        }
        let name = format!("{number:05}.index");
        let index = self.store.put(&self.id, &name, seal(&pieces)?).await?;
        let mut totals = self.totals.borrow_mut();
        for file in pieces.iter().flat_map(|piece| &piece.files).chain([&index]) {
            totals.files += 1;
            totals.bytes += file.bytes;
        }
        totals.has_full |= pieces.iter().any(|piece| piece.full);
        totals.needs_base |= pieces.iter().any(|piece| !piece.full);
        self.meter.add(1, 0);
        Ok(Part { rows, index, spans })
    }

    /// Copies the first page of `rest`, or all pages of its first row if that is large.
    async fn copy_piece(&self, name: &str, rest: &RowRange, since: Option<ExportMark>) -> Result<(Piece, Span)> {
        let (mut files, mut cells, mut attempts) = (Vec::<FileRef>::new(), 0, 1);
        let (mut inside, mut first_span) = (None, None);
        loop {
            let mut page = match self.table.export(&self.info, rest, since, inside.take()).await {
                Err(error) if error.reason() == Reason::HoldExpired && attempts < ROW_ATTEMPTS => {
                    let names = files.drain(..).map(|file| file.name).collect();
                    self.store.delete(&self.id, names).await?;
                    (cells, attempts) = (0, attempts + 1);
                    continue;
                }
                page => page?,
            };
            self.check_page(&page, rest)?;
            // Only the first mark is older than the cut of a large row.
            let span = first_span.get_or_insert_with(|| Span {
                rows: rest.intersect(&page.mark_range),
                mark: page.mark.map(|mark| mark.0),
            });
            let (rows, full) = (page.range.clone(), page.range.is_covered_by(&page.replaced_ranges));
            inside = page.inside.take();
            if let Some((bytes, count)) = blocking(move || encode(page, full)).await?? {
                let name = format!("{name}-{}.cells", files.len());
                files.push(self.store.put(&self.id, &name, bytes).await?);
                cells += count;
                self.meter.add(0, count);
            }
            if inside.is_none() {
                self.totals.borrow_mut().cells += cells;
                return Ok((Piece { rows, full, files }, span.clone()));
            }
        }
    }

    fn check_page(&self, page: &ExportPage, rest: &RowRange) -> Result<()> {
        if page.range.start != rest.start || page.range.is_empty() || !rest.includes(&page.range) {
            let message = "the server returned other rows than were requested";
            return Err(BackupError::rejected(message, "report this as a bug"));
        }
        let stored = page.families.iter().map(|(id, family)| StoredFamily::new(*id, family));
        let mut families: Vec<StoredFamily> = stored.collect();
        families.sort_by(|a, b| a.name.cmp(&b.name));
        let mut totals = self.totals.borrow_mut();
        totals.expiry_micros = Some(totals.expiry_micros.unwrap_or(i64::MAX).min(page.now_micros));
        if *totals.families.get_or_insert_with(|| families.clone()) != families {
            return Err(self.families_changed());
        }
        Ok(())
    }

    fn families_changed(&self) -> BackupError {
        let message = format!("the families of table {} changed during the backup", self.info.name);
        BackupError::rejected(message, "run it again")
    }
}

/// The data file for a page and the number of its cells; `None` if the index says everything. Blocks.
fn encode(page: ExportPage, full: bool) -> Result<Option<(Vec<u8>, u64)>> {
    let failed = |cause: String| BackupError::rejected(format!("cannot encode a page: {cause}"), "run it again");
    let mut writer = PageWriter::default();
    for_each_cell(&page.cells, |cell| writer.push(cell)).map_err(|error| failed(error.to_string()))?;
    let replaced = match full {
        true => Replaced::default(),
        false => Replaced {
            ranges: page.replaced_ranges,
            buckets: page.replaced_buckets,
        },
    };
    let cells = writer.cells;
    if cells == 0 && replaced.is_empty() {
        return Ok(None);
    }
    let bytes = writer.finish(&replaced).map_err(|error| failed(error.to_string()))?;
    Ok(Some((bytes, cells)))
}
