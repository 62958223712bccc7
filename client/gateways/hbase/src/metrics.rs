//! The metrics. docs/guides/hbase.md lists them.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};

/// One label. Its values are static, so that no client can add a series.
pub(crate) type Label = [(&'static str, &'static str); 1];

/// See [`Metrics::encode`] for their meanings.
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) call_seconds: CallSeconds,
    pub(crate) exceptions: Family<Label, Counter>,
    pub(crate) request_bytes: Counter,
    pub(crate) response_bytes: Counter,
    pub(crate) connections: Family<Label, Gauge>,
    pub(crate) refused_connections: Counter,
    pub(crate) expired_cells: Counter,
    pub(crate) parked_rows: Counter,
    pub(crate) scanners: Gauge,
    pub(crate) ready: Gauge,
}

/// The durations of calls, by method.
pub(crate) struct CallSeconds(pub(crate) Family<Label, Histogram>);

impl Default for CallSeconds {
    fn default() -> CallSeconds {
        // From 100 µs to 52 s.
        let histogram = || Histogram::new(exponential_buckets(0.000_1, 2.0, 20));
        CallSeconds(Family::new_with_constructor(histogram))
    }
}

impl Metrics {
    /// The text for Prometheus.
    pub(crate) fn encode(&self) -> Result<String, std::fmt::Error> {
        fn add(registry: &mut Registry, name: &str, metric: &(impl Metric + Clone), help: &str) {
            registry.register(name, help, metric.clone());
        }
        let mut registry = Registry::with_prefix("tidemark_hbase");
        let all = &mut registry;
        add(all, "call_seconds", &self.call_seconds.0, "Duration of calls");
        add(all, "exceptions", &self.exceptions, "Calls that failed as a whole");
        add(all, "request_bytes", &self.request_bytes, "Bytes of requests");
        add(all, "response_bytes", &self.response_bytes, "Bytes of responses");
        add(all, "connections", &self.connections, "Open connections");
        let help = "Connections that were refused or evicted";
        add(all, "refused_connections", &self.refused_connections, help);
        let help = "Cells that were dropped because they had expired";
        add(all, "expired_cells", &self.expired_cells, help);
        let help = "Replicated rows that Tidemark rejected permanently";
        add(all, "parked_rows", &self.parked_rows, help);
        add(all, "scanners", &self.scanners, "Open scanners");
        add(all, "ready", &self.ready, "1 while Tidemark responds");
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_documented() {
        let guide = include_str!("../../../../docs/guides/hbase.md");
        let metrics = Metrics::default();
        metrics.call_seconds.0.get_or_create(&[("method", "Get")]).observe(1.0);
        metrics.exceptions.get_or_create(&[("class", "x")]).inc();
        metrics.connections.get_or_create(&[("listener", "rpc")]).inc();
        let text = metrics.encode().unwrap();
        for declaration in text.lines().filter_map(|it| it.strip_prefix("# TYPE tidemark_hbase_")) {
            let name = declaration.split(' ').next().unwrap();
            assert!(guide.contains(&format!("`{name}")), "{name}");
        }
    }
}
