//! Closed-loop load: each client sends batches of points one at a time and records their latencies.
//!
//! The clients take their batches from one source, like the consumers of a broker, so every batch mixes devices.

use crate::dataset::Source;
use anyhow::{Context, Result, anyhow};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tidemark_bench::latency::{Latencies, Summary};

/// A batch of points in generation order.
#[derive(Debug, Default)]
pub struct Batch {
    /// Device and timestamp (microseconds) of each point.
    pub points: Vec<(u64, i64)>,
    /// The values of all points, concatenated, with one per metric.
    pub values: Vec<f64>,
}

impl Batch {
    /// Device, timestamp and values of each point.
    pub fn iter(&self) -> impl Iterator<Item = (u64, i64, &[f64])> {
        let metrics = self.values.len() / self.points.len().max(1);
        let values = self.values.chunks(metrics.max(1));
        self.points
            .iter()
            .zip(values)
            .map(|((device, timestamp), values)| (*device, *timestamp, values))
    }
}

/// One client's connection to a store.
pub trait Sender: Send {
    /// Sends a batch and returns when the store has acknowledged all of it.
    fn send(&mut self, batch: &Batch) -> Result<()>;
}

/// The measurements of a load.
#[derive(Clone, Copy, Debug)]
pub struct Loaded {
    /// From the first batch to the last response.
    pub elapsed: Duration,
    /// Batch latency in milliseconds.
    pub latency: Summary,
}

/// Sends the source's next `points`, with one thread per sender. Fails on the first error.
pub fn run(source: &mut Source, points: u64, points_per_batch: usize, senders: Vec<Box<dyn Sender>>) -> Result<Loaded> {
    let source = &Mutex::new((source, points as usize));
    let started = Instant::now();
    let latencies = std::thread::scope(|scope| {
        let clients: Vec<_> = senders
            .into_iter()
            .map(|sender| scope.spawn(move || send_all(sender, source, points_per_batch)))
            .collect();
        let mut all = Latencies::default();
        for client in clients {
            all.merge(&client.join().map_err(|_| anyhow!("a client panicked"))??);
        }
        anyhow::Ok(all)
    })?;
    Ok(Loaded {
        elapsed: started.elapsed(),
        latency: latencies.summary(),
    })
}

fn send_all(
    mut sender: Box<dyn Sender>,
    source: &Mutex<(&mut Source, usize)>,
    points_per_batch: usize,
) -> Result<Latencies> {
    let (mut batch, mut latencies) = (Batch::default(), Latencies::default());
    let mut sent = 0;
    loop {
        let mut guard = source.lock().map_err(|_| anyhow!("the generator panicked"))?;
        let (source, left) = &mut *guard;
        source.fill(&mut batch, points_per_batch.min(*left));
        *left -= batch.points.len();
        drop(guard);
        if batch.points.is_empty() {
            return Ok(latencies);
        }
        let started = Instant::now();
        sender.send(&batch).with_context(|| format!("after {sent} points"))?;
        latencies.record(started.elapsed());
        sent += batch.points.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    static SENT: AtomicU64 = AtomicU64::new(0);

    struct Counts;

    impl Sender for Counts {
        fn send(&mut self, batch: &Batch) -> Result<()> {
            let values: usize = batch.iter().map(|(_, _, values)| values.len()).sum();
            SENT.fetch_add(values as u64, Ordering::Relaxed);
            Ok(())
        }
    }

    #[test]
    fn every_sample_is_sent_once() {
        let dataset = crate::dataset::Dataset::new(crate::dataset::Shape::Narrow, Some(7), Some(11));
        let senders: Vec<Box<dyn Sender>> = vec![Box::new(Counts), Box::new(Counts), Box::new(Counts)];
        let mut source = dataset.source();
        run(&mut source, 45, 10, senders).unwrap();
        assert_eq!(SENT.load(Ordering::Relaxed), 450);
        run(&mut source, u64::MAX, 10, vec![Box::new(Counts)]).unwrap();
        assert_eq!(SENT.load(Ordering::Relaxed), 770);
    }
}
