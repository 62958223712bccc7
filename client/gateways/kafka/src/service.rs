//! Starts one run after another until the process is stopped.

use crate::arguments::{Arguments, Commit};
use crate::dead_letters::DeadLetters;
use crate::destination::{Destination, Families, families_of};
use crate::failure::{Failure, Positions, panicked};
use crate::metrics::{self, Metrics};
use crate::peek;
use crate::pipeline::Pipeline;
use crate::reader::MessageReader;
use crate::run::Run;
use crate::topics::TopicIds;
use crate::{consumer, properties};
use anyhow::{Context, Result, bail, ensure};
use rdkafka::ClientConfig;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_base::Backoff;
use tidemark_client::{Client, ClientOptions, ColumnTypes, ValueType};
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The pause after a run has ended. It doubles while runs keep ending, because each one makes the group rebalance.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// A run that lasts this long resets the pause. It exceeds the time that a write or a dead letter takes to fail.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(120);
/// How often a corrupt batch is read again, since its broker may have been repaired.
const CORRUPT_INTERVAL: Duration = Duration::from_secs(30);

/// Ingests until SIGTERM, SIGINT or `--until`. It blocks, and panics in a Tokio task.
///
/// # Errors
///
/// Fails if the setup or the mapping is wrong at the start, or if a message cannot be stored and there is no
/// dead-letter topic. Everything else is logged and retried.
pub fn serve(mut arguments: Arguments) -> Result<()> {
    arguments.load_mapping()?;
    if let Some((since, until)) = arguments.since.zip(arguments.until) {
        ensure!(since < until, "--since must be before --until");
    }
    let dead_letter_topic = arguments.dead_letter_topic.as_ref();
    ensure!(
        dead_letter_topic.is_none_or(|topic| !arguments.topics.contains(topic)),
        "dead letters would be read again; give --dead-letter-topic a topic of its own"
    );
    let (options, config) = (arguments.connection.builder()?.build()?, properties::load(&arguments)?);
    let dead_letter_config = properties::load_for_dead_letters(&arguments, &config)?;
    let runtime = Runtime::new()?;
    if let Some(count) = arguments.dry_run {
        let families = runtime.block_on(preview_families(&arguments, options))?;
        let reader = MessageReader::new(&arguments, families, runtime.handle()).map_err(Failure::into_error)?;
        return peek::dry_run(&arguments, &config, reader, count);
    }
    let metrics = Arc::new(Metrics::default());
    metrics.record_progress();
    metrics.record_assignment(std::iter::empty());
    if let Some(address) = &arguments.metrics_listen {
        let metrics = metrics.clone();
        metrics::listen(&runtime, address, Arc::new(move || metrics.encode()))?;
    }
    let mut service = Service {
        stop: stop_on_signal(runtime.handle())?,
        runtime: runtime.handle().clone(),
        arguments: Arc::new(arguments),
        options,
        config,
        dead_letter_config,
        metrics,
        topic_ids: Arc::default(),
        client: None,
        has_started: false,
        corrupt: Positions::new(),
    };
    service.repeat()?;
    let is_cut_short = service.arguments.until.is_some() && *service.stop.borrow();
    ensure!(
        !is_cut_short,
        "stopped before --until; run the same command again to continue"
    );
    Ok(())
}

/// The table's families. Without a table, those that the mapping names, with automatic types.
async fn preview_families(arguments: &Arguments, options: ClientOptions) -> Result<Families> {
    if !arguments.table.is_empty() {
        let table = Client::connect(options)
            .await?
            .admin()
            .get_table(&arguments.table)
            .await;
        return Ok(families_of(
            table.context("omit --table to see the cells without a table")?.families,
        ));
    }
    let (mapping, default) = (&arguments.mapping, arguments.mapping.family.as_deref().unwrap_or("m"));
    let renamed = mapping
        .rename
        .iter()
        .filter_map(|rule| Some(rule.rsplit_once('=')?.1.split_once(':')?.0));
    let types = |name| ColumnTypes {
        is_automatic: true,
        is_default_family: name == default,
        ..ColumnTypes::all(ValueType::Float64)
    };
    let names: BTreeSet<&str> = renamed.chain([default]).collect();
    Ok(names.into_iter().map(|name| (name.to_owned(), types(name))).collect())
}

/// Resolves once one of the `corrupt` batches can be read, or Kafka does not tell.
async fn repaired(config: ClientConfig, corrupt: Positions) -> Failure {
    loop {
        for ((topic, partition), offset) in &corrupt {
            tracing::error!(
                "the batch at offset {} of {topic}/{partition} is corrupt or has an unknown format, so that partition \
                 is paused; repair the broker's replica, or stop the group and move its offset past the batch",
                offset.to_raw().unwrap_or(0).max(0)
            );
        }
        tokio::time::sleep(CORRUPT_INTERVAL).await;
        let (config, positions) = (config.clone(), corrupt.clone());
        let found = tokio::task::spawn_blocking(move || peek::find_corrupt(&config, &positions)).await;
        if !matches!(found, Ok(Ok(found)) if found == corrupt) {
            return Failure::Changed("a corrupt batch may have been repaired".to_owned());
        }
    }
}

pub(crate) fn stop_on_signal(runtime: &Handle) -> Result<watch::Receiver<bool>> {
    let _context = runtime.enter();
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (sender, stop) = watch::channel(false);
    runtime.spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if sender.send_replace(true) {
                std::process::exit(1);
            }
            tracing::info!("stopping; a second signal ends the process without a last commit");
        }
    });
    Ok(stop)
}

struct Service {
    runtime: Handle,
    arguments: Arc<Arguments>,
    options: ClientOptions,
    config: ClientConfig,
    dead_letter_config: ClientConfig,
    metrics: Arc<Metrics>,
    stop: watch::Receiver<bool>,
    /// The IDs of the topics. The IDs outlive the runs, so that a topic that is replaced between two runs is reported
    /// too.
    topic_ids: Arc<TopicIds>,
    /// The Tidemark client. The client outlives the runs, because it knows the highest epoch.
    client: Option<Client>,
    /// Whether a run has passed its checks.
    has_started: bool,
    /// The partitions that are paused, with the offsets of their corrupt batches.
    corrupt: Positions,
}

impl Service {
    fn repeat(&mut self) -> Result<()> {
        let mut backoff = BACKOFF;
        loop {
            let started = Instant::now();
            let Err(failure) = self.run() else { return Ok(()) };
            let has_paused_more = self.update_corrupt(&failure);
            let is_change = matches!(failure, Failure::Changed(_) | Failure::FamiliesChanged);
            if started.elapsed() >= STABLE_AFTER || is_change || has_paused_more {
                backoff.reset();
            }
            let cause = match failure {
                Failure::Fatal(cause) => bail!(cause),
                Failure::Setup(cause) if !self.has_started => bail!(cause),
                other => other.into_error(),
            };
            let delay = backoff.next_delay(rand::random());
            tracing::warn!("starting again from the last commit in {delay:?}: {cause}");
            if self
                .unless_stopped(async move { tokio::time::sleep(delay).await })
                .is_none()
            {
                return Ok(());
            }
        }
    }

    /// Finds the partitions to pause in the next run. Returns whether there are more than before.
    fn update_corrupt(&mut self, failure: &Failure) -> bool {
        let (before, mut suspects) = (self.corrupt.len(), std::mem::take(&mut self.corrupt));
        if let Failure::Corrupt(positions) = failure {
            suspects = positions.clone().into_iter().chain(suspects).collect();
        }
        if !suspects.is_empty() {
            self.corrupt = peek::find_corrupt(&self.config, &suspects).unwrap_or_default();
        }
        self.metrics.corrupt_partitions.set(self.corrupt.len() as i64);
        self.corrupt.len() > before
    }

    fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut stop = self.stop.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => None,
                result = work => Some(result),
            }
        })
    }

    /// Joins the group once the destination is ready. Succeeds only if the process is to stop.
    fn run(&mut self) -> Result<(), Failure> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => match self.unless_stopped(Client::connect(self.options.clone())) {
                Some(connected) => self.client.insert(connected?).clone(),
                None => return Ok(()),
            },
        };
        let table = client.table(&self.arguments.table);
        let Some(destination) = self.unless_stopped(Destination::find(&client, &table)).transpose()? else {
            return Ok(());
        };
        self.check_peers(&destination)?;
        let reader = MessageReader::new(&self.arguments, destination.families.clone(), &self.runtime)?;
        let Some(tracker) = self
            .unless_stopped(table.track_writes(&destination.region))
            .transpose()?
        else {
            return Ok(());
        };
        let connect = |topic: &str| DeadLetters::connect(&self.dead_letter_config, topic, self.metrics.clone());
        let run = Arc::new(Run {
            arguments: self.arguments.clone(),
            config: self.config.clone(),
            runtime: self.runtime.clone(),
            table: table.clone(),
            destination: destination.clone(),
            tracker,
            dead_letters: self.arguments.dead_letter_topic.as_deref().map(connect).transpose()?,
            topic_ids: self.topic_ids.clone(),
            metrics: self.metrics.clone(),
        });
        tracing::info!("writing to table {} in region {}", table.name(), destination.region);
        let (families, current_families) = watch::channel(destination.families.clone());
        let pipeline = Pipeline::new(run.clone(), reader, current_families);
        let changed = destination.change(client, table, families);
        let (has_corrupt, repaired) = (
            !self.corrupt.is_empty(),
            repaired(self.config.clone(), self.corrupt.clone()),
        );
        let mut change = self.runtime.spawn(async move {
            tokio::select! {
                failure = changed => failure,
                failure = repaired, if has_corrupt => failure,
            }
        });
        let mut has_subscribed = false;
        let outcome = || {
            has_subscribed = true;
            if change.is_finished() {
                Some(Err(self.runtime.block_on(&mut change).unwrap_or_else(panicked)))
            } else {
                (*self.stop.borrow()).then_some(Ok(()))
            }
        };
        let result = consumer::consume(&run, self.corrupt.clone(), pipeline, outcome);
        change.abort();
        self.metrics.partitions.set(0);
        // A first write that is denied is still a mistake of the setup.
        self.has_started |=
            self.metrics.cells.get() > 0 || (has_subscribed && !matches!(result, Err(Failure::Setup(_))));
        if result.is_err() {
            self.metrics.rewinds.inc();
        }
        result
    }

    fn check_peers(&self, destination: &Destination) -> Result<(), Failure> {
        if self.arguments.commit == Commit::Peer && destination.peers.is_empty() && !self.has_started {
            return Err(Failure::Setup(format!(
                "table {0} has no peer region, so no offset would be committed; use --commit local, or run: \
                 tidemark replication enable {0} --peer REGION",
                self.arguments.table
            )));
        }
        Ok(())
    }
}
