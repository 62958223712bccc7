//! Write-through for the row cache: removes the rows of a write batch, applies its puts and reinserts them (INV-12).

use super::row::{Applied, CachedRow};
use super::{RowCache, cache_key};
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
    /// The rows removed from the cache, in order: one item for each run of cells with the same row and family.
    taken: Vec<Taken>,
    /// Maps a [`cache_key`] to its index in `taken`, for rows that were cached.
    index: HashMap<u64, usize>,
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
    family: FamilyId,
    row: Vec<u8>,
    /// `None` if the row was not cached or has been invalidated.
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
            taken: Vec::new(),
            index: HashMap::new(),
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
        // Other families are never cached.
        if self.families.binary_search(&cell.family).is_err() {
            return;
        }
        let at = self.enter(cell.row, cell.family);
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
            let at = self.enter(row, *of_row);
            self.invalidate(at);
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

    /// Removes the row from the cache unless this batch already holds it. Returns its index in `taken`.
    fn enter(&mut self, row: &[u8], family: FamilyId) -> usize {
        let is_same = |taken: &Taken| taken.family == family && taken.row == row;
        if let Some(at) = self.at.filter(|at| is_same(&self.taken[*at])) {
            return at;
        }
        self.next = 0;
        let hash = xxh3_64(row);
        // Only cached rows are deduplicated. The others carry no state.
        let known = self.index.get(&cache_key(hash, family)).copied();
        let known = known.filter(|at| is_same(&self.taken[*at]));
        let at = known.unwrap_or_else(|| self.take(hash, row, family));
        self.at = Some(at);
        at
    }

    fn take(&mut self, hash: u64, row: &[u8], family: FamilyId) -> usize {
        let key = cache_key(hash, family);
        let mut stripe = self.cache.stripe(hash).lock();
        stripe.begun += 1;
        stripe.in_flight += 1;
        // A different row with the same cache key is evicted.
        let cached = stripe.rows.remove(&key);
        drop(stripe);
        let cached = cached.and_then(|cached| {
            if *cached.row == *row && cached.family == family {
                return Some(cached);
            }
            self.cache.budget.release(cached.charged);
            None
        });
        if cached.is_some() {
            self.index.insert(key, self.taken.len());
        }
        self.taken.push(Taken {
            hash,
            family,
            row: row.to_vec(),
            cached,
        });
        self.taken.len() - 1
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
            let mut stripe = self.cache.stripe(taken.hash).lock();
            stripe.in_flight -= 1;
            let Some(mut row) = taken.cached else { continue };
            budget.release(row.charged);
            row.charged = row.size();
            // Another commit may be in flight in this stripe, but not for this row: a tablet has a single writer.
            if reinsert && budget.reserve(row.charged) {
                stripe.rows.insert(cache_key(taken.hash, taken.family), row);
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
