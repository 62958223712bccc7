//! The checks that a running archiver makes after each interval. They read the table, so they have their own thread,
//! and cannot delay the change stream.

use crate::arguments::Source;
use crate::delta::{Archive, Job};
use crate::error::Result;
use crate::limits::REVIEW_PAUSE_FACTOR;
use crate::metrics::Metrics;
use crate::{coverage, undo};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{Client, ClientOptions};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How often the review looks whether the archiver has started.
const START_POLL: Duration = Duration::from_millis(500);

pub struct Review {
    pub source: Source,
    pub options: ClientOptions,
    pub archive: Archive,
    pub metrics: Arc<Metrics>,
}

impl Review {
    pub fn spawn(self, stop: CancellationToken) -> JoinHandle<()> {
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            runtime.block_on(stop.run_until_cancelled(self.repeat()));
        })
    }

    async fn repeat(&self) {
        while !self.metrics.has_started() {
            tokio::time::sleep(START_POLL).await;
        }
        let mut client = None;
        loop {
            let started = Instant::now();
            match self.check(client.take()).await {
                Ok(used) => client = Some(used),
                Err(error) => tracing::warn!("cannot look for uncovered rows and undone deletes: {error}"),
            }
            tokio::time::sleep(self.source.interval.max(started.elapsed() * REVIEW_PAUSE_FACTOR)).await;
        }
    }

    /// Returns the client for the next check.
    async fn check(&self, client: Option<Client>) -> Result<Client> {
        let client = match client {
            Some(client) => client,
            None => Client::connect(self.options.clone()).await?,
        };
        let rows = &self.source.rows;
        let table = client.admin().get_table(&self.source.table).await?;
        let shares_table = rows.name().is_some();
        if !shares_table && table.history_window.is_none() {
            return Ok(client);
        }
        let version = self.archive.latest(&Job::following(rows)).await?;
        version.ensure_table(&table)?;
        if shares_table {
            let uncovered = coverage::report_uncovered(&self.archive, &version, &client, &table).await?;
            self.metrics.uncovered_ranges.set(uncovered as i64);
        }
        undo::cancel_undone_deletes(&self.archive, &version, rows, &client, &table).await?;
        Ok(client)
    }
}
