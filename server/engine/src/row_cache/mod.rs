//! The row cache: holds the latest visible cell of each column of recently read rows, per row and family.
//!
//! ```text
//! read     hit: served from the cache           miss: read from storage, then fill
//! write    begin: remove the row ─> commit to storage ─> finish: reinsert it with the new cells
//!                 └────── the row's stripe rejects fills ──────┘
//! ```
//! A cached row must match storage exactly (INV-12):
//!
//! - Rows leave the cache during a commit. Reads fall through to storage and stay monotonic.
//! - A fill succeeds only if no commit touched the row's stripe while the reader was in storage. Each stripe counts its
//!   commits, and a `FillToken` records the count.
//! - A put with a greater (timestamp, commit timestamp) replaces the cached cell; any other put loses. This holds only
//!   while puts alone decide visibility. Rows with a tombstone of their own are not cached, a delete invalidates the
//!   row, and so does a put at a timestamp that a range tombstone may cover. Version limits are at least 1, so they
//!   never evict the greatest timestamp. But a range tombstone may cover that one, so a limit entry clears the cache.
//! - Expired cells are filtered on each hit. A read as of an earlier time than the fill is a miss.
//!
//! The cache is inactive until the first fill, and costs a write batch only a branch until then. One memory budget
//! covers all tablets of a node. When a fill exceeds it, that stripe is cleared and every tablet evicts a fraction of
//! its rows.

mod batch;
pub(crate) mod read;
mod row;

pub(crate) use batch::RowCacheBatch;
pub use read::{is_cacheable_read, read_latest, read_latest_cached};

use crate::api::{CellCursor, CellVisitor, EngineError, RowRequest};
use crate::read::iterator::EntryIterator;
use crate::read::scanner::Scanner;
use hashbrown::HashMap;
use parking_lot::Mutex;
use row::{Applied, CachedRow};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tidemark_base::read::ReadSpec;
use tidemark_base::{CellRef, FamilyId, TableSchema};
use xxhash_rust::xxh3::xxh3_64;

/// Lock stripes per tablet, allocated on first use (80 KiB outside the budget). About as many as a large batch has
/// rows, because a fill fails if a batch writes any row of its stripe.
const STRIPES: usize = 1_024;
/// Each eviction clears one in this many stripes.
pub const EVICTION_GROUPS: usize = 16;

/// The memory budget shared by the row caches of all tablets.
#[derive(Debug)]
pub struct RowCacheBudget {
    max_bytes: AtomicU64,
    used_bytes: AtomicU64,
    /// Number of fills that exceeded the budget.
    rejected: AtomicU64,
}

impl RowCacheBudget {
    /// Creates a budget of `max_bytes`; 0 disables caching.
    pub fn new(max_bytes: u64) -> Arc<RowCacheBudget> {
        Arc::new(RowCacheBudget {
            max_bytes: AtomicU64::new(max_bytes),
            used_bytes: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
        })
    }

    /// Approximate bytes in use.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_max_bytes(&self, bytes: u64) {
        self.max_bytes.store(bytes, Ordering::Relaxed);
    }

    fn max_bytes(&self) -> u64 {
        self.max_bytes.load(Ordering::Relaxed)
    }

    fn reserve(&self, bytes: usize) -> bool {
        let bytes = bytes as u64;
        let add = |used: u64| used.checked_add(bytes).filter(|sum| *sum <= self.max_bytes());
        self.used_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
    }

    fn release(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }
}

/// The row cache of one tablet.
pub(crate) struct RowCache {
    stripes: OnceLock<Box<[Mutex<Stripe>]>>,
    /// True once a read has tried to fill the cache. From then on, write batches maintain the cache.
    active: AtomicBool,
    /// Open batches that began while the cache was inactive. They do not maintain it, so they block all fills.
    untracked_batches: AtomicU64,
    /// The families of the current schema, sorted.
    families: Mutex<Arc<[FamilyId]>>,
    /// Incremented on every schema change.
    schema_epoch: AtomicU64,
    budget: Arc<RowCacheBudget>,
    /// The budget's rejection count at the last eviction, and the stripe group evicted then.
    eviction: Mutex<(u64, usize)>,
}

/// One lock stripe. All families of a row are in the same stripe.
#[derive(Default)]
struct Stripe {
    /// Number of commits begun.
    begun: u64,
    in_flight: u32,
    /// Keyed by [`cache_key`]. Iteration order is random and must not affect behaviour.
    rows: HashMap<u64, CachedRow>,
}

/// Permits a reader to fill the cache, provided that no commit touches the stripe in the meantime.
pub(crate) struct FillToken {
    /// The hash of the row key.
    hash: u64,
    begun: u64,
}

/// The key of a row and family within a stripe. The row hash alone selects the stripe. Clients can craft collisions,
/// but colliding rows only replace each other, and the map hashes the key again with a random seed.
fn cache_key(row_hash: u64, family: FamilyId) -> u64 {
    row_hash ^ u64::from(family.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl RowCache {
    pub(crate) fn new(budget: Arc<RowCacheBudget>) -> RowCache {
        RowCache {
            stripes: OnceLock::new(),
            active: AtomicBool::new(false),
            untracked_batches: AtomicU64::new(0),
            families: Mutex::default(),
            schema_epoch: AtomicU64::new(0),
            budget,
            eviction: Mutex::default(),
        }
    }

    /// Clears the cache and invalidates all fill tokens, because a new schema can change what is visible.
    pub(crate) fn set_schema(&self, schema: Option<&TableSchema>) {
        let families = schema.map_or(&[][..], |schema| &schema.families[..]);
        let mut ids: Vec<FamilyId> = families.iter().map(|family| family.id).collect();
        ids.sort_unstable();
        *self.families.lock() = ids.into();
        self.schema_epoch.fetch_add(1, Ordering::SeqCst);
        if self.active.load(Ordering::SeqCst) {
            self.for_all_stripes(|stripe| stripe.begun += 1);
        }
    }

    /// Clears every stripe and applies `change` to it.
    fn for_all_stripes(&self, change: impl Fn(&mut Stripe)) {
        for stripe in self.stripes() {
            let mut stripe = stripe.lock();
            self.clear_stripe(&mut stripe);
            change(&mut stripe);
        }
    }

    fn clear_stripe(&self, stripe: &mut Stripe) {
        let bytes = stripe.rows.values().map(|row| row.charged).sum();
        self.budget.release(bytes);
        // Replace the map instead of clearing it, to free its memory.
        stripe.rows = HashMap::new();
    }

    /// Evicts a fraction of the rows, round robin, if any tablet's fill exceeded the budget since the last call, or if
    /// the budget has shrunk. Called about once a second. Cold rows eventually leave, and hot rows are filled again.
    pub(crate) fn evict(&self) {
        let rejected = self.budget.rejected.load(Ordering::Relaxed);
        let mut eviction = self.eviction.lock();
        let is_due = eviction.0 != rejected || self.budget.used_bytes() > self.budget.max_bytes();
        if !is_due || self.stripes.get().is_none() {
            return;
        }
        *eviction = (rejected, (eviction.1 + 1) % EVICTION_GROUPS);
        for stripe in self.stripes().iter().skip(eviction.1).step_by(EVICTION_GROUPS) {
            self.clear_stripe(&mut stripe.lock());
        }
    }

    fn stripe(&self, hash: u64) -> &Mutex<Stripe> {
        &self.stripes()[hash as usize % STRIPES]
    }

    fn stripes(&self) -> &[Mutex<Stripe>] {
        self.stripes
            .get_or_init(|| (0..STRIPES).map(|_| Mutex::default()).collect())
    }

    /// Visits the cached cells until `each` returns false. Visits nothing and returns false if any family misses.
    pub(crate) fn get(&self, request: &RowRequest<'_>, schema: Option<&TableSchema>, each: CellVisitor<'_>) -> bool {
        let (row, now_micros) = (request.row, request.now_micros);
        if !self.active.load(Ordering::Relaxed) {
            return false;
        }
        let all = self.families.lock().clone();
        let families = request.families.unwrap_or(&all);
        let hash = xxh3_64(row);
        let stripe = self.stripe(hash).lock();
        let cached = |family: &FamilyId| {
            let cached = stripe.rows.get(&cache_key(hash, *family));
            cached.filter(|cached| *cached.row == *row && cached.family == *family && cached.now_micros <= now_micros)
        };
        if !families.iter().all(|family| cached(family).is_some()) {
            return false;
        }
        // The engine's schema changes before the cache is cleared, so a family may be gone from it.
        let with_settings = |family: &FamilyId| Some((schema?.family(*family)?, cached(family)?));
        let mut found: Vec<_> = families.iter().filter_map(with_settings).collect();
        found.sort_unstable_by_key(|(settings, _)| &settings.name);
        let mut visited = 0;
        for (settings, cached) in found {
            for cell in cached
                .cells
                .iter()
                .filter(|cell| !settings.expired(cell.timestamp, now_micros))
            {
                let cell = CellRef {
                    row,
                    family: cached.family,
                    qualifier: cell.qualifier.of(&cached.bytes),
                    timestamp: cell.timestamp,
                    commit_ts: cell.commit_ts,
                    value: cell.value.of(&cached.bytes),
                };
                visited += (row.len() + cell.qualifier.len() + cell.value.len()) as u64;
                if !each(&cell, visited) {
                    return true;
                }
            }
        }
        true
    }

    /// Obtains a fill token before reading from storage. Returns `None` if the result could not be cached.
    pub(crate) fn fill_token(&self, row: &[u8]) -> Option<FillToken> {
        if self.budget.max_bytes() == 0 {
            return None;
        }
        // A batch accesses these two atomics in the opposite order, so at least one side sees the other.
        self.active.store(true, Ordering::SeqCst);
        if self.untracked_batches.load(Ordering::SeqCst) > 0 {
            return None;
        }
        let hash = xxh3_64(row);
        let stripe = self.stripe(hash).lock();
        (stripe.in_flight == 0).then_some(FillToken {
            hash,
            begun: stripe.begun,
        })
    }

    fn fill(&self, token: &FillToken, mut row: CachedRow) {
        let mut stripe = self.stripe(token.hash).lock();
        if stripe.in_flight > 0 || stripe.begun != token.begun {
            return;
        }
        row.charged = row.size();
        if !self.budget.reserve(row.charged) {
            self.budget.rejected.fetch_add(1, Ordering::Relaxed);
            self.clear_stripe(&mut stripe);
            if !self.budget.reserve(row.charged) {
                return;
            }
        }
        if let Some(old) = stripe.rows.insert(cache_key(token.hash, row.family), row) {
            self.budget.release(old.charged);
        }
    }

    /// Visits the latest cells of a row from storage until `each` returns false. Fills the cache if the whole row was
    /// read and is cacheable.
    pub(crate) fn read_through<S: EntryIterator>(
        &self,
        request: &RowRequest<'_>,
        scanner: impl FnOnce(&ReadSpec) -> Result<Scanner<S>, EngineError>,
        each: CellVisitor<'_>,
    ) -> Result<(), EngineError> {
        let (row, now_micros) = (request.row, request.now_micros);
        let mut token = self.fill_token(row);
        let all = self.families.lock().clone();
        let families = request.families.unwrap_or(&all);
        let mut spec = ReadSpec::row(row);
        spec.filter.latest = Some(1);
        spec.filter.families = Some(families.to_vec());
        let mut scanner = scanner(&spec)?;
        let empty_row = |family: &FamilyId| CachedRow::new(row, *family, now_micros);
        let mut rows: Vec<CachedRow> = token.iter().flat_map(|_| families.iter().map(empty_row)).collect();
        let (mut at, mut next) = (0, 0);
        while scanner.advance()? {
            let cell = scanner.cell();
            if !each(&cell, scanner.visited_bytes()) {
                return Ok(());
            }
            if token.is_none() {
                continue;
            }
            if rows.get(at).is_some_and(|row| row.family != cell.family) {
                (at, next) = (rows.partition_point(|row| row.family < cell.family), 0);
            }
            let applied = rows.get_mut(at).map(|row| row.put(&cell, next));
            next += 1;
            if !matches!(applied, Some((_, Applied::Updated))) {
                token = None;
            }
        }
        if let Some(token) = token.filter(|_| scanner.row_is_cacheable()) {
            let deleted_through = scanner.row_deleted_through(row);
            // Write batches maintain only the families of the schema.
            for mut row in rows.into_iter().filter(|row| all.binary_search(&row.family).is_ok()) {
                row.deleted_through = deleted_through;
                row.cells.shrink_to_fit();
                row.bytes.shrink_to_fit();
                self.fill(&token, row);
            }
        }
        Ok(())
    }
}

impl Drop for RowCache {
    fn drop(&mut self) {
        if self.stripes.get().is_some() {
            self.for_all_stripes(|_| {});
        }
    }
}

#[cfg(test)]
mod tests;
