//! Saves the node's trusted time in the data directory, so that a clock step across a restart is noticed (R8).
//!
//! An outdated file is safe: it only makes the downtime look longer.

use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_control::SavedTime;
use tidemark_runtime::fs::replace_file;
use tidemark_runtime::{CancellationToken, ClockVerdict, Holdback, Metrics, next_tick};

/// The file's name in the data directory.
pub(crate) const FILE: &str = "clock.json";
/// Half of the maximum clock offset, so that a quick restart does not look like a step.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often to check whether the time must be saved early: for the first time, or with another holdback.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Serialize, Deserialize)]
struct TimeJson {
    now_micros: i64,
    commit_holdback_ms: i64,
    expiry_holdback_ms: i64,
}

/// Reads the saved time. Without a readable file the node checks its clock like a new one.
pub(crate) fn load(path: &Path) -> Option<SavedTime> {
    let read = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice::<TimeJson>(&bytes)?));
    match read {
        Ok(json) => Some(SavedTime {
            current_micros: json.now_micros,
            holdback: Holdback {
                commit_ms: json.commit_holdback_ms,
                expiry_ms: json.expiry_holdback_ms,
            },
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "ignoring the saved time, which cannot be read");
            None
        }
    }
}

/// Saves the wall time of a node that has no saved time. Otherwise a crash before the first periodic save would let
/// the next start trust any clock. Blocks.
pub(crate) fn initialize(path: &Path, now_micros: i64) {
    let json = TimeJson {
        now_micros,
        commit_holdback_ms: 0,
        expiry_holdback_ms: 0,
    };
    save(path, &json);
}

/// Saves the time while the clock is trusted, and exports the holdback, until `shutdown`.
pub(crate) async fn run(path: PathBuf, verdict: Arc<ClockVerdict>, metrics: Metrics, shutdown: CancellationToken) {
    let help = "How far physical expiry is behind the wall clock because a step or downtime is not confirmed.";
    let gauge = metrics.gauge("tidemark_clock_holdback_seconds", help, &[]);
    let mut last: Option<(Duration, Holdback)> = None;
    loop {
        let now = verdict.wall().monotonic();
        if let Some((current, holdback)) = verdict.accepted()
            && verdict.distrust_reason(MAX_SKEW_MS).is_none()
            && last.is_none_or(|(at, saved)| now >= at + SAVE_INTERVAL || saved != holdback)
        {
            last = Some((now, holdback));
            gauge.unlabelled().set(holdback.expiry_ms as f64 / 1e3);
            let json = TimeJson {
                now_micros: current.micros_at(now),
                commit_holdback_ms: holdback.commit_ms,
                expiry_holdback_ms: holdback.expiry_ms,
            };
            let path = path.clone();
            // The next round saves again, whatever became of this one.
            let _ = tidemark_runtime::spawn_blocking(move || save(&path, &json)).await;
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = next_tick(verdict.wall(), CHECK_INTERVAL) => {}
        }
    }
}

fn save(path: &Path, json: &TimeJson) {
    let bytes = serde_json::to_vec(json).expect("numbers always serialize");
    // A full or failing disk is reported by the components that depend on it.
    if let Err(error) = replace_file(path, &bytes) {
        tracing::debug!(%error, "cannot save the time; will retry");
    }
}
