//! A replica's part in an erasure (ADR 101). The `control` crate orders the steps.
//!
//! Nothing here changes replicated state. What the feed and the state records hold of the rows must go the usual way,
//! so a replica waits for that, or refuses. Errors are sentences for the operator, and may name a row: do not log them.

use crate::apply::batch_request_ids::WrittenInterval;
use crate::apply::idempotency::StoredResponse;
use crate::apply::log_clock::log_micros;
use crate::apply::state::for_each;
use crate::peer::cursor::Cursor;
use crate::shared::{Shared, durable_apply_state};
use crate::state_keys::{KEY_PURGED, PREFIX_BATCH_REQUEST_ID, PREFIX_CURSOR, PREFIX_RECENT, PREFIX_REQUEST_ID};
use crate::sync::deletes::Deletes;
use crate::tablet::Tablet;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_base::escape::escape;
use tidemark_base::{CommitTs, ReadSpec};
use tidemark_engine::{Access, Engine, EngineError, GcSafePoint, OldFiles, RowSet};

type Result<T> = std::result::Result<T, String>;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Far more than an election, or than a healthy link needs to move the GC safe point.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time between two attempts to make request IDs expire. Each is a log entry.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Added to the lifetime of a request ID. Maintenance evicts them once a minute.
const EXPIRY_SLACK: Duration = Duration::from_secs(300);
const PAGE: usize = 256;

/// A replica whose files have been rewritten.
#[derive(Clone)]
pub struct Rewritten {
    /// The result says nothing about another engine, such as one from a snapshot.
    engine: Weak<dyn Engine>,
    old_files: OldFiles,
}

impl Rewritten {
    /// True if `tablet` still runs the engine that this describes.
    pub fn is_of(&self, tablet: &Tablet) -> bool {
        let engine = tablet.engine();
        engine.is_ok_and(|engine| std::ptr::addr_eq(Arc::as_ptr(&engine), self.engine.as_ptr()))
    }
}

impl Tablet {
    /// Succeeds once the rows can be erased: they have no cells, GC may drop their tombstones, and the feed and the
    /// review lists cannot hold them (INV-152). Returns a sentence for each key that will remain.
    pub fn check_erasable(&self, rows: Arc<RowSet>) -> BoxFuture<'_, Result<BTreeSet<String>>> {
        Box::pin(async move {
            self.catch_up_with_leader().await?;
            let (state, table) = (self.replication_state(), &self.descriptor().table_name);
            let schema = self.schema().ok_or("it is still empty; try again")?;
            if schema.sync.is_some() || state.sync.is_some() || schema.restore.is_some() {
                return Err("a copy or a restore is running; erase the rows when it has ended".to_owned());
            }
            let is_quarantined = state.quarantine_bytes > 0;
            if is_quarantined || state.salvaged_cells > 0 || state.late.listed > 0 {
                return Err(format!(
                    "its review list may hold the rows; see `tidemark review list {table}`, and clear it"
                ));
            }
            let inspect = move |shared: &Shared, engine: &Arc<dyn Engine>| {
                check_no_cells(shared, &**engine, &rows)?;
                check_not_logged(shared, &**engine, &rows)?;
                let newest = engine.newest_delete(&rows).map_err(text)?;
                Ok((newest, remaining_keys(shared, &**engine, &rows)?))
            };
            let (newest, remains) = self.on_engine(inspect).await?;
            self.wait_collectable(newest, state.last_rows_seq).await?;
            Ok(remains)
        })
    }

    /// Waits until no request ID is left that names one of the rows, or whose response may hold their cells.
    pub fn wait_for_request_ids(&self, rows: Arc<RowSet>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let shared = self.shared();
            let lifetime = Duration::from_millis(shared.settings.request_id_ttl_ms);
            let deadline = shared.clock.monotonic() + lifetime + EXPIRY_SLACK;
            for key in self
                .on_engine(move |_, engine| last_request_ids(&**engine, &rows))
                .await?
            {
                let find = |key: Bytes| self.on_engine(move |_, engine| engine.state(&key).map_err(text));
                while find(key.clone()).await?.is_some() {
                    if shared.clock.monotonic() >= deadline {
                        return Err("its request IDs do not expire; check `tidemark cluster health`".to_owned());
                    }
                    self.advance_log_time().await;
                    tokio::time::sleep(EXPIRY_INTERVAL).await;
                }
            }
            Ok(())
        })
    }

    /// Removes the rows, and rewrites all files. Takes about as long as writing them did.
    pub fn rewrite_without(&self, rows: Arc<RowSet>) -> BoxFuture<'_, Result<Rewritten>> {
        let expiry_micros = self.expiry_micros();
        Box::pin(self.on_engine(move |shared, engine| {
            shared.flush().map_err(text)?;
            Shared::erase_trimmed_changes(&**engine).map_err(text)?;
            // As in a GC, only flushed state counts.
            let durable = durable_apply_state(&**engine).ok_or("its state cannot be read")?;
            let safe_point = GcSafePoint {
                purge_horizon: durable.gc_horizon(),
                now_micros: log_micros(durable.hlc_max).min(expiry_micros),
            };
            Ok(Rewritten {
                old_files: engine.erase(&rows, safe_point).map_err(erase_error)?,
                engine: Arc::downgrade(engine),
            })
        }))
    }

    /// Purges the Raft log through the last applied entry, once the other members have that.
    pub fn purge_applied_log(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let shared = self.shared();
            let index = shared.applied_index.load(Ordering::SeqCst);
            self.flush().await.map_err(text)?;
            let deadline = shared.clock.monotonic() + SETTLE_TIMEOUT;
            while !self.group().purge_through(index).await.map_err(text)? {
                if shared.clock.monotonic() >= deadline {
                    return Err("another replica still needs its log; check `tidemark cluster health`".to_owned());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
    }

    /// Confirms that this replica, which has been reopened since `rewritten`, has no old file and no entry of the rows.
    pub fn confirm_erased(&self, rows: Arc<RowSet>, rewritten: Rewritten) -> BoxFuture<'_, Result<Rewritten>> {
        Box::pin(async move {
            self.catch_up_with_leader().await?;
            self.on_engine(move |_, engine| {
                let old_files = rewritten.old_files;
                engine.confirm_erased(&rows, &old_files).map_err(erase_error)?;
                let engine = Arc::downgrade(engine);
                Ok(Rewritten { engine, old_files })
            })
            .await
        })
    }

    /// A replica that lags has no entry of the rows yet, and would pass every check.
    async fn catch_up_with_leader(&self) -> Result<()> {
        let clock = &self.shared().clock;
        let deadline = clock.monotonic() + SETTLE_TIMEOUT;
        while let Err(error) = self.group().catch_up().await {
            if clock.monotonic() >= deadline {
                return Err(format!(
                    "it is not up to date: {error}; check `tidemark cluster health`"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until GC may drop the `newest` delete, and the feed has been trimmed beyond `feed_seq`.
    async fn wait_collectable(&self, newest: Option<CommitTs>, feed_seq: u64) -> Result<()> {
        let (clock, table) = (&self.shared().clock, &self.descriptor().table_name);
        let deadline = clock.monotonic() + SETTLE_TIMEOUT;
        loop {
            let state = self.replication_state();
            let feed = self.engine().and_then(|engine| engine.feed_bounds()).map_err(text)?;
            let is_trimmed = feed.is_none_or(|(first, _)| first > feed_seq);
            let held = newest.filter(|newest| *newest > state.gc_horizon);
            if is_trimmed && held.is_none() {
                return Ok(());
            }
            let history_ms = self.schema().and_then(|schema| schema.history_ms);
            let released_ms = held.zip(history_ms).map(|(held, ms)| held.hlc.ms() + ms.get());
            let left = Duration::from_millis(released_ms.unwrap_or(0).saturating_sub(clock.now_ms()));
            if left > SETTLE_TIMEOUT / 2 {
                return Err(format!(
                    "the table's history keeps the deleted cells for another {} min; erase them then, or shorten the \
                     history of all rows with `tidemark table alter {table} --history`",
                    left.as_secs().div_ceil(60)
                ));
            }
            if clock.monotonic() >= deadline {
                return Err(if is_trimmed && held.is_some_and(|held| held <= state.purge_horizon) {
                    "an undo or a read as of a time still holds the table's history; try again when it has ended".into()
                } else {
                    format!(
                        "a peer region or a verification holds back garbage collection; try again when `tidemark \
                         replication status {table}` shows that every link has caught up"
                    )
                });
            }
            if held.is_some() && history_ms.is_some() {
                self.advance_log_time().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn on_engine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared, &Arc<dyn Engine>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let shared = self.shared().clone();
        let work = move || work(&shared, &shared.engine().map_err(text)?);
        tidemark_runtime::spawn_blocking(work).await.map_err(text)?
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

fn erase_error(error: EngineError) -> String {
    format!("{error}; if the rows are still being written, stop that and delete them; then try again")
}

fn check_no_cells(shared: &Shared, engine: &dyn Engine, rows: &RowSet) -> Result<()> {
    let spec = ReadSpec {
        ranges: rows.within(&shared.descriptor.range),
        ..ReadSpec::default()
    };
    if spec.ranges.is_empty() {
        return Ok(());
    }
    let now_micros = i64::try_from(shared.clock.now_ms() * 1_000).map_err(text)?;
    let mut cells = engine.read_with(&spec, now_micros, Access::Blocking).map_err(text)?;
    if cells.advance().map_err(text)? {
        let row = escape(cells.cell().row);
        return Err(format!(
            "row {row} has cells; stop whatever writes it, and delete it with `tidemark delete`"
        ));
    }
    Ok(())
}

fn check_not_logged(shared: &Shared, engine: &dyn Engine, rows: &RowSet) -> Result<()> {
    let Some(logged) = shared.last_logged(engine, rows).map_err(erase_error)? else {
        return Ok(());
    };
    let length_ms = shared
        .schema()
        .and_then(|schema| schema.changes_ms)
        .map_or(0, u64::from);
    let left_ms =
        (logged.ms() + length_ms + crate::changes::trim_delay_ms(length_ms)).saturating_sub(shared.clock.now_ms());
    Err(format!(
        "the table's change log keeps the rows for another {} min; erase them then, or shorten the log of all rows with \
         `tidemark table alter {} --changes`",
        left_ms.div_ceil(60_000).max(1),
        shared.descriptor.table_name
    ))
}

/// Looks at the row keys in the replicated state that never expire.
fn remaining_keys(shared: &Shared, engine: &dyn Engine, rows: &RowSet) -> Result<BTreeSet<String>> {
    const SPLIT: &str = "a split key";
    const RESENT: &str = "the last row that a client has resent after a failover";
    let mut remains = BTreeSet::new();
    let mut look = |key: &[u8], role: &str| {
        // A range that ends after a row has its key and a zero.
        if !key.is_empty() && (rows.contains(key) || key.strip_suffix(&[0]).is_some_and(|key| rows.contains(key))) {
            remains.insert(format!("{} is {role}", escape(key)));
        }
    };
    look(&shared.descriptor.range.start, SPLIT);
    for resent in shared.sync().0.resent.values() {
        look(&resent.row, RESENT);
    }
    let cursors = for_each(engine, PREFIX_CURSOR, PAGE, |_, value| {
        let cursor = Cursor::decode(value)?;
        look(&cursor.range.start, SPLIT);
        look(cursor.range.end.as_deref().unwrap_or_default(), SPLIT);
        cursor.resent.iter().for_each(|resent| look(&resent.row, RESENT));
        Ok(())
    });
    cursors.map_err(|fault| fault.0)?;
    let mut recent = Deletes::default();
    for_each(engine, PREFIX_RECENT, PAGE, |key, value| recent.load_part(key, value)).map_err(|fault| fault.0)?;
    let purged = engine.state(KEY_PURGED).map_err(text)?;
    let purged = purged.map(|bytes| Deletes::decode(&bytes)).transpose().map_err(text)?;
    for range in purged.iter().chain([&recent]).flat_map(Deletes::row_ranges) {
        for key in [Some(&range.start), range.end.as_ref()].into_iter().flatten() {
            look(
                key,
                "a bound of a range that was deleted, or whose retention was changed",
            );
        }
    }
    Ok(remains)
}

/// The state keys of the newest batch request ID that names one of the rows, and of the newest stored response, which
/// does not name its row. Each kind is evicted oldest first.
fn last_request_ids(engine: &dyn Engine, rows: &RowSet) -> Result<Vec<Bytes>> {
    let (mut batch, mut response) = (None, None);
    let batches = for_each(engine, PREFIX_BATCH_REQUEST_ID, PAGE, |key, value| {
        if WrittenInterval::decode(value)?
            .keys
            .ends()
            .iter()
            .any(|row| rows.contains(row))
        {
            batch = Some(key.clone());
        }
        Ok(())
    });
    batches.map_err(|fault| fault.0)?;
    let responses = for_each(engine, PREFIX_REQUEST_ID, PAGE, |key, value| {
        response = response
            .take()
            .max(Some((StoredResponse::decode(value)?.order, key.clone())));
        Ok(())
    });
    responses.map_err(|fault| fault.0)?;
    Ok(batch.into_iter().chain(response.map(|(_, key)| key)).collect())
}
