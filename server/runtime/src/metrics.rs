//! The metrics registry: a thin layer over `prometheus-client` that caps label sets and encodes OpenMetrics text.
//!
//! ```text
//! let writes = metrics.counter("tidemark_write_rows", "Rows written, by table.", &["table"]);
//! let rows = writes.with(&["telemetry"]);      // look up once, keep the handle
//! rows.add(100);                               // shown as tidemark_write_rows_total{table="telemetry"} 100
//! ```
//!
//! Names are `tidemark_<noun>_<unit>`, such as `tidemark_feed_lag_seconds`. Prefer base units (seconds, bytes). The
//! encoder appends `_total` to counters.
//!
//! **Label sets are capped.** Each set of label values is a time series that the scraper keeps for weeks, and table
//! names come from users. A family holds at most [`LABEL_SETS_MAX`] sets. Further ones are counted under the value
//! `other`, so sums stay correct. Rows, keys and request ids are never labels.

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, text};
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::{TypedMetric, counter, gauge, histogram};
use prometheus_client::registry::Registry;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// Maximum label sets per family. 1,000 sets of a histogram with 20 buckets are about 20,000 series, a reasonable
/// upper bound for one scrape of one server.
pub const LABEL_SETS_MAX: usize = 1_000;
/// The label value under which sets beyond [`LABEL_SETS_MAX`] are counted.
pub const LABEL_OVERFLOW: &str = "other";
/// Histogram bucket bounds for durations, in seconds: 50 µs to about 100 s, doubling.
pub const BUCKETS_SECONDS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_2, 0.000_4, 0.000_8, 0.001_6, 0.003_2, 0.006_4, 0.012_8, 0.025_6, 0.051_2, 0.102_4,
    0.204_8, 0.409_6, 0.819_2, 1.638_4, 3.276_8, 6.553_6, 13.107_2, 26.214_4, 52.428_8, 104.857_6,
];

type LabelNames = &'static [&'static str];
type Labels = Vec<(&'static str, String)>;
type Buckets = &'static [f64];

/// A monotonically increasing count.
pub type Counter = Metric<counter::Counter>;
/// A value that can increase and decrease.
pub type Gauge = Metric<gauge::Gauge<f64, AtomicU64>>;
/// A distribution over fixed buckets.
pub type Histogram = Metric<histogram::Histogram>;
/// Counters by label.
pub type CounterFamily = MetricFamily<counter::Counter>;
/// Gauges by label.
pub type GaugeFamily = MetricFamily<gauge::Gauge<f64, AtomicU64>>;
/// Histograms by label.
pub type HistogramFamily = MetricFamily<histogram::Histogram>;

/// The registry. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    shared: Arc<Mutex<Registered>>,
}

#[derive(Debug, Default)]
struct Registered {
    registry: Registry,
    /// Each value is a `MetricFamily` of the descriptor's kind.
    by_name: BTreeMap<&'static str, (MetricDescriptor, Box<dyn Any + Send>)>,
}

/// How a metric was declared. The source of docs/reference/metrics.md.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricDescriptor {
    /// The name, without the `_total` suffix of counters.
    pub name: &'static str,
    /// `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// Label names.
    pub labels: LabelNames,
    /// The help text, without the final full stop.
    pub help: String,
}

impl Metrics {
    /// Creates an empty registry. Each node has one.
    pub fn new() -> Metrics {
        Metrics::default()
    }

    /// Declares a counter, or returns the family already declared under this name. `help` is a sentence.
    ///
    /// Panics if the name breaks the naming scheme or was declared with another kind or other labels. Both are
    /// programming errors that show at every start.
    pub fn counter(&self, name: &'static str, help: &str, labels: LabelNames) -> CounterFamily {
        self.declare(name, help, labels, Constructor(|_| Default::default(), &[]))
    }

    /// Declares a gauge, like [`Metrics::counter`].
    pub fn gauge(&self, name: &'static str, help: &str, labels: LabelNames) -> GaugeFamily {
        self.declare(name, help, labels, Constructor(|_| Default::default(), &[]))
    }

    /// Declares a histogram with the given bucket upper bounds, like [`Metrics::counter`].
    pub fn histogram(&self, name: &'static str, help: &str, labels: LabelNames, buckets: Buckets) -> HistogramFamily {
        let new = |buckets: Buckets| histogram::Histogram::new(buckets.iter().copied());
        self.declare(name, help, labels, Constructor(new, buckets))
    }

    /// Encodes all families that have samples as OpenMetrics text.
    pub fn encode(&self) -> String {
        let mut out = String::new();
        text::encode(&mut out, &self.shared.lock().registry).expect("writing into a String cannot fail");
        out
    }

    /// All declared families, sorted by name, including those without samples.
    pub fn descriptors(&self) -> Vec<MetricDescriptor> {
        self.shared
            .lock()
            .by_name
            .values()
            .map(|entry| entry.0.clone())
            .collect()
    }

    fn declare<M>(&self, name: &'static str, help: &str, labels: LabelNames, new: Constructor<M>) -> MetricFamily<M>
    where
        M: EncodeMetric + TypedMetric + Clone + Debug + Send + Sync + 'static,
    {
        assert!(
            is_name(name),
            "{name} is not a metric name: use tidemark_<noun>_<unit>, lower case"
        );
        let Registered { registry, by_name } = &mut *self.shared.lock();
        let (descriptor, family) = by_name.entry(name).or_insert_with(|| {
            // The encoder appends the full stop.
            let help = help.trim_end_matches('.').to_owned();
            let family = Family::new_with_constructor(new);
            registry.register(name, &help, family.clone());
            let descriptor = MetricDescriptor {
                name,
                kind: M::TYPE.as_str(),
                labels,
                help,
            };
            (
                descriptor,
                Box::new(MetricFamily {
                    labels,
                    family,
                    len: Arc::default(),
                }),
            )
        });
        assert_eq!(descriptor.labels, labels, "{name} was declared with other labels");
        let family = family.downcast_ref::<MetricFamily<M>>().cloned();
        family.unwrap_or_else(|| panic!("{name} was declared as another kind of metric"))
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
    name.strip_prefix("tidemark_")
        .is_some_and(|rest| !rest.is_empty() && rest.bytes().all(is_allowed))
}

/// Creates a family's metrics. Only histograms use the buckets.
#[derive(Clone)]
struct Constructor<M>(fn(Buckets) -> M, Buckets);

impl<M> MetricConstructor<M> for Constructor<M> {
    fn new_metric(&self) -> M {
        (self.0)(self.1)
    }
}

/// All metrics of one name, distinguished by their labels. Clones share them.
#[derive(Clone, Debug)]
pub struct MetricFamily<M> {
    labels: LabelNames,
    family: Family<Labels, M, Constructor<M>>,
    /// The number of label sets in `family`. Locked while a set is added or removed.
    len: Arc<Mutex<usize>>,
}

impl<M: Clone> MetricFamily<M> {
    /// Returns the metric with these label values, in declaration order, creating it if needed. Beyond
    /// [`LABEL_SETS_MAX`] sets it returns the metric whose values are all `other`.
    ///
    /// A lookup costs a lock and a hash. On a hot path, look up once and keep the handle.
    pub fn with(&self, values: &[&str]) -> Metric<M> {
        assert_eq!(
            values.len(),
            self.labels.len(),
            "one value per label of {:?}",
            self.labels
        );
        let mut labels = self.label_set(values);
        if let Some(metric) = self.family.get(&labels) {
            return Metric(metric.clone());
        }
        let mut len = self.len.lock();
        if *len >= LABEL_SETS_MAX && self.family.get(&labels).is_none() {
            labels = self.label_set(&vec![LABEL_OVERFLOW; values.len()]);
        }
        *len += usize::from(self.family.get(&labels).is_none());
        Metric(self.family.get_or_create_owned(&labels))
    }

    /// Returns the only metric of a family without labels.
    pub fn unlabelled(&self) -> Metric<M> {
        self.with(&[])
    }

    /// Removes the label set of an object that no longer exists, such as a dropped table. Existing handles stay
    /// usable but are no longer exported.
    pub fn remove(&self, values: &[&str]) {
        let mut len = self.len.lock();
        *len -= usize::from(self.family.remove(&self.label_set(values)));
    }

    fn label_set(&self, values: &[&str]) -> Labels {
        let values = values.iter().map(|value| (*value).to_owned());
        self.labels.iter().copied().zip(values).collect()
    }
}

/// A handle to one time series. Clones update the same series.
#[derive(Clone, Debug, Default)]
pub struct Metric<M>(M);

impl Counter {
    /// Adds one.
    pub fn inc(&self) {
        self.0.inc();
    }

    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.inc_by(n);
    }

    /// The current count.
    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

impl Gauge {
    /// Sets the value. Integers are exact up to 2^53.
    pub fn set(&self, value: f64) {
        self.0.set(value);
    }

    /// The current value.
    pub fn get(&self) -> f64 {
        self.0.get()
    }
}

impl Histogram {
    /// Records a duration, in seconds.
    pub fn observe_duration(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The library writes empty braces, which the OpenMetrics grammar allows.
    #[test]
    fn the_text_is_what_a_scraper_expects() {
        let metrics = Metrics::new();
        metrics
            .counter("tidemark_write_rows", "Rows written, by table.", &["table"])
            .with(&["telemetry"])
            .add(100);
        metrics
            .gauge("tidemark_feed_lag_seconds", "Age of the oldest unshipped write.", &[])
            .unlabelled()
            .set(1.5);
        let durations = metrics
            .histogram("tidemark_batch_seconds", "Durations of batches.", &[], &[10.0, 100.0])
            .unlabelled();
        durations.observe_duration(Duration::from_secs(50));
        let expected = "\
# HELP tidemark_write_rows Rows written, by table.
# TYPE tidemark_write_rows counter
tidemark_write_rows_total{table=\"telemetry\"} 100
# HELP tidemark_feed_lag_seconds Age of the oldest unshipped write.
# TYPE tidemark_feed_lag_seconds gauge
tidemark_feed_lag_seconds{} 1.5
# HELP tidemark_batch_seconds Durations of batches.
# TYPE tidemark_batch_seconds histogram
tidemark_batch_seconds_sum{} 50.0
tidemark_batch_seconds_count{} 1
tidemark_batch_seconds_bucket{le=\"10.0\"} 0
tidemark_batch_seconds_bucket{le=\"100.0\"} 1
tidemark_batch_seconds_bucket{le=\"+Inf\"} 1
# EOF
";
        assert_eq!(metrics.encode(), expected);
    }

    #[test]
    fn declaring_again_gives_the_same_family() {
        let metrics = Metrics::new();
        let declare = || {
            metrics
                .clone()
                .counter("tidemark_restarts", "Restarts.", &[])
                .unlabelled()
        };
        declare().inc();
        declare().inc();
        assert_eq!(declare().get(), 2);
        assert_eq!(metrics.encode().matches("tidemark_restarts_total{} 2").count(), 1);
    }

    #[test]
    fn label_sets_beyond_the_bound_are_counted_together() {
        let family = Metrics::new().counter("tidemark_write_rows", "Rows.", &["table"]);
        for n in 0..LABEL_SETS_MAX + 5 {
            family.with(&[&format!("table{n}")]).inc();
        }
        assert_eq!(family.with(&[LABEL_OVERFLOW]).get(), 5);
        assert_eq!(family.with(&["table0"]).get(), 1);
        assert_eq!(*family.len.lock(), LABEL_SETS_MAX + 1);
    }

    #[test]
    fn a_removed_label_set_is_not_shown_and_starts_again_from_zero() {
        let metrics = Metrics::new();
        let family = metrics.gauge("tidemark_tablet_bytes", "Size.", &["table"]);
        family.with(&["gone"]).set(7.0);
        family.remove(&["gone"]);
        family.remove(&["never there"]);
        assert!(!metrics.encode().contains("gone"));
        assert_eq!(family.with(&["gone"]).get(), 0.0);
    }

    #[test]
    fn a_family_without_samples_has_a_descriptor() {
        let metrics = Metrics::new();
        metrics.counter("tidemark_rows", "Rows.", &["table"]);
        let expected = MetricDescriptor {
            name: "tidemark_rows",
            kind: "counter",
            labels: &["table"],
            help: "Rows".into(),
        };
        assert_eq!(metrics.descriptors(), [expected]);
    }

    #[test]
    fn names_follow_the_scheme() {
        assert!(is_name("tidemark_feed_lag_seconds"));
        for bad in ["feed_lag_seconds", "tidemark_", "tidemark_Feed", "tidemark_feed-lag"] {
            assert!(!is_name(bad), "{bad}");
        }
    }

    #[test]
    fn a_name_has_one_kind_and_one_set_of_labels() {
        let metrics = Metrics::new();
        metrics.counter("tidemark_rows", "Rows.", &["table"]);
        let panics = |declare: &dyn Fn()| std::panic::catch_unwind(std::panic::AssertUnwindSafe(declare)).is_err();
        assert!(panics(&|| drop(metrics.gauge("tidemark_rows", "Rows.", &["table"]))));
        assert!(panics(&|| drop(metrics.counter("tidemark_rows", "Rows.", &[]))));
        assert!(!panics(&|| drop(metrics.counter("tidemark_rows", "Rows.", &["table"]))));
    }
}
