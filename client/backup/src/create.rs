//! Takes a backup: the lease first, then objects and an index for each tablet, and the manifest last (INV-83).

use crate::coverage::{Coverage, StandbyLag};
use crate::days::day_end;
use crate::error::{BackupError, Result, blocking};
use crate::id::BackupId;
use crate::index::{Count, Piece};
use crate::inventory::{Backup, State, Survey, origin, survey};
use crate::lease::{Holder, LEASE, Lease, PartRows, RENEWAL};
use crate::manifest::{Manifest, Part, Source, Span, StoredFamily, StoredManifest, encode_checked};
use crate::page::{PageWriter, Replaced};
use crate::part::{Interrupted, OBJECT_BYTES, PartWriter, unencodable};
use crate::settings::StoredSettings;
use crate::store::Store;
use crate::{Meter, Progress, now_ms};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::RefCell;
use std::collections::BTreeSet;
use tidemark_base::blocks::for_each_block;
use tidemark_base::cells::for_each_cell;
use tidemark_base::{Reason, RowRange};
use tidemark_client::{Admin, BackupMark, BackupPage, BackupPageOptions, Client, Family, Table, TableInfo};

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
    /// Back up the table as it was at this time. Such a backup is full, is no base for others, and cannot be resumed.
    pub as_of: Option<tidemark_client::Timestamp>,
}

/// The result of [`create`].
#[derive(Clone, Debug)]
pub struct Created {
    /// The new backup.
    pub manifest: Manifest,
    /// Which backups it has resumed, and why more than the changes was copied, if that is unexpected.
    pub notes: Vec<String>,
    /// The region's lag, if the region was a standby with a large or unknown RPO when the backup started.
    pub lag: Option<StandbyLag>,
}

/// Backs up a table of the client's first region. It fails once `cancel` completes, and if a family changes meanwhile.
/// It fails with `COPY_INCOMPLETE` if the region's copy is incomplete at the start or the end, unless that is allowed.
/// Like any read of many rows, it also fails with `COPY_STALE` unless that option or the client allows stale data.
/// A failed backup leaves files, but no manifest. The next one with the same base resumes from those files.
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
    let Survey { backups, opaque } = survey(store, Some(name), Some(&source.history), now_ms()).await?;
    let (previous, mut notes) = (
        previous_backup(&backups, &source).filter(|_| options.as_of.is_none()),
        Vec::new(),
    );
    let is_resumable = gap.is_none() && options.as_of.is_none();
    let chain_max = if gap.is_some() { 1 } else { options.chain_max };
    let base = choose_base(previous, chain_max, &mut notes);
    let previous = previous.and_then(|backup| backup.manifest.as_ref());
    let chain = base.iter().flat_map(|base| base.chain.iter().chain([&base.id]));
    let mut lease = Lease {
        sequence: next_sequence(&backups, &opaque, &source.history),
        chain: chain.cloned().collect(),
        previous: previous.map(|manifest| manifest.id.clone()),
        parts: if is_resumable { tablets(&info) } else { Vec::new() },
        released: false,
        source,
    };
    let interrupted = Interrupted::find(store, &backups, &lease).await;
    if !interrupted.ids.is_empty() {
        lease.parts = interrupted.parts;
    }
    let parts = if is_resumable {
        lease.parts.clone()
    } else {
        tablets(&info)
    };
    let id = BackupId::new(name, now_ms());
    let job = Job {
        holder: Holder::of_backup(store, &id),
        id,
        table: source_table(client, name, options.allow_incomplete)?,
        meter: Meter::new(parts.len(), progress),
        totals: RefCell::default(),
        interrupted: interrupted.ids,
        as_of: options.as_of,
        lease,
        admin,
        info,
        store,
        previous,
        base,
    };
    store.put(&job.id, LEASE, encode_checked(&job.lease)?).await?;
    store.make_private(&job.id).await;
    let copied = tokio::select! {
        manifest = job.copy(parts, options, gap) => manifest,
        error = job.renew_lease() => Err(error),
        () = cancel => Err(BackupError::rejected("the backup was interrupted", "run it again to resume it")),
    };
    if copied.is_err() {
        job.holder.release().await;
    }
    let manifest = copied?;
    let stored = StoredManifest::put(store, &manifest).await?;
    notes.extend(job.notes(&manifest));
    notes.extend(crate::report::report(&job.table, &stored, store.url(), lag.as_ref()).await);
    Ok(Created { manifest, notes, lag })
}

/// The handle with which a backup reads the table in the client's first region.
fn source_table(client: &Client, name: &str, allow_incomplete: bool) -> Result<Table> {
    let table = client.table(name).in_region_at(0)?;
    Ok(if allow_incomplete { table.allow_stale() } else { table })
}

/// The settings that must not change during a backup. Columns may be added, because no stored value depends on that.
fn fixed(family: &Family) -> Family {
    family.clone().types(family.types.at_creation())
}

fn tablets(info: &TableInfo) -> Vec<PartRows> {
    let keys = || info.split_at.iter().cloned().map(Bytes::from);
    let starts = [Bytes::new()].into_iter().chain(keys());
    let bounds = starts.zip(keys().map(Some).chain([None]));
    bounds.map(|(start, end)| PartRows(RowRange { start, end })).collect()
}

/// The [`Manifest::sequence`] of a new backup. If an opaque backup may be the history's newest, the sequence jumps to
/// the time in seconds. That exceeds the unknown one, so the order is still right after a rehydration.
pub(crate) fn next_sequence(backups: &[Backup], opaque: &[BackupId], history: &str) -> u64 {
    let of_history = backups.iter().filter(|backup| backup.history() == Some(history));
    let newest = of_history.max_by_key(|backup| backup.sequence);
    let next = newest.map_or(0, |backup| backup.sequence) + 1;
    let newest_ms = newest.map(|backup| backup.id.started_ms());
    if opaque.iter().any(|id| Some(id.started_ms()) >= newest_ms) {
        return next.max((now_ms() / 1_000).unsigned_abs());
    }
    next
}

/// The newest backup of the same history and region that has a manifest, and is not as of a time.
pub(crate) fn previous_backup<'a>(backups: &'a [Backup], source: &Source) -> Option<&'a Backup> {
    let wanted = Some((source.history.as_str(), source.region.as_str()));
    backups.iter().rfind(|backup| {
        backup
            .manifest
            .as_ref()
            .is_some_and(|found| found.as_of_micros.is_none())
            && origin(backup) == wanted
    })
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
    if newest.state != State::Complete {
        notes.push(format!(
            "this is a full backup, because {} is {}",
            newest.id,
            newest.state.name()
        ));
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
    /// The backups from which objects were adopted.
    resumed: BTreeSet<BackupId>,
}

/// What [`Job::copy_piece`] has read.
struct Copied {
    piece: Piece,
    mark: Option<BackupMark>,
    /// The rows of the tablet that gave the mark.
    tablet: RowRange,
}

struct Job<'a> {
    id: BackupId,
    lease: Lease,
    holder: Holder<'a>,
    /// The backups that it may resume, newest first.
    interrupted: Vec<BackupId>,
    as_of: Option<tidemark_client::Timestamp>,
    admin: Admin,
    table: Table,
    info: TableInfo,
    store: &'a Store,
    /// The previous backup. Its marks are sent even for a full backup, to learn whether the region has lost writes
    /// since.
    previous: Option<&'a Manifest>,
    /// The previous backup, unless this is a full one.
    base: Option<&'a Manifest>,
    meter: Meter<'a>,
    totals: RefCell<Totals>,
}

impl Job<'_> {
    fn notes(&self, manifest: &Manifest) -> Vec<String> {
        let totals = self.totals.borrow();
        let resumed = |id| format!("resumed the unfinished backup {id}");
        let mut notes: Vec<String> = totals.resumed.iter().map(resumed).collect();
        if let Some(previous) = self.previous.filter(|previous| previous.line != manifest.line) {
            notes.push(format!(
                "region {} may have lost writes that {} has, as after a rollback or a rebuild; the affected rows were \
                 copied in full, and prune keeps that backup until you name it with --backup",
                manifest.source.region, previous.id
            ));
        } else if self.base.is_some() && totals.has_full {
            let note = "some key ranges were copied in full, as after a delete or a change of a family's limits";
            notes.push(note.to_owned());
        }
        let mut spans = manifest.parts.iter().flat_map(|part| &part.spans);
        if self.as_of.is_none() && spans.any(|span| span.mark.is_none()) {
            let note = "a tablet could not record this backup, so the next one will copy some key ranges in full; \
                        look for a full disk: tidemark cluster health";
            notes.push(note.to_owned());
        }
        notes
    }

    /// Returns only if a renewal fails.
    async fn renew_lease(&self) -> BackupError {
        loop {
            tokio::time::sleep(RENEWAL).await;
            if let Err(error) = self.holder.renew().await {
                return error;
            }
        }
    }

    async fn copy(&self, parts: Vec<PartRows>, options: CreateOptions, gap: Option<String>) -> Result<Manifest> {
        let Lease {
            source,
            sequence,
            chain,
            ..
        } = &self.lease;
        let copies = stream::iter(parts.into_iter().enumerate()).map(|(number, rows)| self.copy_part(number, rows.0));
        let mut parts: Vec<Part> = copies.buffer_unordered(options.parallel.max(1)).try_collect().await?;
        // A family that is dropped while the last page is read has lost cells, although no page shows the change.
        let info = self.admin.get_table(&self.info.name).await?;
        if info.history != source.history {
            let message = format!("table {} was replaced during the backup", info.name);
            return Err(BackupError::rejected(message, "run it again"));
        }
        if !info.families.iter().map(fixed).eq(self.info.families.iter().map(fixed)) {
            return Err(self.families_changed());
        }
        let at_end = Coverage::check(&self.admin, &info, &source.region, options.allow_incomplete).await?;
        parts.sort_by(|a, b| a.rows.start.cmp(&b.rows.start));
        let manifest = {
            let totals = self.totals.borrow();
            let continued = self.previous.filter(|_| totals.has_continued && !totals.has_diverged);
            Manifest {
                id: self.id.clone(),
                source: source.clone(),
                sequence: *sequence,
                line: continued.map_or(*sequence, |previous| previous.line),
                chain: if totals.needs_base { chain.clone() } else { Vec::new() },
                partial: gap.or(at_end.gap),
                as_of_micros: self.as_of.map(|time| time.as_micros()),
                finished_ms: now_ms(),
                cells: totals.cells,
                bytes: totals.bytes,
                files: totals.files,
                max_future_ms: info.max_future.as_millis() as u64,
                millisecond_precision: info.precision == tidemark_client::Precision::Milliseconds,
                settings: StoredSettings::of(&info),
                families: (totals.families.iter().flatten())
                    .filter_map(|stored| {
                        let latest = info.families.iter().find(|family| family.name == stored.name)?;
                        Some(StoredFamily::new(stored.id, latest))
                    })
                    .collect(),
                parts,
            }
        };
        // If this process was suspended for longer than its lease, a prune may have removed files.
        self.holder.renew().await?;
        let sizes = self.store.sizes(&self.id).await?;
        if !sizes.contains_key(LEASE) {
            return Err(self.store.damaged(&self.id, LEASE, "is missing"));
        }
        manifest.check_files(self.store, &sizes).await?;
        manifest.load_chain(self.store).await?;
        Ok(manifest)
    }

    async fn copy_part(&self, number: usize, rows: RowRange) -> Result<Part> {
        let mut writer = PartWriter::new(self.store, &self.id, number, OBJECT_BYTES);
        let resumed = writer.adopt(&self.interrupted).await?;
        let (mut rest, mut mark, mut tablet) = (rows.clone(), None, RowRange::all());
        loop {
            let previous = mark.filter(|_| tablet.contains(&rest.start));
            let copied = self.copy_piece(&mut writer, &rest, previous).await?;
            // Only a mark that was recorded after a page proves that a tablet has what the page saw (INV-92).
            let continues = match (copied.mark, mark) {
                (Some(mark), Some(previous)) => mark.continues(&previous) && copied.tablet == tablet,
                (mark, previous) => mark == previous,
            };
            (mark, tablet) = (copied.mark, copied.tablet);
            let next = copied.piece.rows.end.clone().filter(|end| rest.contains(end));
            writer.push_piece(copied.piece, mark, continues);
            match next {
                Some(start) => rest.start = start,
                None => break,
            }
        }
        let (file, index) = writer.finish().await?;
        let mut totals = self.totals.borrow_mut();
        totals.files += index.objects.len() as u64 + 1;
        totals.bytes += index.objects.values().sum::<u64>() + file.bytes;
        totals.cells += index.pieces().map(|piece| piece.cells).sum::<u64>();
        let full = || index.pieces().filter(|piece| piece.full).map(|piece| &piece.rows);
        totals.has_full |= full().next().is_some();
        totals.needs_base |= !rows.is_covered_by(full());
        totals.has_continued |= index.has_continued;
        totals.has_diverged |= index.has_diverged;
        totals.resumed.extend(resumed.cloned());
        self.meter.add(1, 0);
        Ok(Part {
            rows,
            index: file,
            table_cells: index.table_cells(),
            spans: index.spans,
        })
    }

    /// The first of `rest` that continue from one mark, and how to read them.
    fn start_of(&self, adopted: &[Span], rest: &RowRange) -> (RowRange, BackupPageOptions) {
        let of_previous = |rows: &RowRange, full| match self.previous {
            Some(previous) => (previous.mark(rows), full),
            None => ((rows.clone(), None), full),
        };
        let ((rows, since), full) = match Span::find(adopted, rest) {
            Some((rows, Some(mark))) => ((rows, Some(mark)), false),
            Some((rows, None)) => of_previous(&rows, true),
            None => of_previous(rest, self.base.is_none()),
        };
        let mut options = BackupPageOptions::default().since(since).full(full);
        options.as_of = self.as_of;
        (rows, options)
    }

    /// Copies the first page of `rest`, or all pages of its first row if that is large.
    async fn copy_piece(
        &self,
        writer: &mut PartWriter<'_>,
        rest: &RowRange,
        previous: Option<BackupMark>,
    ) -> Result<Copied> {
        let (rest, first) = self.start_of(&writer.index.spans, rest);
        let first = first.previous(previous);
        let empty = Piece {
            rows: rest.clone(),
            full: false,
            replaces: false,
            expiry_micros: i64::MAX,
            cells: 0,
            count: Count {
                from: i64::MAX,
                cells: 0,
                is_lower_bound: false,
            },
            pages: Vec::new(),
        };
        let (mut piece, mut options, mut attempts) = (empty.clone(), first.clone(), 1);
        loop {
            let mut page = match self.table.read_backup_page(&self.info, &rest, options.clone()).await {
                // The pages so far stay in their objects, where nothing refers to them.
                Err(error) if error.reason() == Reason::PinExpired && attempts < ROW_ATTEMPTS => {
                    writer.forget_blocks_from(&rest.start).await?;
                    piece = empty.clone();
                    options = first.clone();
                    attempts += 1;
                    continue;
                }
                page => page?,
            };
            let families = self.check_page(&page, &rest)?;
            writer.index.has_continued |= first.since.is_some() && !page.diverged;
            writer.index.has_diverged |= page.diverged;
            let full = page.range.is_covered_by(&page.replaced_ranges);
            (piece.rows, piece.full) = (page.range.clone(), full);
            piece.expiry_micros = piece.expiry_micros.min(page.now_micros);
            piece.count = Count {
                from: piece.count.from.min(page.counted_from),
                cells: piece.count.cells + page.visible_cells,
                is_lower_bound: options.inside.is_some() && !full,
            };
            let (mark, tablet) = (page.mark, page.mark_range.clone());
            (options.previous, options.inside) = (mark, page.inside.take());
            let names_rows = !page.replaced_ranges.is_empty() || !page.replaced_buckets.is_empty();
            piece.replaces |= names_rows && !full;
            writer
                .push_blocks(&page.blocks, |block| day_end(&families, block))
                .await?;
            let (bytes, cells) = blocking(move || encode(page, full)).await??;
            if let Some(bytes) = bytes {
                piece.pages.push(writer.push_page(bytes).await?);
            }
            piece.cells += cells;
            self.meter.add(0, cells);
            if options.inside.is_none() {
                return Ok(Copied { piece, mark, tablet });
            }
        }
    }

    /// Returns the families of the page.
    fn check_page(&self, page: &BackupPage, rest: &RowRange) -> Result<Vec<StoredFamily>> {
        if page.range.start != rest.start || page.range.is_empty() || !rest.includes(&page.range) {
            let message = "the server returned other rows than were requested";
            return Err(BackupError::rejected(message, "report this as a bug"));
        }
        let stored = page
            .families
            .iter()
            .map(|(id, family)| StoredFamily::new(*id, &fixed(family)));
        let mut families: Vec<StoredFamily> = stored.collect();
        families.sort_by(|a, b| a.name.cmp(&b.name));
        let mut totals = self.totals.borrow_mut();
        if *totals.families.get_or_insert_with(|| families.clone()) != families {
            return Err(self.families_changed());
        }
        Ok(families)
    }

    fn families_changed(&self) -> BackupError {
        let message = format!("the families of table {} changed during the backup", self.info.name);
        BackupError::rejected(message, "run it again")
    }
}

/// The stored form of a page without its blocks, unless the index says everything, and the number of all its cells.
/// Blocks.
fn encode(page: BackupPage, full: bool) -> Result<(Option<Vec<u8>>, u64)> {
    let mut writer = PageWriter::default();
    if !page.cells.is_empty() {
        for_each_cell(&page.cells, |cell| writer.push(cell)).map_err(unencodable)?;
    }
    let mut cells = writer.cells;
    for_each_block(&page.blocks, |block| cells += block.cells).map_err(unencodable)?;
    let replaced = if full {
        Replaced::default()
    } else {
        Replaced {
            ranges: page.replaced_ranges,
            buckets: page.replaced_buckets,
        }
    };
    if writer.cells == 0 && replaced.is_empty() {
        return Ok((None, cells));
    }
    Ok((Some(writer.finish(&replaced, &[]).map_err(unencodable)?), cells))
}
