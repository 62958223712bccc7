//! The sweeper task: runs the sweep that a freeze requires, so that apply rarely has to wait for it (INV-48).

use crate::apply::state::ApplyState;
use crate::shared::Shared;
use crate::state_keys::{KEY_APPLY_STATE, KEY_SYNC};
use crate::sync::state::SyncState;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::codec::Malformed;
use tidemark_engine::{Engine, EngineError};
use tidemark_runtime::CancellationToken;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Sweeps whenever apply asks for it, until `shutdown`.
pub(crate) async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    while shutdown
        .run_until_cancelled(shared.sweep_requested.notified())
        .await
        .is_some()
    {
        let sweeping = shared.clone();
        let error = match tidemark_runtime::spawn_blocking(move || sweep(&*sweeping.engine()?)).await {
            Ok(Ok(()) | Err(EngineError::Cancelled)) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        if shutdown
            .run_until_cancelled(tokio::time::sleep(RETRY_DELAY))
            .await
            .is_some()
        {
            tracing::warn!(tablet = %shared.descriptor, %error, "the sweep before a copy failed; will retry");
            shared.sweep_requested.notify_one();
        }
    }
}

/// Reads what is owed from the engine itself. The published state may describe an engine that a snapshot has replaced
/// with one that already holds copied entries.
fn sweep(engine: &dyn Engine) -> Result<(), EngineError> {
    let corrupt = |error: Malformed| EngineError::Inconsistent(format!("state record: {}", error.0));
    let (Some(sync), Some(applied)) = (engine.state(KEY_SYNC)?, engine.state(KEY_APPLY_STATE)?) else {
        return Ok(());
    };
    let purge_horizon = ApplyState::decode(&applied).map_err(corrupt)?.purge_horizon;
    match SyncState::decode(&sync).map_err(corrupt)?.owed_sweep(purge_horizon) {
        Some(sweep) => engine.settle(sweep.id, sweep.horizon),
        None => Ok(()),
    }
}
