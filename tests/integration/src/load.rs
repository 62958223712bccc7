//! Background writers that record acknowledged cells and failed writes.

use crate::cluster::{FAMILY, TIMEOUT};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use std::time::Duration;
use tidemark_client::{RowMutation, Table, Timestamp, Writer, WriterOptions};
use tidemark_harness::oracle::{Acknowledged, Coordinate};
use tidemark_harness::schema::META;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Concurrent writers. Each writes its own rows, one at a time.
#[derive(Debug)]
pub struct Load {
    stop: watch::Sender<bool>,
    progress: watch::Sender<Progress>,
    writers: Vec<JoinHandle<LoadResult>>,
}

/// The number of completed writes so far.
#[derive(Debug, Default)]
struct Progress {
    acknowledged: u64,
    failed: u64,
}

/// The result of a [`Load`].
#[derive(Debug, Default)]
pub struct LoadResult {
    /// Acknowledged cells.
    pub acknowledged: Acknowledged,
    /// Error messages of failed writes.
    pub failed: Vec<String>,
}

impl Load {
    /// Starts `writers` writers. A row key consists of `prefix`, the writer's index and a counter. Each row has two
    /// cells of about `value_bytes`, a number and a metadata cell.
    pub fn start(table: &Table, prefix: &str, writers: usize, value_bytes: usize) -> Load {
        let (stop, _) = watch::channel(false);
        let progress = watch::Sender::new(Progress::default());
        let writer = table.writer(WriterOptions::default().linger(Duration::from_millis(1)));
        let start = |n: usize| {
            let rows = format!("{}{n:02}-", prefix);
            tokio::spawn(write_rows(
                writer.clone(),
                rows,
                value_bytes,
                stop.subscribe(),
                progress.clone(),
            ))
        };
        Load {
            writers: (0..writers).map(start).collect(),
            stop,
            progress,
        }
    }

    /// Waits until `count` more writes are acknowledged.
    pub async fn wait_for_writes(&self, count: u64) -> Result<()> {
        let mut progress = self.progress.subscribe();
        let target = progress.borrow().acknowledged + count;
        tokio::time::timeout(TIMEOUT, progress.wait_for(|done| done.acknowledged >= target))
            .await
            .with_context(|| format!("waiting for {count} more writes"))??;
        Ok(())
    }

    /// The number of writes that have failed so far.
    pub fn failures(&self) -> u64 {
        self.progress.borrow().failed
    }

    /// Stops the writers and waits for their outstanding writes.
    pub async fn end(self) -> Result<LoadResult> {
        self.stop.send_replace(true);
        let mut all = LoadResult::default();
        for writer in self.writers {
            let result = writer.await?;
            all.acknowledged.merge(result.acknowledged);
            all.failed.extend(result.failed);
        }
        Ok(all)
    }
}

async fn write_rows(
    writer: Writer,
    rows: String,
    value_bytes: usize,
    stop: watch::Receiver<bool>,
    progress: watch::Sender<Progress>,
) -> LoadResult {
    let mut result = LoadResult::default();
    let mut count = 0u64;
    while !*stop.borrow() {
        count += 1;
        let (row, timestamp) = (format!("{rows}{count:08}"), Timestamp::now().as_micros());
        let value = value_of(&row, value_bytes);
        let cells = [
            (FAMILY, "a", value.clone()),
            (FAMILY, "b", value),
            (
                FAMILY,
                "temperature",
                Bytes::copy_from_slice(&(count as f64).to_be_bytes()),
            ),
            (META, "firmware", Bytes::from_static(b"1.4")),
        ];
        let mutation = RowMutation::new(&row)
            .put(FAMILY, "a", Timestamp::from_micros(timestamp), &cells[0].2)
            .put(FAMILY, "b", Timestamp::from_micros(timestamp), &cells[1].2)
            .put(FAMILY, "temperature", Timestamp::from_micros(timestamp), count as f64)
            .put(META, "firmware", Timestamp::from_micros(timestamp), "1.4");
        let outcome = match writer.write(mutation).await {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        match outcome {
            Ok(_) => {
                for (family, q, value) in cells {
                    let (row, q) = (Bytes::from(row.clone()), Bytes::from_static(q.as_bytes()));
                    result.acknowledged.record(row, family, q, timestamp, value);
                }
                progress.send_modify(|done| done.acknowledged += 1);
            }
            Err(error) => {
                result.failed.push(error.to_string());
                progress.send_modify(|done| done.failed += 1);
            }
        }
    }
    result
}

/// Derives an incompressible value from the row key.
fn value_of(row: &str, bytes: usize) -> Bytes {
    use rand::{Rng, SeedableRng};
    let seed = row.bytes().fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3)
    });
    let mut value = vec![0; bytes.max(8)];
    rand_chacha::ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut value);
    value.into()
}

/// Fails unless `actual` contains every acknowledged cell with its value.
pub fn ensure_nothing_lost(acknowledged: &Acknowledged, actual: Vec<(Coordinate, Bytes)>) -> Result<()> {
    ensure!(!acknowledged.is_empty(), "vacuous test: no write was acknowledged");
    let audit = acknowledged.audit(actual);
    ensure!(
        audit.missing == 0 && audit.different == 0,
        "acknowledged writes were lost: {audit:?}"
    );
    Ok(())
}
