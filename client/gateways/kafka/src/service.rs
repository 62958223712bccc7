//! Starts one run after another until the process is stopped.

use crate::arguments::{Arguments, Commit};
use crate::chunk::Outputs;
use crate::dead_letters::DeadLetters;
use crate::destination::Destination;
use crate::failure::Failure;
use crate::metrics::{self, Metrics};
use crate::pipeline::{Confirmation, Pipeline, panicked};
use crate::topics::TopicIds;
use crate::{consumer, properties};
use anyhow::{Context, Result, bail, ensure};
use rdkafka::ClientConfig;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{Client, ClientOptions};
use tidemark_mapping::Mapper;
use tokio::net::TcpListener;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The pause after a run has ended. It doubles while runs keep ending, because each one makes the group rebalance.
const BACKOFF: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A run that lasts this long resets the pause. It exceeds the time that a write or a dead letter takes to fail.
const STABLE_AFTER: Duration = Duration::from_secs(120);

/// Ingests until SIGTERM or SIGINT. Blocks, and must not be called within a Tokio runtime.
///
/// # Errors
///
/// Fails if the setup is wrong at the start, if the mapping does not fit the table, or if a message cannot be stored
/// and there is no dead-letter topic. Everything else is logged and retried.
pub fn serve(arguments: Arguments) -> Result<()> {
    let dead_letter_topic = arguments.dead_letter_topic.as_ref();
    ensure!(
        dead_letter_topic.is_none_or(|topic| !arguments.topics.contains(topic)),
        "dead letters would be read again; give --dead-letter-topic a topic of its own"
    );
    let (options, config) = (arguments.connection.options()?, properties::load(&arguments)?);
    let runtime = Runtime::new()?;
    let metrics = Arc::new(Metrics::default());
    metrics.record_progress();
    if let Some(address) = &arguments.metrics_listen {
        let listener = runtime.block_on(TcpListener::bind(address.as_str()));
        let listener = listener.with_context(|| format!("cannot listen on {address}; change --metrics-listen"))?;
        tracing::info!("serving http://{}/metrics", listener.local_addr()?);
        runtime.spawn(metrics::serve(listener, metrics.clone()));
    }
    let mut service = Service {
        stop: stop_on_signal(runtime.handle())?,
        runtime: runtime.handle().clone(),
        arguments,
        options,
        config,
        metrics,
        topic_ids: Arc::default(),
        client: None,
        has_started: false,
        without_link: None,
    };
    service.repeat()
}

fn stop_on_signal(runtime: &Handle) -> Result<watch::Receiver<bool>> {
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
    arguments: Arguments,
    options: ClientOptions,
    config: ClientConfig,
    metrics: Arc<Metrics>,
    stop: watch::Receiver<bool>,
    /// They outlive the runs, so that a topic that is replaced between two of them is reported too.
    topic_ids: Arc<TopicIds>,
    /// It outlives the runs, because it knows the highest epoch.
    client: Option<Client>,
    /// Whether a run has passed its checks.
    has_started: bool,
    /// The destination that last rejected a write for lack of a live link.
    without_link: Option<Destination>,
}

impl Service {
    fn repeat(&mut self) -> Result<()> {
        let mut backoff = BACKOFF;
        loop {
            let started = Instant::now();
            let Err(failure) = self.run() else { return Ok(()) };
            if started.elapsed() >= STABLE_AFTER || matches!(failure, Failure::Changed(_)) {
                backoff = BACKOFF;
            }
            let cause = match failure {
                Failure::Fatal(cause) => bail!(cause),
                Failure::Setup(cause) if !self.has_started => bail!(cause),
                Failure::Changed(cause) | Failure::Transient(cause) | Failure::Setup(cause) => cause,
                Failure::NotReplicated => "the table has no live link".to_owned(),
            };
            tracing::warn!("starting again from the committed offsets in {backoff:?}: {cause}");
            if self
                .unless_stopped(async move { tokio::time::sleep(backoff).await })
                .is_none()
            {
                return Ok(());
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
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
        let confirmation = self.confirmation(&destination)?;
        let Arguments {
            format,
            mapping,
            topics,
            ..
        } = &self.arguments;
        let mapper = Mapper::new(*format, mapping, destination.families.clone());
        let mapper = mapper.map_err(|error| Failure::Fatal(error.to_string()))?;
        let connect = |topic: &str| DeadLetters::connect(&self.config, topic, self.metrics.clone());
        let outputs = Outputs {
            region: destination.region.clone(),
            dead_letters: self.arguments.dead_letter_topic.as_deref().map(connect).transpose()?,
            metrics: self.metrics.clone(),
        };
        tracing::info!("writing to table {} in region {}", table.name(), destination.region);
        let (ids, metrics) = (self.topic_ids.clone(), self.metrics.clone());
        let pipeline = Pipeline::new(self.runtime.clone(), &table, mapper, outputs, confirmation, ids.clone());
        let any_revision = confirmation == Confirmation::Impossible;
        let mut change = self
            .runtime
            .spawn(destination.clone().change(client, table, any_revision));
        let mut has_subscribed = false;
        let outcome = || {
            has_subscribed = true;
            match change.is_finished() {
                true => Some(Err(self.runtime.block_on(&mut change).unwrap_or_else(panicked))),
                false => (*self.stop.borrow()).then_some(Ok(())),
            }
        };
        let result = consumer::consume(&self.config, topics, pipeline, ids, metrics, outcome);
        change.abort();
        self.metrics.partitions.set(0);
        // A first write that is denied is still a mistake of the setup.
        self.has_started |=
            self.metrics.cells.get() > 0 || (has_subscribed && !matches!(result, Err(Failure::Setup(_))));
        if result.is_err() {
            self.metrics.rewinds.inc();
        }
        if matches!(result, Err(Failure::NotReplicated)) {
            self.without_link = Some(destination);
        }
        result
    }

    fn confirmation(&self, destination: &Destination) -> Result<Confirmation, Failure> {
        match self.arguments.commit {
            Commit::Local => Ok(Confirmation::Local),
            Commit::Peer if !destination.has_peers && !self.has_started => Err(Failure::Setup(format!(
                "table {0} has no peer region, so no offset would be committed; use --commit local, or run: \
                 tidemark replication enable {0} --peer REGION",
                self.arguments.table
            ))),
            Commit::Peer if self.without_link.as_ref() == Some(destination) => Ok(Confirmation::Impossible),
            Commit::Peer => Ok(Confirmation::Peer),
        }
    }
}
