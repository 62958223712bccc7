//! Takes a backup: the lease first, then pages and an index for each tablet, and the manifest last (INV-83).

use crate::coverage::{Coverage, StandbyLag};
use crate::error::{BackupError, Result, blocking};
use crate::id::BackupId;
use crate::inventory::{Backup, State, list_at, origin};
use crate::lease::{LEASE, Lease, RELEASE_TIMEOUT, RENEWAL};
use crate::manifest::{FileRef, MANIFEST, Manifest, Part, Piece, Source, Span, StoredFamily, seal};
use crate::page::{PageWriter, Replaced};
use crate::store::Store;
use crate::{Meter, Progress, now_ms};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::RefCell;
use tidemark_base::cells::for_each_cell;
use tidemark_base::{Reason, RowRange};
use tidemark_client::{Admin, Client, ExportMark, ExportOptions, ExportPage, Table, TableInfo};

/// The default for [`CreateOptions::chain_max`].
pub const CHAIN_DEFAULT: usize = 32;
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
        history: info.history.clone(),
    };
    let Coverage { gap, lag } = Coverage::check(&admin, &info, &source.region, options.allow_incomplete).await?;
    let backups = list_at(store, Some(name), Some(&source.history), now_ms()).await?;
    let (previous, mut notes) = (previous_backup(&backups, &source), Vec::new());
    let chain_max = if gap.is_some() { 1 } else { options.chain_max };
    let base = choose_base(previous, chain_max, &mut notes);
    let of_history = backups
        .iter()
        .filter(|backup| backup.history() == Some(&source.history));
    let job = Job {
        id: BackupId::new(name, now_ms()),
        sequence: of_history.map(|backup| backup.sequence).max().unwrap_or(0) + 1,
        previous: previous.and_then(|backup| backup.manifest.as_ref()),
        table: client.table(name).in_region_at(0)?,
        meter: Meter::new(info.split_at.len() + 1, progress),
        totals: RefCell::default(),
        source,
        admin,
        info,
        store,
        base,
    };
    job.write_lease(false).await?;
    store.make_private(&job.id).await;
    let copied = tokio::select! {
        manifest = job.copy(options, gap) => manifest,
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
    if let Some(previous) = job.previous.filter(|previous| previous.line != manifest.line) {
        notes.push(format!(
            "region {} may have lost writes that {} has, as after a rollback or a rebuild; the affected rows were \
             copied in full, and prune keeps that backup until you name it with --backup",
            job.source.region, previous.id
        ));
    } else if base.is_some() && job.totals.borrow().has_full {
        notes.push(
            "some key ranges were copied in full, because of a range delete, a change of a family's limits, a copy or \
             repair between regions, or a new primary"
                .to_owned(),
        );
    }
    Ok(Created { manifest, notes, lag })
}

/// The newest backup of the same history and region that has a manifest.
pub(crate) fn previous_backup<'a>(backups: &'a [Backup], source: &Source) -> Option<&'a Backup> {
    let wanted = Some((source.history.as_str(), source.region.as_str()));
    backups
        .iter()
        .rfind(|backup| backup.manifest.is_some() && origin(backup) == wanted)
}

/// The previous backup, if it can be extended.
pub(crate) fn choose_base<'a>(
    previous: Option<&'a Backup>,
    chain_max: usize,
    notes: &mut Vec<String>,
) -> Option<&'a Manifest> {
    let newest = previous.filter(|_| chain_max > 1)?;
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
    cells: u64,
    bytes: u64,
    files: u64,
    has_full: bool,
    needs_base: bool,
    /// Some tablet has the record of the previous backup, and some tablet lacks it (INV-92).
    has_continued: bool,
    has_diverged: bool,
}

/// What [`Job::copy_piece`] has read.
struct Copied {
    piece: Piece,
    table_cells: u64,
    pages: usize,
    mark: Option<ExportMark>,
    /// The rows of the tablet that gave the mark.
    tablet: RowRange,
}

struct Job<'a> {
    id: BackupId,
    source: Source,
    sequence: u64,
    admin: Admin,
    table: Table,
    info: TableInfo,
    store: &'a Store,
    /// Its marks are sent for a full backup too, to learn whether the region has lost writes since.
    previous: Option<&'a Manifest>,
    /// The previous backup, unless this is a full one.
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
        let lease = seal(&Lease {
            source: self.source.clone(),
            sequence: self.sequence,
            chain: self.chain(),
            released,
        })?;
        self.store.put(&self.id, LEASE, lease).await.map(drop)
    }

    /// Returns only if a renewal fails.
    async fn renew_lease(&self) -> BackupError {
        loop {
            tokio::time::sleep(RENEWAL).await;
            if let Err(error) = self.write_lease(false).await {
                return error;
            }
        }
    }

    async fn copy(&self, options: CreateOptions, gap: Option<String>) -> Result<Manifest> {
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
        if info.history != self.source.history {
            let message = format!("table {} was replaced during the backup", info.name);
            return Err(BackupError::rejected(message, "run it again"));
        }
        if info.families != self.info.families {
            return Err(self.families_changed());
        }
        let at_end = Coverage::check(&self.admin, &info, &self.source.region, options.allow_incomplete).await?;
        parts.sort_by(|a, b| a.rows.start.cmp(&b.rows.start));
        let manifest = {
            let totals = self.totals.borrow();
            let continued = self.previous.filter(|_| totals.has_continued && !totals.has_diverged);
            Manifest {
                id: self.id.clone(),
                source: self.source.clone(),
                sequence: self.sequence,
                line: continued.map_or(self.sequence, |previous| previous.line),
                chain: if totals.needs_base { self.chain() } else { Vec::new() },
                partial: gap.or(at_end.gap),
                finished_ms: now_ms(),
                cells: totals.cells,
                bytes: totals.bytes,
                files: totals.files,
                max_future_ms: self.info.max_future.as_millis() as u64,
                families: totals.families.clone().unwrap_or_default(),
                parts,
            }
        };
        // If this process was suspended for longer than its lease, a prune may have removed files.
        self.write_lease(false).await?;
        manifest
            .check_files(self.store, &self.store.sizes(&self.id).await?)
            .await?;
        manifest.load_chain(self.store).await?;
        Ok(manifest)
    }

    async fn copy_part(&self, number: usize, rows: RowRange) -> Result<Part> {
        let (mut pieces, mut spans) = (Vec::<Piece>::new(), Vec::<Span>::new());
        let (mut rest, mut table_cells, mut is_lower_bound) = (rows.clone(), 0, false);
        let (mut mark, mut tablet) = (None, RowRange::all());
        loop {
            let name = format!("{number:05}-{:06}", pieces.len());
            let copied = self
                .copy_piece(&name, &rest, mark.filter(|_| tablet.contains(&rest.start)))
                .await?;
            // Only a mark that was recorded after a page proves that a tablet has what the page saw (INV-92).
            let continues = match (copied.mark, mark) {
                (Some(mark), Some(previous)) => mark.continues(&previous) && copied.tablet == tablet,
                (mark, previous) => mark == previous,
            };
            let (piece, extended) = (copied.piece, spans.pop_if(|_| continues));
            (mark, tablet) = (copied.mark, copied.tablet);
            let mut covered = extended.map_or_else(|| piece.rows.clone(), |span| span.rows);
            covered.end.clone_from(&piece.rows.end);
            spans.push(Span {
                rows: covered,
                mark: mark.map(|mark| mark.0),
            });
            table_cells += copied.table_cells;
            is_lower_bound |= copied.pages > 1 && !piece.full;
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
        Ok(Part {
            rows,
            index,
            table_cells,
            is_lower_bound,
            spans,
        })
    }

    /// Copies the first page of `rest`, or all pages of its first row if that is large.
    async fn copy_piece(&self, name: &str, rest: &RowRange, previous: Option<ExportMark>) -> Result<Copied> {
        let (rest, since) = self
            .previous
            .map_or_else(|| (rest.clone(), None), |backup| backup.mark(rest));
        let first = ExportOptions {
            since,
            full: self.base.is_none(),
            previous,
            inside: None,
        };
        let (mut files, mut options, mut attempts) = (Vec::<FileRef>::new(), first.clone(), 1);
        let (mut cells, mut table_cells, mut pages, mut expiry_micros) = (0, 0, 0, i64::MAX);
        loop {
            let mut page = match self.table.export(&self.info, &rest, options.clone()).await {
                Err(error) if error.reason() == Reason::HoldExpired && attempts < ROW_ATTEMPTS => {
                    let names = files.drain(..).map(|file| file.name).collect();
                    self.store.delete(&self.id, names).await?;
                    (cells, table_cells, pages, expiry_micros) = (0, 0, 0, i64::MAX);
                    (options, attempts) = (first.clone(), attempts + 1);
                    continue;
                }
                page => page?,
            };
            self.check_page(&page, &rest, since.is_some())?;
            (table_cells, pages) = (table_cells + page.visible_cells, pages + 1);
            expiry_micros = expiry_micros.min(page.now_micros);
            let (rows, full) = (page.range.clone(), page.range.is_covered_by(&page.replaced_ranges));
            let (mark, tablet) = (page.mark, page.mark_range.clone());
            (options.previous, options.inside) = (mark, page.inside.take());
            if let Some((bytes, count)) = blocking(move || encode(page, full)).await?? {
                let name = format!("{name}-{}.cells", files.len());
                files.push(self.store.put(&self.id, &name, bytes).await?);
                cells += count;
                self.meter.add(0, count);
            }
            if options.inside.is_none() {
                self.totals.borrow_mut().cells += cells;
                let piece = Piece {
                    rows,
                    full,
                    expiry_micros,
                    files,
                };
                return Ok(Copied {
                    piece,
                    table_cells,
                    pages,
                    mark,
                    tablet,
                });
            }
        }
    }

    fn check_page(&self, page: &ExportPage, rest: &RowRange, has_since: bool) -> Result<()> {
        if page.range.start != rest.start || page.range.is_empty() || !rest.includes(&page.range) {
            let message = "the server returned other rows than were requested";
            return Err(BackupError::rejected(message, "report this as a bug"));
        }
        let stored = page.families.iter().map(|(id, family)| StoredFamily::new(*id, family));
        let mut families: Vec<StoredFamily> = stored.collect();
        families.sort_by(|a, b| a.name.cmp(&b.name));
        let mut totals = self.totals.borrow_mut();
        totals.has_continued |= has_since && !page.diverged;
        totals.has_diverged |= page.diverged;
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
