//! `run`: follows the change stream until SIGTERM, and starts again from the last commit after a failure.

use crate::arguments::Run;
use crate::delta::{Archive, Format, Job, Origin, Version};
use crate::error::{ArchiveError, Result};
use crate::limits::{BACKOFF, STABLE_AFTER};
use crate::metrics::Metrics;
use crate::review::Review;
use crate::transfer::{Goal, Transfer};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tidemark_client::{ChangesRequest, Client, ClientOptions, TableInfo};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Archives until SIGTERM or SIGINT. Fails only for a wrong setup; after the start, everything else is retried.
pub async fn run(arguments: &Run, options: ClientOptions) -> Result<()> {
    let stop = tidemark_serving::stop_on_signal().map_err(anyhow::Error::from)?;
    let mut archiver = Archiver {
        arguments,
        options,
        archive: Archive::open(&arguments.source.to)?,
        metrics: Arc::default(),
        stop: stop.clone(),
        connection: None,
        has_archive: false,
        oldest_micros: None,
    };
    if let Some(address) = arguments.metrics_listen {
        archiver
            .metrics
            .clone()
            .serve(address, &arguments.source, stop.clone())?;
    }
    let review = Review {
        source: arguments.source.clone(),
        options: archiver.options.clone(),
        archive: Archive::open(&arguments.source.to)?,
        metrics: archiver.metrics.clone(),
    };
    let review = review.spawn(stop.clone());
    let result = follow(&mut archiver).await;
    stop.cancel();
    if let Err(error) = review.await {
        std::panic::resume_unwind(error.into_panic());
    }
    result
}

async fn follow(archiver: &mut Archiver<'_>) -> Result<()> {
    let stop = archiver.stop.clone();
    let mut backoff = BACKOFF;
    while !stop.is_cancelled() {
        let started = Instant::now();
        let result = archiver.attempt().await;
        if result.is_ok() || started.elapsed() >= STABLE_AFTER {
            backoff.reset();
        }
        let Err(error) = result else { continue };
        archiver.metrics.failures.inc();
        // A client refuses a region that has been rebuilt since it connected. The table's history ID protects the
        // archive from a wrong region, so a new client is safe.
        archiver.connection = None;
        let delay = backoff.next_delay(rand::random());
        if error.is_transient() {
            tracing::warn!("starting again from the last commit in {delay:?}: {error}");
        } else if archiver.metrics.has_started() && !matches!(error, ArchiveError::Refused(_)) {
            tracing::error!("starting again from the last commit in {delay:?}: {error}");
        } else {
            return Err(error);
        }
        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
    }
    Ok(())
}

struct Archiver<'a> {
    arguments: &'a Run,
    options: ClientOptions,
    archive: Archive,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
    connection: Option<Connection>,
    /// Whether this process has ever opened the archive.
    has_archive: bool,
    /// Set while the job has no commit.
    oldest_micros: Option<BTreeMap<String, i64>>,
}

struct Connection {
    client: Client,
    /// The check of the table's links, which ends with the connection.
    tasks: JoinSet<()>,
}

impl Archiver<'_> {
    /// Succeeds if the process is stopping, or another archiver has committed.
    async fn attempt(&mut self) -> Result<()> {
        let stop = self.stop.clone();
        let Some((client, base)) = stop.run_until_cancelled(self.open()).await.transpose()? else {
            return Ok(());
        };
        let transfer = Transfer {
            source: &self.arguments.source,
            client: &client,
            archive: &self.archive,
            metrics: &self.metrics,
            stop: &stop,
            goal: Goal::Follow(self.oldest_micros.as_ref()),
        };
        transfer.run(base, ChangesRequest::now()).await
    }

    async fn open(&mut self) -> Result<(Client, Version)> {
        let source = &self.arguments.source;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection {
                client: Client::connect(self.options.clone()).await?,
                tasks: JoinSet::new(),
            },
        };
        let client = connection.client.clone();
        let table = client.admin().get_table(&source.table).await?;
        if table.changes_window.is_none() && !self.metrics.has_started() {
            let name = &table.name;
            let message =
                format!("table {name} keeps no change log; turn it on: tidemark table alter {name} --changes 6h");
            return Err(ArchiveError::Refused(format!("CHANGES_OFF: {message}")));
        }
        if connection.tasks.is_empty() {
            let watch = crate::links::watch(client.clone(), table.clone(), source.interval, self.metrics.clone());
            connection.tasks.spawn(watch);
        }
        self.connection = Some(connection);
        let rows = source.rows.range();
        let base = self.open_archive(&table).await?;
        self.record_inherited(&base, &client.active_region(), &table);
        self.oldest_micros = None;
        if base.progress.is_none() {
            self.oldest_micros = Some(crate::expiry::oldest_micros(&client, &table, &rows).await);
        }
        let backfill = self.archive.backfill_of(&base).await?;
        if let Some(backfill) = &backfill {
            self.metrics.record_gap(backfill);
        }
        let has_past = backfill.is_some();
        let was_pending = self.metrics.backfill_pending.set((!has_past).into()) > 0;
        if !has_past && !was_pending {
            tracing::warn!("the archive lacks the cells from before it began; run: tidemark archive backfill");
        }
        tracing::info!("archiving table {} after version {}", table.name, base.number());
        Ok((client, base))
    }

    /// A volume that is not mounted looks the same as a first start, and other rows look the same as a mistyped key. So
    /// only `--create` begins without a token.
    async fn open_archive(&mut self, table: &TableInfo) -> Result<Version> {
        let is_first_attempt = !self.has_archive;
        if is_first_attempt && self.arguments.create {
            self.archive.create_if_absent(&Origin::from(table)).await?;
        } else if !is_first_attempt && !self.archive.exists().await? {
            return Err(ArchiveError::Vanished);
        }
        let base = self
            .archive
            .latest(&Job::following(&self.arguments.source.rows))
            .await?;
        base.ensure_table(table)?;
        self.has_archive = true;
        if base.progress.is_none() {
            self.check_first_start(&base).await?;
        } else if is_first_attempt && self.arguments.create {
            tracing::warn!("the archive exists; remove --create, so that a missing volume cannot begin a new archive");
        }
        if is_first_attempt && base.format == Format::ByCommitDay {
            tracing::warn!(
                "every query opens all files of this archive of 0.2.0; see: tidemark archive convert --help"
            );
        }
        Ok(base)
    }

    async fn check_first_start(&self, base: &Version) -> Result<()> {
        let whole_table = self.archive.latest(&Job::default()).await?;
        let problem = if base.origin().converted_version.is_some() && whole_table.progress.is_none() {
            "the conversion of this archive is not complete; run tidemark archive convert again"
        } else if !self.arguments.create {
            "the archive has no position for these rows; use the --prefix, --start and --end of an earlier run, or \
             begin with the changes from now on: --create"
        } else {
            return Ok(());
        };
        Err(ArchiveError::Refused(problem.to_owned()))
    }

    /// Another region's commit says nothing of this one's writes unless they are linked. The lag must then grow, or an
    /// archiver that loses every commit to that region would look healthy.
    fn record_inherited(&self, base: &Version, region: &str, table: &TableInfo) {
        let Some(progress) = &base.progress else { return };
        if progress.region == region || table.peers.contains(&progress.region) {
            self.metrics.record(base);
        } else {
            tracing::warn!(
                "the last commit is from region {}, which has no link with {region}; if an archiver still runs there, \
                 stop one of the two",
                progress.region
            );
        }
    }
}
