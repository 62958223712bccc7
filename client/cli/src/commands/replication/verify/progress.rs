//! `--progress`: saves how far each comparison of a command has come, so that the same command can continue it.
//!
//! The location holds one JSON file for each interrupted command. The file's name is derived from the region and from
//! the flags that select cells, so several jobs and regions can share a location.

use super::Verify;
use crate::failure::Result;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use tidemark_backup::Store;
use tidemark_client::{Timestamp, TimestampRange, Verification, VerifyPage};
use xxhash_rust::xxh3::xxh3_64;

/// Older progress is ignored, so that next month's run does not continue this month's.
const AGE_MICROS_MAX: i64 = 7 * 86_400 * 1_000_000;
/// An interruption repeats about this much work. A versioned bucket keeps every save.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// The comparison of one table with one peer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Comparison {
    table: String,
    peer: String,
    since_micros: Option<i64>,
    until_micros: Option<i64>,
    pub(super) began_micros: i64,
    advanced_micros: i64,
    pub(super) stage: Stage,
}

/// Where the next run continues a comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    /// The next run begins the comparison at the start.
    New,
    /// The next run continues the comparison at this resume token.
    Running(Vec<u8>),
    /// Nowhere, because the comparison has found the regions equal.
    Equal,
}

impl Comparison {
    pub(super) fn begin(request: &Verification) -> Comparison {
        let now_micros = Timestamp::now().as_micros();
        Comparison {
            table: request.table.clone(),
            peer: request.peer.clone(),
            since_micros: request.timestamps.start.map(Timestamp::as_micros),
            until_micros: request.timestamps.end.map(Timestamp::as_micros),
            began_micros: now_micros,
            advanced_micros: now_micros,
            stage: Stage::New,
        }
    }

    pub(super) fn timestamps(&self) -> TimestampRange {
        TimestampRange {
            start: self.since_micros.map(Timestamp::from_micros),
            end: self.until_micros.map(Timestamp::from_micros),
        }
    }

    /// The resume token; empty at the start.
    pub(super) fn token(&self) -> Vec<u8> {
        match &self.stage {
            Stage::Running(token) => token.clone(),
            Stage::New | Stage::Equal => Vec::new(),
        }
    }

    pub(super) fn advance(&mut self, page: &VerifyPage) {
        self.advanced_micros = Timestamp::now().as_micros();
        self.stage = match &page.next {
            Some(token) => Stage::Running(token.clone()),
            None if page.equal => Stage::Equal,
            None => Stage::New,
        };
    }

    fn is_of(&self, table: &str, peer: &str) -> bool {
        self.table == table && self.peer == peer
    }
}

/// The comparisons of one command.
#[derive(Default)]
pub(super) struct Progress {
    /// `None` without `--progress`.
    store: Option<Store>,
    file_name: String,
    comparisons: Vec<Comparison>,
    saved_at: Option<Instant>,
}

impl Progress {
    /// Loads what an interrupted run of the same command has saved.
    pub(super) async fn open(verify: &Verify, here: &str) -> Result<Progress> {
        let Some(location) = &verify.progress else {
            return Ok(Progress::default());
        };
        let Verify {
            table,
            peer,
            prefix,
            start,
            end,
            since,
            until,
            from,
            ..
        } = verify;
        let flags = serde_json::json!([table, peer, prefix, start, end, since, until, from]);
        let mut progress = Progress {
            store: Some(Store::open(location)?),
            file_name: format!("verify-{here}-{:016x}.json", xxh3_64(flags.to_string().as_bytes())),
            ..Progress::default()
        };
        // The comparison matters more than its progress, so a store that is down does not prevent it.
        if let Err(failure) = progress.load().await {
            eprintln!("warning: cannot use {location}, so this run cannot be continued: {failure}");
            return Ok(Progress::default());
        }
        Ok(progress)
    }

    async fn load(&mut self) -> Result<()> {
        let Some(store) = &self.store else { return Ok(()) };
        let Some(bytes) = store.read_loose(&self.file_name).await? else {
            return Ok(());
        };
        // A file that cannot be replaced, as in an immutable container, would make every run skip the same rows.
        store.replace_loose(&self.file_name, Some(bytes.to_vec())).await?;
        let oldest_micros = Timestamp::now().as_micros() - AGE_MICROS_MAX;
        self.comparisons = serde_json::from_slice(&bytes).unwrap_or_default();
        self.comparisons
            .retain(|comparison| comparison.advanced_micros > oldest_micros);
        Ok(())
    }

    /// The comparison that an interrupted run has begun.
    pub(super) fn saved(&self, table: &str, peer: &str) -> Option<Comparison> {
        self.comparisons.iter().find(|saved| saved.is_of(table, peer)).cloned()
    }

    pub(super) async fn save(&mut self, comparison: &Comparison) {
        self.comparisons
            .retain(|saved| !saved.is_of(&comparison.table, &comparison.peer));
        if comparison.stage != Stage::New {
            self.comparisons.push(comparison.clone());
        }
        if self.saved_at.is_none_or(|saved_at| saved_at.elapsed() >= SAVE_INTERVAL) {
            self.write().await;
        }
    }

    /// Keeps only the unfinished comparisons. Otherwise one broken link would keep every later run from comparing the
    /// other tables.
    pub(super) async fn finish(&mut self) {
        self.comparisons.retain(|saved| saved.stage != Stage::Equal);
        self.write().await;
    }

    async fn write(&mut self) {
        let Some(store) = &self.store else { return };
        let content =
            (!self.comparisons.is_empty()).then(|| serde_json::json!(self.comparisons).to_string().into_bytes());
        if let Err(error) = store.replace_loose(&self.file_name, content).await {
            eprintln!("warning: cannot save the progress: {error}");
        }
        self.saved_at = Some(Instant::now());
    }
}
