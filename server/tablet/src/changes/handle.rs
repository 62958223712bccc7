//! The tablet's API for the change log: waiting, reading, trimming and freeing its space.

use super::log::ChangeLog;
use super::position::ChangePosition;
use super::reader::{ChangePage, ChangeRead, LogView, unreadable};
use crate::command::operation::trim_changes;
use crate::error;
use crate::propose::proposal::Proposal;
use crate::shared::Shared;
use crate::state_keys::KEY_CHANGES;
use crate::tablet::Tablet;
use futures::future::BoxFuture;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::{Error, Hlc, Reason, Result};
use tidemark_engine::{Engine, EngineError, RowSet};
use tidemark_records::ChangeMark;

/// A trim waits until it can remove this part of the log, so that trims are rare.
const TRIM_DIVISOR: u64 = 8;
const TRIM_DELAY_MS_MAX: u64 = 600_000;
/// An idle tablet without peers closes no timestamps, unless a reader's frontier is this old.
const IDLE_CLOSE_MS: u64 = 60_000;
/// The records that an erasure searches at a time.
const SEARCH_BYTES: usize = 4 << 20;

/// The size of a tablet's change log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeLogSize {
    /// The disk space of the records that have not been trimmed, including what those in memory will take.
    pub kept_bytes: u64,
    /// The age of the oldest of those records.
    pub age: Duration,
    /// The bytes of all records since the log was turned on, before compression.
    pub appended_bytes: u64,
    /// How long the table's setting asks to keep a record.
    pub length: Duration,
}

impl Tablet {
    /// Waits up to `timeout` until [`Tablet::read_changes`] would make progress. The page has no changes, but its
    /// position may have advanced. Leader only.
    pub fn await_changes(&self, position: &ChangePosition, timeout: Duration) -> BoxFuture<'_, Result<ChangePage>> {
        let position = position.within(&self.descriptor().range);
        Box::pin(async move {
            if !timeout.is_zero() {
                let mut applied = self.watch_replication();
                let has_more = async {
                    while !self.log_view()?.has_more(&position) {
                        applied.changed().await.map_err(|_| error::schema_pending())?;
                    }
                    Ok::<_, Error>(())
                };
                if let Ok(outcome) = tokio::time::timeout(timeout, has_more).await {
                    outcome?;
                    return Ok(self.log_view()?.finish(ChangePage::empty(position)));
                }
            }
            // A deposed leader would report for ever that there is nothing to read.
            let now_ms = self.shared().clock.now_ms();
            self.read_index().await?;
            let view = self.log_view()?;
            if view.frontier.len() == 1 && view.hlc_max.ms() + IDLE_CLOSE_MS < now_ms {
                self.request_closed_timestamp();
            }
            let mut page = view.finish(ChangePage::empty(position));
            if page.position.is_at(&view.log.last) {
                page.read_through = Hlc::from_ms(now_ms);
            }
            Ok(page)
        })
    }

    /// Reads about a megabyte of the changes after `position`, for its rows in this tablet (INV-153).
    pub fn read_changes(&self, position: &ChangePosition, read: ChangeRead) -> BoxFuture<'_, Result<ChangePage>> {
        let position = position.within(&self.descriptor().range);
        Box::pin(async move {
            let mut view = self.log_view()?;
            // A new leader may not have applied what its predecessor has delivered.
            if position.hint.is_some_and(|hint| hint.seq > view.log.last.seq) {
                self.read_index().await?;
                view = self.log_view()?;
            }
            let page = self.with_engine(move |engine, should_continue| {
                match view.read(engine, position, read, should_continue) {
                    Err(EngineError::Cancelled) => Ok(None),
                    page => page.map(Some),
                }
            });
            let message = "the change log was trimmed or closed during the read";
            let interrupted = || Error::unavailable(Reason::Interrupted, message, Duration::from_millis(10));
            page.await?.ok_or_else(interrupted)
        })
    }

    /// The disk space of the change log. A split does not divide it, so it does not count towards one.
    pub fn changes_disk_bytes(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.changes_disk_bytes())
    }

    /// The size of the change log, if the table has one.
    pub fn change_log_size(&self) -> Option<ChangeLogSize> {
        let length_ms = self.schema()?.changes_ms?;
        let log = self.replication_state().changes.clone()?;
        Some(ChangeLogSize {
            kept_bytes: self.disk_ratios().changes.disk_bytes(log.kept_bytes()),
            age: Duration::from_millis(self.trim_time_ms().saturating_sub(log.oldest_hlc.ms())),
            appended_bytes: log.appended_bytes(),
            length: Duration::from_millis(length_ms.get()),
        })
    }

    /// Makes the leader trim the records that are older than `age_max`, even if the table's setting would keep them.
    /// The node calls it with the limit of the fullest disk among the replicas, and with `None` while all have space.
    pub fn limit_change_log(&self, age_max: Option<Duration>) {
        let age_ms_max = age_max.map_or(u64::MAX, |age| age.as_millis() as u64);
        self.shared().changes_age_ms_max.store(age_ms_max, Ordering::Relaxed);
    }

    fn trim_time_ms(&self) -> u64 {
        self.expiry_micros().max(0).unsigned_abs() / 1_000
    }

    fn log_view(&self) -> Result<LogView> {
        self.shared().check_not_retired()?;
        let state = self.replication_state();
        let schema = self.schema().ok_or_else(error::schema_pending)?;
        let descriptor = self.descriptor();
        LogView::of(
            descriptor.tablet,
            &descriptor.range,
            &state,
            self.shared().sync().0,
            &schema,
        )
        .ok_or_else(error::schema_pending)
    }

    /// On the leader, trims the records that are too old for the setting or for a disk. No reader can prevent that.
    pub(crate) async fn trim_changes_if_due(&self) {
        let length_ms = self.schema().and_then(|schema| schema.changes_ms);
        let (Some(length_ms), Some(log)) = (length_ms, self.replication_state().changes.clone()) else {
            return;
        };
        let now_ms = self.trim_time_ms();
        let age_ms_max = self.shared().changes_age_ms_max.load(Ordering::Relaxed);
        let age_ms = now_ms.saturating_sub(log.oldest_hlc.ms());
        let is_old = age_ms > age_ms_max.min(length_ms.get() + trim_delay_ms(length_ms.get()));
        if log.is_empty() || !is_old || !self.is_leader() || self.is_retired() {
            return;
        }
        let kept_ms = now_ms.saturating_sub(age_ms_max.min(length_ms.get()));
        let shared = self.shared().clone();
        let find = move || {
            let is_due = |mark: &ChangeMark| Hlc(mark.hlc).ms() < kept_ms;
            let engine = shared.engine()?;
            let through = log.last_mark_where(&*engine, is_due)?;
            let next = log.mark(&*engine, log.last.seq.min(through.seq + 1))?;
            Ok::<_, EngineError>(trim_changes::encode(through, Hlc(next.hlc)))
        };
        let tablet = self.descriptor();
        match tidemark_runtime::spawn_blocking(find).await {
            Ok(Ok(command)) => {
                let trimmed = self.propose_and_wait(command.len(), |responder| Proposal::Encoded(command, responder));
                if let Err(error) = trimmed.await {
                    tracing::debug!(%tablet, %error, "cannot trim the change log; retrying in the next round");
                }
            }
            Ok(Err(EngineError::Cancelled)) => {}
            Ok(Err(error)) => tracing::warn!(%tablet, %error, "cannot trim the change log; will retry"),
            Err(error) => tracing::error!(%tablet, %error, "trimming the change log panicked"),
        }
    }

    /// Frees the space of the records whose trim is durable.
    pub(crate) async fn drop_trimmed_changes(&self) {
        let shared = self.shared().clone();
        let durable = shared.engine().ok().and_then(|engine| durable_log(&*engine));
        let dropped_seq = shared.changes_dropped_seq.load(Ordering::Relaxed);
        let Some(log) = durable.filter(|log| log.trimmed.seq > dropped_seq) else {
            return;
        };
        let drop_records = move || {
            // Otherwise an idle tablet would keep its last files for ever.
            shared.engine()?.drop_changes(log.trimmed.seq, log.is_empty())?;
            shared.changes_dropped_seq.store(log.trimmed.seq, Ordering::Relaxed);
            Ok(())
        };
        let tablet = self.descriptor();
        match tidemark_runtime::spawn_blocking(drop_records).await {
            Ok(Ok(()) | Err(EngineError::Cancelled)) => {}
            Ok(Err(error)) => tracing::warn!(%tablet, %error, "cannot free the trimmed change log; will retry"),
            Err(error) => tracing::error!(%tablet, %error, "freeing the trimmed change log panicked"),
        }
    }
}

/// How much longer than its length a log may keep a record.
pub(crate) fn trim_delay_ms(length_ms: u64) -> u64 {
    TRIM_DELAY_MS_MAX.min(length_ms / TRIM_DIVISOR)
}

/// The bounds of the log as of the last flush.
pub(crate) fn durable_log(engine: &dyn Engine) -> Option<ChangeLog> {
    ChangeLog::decode(&engine.durable_state(KEY_CHANGES)?).ok()
}

impl Shared {
    /// When the last record that names one of the rows was applied, if the log has any. Blocks.
    pub(crate) fn last_logged(
        &self,
        engine: &dyn Engine,
        rows: &RowSet,
    ) -> std::result::Result<Option<Hlc>, EngineError> {
        let Some(log) = self.replication().changes.clone() else {
            return Ok(None);
        };
        let mut found = None;
        let mut next = log.trimmed.seq + 1;
        while next <= log.last.seq {
            for record in log.records(engine, next, SEARCH_BYTES)? {
                let parts = record.parts().map_err(unreadable)?;
                if parts
                    .iter()
                    .any(|part| part.batch.rows().any(|row| rows.contains(row.key())))
                {
                    found = Some(Hlc(record.mark.hlc));
                }
                next += 1;
            }
        }
        Ok(found)
    }

    /// Deletes every record that was trimmed as of the last flush, for an erasure. Blocks.
    pub(crate) fn erase_trimmed_changes(engine: &dyn Engine) -> std::result::Result<(), EngineError> {
        durable_log(engine).map_or(Ok(()), |log| engine.drop_changes(log.trimmed.seq, true))
    }
}
