//! [`SeriesStore`]: the one owner of a tablet's series data.
//!
//! The store publishes an immutable [`SeriesVersion`]. A [`SeriesReader`] takes that version once, and creates its
//! iterators from it. A [`SeriesEditor`] is the only way to change stored parts or to publish another version, and a
//! store has one editor at a time. The idea is that of RocksDB's `SuperVersion` and of SlateDB's `COWDbState`.
//!
//! Work takes the locks of a tablet in this order, and may leave out any of them:
//!
//! ```text
//! a seal or a sweep -> a spill or an update of the head's summary -> the editor -> the database's writer
//!                   -> a commit guard or a snapshot guard
//! ```

use super::runs::run::SummaryWork;
use super::version::{Bounds, JournaledHead, SeriesVersion, first_slice};
use crate::api::EngineError;
use crate::key;
use crate::rocks::db::{CommitGuard, Database, SnapshotGuard};
use crate::rocks::keys::Keys;
use crate::rocks::view::{ReadMode, ReadView};
use crate::series::head::MemoryHead;
use crate::series::record_key::{RECORD_TAIL_BYTES, head_key};
use crate::series::seal_policy::HeadLoad;
use crate::series::summary_policy::SummaryPolicy;
use arc_swap::{ArcSwap, Guard};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::{ColumnFamily, WriteBatch};
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};
use tidemark_base::{FamilyId, RowRange};

/// A head is summarized after this many bytes for each row of a run: 64 KiB by default.
const SUMMARY_BYTES_PER_RUN_ROW: u64 = 32;

/// The series data of one tablet.
pub(in crate::rocks) struct SeriesStore {
    pub(super) db: Arc<Database>,
    current: ArcSwap<SeriesVersion>,
    /// Held by the editor.
    editing: Mutex<()>,
    /// Held by a seal, and by the summarizer.
    pub(super) sealing: Mutex<()>,
    spilling: Mutex<()>,
    /// The key of the next journal entry.
    pub(super) journal_end: AtomicU64,
    pub(super) load: Mutex<HeadLoad>,
    pub(super) summary_policy: Mutex<SummaryPolicy>,
    /// Counts the edits that may have imported blocks.
    pub(super) imports: AtomicU64,
    /// See [`crate::Maintenance::next_expiry_micros`].
    pub(super) next_expiry_micros: AtomicI64,
    /// The part of the closed cycle that has not been copied yet.
    pub(super) closed_bytes: AtomicU64,
    /// The dropped families whose data has been deleted.
    pub(super) purged: Mutex<BTreeSet<FamilyId>>,
    /// The age at which files of blocks are rewritten, if it has changed since the engine was opened.
    pub(super) rewrite_age_seconds: Mutex<Option<u64>>,
    pub(super) small_files: Mutex<LastLook>,
    pub(super) summaries: Mutex<SummaryWork>,
}

/// What the last search for small files has seen.
#[derive(Default)]
pub(super) struct LastLook {
    /// RocksDB's number for the set of files.
    pub(super) version: u64,
    /// No level had a run.
    pub(super) is_merged: bool,
}

impl SeriesStore {
    /// Creates a store with one empty head. [`SeriesStore::recover`] then adds what the database has.
    pub(in crate::rocks) fn new(db: Arc<Database>) -> SeriesStore {
        let first = SeriesVersion {
            heads: vec![empty_head(&db, 0)],
            ..SeriesVersion::default()
        };
        let summary_bytes_min = db.shared.settings.run_rows as u64 * SUMMARY_BYTES_PER_RUN_ROW;
        SeriesStore {
            db,
            current: ArcSwap::from_pointee(first),
            editing: Mutex::default(),
            sealing: Mutex::default(),
            spilling: Mutex::default(),
            journal_end: AtomicU64::default(),
            load: Mutex::default(),
            summary_policy: Mutex::new(SummaryPolicy::new(summary_bytes_min)),
            imports: AtomicU64::default(),
            next_expiry_micros: AtomicI64::default(),
            closed_bytes: AtomicU64::default(),
            purged: Mutex::default(),
            rewrite_age_seconds: Mutex::default(),
            small_files: Mutex::default(),
            summaries: Mutex::default(),
        }
    }

    /// The latest version, for sizes and for deciding which work is due. It may be replaced at any moment.
    pub(super) fn version(&self) -> Guard<Arc<SeriesVersion>> {
        self.current.load()
    }

    /// A reader of the snapshot that the guard holds still.
    pub(in crate::rocks) fn reader<'lock>(&self, _guard: &'lock SnapshotGuard<'_>) -> SeriesReader<'_, 'lock> {
        SeriesReader::of(self)
    }

    /// Waits until the previous editor has been dropped.
    pub(in crate::rocks) fn edit(&self) -> SeriesEditor<'_> {
        SeriesEditor {
            store: self,
            db: &self.db,
            lock: self.editing.lock(),
        }
    }

    /// Waits for a running spill. No other spill begins until the guard is dropped.
    pub(in crate::rocks) fn exclude_spills(&self) -> MutexGuard<'_, ()> {
        self.spilling.lock()
    }

    /// An iterator over the sealed blocks, for work that needs no other iterator of the same snapshot.
    pub(super) fn block_keys(&self, mode: ReadMode) -> Keys<'_> {
        self.reader(&self.db.ranges.read()).block_keys(mode)
    }

    /// The column family that has the blocks at this moment, for sizes and compactions.
    pub(in crate::rocks) fn blocks_cf(&self) -> &ColumnFamily {
        self.db.blocks_cf(self.version().is_sparse)
    }

    /// Makes all commits so far durable, and then deletes the files of the retired cycles and heads.
    pub(in crate::rocks) fn flush(&self) -> Result<(), EngineError> {
        let db = &self.db;
        // A version is published after its write, so the flush includes the retirement of all that this one lacks.
        let version = self.version();
        // The end of the range is inclusive, and a head key is longer than its slice number.
        let ends = [
            (db.head_cf(), first_slice(version.oldest_cycle)),
            (db.journal_cf(), version.journal_start().saturating_sub(1)),
        ];
        drop(version);
        db.flush_memtables()?;
        for (cf, end) in ends {
            if end > 0 && db.bytes_in(cf, &[], &end.to_be_bytes()) > 0 {
                let deleted = db.delete_file_in_range_cf(cf, 0u64.to_be_bytes(), end.to_be_bytes());
                deleted.map_err(|e| db.on_write_error(&e))?;
            }
        }
        Ok(())
    }
}

/// An open head whose journal entries will begin at `first_key`.
pub(super) fn empty_head(db: &Database, first_key: u64) -> JournaledHead {
    JournaledHead {
        memory: Arc::new(MemoryHead::new(db.shared.head_bytes.clone())),
        keys: first_key..u64::MAX,
    }
}

/// Creates the iterators of one version. It cannot outlive the snapshot guard or the editor (`'lock`) that keeps the
/// database in step with that version. Its iterators can.
pub(in crate::rocks) struct SeriesReader<'a, 'lock> {
    pub(super) store: &'a SeriesStore,
    pub(super) db: &'a Database,
    pub(super) version: Guard<Arc<SeriesVersion>>,
    lock: PhantomData<&'lock ()>,
}

impl<'a> SeriesReader<'a, '_> {
    fn of(store: &'a SeriesStore) -> Self {
        SeriesReader {
            store,
            db: &store.db,
            version: store.version(),
            lock: PhantomData,
        }
    }

    pub(super) fn head_keys(&self, slice: u64, view: &ReadView<'_>) -> Keys<'a> {
        let mut options = view.mode.options();
        options.set_iterate_lower_bound(head_key(slice, view.lower.unwrap_or_default()));
        // With both bounds inside one row, every seek has that row, so the files' row filters apply.
        let row = view.lower.zip(view.only_row()).map(|(lower, length)| &lower[..length]);
        let row_end = row.map(|row| [row, &[u8::MAX; RECORD_TAIL_BYTES]].concat());
        let upper = view.upper.into_iter().chain(row_end.as_deref()).min();
        let is_within_row = row.zip(upper).is_some_and(|(row, upper)| upper.starts_with(row));
        options.set_total_order_seek(!is_within_row);
        options.set_iterate_upper_bound(match upper {
            Some(upper) => head_key(slice, upper),
            None => head_key(slice + 1, &[]),
        });
        let iterator = self.db.raw_iterator_cf_opt(self.db.head_cf(), options);
        Keys::new(self.db, iterator, &slice.to_be_bytes(), 8)
    }

    pub(super) fn directory_keys(&self, view: &ReadView<'_>) -> Keys<'a> {
        Keys::new(
            self.db,
            self.db.raw_iterator_cf_opt(self.db.directory_cf(), view.options()),
            &[],
            2,
        )
    }

    pub(super) fn block_keys(&self, mode: ReadMode) -> Keys<'a> {
        let iterator = self
            .db
            .raw_iterator_cf_opt(self.db.blocks_cf(self.version.is_sparse), mode.options());
        Keys::new(self.db, iterator, &[], 12).unpacking()
    }
}

/// The right to change stored parts and to publish versions. Seals, spills, imports, sweeps and expiry each hold an
/// editor from reading parts until they have written what follows from those parts.
pub(in crate::rocks) struct SeriesEditor<'a> {
    pub(super) store: &'a SeriesStore,
    pub(super) db: &'a Database,
    lock: MutexGuard<'a, ()>,
}

impl<'a> SeriesEditor<'a> {
    /// A reader of the current version. Commits may still add to the open head.
    pub(super) fn reader(&self) -> SeriesReader<'a, '_> {
        SeriesReader::of(self.store)
    }

    /// The current version, which only this editor can replace.
    pub(super) fn version(&self) -> Guard<Arc<SeriesVersion>> {
        self.store.version()
    }

    pub(super) fn blocks_cf(&self) -> &'a ColumnFamily {
        self.store.blocks_cf()
    }

    /// Publishes a change that is true both before and after the editor's next write.
    pub(super) fn publish(&mut self, change: impl FnOnce(&mut SeriesVersion)) {
        let mut next = SeriesVersion::clone(&self.version());
        change(&mut next);
        self.store.current.store(Arc::new(next));
    }

    /// Writes a batch and publishes a change, in one step for readers and for commits.
    pub(super) fn commit(
        &mut self,
        batch: WriteBatch,
        change: impl FnOnce(&mut SeriesVersion),
    ) -> Result<(), EngineError> {
        // Freeing a large head takes milliseconds, so the previous version is dropped after the guards.
        let _previous = self.store.current.load_full();
        let _writer = self.db.lock_writer()?;
        let _commit_guard = self.db.ranges.write();
        if !batch.is_empty() {
            self.db.write_raw(batch)?;
        }
        self.publish(change);
        Ok(())
    }

    /// Sets the tablet's rows, under the guard of the write that has removed the other rows.
    pub(in crate::rocks) fn set_rows(&mut self, _guard: &CommitGuard<'_>, rows: &RowRange) {
        self.publish(|next| {
            next.rows = Bounds {
                lower: key::row_prefix(&rows.start),
                upper: rows.end.as_deref().map(key::row_prefix),
            };
        });
    }

    /// Drops the editor in favour of a thread that waits. A loop would otherwise take the next editor at once.
    pub(super) fn hand_over(self) {
        MutexGuard::unlock_fair(self.lock);
    }
}
