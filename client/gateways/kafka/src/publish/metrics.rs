//! The publisher's metrics. docs/guides/changes.md lists them.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tidemark_client::{Checkpoint, Timestamp};

/// See [`Metrics::encode`] for their meanings.
pub(super) struct Metrics {
    pub(super) records: Counter,
    pub(super) gaps: Counter,
    pub(super) rewinds: Counter,
    snapshots_pending: Gauge,
    /// Both begin at the start of the process, so that their ages grow if it never gets anywhere.
    read_through: Mutex<Timestamp>,
    stored_at: Mutex<Timestamp>,
}

impl Metrics {
    pub(super) fn new() -> Metrics {
        Metrics {
            records: Counter::default(),
            gaps: Counter::default(),
            rewinds: Counter::default(),
            snapshots_pending: Gauge::default(),
            read_through: Mutex::new(Timestamp::now()),
            stored_at: Mutex::new(Timestamp::now()),
        }
    }

    pub(super) fn record_acknowledged(&self, checkpoint: &Checkpoint) {
        self.snapshots_pending.set(checkpoint.snapshots_pending.into());
        // It is 0 until every tablet has responded.
        if checkpoint.read_through.as_micros() > 0 {
            *self.read_through.lock() = checkpoint.read_through;
        }
    }

    pub(super) fn record_stored(&self) {
        *self.stored_at.lock() = Timestamp::now();
    }

    pub(super) fn encode(&self) -> Result<String, std::fmt::Error> {
        let mut registry = Registry::with_prefix("tidemark_kafka_publish");
        for (name, help, counter) in [
            ("records", "Records acknowledged, including repeats", &self.records),
            ("gaps", "Gaps that were passed", &self.gaps),
            ("rewinds", "Returns to the last checkpoint", &self.rewinds),
        ] {
            registry.register(name, help, counter.clone());
        }
        let lag = age(*self.read_through.lock());
        registry.register("lag_seconds", "How far the topic is behind the region", lag);
        let stored = age(*self.stored_at.lock());
        registry.register("checkpoint_age_seconds", "Time since a token was stored", stored);
        let pending = self.snapshots_pending.clone();
        registry.register("snapshots_pending", "Row ranges with an unfinished snapshot", pending);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

fn age(time: Timestamp) -> Gauge {
    let gauge = Gauge::default();
    gauge.set((Timestamp::now().as_millis() - time.as_millis()).max(0) / 1_000);
    gauge
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_documented() {
        let guide = include_str!("../../../../../docs/guides/changes.md");
        let text = Metrics::new().encode().unwrap();
        for sample in text.lines().filter(|line| !line.starts_with('#')) {
            let name = sample.split(' ').next().unwrap();
            assert!(guide.contains(&format!("`{name}`")), "{name}");
        }
    }
}
