//! Closed-loop load: each client sends batches of points one at a time and records their latencies.

use anyhow::{Context, Result, anyhow};
use std::time::{Duration, Instant};
use tidemark_bench::fleet::{Fleet, Generator};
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
    fn fill(&mut self, part: &mut Generator, points: usize) {
        self.points.clear();
        self.values.clear();
        while self.points.len() < points {
            let Some(point) = part.point() else { break };
            self.points.push((point.device, point.timestamp));
            self.values.extend_from_slice(point.values);
        }
    }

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
    /// Values sent and acknowledged.
    pub samples: u64,
    /// From the first batch to the last response.
    pub elapsed: Duration,
    /// Batch latency in milliseconds.
    pub latency: Summary,
}

/// Sends the whole fleet, with one thread per sender. Fails on the first error.
pub fn run(fleet: &Fleet, points_per_batch: usize, senders: Vec<Box<dyn Sender>>) -> Result<Loaded> {
    let parts = fleet.parts(senders.len() as u64);
    let started = Instant::now();
    let latencies = std::thread::scope(|scope| {
        let clients: Vec<_> = senders
            .into_iter()
            .zip(parts)
            .map(|(sender, part)| scope.spawn(move || send_all(sender, part, points_per_batch)))
            .collect();
        let mut all = Latencies::default();
        for client in clients {
            all.merge(&client.join().map_err(|_| anyhow!("a client panicked"))??);
        }
        anyhow::Ok(all)
    })?;
    Ok(Loaded {
        samples: fleet.samples(),
        elapsed: started.elapsed(),
        latency: latencies.summary(),
    })
}

fn send_all(mut sender: Box<dyn Sender>, mut part: Generator, points_per_batch: usize) -> Result<Latencies> {
    let (mut batch, mut latencies) = (Batch::default(), Latencies::default());
    let mut sent = 0;
    loop {
        batch.fill(&mut part, points_per_batch);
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
        let fleet = Fleet::of(7, 11);
        let senders: Vec<Box<dyn Sender>> = vec![Box::new(Counts), Box::new(Counts), Box::new(Counts)];
        let loaded = run(&fleet, 10, senders).unwrap();
        assert_eq!((loaded.samples, SENT.load(Ordering::Relaxed)), (770, 770));
    }
}
