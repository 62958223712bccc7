//! Drops expired partitions of series families. Like compaction, that follows the log clock (INV-70), so a partition
//! is dropped in three steps:
//!
//! ```text
//! the applied log time passes its expiry    by any write; an idle leader proposes a closed timestamp
//! that entry is flushed                     by any flush; otherwise one is requested
//! the engine deletes its files
//! ```
//! Until a partition is due, all this costs an atomic load a second.

use crate::apply::log_clock::log_micros;
use crate::shared::durable_apply_state;
use crate::tablet::Tablet;
use futures::future::BoxFuture;
use std::sync::atomic::Ordering;
use tidemark_engine::{Engine, EngineError};
use tidemark_runtime::TimeKind;

/// How long an expired partition waits for a write and a flush that happen anyway.
const GRACE_MICROS: i64 = 5_000_000;

/// The log time of the last flushed entry.
fn durable_micros(engine: &dyn Engine) -> i64 {
    durable_apply_state(engine).map_or(i64::MIN, |state| log_micros(state.hlc_max))
}

impl Tablet {
    /// Takes the next of the first two steps if a partition is overdue. Waits for at most one proposal.
    pub(crate) async fn prepare_expiry(&self) {
        let shared = self.shared();
        let Some(due) = self.engine().ok().and_then(|engine| engine.next_expiry_micros()) else {
            return;
        };
        if due.saturating_add(GRACE_MICROS) > self.expiry_micros() || self.is_retired() {
            return;
        }
        if log_micros(self.replication_state().hlc_max) < due {
            self.advance_log_time().await;
        } else if shared.expiry_flush_micros.swap(due, Ordering::Relaxed) != due {
            shared.flush_requested.notify_one();
        }
    }

    /// Drops the partitions that have expired by the log time of the last flush. Call this about once a second.
    pub fn drop_expired(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Ok(engine) = self.engine() else { return };
            let now_micros = self.expiry_micros();
            if engine.next_expiry_micros().is_some_and(|due| due > now_micros) || self.is_retired() {
                return;
            }
            let drop_expired = move || {
                let now_micros = now_micros.min(durable_micros(&*engine));
                if engine.next_expiry_micros().is_none_or(|due| due <= now_micros) {
                    engine.drop_expired(now_micros)
                } else {
                    Ok(0)
                }
            };
            let descriptor = &self.shared().descriptor;
            match tidemark_runtime::spawn_blocking(drop_expired).await {
                Ok(Ok(0) | Err(EngineError::Cancelled)) => {}
                Ok(Ok(families)) => tracing::debug!(tablet = %descriptor, families, "dropped expired partitions"),
                Ok(Err(error)) => tracing::warn!(tablet = %descriptor, %error, "cannot drop expired data; will retry"),
                Err(error) => tracing::error!(tablet = %descriptor, %error, "dropping expired data panicked"),
            }
        })
    }

    /// This node's time, as far as it has been confirmed (INV-24).
    pub(crate) fn expiry_micros(&self) -> i64 {
        self.shared().clock_verdict.now_micros(TimeKind::Expiry)
    }
}
