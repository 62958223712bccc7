//! Writes one part of a backup: its objects, its progress now and then, and its index.
//!
//! A backup resumes an interrupted one by adopting that one's objects as older layers of its own index. It then reads
//! the same rows again from the adopted marks, so it is as fresh as a backup that started from nothing (INV-83). It
//! never writes to the other backup, which may still be running.

use crate::days::{Day, Days};
use crate::error::{BackupError, Result, blocking};
use crate::id::BackupId;
use crate::index::{DayPage, Index, Piece};
use crate::inventory::{Backup, State, origin};
use crate::lease::{Lease, PartRows};
use crate::manifest::{FileRef, Span, encode_checked, open};
use crate::page::{PageWriter, Replaced};
use crate::store::{Store, checksum};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::collections::BTreeSet;
use tidemark_base::RowRange;
use tidemark_base::blocks::{PackedBlock, for_each_block};
use tidemark_client::BackupMark;

/// An object ends with the page in which it reaches this size.
pub(crate) const OBJECT_BYTES: u64 = 32 << 20;
/// Smaller days of an object share a page.
const DAY_BYTES_MIN: u64 = 64 << 10;
/// A restore holds a page of each layer in memory, so a part that has this many starts over.
const LAYERS_MAX: usize = 16;
/// How many interrupted backups are searched for each part.
const INTERRUPTED_MAX: usize = 8;
/// The progress is written whenever the objects have grown by one in this many. Each is a new file with the whole index
/// so far, so one for every object would take quadratic space.
const PROGRESS_RATIO: usize = 8;
const COPIES_AT_A_TIME: usize = 8;

/// The unfinished backups that a new one can resume.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Interrupted {
    /// The IDs of the backups, newest first. Each backup may have stopped before it adopted all parts of the next in
    /// the list.
    pub(crate) ids: Vec<BackupId>,
    /// The bounds of their parts.
    pub(crate) parts: Vec<PartRows>,
}

impl Interrupted {
    /// Finds those that have the source, the base and the previous backup of `ours`, and have stored something.
    pub(crate) async fn find(store: &Store, backups: &[Backup], ours: &Lease) -> Interrupted {
        let wanted = Some((ours.source.history.as_str(), ours.source.region.as_str()));
        let is_candidate = |backup: &&Backup| {
            let is_unfinished = matches!(backup.state, State::Running | State::Incomplete);
            is_unfinished && origin(backup) == wanted && backup.chain == ours.chain && !ours.parts.is_empty()
        };
        let mut found = Interrupted::default();
        for Backup { id, .. } in backups.iter().rev().filter(is_candidate) {
            let (Ok(Some(lease)), Ok(sizes)) = (Lease::load(store, id).await, store.sizes(id).await) else {
                continue;
            };
            let has_index = |name: &String| name.ends_with(".index") || name.ends_with(".progress");
            let has_same_parts = found.ids.is_empty() || found.parts == lease.parts;
            let is_whole = RowRange::all().is_covered_by(lease.parts.iter().map(|part| &part.0));
            if lease.previous == ours.previous && is_whole && has_same_parts && sizes.keys().any(has_index) {
                found.parts = lease.parts;
                found.ids.push(id.clone());
            }
            if found.ids.len() == INTERRUPTED_MAX {
                break;
            }
        }
        found
    }
}

pub(crate) fn unencodable(cause: impl std::fmt::Display) -> BackupError {
    BackupError::rejected(format!("cannot encode a page: {cause}"), "run it again")
}

/// Collects the pages and pieces of a part, in row order.
pub(crate) struct PartWriter<'a> {
    store: &'a Store,
    id: &'a BackupId,
    number: usize,
    object_bytes: u64,
    /// The objects that have been written, and the adopted layers with their marks.
    pub(crate) index: Index,
    /// The layer that is being read.
    pieces: Vec<Piece>,
    spans: Vec<Span>,
    /// The pages of the next object.
    pages: Vec<Bytes>,
    pages_bytes: u64,
    /// The next object's blocks that are not in pages yet.
    days: Days,
    /// How many files of progress it has written, and how many objects the last one has.
    progress_files: usize,
    progress_objects: usize,
    /// The names of copies that were of no use, and could not be deleted.
    abandoned: BTreeSet<String>,
}

impl<'a> PartWriter<'a> {
    pub(crate) fn new(store: &'a Store, id: &'a BackupId, number: usize, object_bytes: u64) -> PartWriter<'a> {
        PartWriter {
            store,
            id,
            number,
            object_bytes,
            index: Index::default(),
            pieces: Vec::new(),
            spans: Vec::new(),
            pages: Vec::new(),
            pages_bytes: 0,
            days: Days::default(),
            progress_files: 0,
            progress_objects: 0,
            abandoned: BTreeSet::new(),
        }
    }

    fn name(&self, kind: &str) -> String {
        format!("{:05}.{kind}", self.number)
    }

    fn progress_name(&self, number: usize) -> String {
        match number {
            0 => self.name("progress"),
            _ => self.name(&format!("progress.{number}")),
        }
    }

    /// The layer in the name keeps it apart from the adopted objects.
    fn next_object(&self) -> String {
        let (layer, mut object) = (self.index.layers.len(), self.index.objects.len());
        loop {
            let name = format!("{:05}-{layer:02}-{object:06}.pages", self.number);
            if !self.abandoned.contains(&name) && !self.index.objects.contains_key(&name) {
                return name;
            }
            object += 1;
        }
    }

    /// Adopts what the first usable one of these backups has of the part, and returns that backup.
    pub(crate) async fn adopt<'b>(&mut self, interrupted: &'b [BackupId]) -> Result<Option<&'b BackupId>> {
        debug_assert!(
            self.index.objects.is_empty() && self.pieces.is_empty() && self.pages.is_empty(),
            "adopting would discard what the writer already has"
        );
        for other in interrupted {
            let Some(index) = self.progress_of(other).await else {
                continue;
            };
            if index.objects.keys().any(|name| self.abandoned.contains(name)) {
                continue;
            }
            let copies =
                stream::iter(&index.objects).map(|(name, bytes)| self.store.copy(other, self.id, name, *bytes));
            // Every copy must have ended before a failure is cleaned up, because the names may be used again.
            let copied: Vec<Result<()>> = copies.buffer_unordered(COPIES_AT_A_TIME).collect().await;
            if copied.iter().all(Result::is_ok) && self.has_intact_pages(&index).await {
                self.index = index;
                self.write_progress().await?;
                return Ok(Some(other));
            }
            let names: Vec<String> = index.objects.into_keys().collect();
            if self.store.delete(self.id, names.clone()).await.is_err() {
                self.abandoned.extend(names);
            }
        }
        Ok(None)
    }

    /// Nothing else checks the files of an unfinished backup, and a new one must not report their damage as a success.
    async fn has_intact_pages(&self, index: &Index) -> bool {
        let pages = Vec::from_iter(index.pages());
        let reads = stream::iter(pages).map(|page| self.store.read_checked(self.id, page));
        let reads = reads.buffer_unordered(COPIES_AT_A_TIME);
        reads.all(|read| std::future::ready(read.is_ok())).await
    }

    async fn progress_of(&self, other: &BackupId) -> Option<Index> {
        let (bytes, _) = match self.store.get(other, &self.name("index")).await.ok()? {
            Some(found) => found,
            None => {
                let mut last = 0;
                while let Ok(Some(_)) = self.store.size(other, &self.progress_name(last + 1)).await {
                    last += 1;
                }
                self.store.get(other, &self.progress_name(last)).await.ok()??
            }
        };
        let mut index: Index = open(&bytes).ok()?;
        index.layers.pop_if(|pieces| pieces.is_empty());
        index.days.retain(|day| day.layer < index.layers.len());
        // The others have only pages of a large row that was not finished.
        let used: BTreeSet<String> = index.pages().map(|page| page.name.clone()).collect();
        index.objects.retain(|name, _| used.contains(name));
        (1..LAYERS_MAX).contains(&index.layers.len()).then_some(index)
    }

    /// Appends a page. It is durable once a later call has written the object.
    pub(crate) async fn push_page(&mut self, page: Vec<u8>) -> Result<FileRef> {
        self.make_room().await?;
        Ok(self.add_page(page))
    }

    /// Appends the packed blocks of the next rows. `before` gives the day of each.
    pub(crate) async fn push_blocks(&mut self, blocks: &[u8], before: impl Fn(&PackedBlock<'_>) -> i64) -> Result<()> {
        if blocks.is_empty() {
            return Ok(());
        }
        self.make_room().await?;
        for_each_block(blocks, |block| self.days.push(before(&block), block)).map_err(unencodable)?;
        let full = self.days.take_full();
        self.add_days(full).await
    }

    /// Disowns the blocks of the rows from `row` on, which will be read again.
    pub(crate) async fn forget_blocks_from(&mut self, row: &Bytes) -> Result<()> {
        self.close_days().await?;
        let layer = self.index.layers.len();
        for day in self.index.days.iter_mut().filter(|day| day.layer == layer) {
            day.rows.end = day.rows.end.take().min(Some(row.clone()));
        }
        self.index.days.retain(|day| !day.rows.is_empty());
        Ok(())
    }

    /// A full object is written only before the next addition, so that the progress has the piece of its last page.
    async fn make_room(&mut self) -> Result<()> {
        if self.pages_bytes + self.days.bytes >= self.object_bytes {
            self.close_days().await?;
            self.write_object().await?;
            if self.index.objects.len() >= self.progress_objects + self.progress_objects / PROGRESS_RATIO {
                self.write_progress().await?;
            }
        }
        Ok(())
    }

    async fn close_days(&mut self) -> Result<()> {
        let days = self.days.take_all(DAY_BYTES_MIN.min(self.object_bytes) as usize);
        self.add_days(days).await
    }

    async fn add_days(&mut self, days: Vec<Day>) -> Result<()> {
        for Day { before, rows, blocks } in days {
            let page = blocking(move || PageWriter::default().finish(&Replaced::default(), &blocks)).await?;
            let page = self.add_page(page.map_err(unencodable)?);
            let layer = self.index.layers.len();
            self.index.days.push(DayPage {
                layer,
                rows,
                before,
                page,
            });
        }
        Ok(())
    }

    fn add_page(&mut self, page: Vec<u8>) -> FileRef {
        let file = FileRef {
            name: self.next_object(),
            offset: Some(self.pages_bytes),
            bytes: page.len() as u64,
            checksum: checksum(&page),
        };
        self.pages_bytes += file.bytes;
        self.pages.push(page.into());
        file
    }

    /// Appends a piece whose pages have been pushed. If `continues`, its mark replaces that of the previous piece.
    pub(crate) fn push_piece(&mut self, piece: Piece, mark: Option<BackupMark>, continues: bool) {
        let extended = self.spans.pop_if(|_| continues);
        let mut rows = extended.map_or_else(|| piece.rows.clone(), |span| span.rows);
        rows.end.clone_from(&piece.rows.end);
        let mark = mark.map(|mark| mark.0);
        self.spans.push(Span { rows, mark });
        self.pieces.push(piece);
    }

    /// Writes the last object and the index.
    pub(crate) async fn finish(mut self) -> Result<(FileRef, Index)> {
        self.close_days().await?;
        if !self.pages.is_empty() {
            self.write_object().await?;
        }
        let index = self.current_index();
        let file = self
            .store
            .put(self.id, &self.name("index"), encode_checked(&index)?)
            .await?;
        if self.progress_files > 0 {
            // Nothing reads them once the index exists, so they may stay where the location does not let them go.
            let names = (0..self.progress_files).map(|number| self.progress_name(number));
            let _ = self.store.delete(self.id, names.collect()).await;
        }
        Ok((file, index))
    }

    async fn write_object(&mut self) -> Result<()> {
        let (name, pages) = (self.next_object(), std::mem::take(&mut self.pages));
        self.store.put_object(self.id, &name, pages).await?;
        self.index.objects.insert(name, std::mem::take(&mut self.pages_bytes));
        Ok(())
    }

    async fn write_progress(&mut self) -> Result<()> {
        let (name, progress) = (self.progress_name(self.progress_files), self.current_index());
        self.store.put(self.id, &name, encode_checked(&progress)?).await?;
        self.progress_files += 1;
        self.progress_objects = self.index.objects.len();
        Ok(())
    }

    fn current_index(&self) -> Index {
        let mut index = self.index.clone();
        index.layers.push(self.pieces.clone());
        let adopted = std::mem::replace(&mut index.spans, self.spans.clone());
        if let Some(start) = self
            .spans
            .last()
            .map_or(Some(Bytes::new()), |span| span.rows.end.clone())
        {
            let unread = RowRange { start, end: None };
            let remaining = adopted.into_iter().filter(|span| span.rows.overlaps(&unread));
            index.spans.extend(remaining.map(|span| Span {
                rows: span.rows.intersect(&unread),
                ..span
            }));
        }
        index
    }
}
