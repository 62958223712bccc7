//! `tidemark-kafka publish`: sends a table's change stream to a topic. docs/guides/changes.md describes its use.
//!
//! ```text
//! read a page ─▶ produce its records ─▶ wait for the brokers, page by page ─▶ store the page's token
//! ```
//! A token is used only once the brokers have acknowledged every record before it. So any stored token is safe, and two
//! publishers, or a region with an older copy of the token, only repeat records.
//!
//! A *run* is one stream with one producer. Any failure ends it, and the next starts at the last acknowledged token.

mod arguments;
mod checkpoints;
mod metrics;
mod producer;

pub use arguments::PublishArguments;

use crate::failure::Failure;
use crate::service::{BACKOFF, STABLE_AFTER, stop_on_signal};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use checkpoints::CheckpointRow;
use futures::TryStreamExt;
use metrics::Metrics;
use parking_lot::Mutex;
use producer::{Deliveries, TopicProducer};
use rdkafka::ClientConfig;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_client::{Changes, ChangesRequest, Checkpoint, Client, ClientError, ClientOptions, Reason};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};

/// The pages that wait for the brokers. Each has about 256 KiB of changes.
const PAGES_IN_FLIGHT_MAX: usize = 64;
/// How long a process that stops tries to store its last token.
const LAST_STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Publishes until SIGTERM or SIGINT. It blocks, and panics in a Tokio task.
///
/// # Errors
///
/// Fails if the setup is wrong at the start, at a gap without `--heal-gaps`, and at a record that is too large for the
/// topic. Everything else is logged and retried.
pub fn publish(arguments: PublishArguments) -> Result<()> {
    ensure!(
        arguments.checkpoint_table != arguments.table,
        "the tokens would be published as changes; give --checkpoint-table a table of its own"
    );
    let file = arguments.kafka_config.as_deref();
    let publisher = Publisher {
        config: crate::properties::load_for_publishing(&arguments.brokers, file, &arguments.properties)?,
        options: arguments.connection.builder()?.build()?,
        arguments,
        metrics: Arc::new(Metrics::new()),
        client: Mutex::new(None),
        acknowledged: watch::Sender::new(None),
    };
    let runtime = Runtime::new()?;
    if let Some(address) = &publisher.arguments.metrics_listen {
        let metrics = publisher.metrics.clone();
        crate::metrics::listen(&runtime, address, Arc::new(move || metrics.encode()))?;
    }
    let mut stop = stop_on_signal(runtime.handle())?;
    let result = runtime.block_on(async {
        let result = tokio::select! {
            _ = stop.wait_for(|stop| *stop) => Ok(()),
            Err(error) = publisher.repeat() => Err(error),
            Err(error) = publisher.store_tokens() => return Err(error),
        };
        publisher.store_last_token().await;
        result
    });
    // A request for the topic's metadata may still be waiting for a broker.
    runtime.shutdown_background();
    result
}

struct Publisher {
    arguments: PublishArguments,
    config: ClientConfig,
    options: ClientOptions,
    metrics: Arc<Metrics>,
    /// Each run connects anew, because a client refuses a region that has been rebuilt since it connected.
    client: Mutex<Option<Client>>,
    /// The latest token whose records the brokers have, of those that this process has received.
    acknowledged: watch::Sender<Option<Bytes>>,
}

/// A page whose records have been given to the producer.
type SentPage = (Deliveries, Option<Checkpoint>);

impl Publisher {
    async fn repeat(&self) -> Result<Infallible> {
        let mut backoff = BACKOFF;
        loop {
            let started = Instant::now();
            let Err(failure) = self.run().await;
            let cause = match failure {
                Failure::Fatal(cause) => bail!(cause),
                Failure::Setup(cause) if self.acknowledged.borrow().is_none() => bail!(cause),
                other => other.into_error(),
            };
            if started.elapsed() >= STABLE_AFTER {
                backoff.reset();
            }
            self.metrics.rewinds.inc();
            let delay = backoff.next_delay(rand::random());
            tracing::warn!("starting again from the last checkpoint in {delay:?}: {cause}");
            tokio::time::sleep(delay).await;
        }
    }

    async fn run(&self) -> Result<Infallible, Failure> {
        let arguments = &self.arguments;
        let client = Client::connect(self.options.clone()).await?;
        *self.client.lock() = Some(client.clone());
        let row = CheckpointRow::new(&client, arguments);
        let mut token = self.acknowledged.borrow().clone();
        if token.is_none() {
            token = row.load(&client, &arguments.table).await?;
        }
        let producer = TopicProducer::connect(&self.config, &arguments.topic).await?;
        let start = if token.is_some() {
            "a checkpoint"
        } else {
            "its first start"
        };
        tracing::info!(
            "publishing table {} to {} from {start}",
            arguments.table,
            arguments.topic
        );
        let request = token.map_or_else(|| arguments.first_request(), ChangesRequest::resume);
        let pages = client
            .table(&arguments.table)
            .changes(request.heal_gaps(arguments.heal_gaps));
        let (sender, receiver) = mpsc::channel(PAGES_IN_FLIGHT_MAX);
        // If the stream fails, the pages before the failure are still awaited, so that their tokens count.
        let (mut sending, mut waiting) = (
            std::pin::pin!(self.send(pages, &producer, sender)),
            std::pin::pin!(self.wait_for_brokers(receiver, &producer)),
        );
        let Err(failure) = tokio::select! {
            sent = &mut sending => sent,
            Err(failure) = &mut waiting => return Err(failure),
        };
        waiting.await?;
        Err(failure)
    }

    async fn send(
        &self,
        mut pages: Changes,
        producer: &TopicProducer,
        sent: mpsc::Sender<SentPage>,
    ) -> Result<Infallible, Failure> {
        while let Some(page) = pages.try_next().await.map_err(stream_failure)? {
            for gap in &page.gaps {
                self.metrics.gaps.inc();
                if gap.permanent {
                    tracing::error!("no snapshot replaces a gap: {}", gap.cause);
                } else {
                    tracing::warn!("a snapshot follows for a gap: {}", gap.cause);
                }
            }
            let deliveries = producer.send(&page.changes).await?;
            if sent.send((deliveries, page.checkpoint)).await.is_err() {
                break;
            }
        }
        Err(Failure::Transient("the change stream has ended".to_owned()))
    }

    async fn wait_for_brokers(
        &self,
        mut sent: mpsc::Receiver<SentPage>,
        producer: &TopicProducer,
    ) -> Result<(), Failure> {
        while let Some((deliveries, checkpoint)) = sent.recv().await {
            let records = deliveries.len() as u64;
            producer.wait(deliveries).await?;
            self.metrics.records.inc_by(records);
            if let Some(checkpoint) = checkpoint {
                self.metrics.record_acknowledged(&checkpoint);
                self.acknowledged.send_replace(Some(checkpoint.token));
            }
        }
        Ok(())
    }

    /// Runs beside the stream, so that records keep flowing while the checkpoint table takes no writes.
    async fn store_tokens(&self) -> Result<()> {
        let mut tokens = self.acknowledged.subscribe();
        let mut has_stored = false;
        loop {
            tokens.changed().await?;
            match self.store_token().await {
                Ok(()) => has_stored = true,
                Err(Failure::Setup(cause)) if !has_stored => bail!(cause),
                Err(failure) => tracing::warn!("{}", failure.into_error()),
            }
        }
    }

    async fn store_last_token(&self) {
        if !matches!(
            tokio::time::timeout(LAST_STORE_TIMEOUT, self.store_token()).await,
            Ok(Ok(()))
        ) {
            tracing::warn!("the last token was not stored, so the next start repeats more records");
        }
    }

    async fn store_token(&self) -> Result<(), Failure> {
        let token = self.acknowledged.borrow().clone();
        let client = self.client.lock().clone();
        if let Some((client, token)) = client.zip(token) {
            CheckpointRow::new(&client, &self.arguments).store(token).await?;
            self.metrics.record_stored();
        }
        Ok(())
    }
}

fn stream_failure(error: ClientError) -> Failure {
    if error.reason() == Reason::ChangesGap {
        let advice = "restart with --heal-gaps to send the cells that were written during the gap";
        return Failure::Fatal(format!("{}: {}; {advice}", error.reason(), error.message()));
    }
    error.into()
}
