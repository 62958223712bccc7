//! Write-through for the row cache: removes the rows of a write batch, applies its puts and reinserts them (INV-12).

use super::row::{Applied, CachedRow};
use super::{RowCache, STRIPES, cache_key};
use hashbrown::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidemark_base::{CellRef, FamilyId};
use xxhash_rust::xxh3::xxh3_64;

/// Keeps the row cache coherent with one write batch. Dropping it without [`RowCacheBatch::finish`] invalidates the
/// rows that it touched.
pub(crate) struct RowCacheBatch<'a> {
    cache: &'a RowCache,
    pub(super) tracking: Tracking,
    families: Arc<[FamilyId]>,
    schema_epoch: u64,
    /// One bit for each stripe in which this batch blocks fills. Rows that are not cached leave no other trace.
    blocked: [u64; STRIPES / 64],
    /// The rows removed from the cache.
    taken: Vec<Taken>,
    /// Maps a row hash and a family to an index in `taken`.
    index: HashMap<(u64, FamilyId), usize>,
    /// The row and family of the last cell, and their index in `taken` if they were cached.
    row: Vec<u8>,
    family: Option<FamilyId>,
    at: Option<usize>,
    /// The column index at which the next cell is expected.
    next: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracking {
    /// The cache was inactive when the batch began.
    Untracked,
    Tracked(Invalidation),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Invalidation {
    Single,
    All,
}

struct Taken {
    hash: u64,
    /// `None` if the row has been invalidated.
    cached: Option<CachedRow>,
}

impl<'a> RowCacheBatch<'a> {
    pub(crate) fn begin(cache: &'a RowCache) -> RowCacheBatch<'a> {
        cache.untracked_batches.fetch_add(1, Ordering::SeqCst);
        let tracking = if cache.active.load(Ordering::SeqCst) {
            cache.untracked_batches.fetch_sub(1, Ordering::SeqCst);
            Tracking::Tracked(Invalidation::Single)
        } else {
            Tracking::Untracked
        };
        RowCacheBatch {
            cache,
            tracking,
            schema_epoch: cache.schema_epoch.load(Ordering::SeqCst),
            families: match tracking {
                Tracking::Untracked => Arc::default(),
                Tracking::Tracked(_) => cache.families.lock().clone(),
            },
            blocked: [0; STRIPES / 64],
            taken: Vec::new(),
            index: HashMap::new(),
            row: Vec::new(),
            family: None,
            at: None,
            next: 0,
        }
    }

    /// Records a put.
    #[inline]
    pub(crate) fn put(&mut self, cell: &CellRef<'_>) {
        if self.tracking == Tracking::Tracked(Invalidation::Single) && self.check_schema() {
            self.put_single(cell);
        }
    }

    /// Records puts to a row and family. Returns true if it is cached, and [`Self::put`] must get each of them.
    pub(crate) fn needs_puts(&mut self, row: &[u8], family: FamilyId) -> bool {
        self.tracking == Tracking::Tracked(Invalidation::Single)
            && self.check_schema()
            && self
                .enter(row, family)
                .is_some_and(|at| self.taken[at].cached.is_some())
    }

    /// Returns false if the schema changed since the batch began. The batch's list of families is then stale,
    /// so caching is blocked until the batch ends.
    fn check_schema(&mut self) -> bool {
        let unchanged = self.schema_epoch == self.cache.schema_epoch.load(Ordering::SeqCst);
        if !unchanged {
            self.delete_range();
        }
        unchanged
    }

    fn put_single(&mut self, cell: &CellRef<'_>) {
        let Some(at) = self.enter(cell.row, cell.family) else {
            return;
        };
        let Some(cached) = &mut self.taken[at].cached else {
            return;
        };
        let (column, applied) = cached.put(cell, self.next);
        self.next = column + 1;
        if applied == Applied::Invalidated {
            self.invalidate(at);
        }
    }

    /// Records a tombstone within one row, in `family` or in all families.
    pub(crate) fn delete(&mut self, row: &[u8], family: Option<FamilyId>) {
        if self.tracking != Tracking::Tracked(Invalidation::Single) || !self.check_schema() {
            return;
        }
        let families = self.families.clone();
        for of_row in families.iter().filter(|id| family.is_none_or(|family| family == **id)) {
            if let Some(at) = self.enter(row, *of_row) {
                self.invalidate(at);
            }
        }
    }

    /// Records a range entry: clears the cache and blocks fills until the batch ends.
    pub(crate) fn delete_range(&mut self) {
        if self.tracking == Tracking::Tracked(Invalidation::Single) {
            self.tracking = Tracking::Tracked(Invalidation::All);
            self.cache.for_all_stripes(|stripe| {
                stripe.begun += 1;
                stripe.in_flight += 1;
            });
        }
    }

    fn invalidate(&mut self, at: usize) {
        if let Some(cached) = self.taken[at].cached.take() {
            self.cache.budget.release(cached.charged);
        }
    }

    /// Blocks fills of the row and removes it from the cache. Returns its index in `taken` if it was cached.
    #[inline]
    fn enter(&mut self, row: &[u8], family: FamilyId) -> Option<usize> {
        if self.family != Some(family) || self.row != row {
            self.row.clear();
            self.row.extend_from_slice(row);
            (self.family, self.next) = (Some(family), 0);
            self.at = self.take(row, family);
        }
        self.at
    }

    fn take(&mut self, row: &[u8], family: FamilyId) -> Option<usize> {
        // Other families are never cached.
        self.families.binary_search(&family).ok()?;
        let hash = xxh3_64(row);
        let is_same = |cached: &CachedRow| *cached.row == *row && cached.family == family;
        if let Some(&at) = self.index.get(&(hash, family)) {
            return self.taken[at].cached.as_ref().is_some_and(is_same).then_some(at);
        }
        let number = hash as usize % STRIPES;
        let (word, bit) = (&mut self.blocked[number / 64], 1 << (number % 64));
        let mut stripe = self.cache.stripe(hash).lock();
        if *word & bit == 0 {
            *word |= bit;
            stripe.begun += 1;
            stripe.in_flight += 1;
        }
        let cached = stripe.rows.remove(&cache_key(hash, family))?;
        drop(stripe);
        // A different row with the same cache key is evicted.
        if !is_same(&cached) {
            self.cache.budget.release(cached.charged);
            return None;
        }
        self.index.insert((hash, family), self.taken.len());
        self.taken.push(Taken {
            hash,
            cached: Some(cached),
        });
        Some(self.taken.len() - 1)
    }

    /// Reinserts the updated rows. Call this after a successful commit.
    pub(crate) fn finish(mut self) {
        self.release_rows(true);
    }

    fn release_rows(&mut self, committed: bool) {
        let budget = &self.cache.budget;
        let reinsert = committed
            && self.tracking == Tracking::Tracked(Invalidation::Single)
            && self.schema_epoch == self.cache.schema_epoch.load(Ordering::SeqCst);
        for taken in self.taken.drain(..) {
            let Some(mut row) = taken.cached else { continue };
            budget.release(row.charged);
            row.charged = row.size();
            let mut stripe = self.cache.stripe(taken.hash).lock();
            // Another commit may be in flight in this stripe, but not for this row: a tablet has a single writer.
            if reinsert && budget.reserve(row.charged) {
                stripe.rows.insert(cache_key(taken.hash, row.family), row);
            }
        }
        for (at, word) in self.blocked.iter_mut().enumerate() {
            while *word != 0 {
                let number = at * 64 + word.trailing_zeros() as usize;
                self.cache.stripes()[number].lock().in_flight -= 1;
                *word &= *word - 1;
            }
        }
        match std::mem::replace(&mut self.tracking, Tracking::Tracked(Invalidation::Single)) {
            Tracking::Untracked => {
                self.cache.untracked_batches.fetch_sub(1, Ordering::SeqCst);
            }
            Tracking::Tracked(Invalidation::All) => self.cache.for_all_stripes(|stripe| stripe.in_flight -= 1),
            Tracking::Tracked(Invalidation::Single) => {}
        }
    }
}

impl Drop for RowCacheBatch<'_> {
    fn drop(&mut self) {
        self.release_rows(false);
    }
}
