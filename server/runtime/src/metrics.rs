//! The metrics registry: a thin layer over `prometheus-client` that caps label sets and encodes Prometheus text.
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
//!
//! **Series end with their objects.** A gauge that describes current state is computed by a [`Collector`] at scrape
//! time and published with [`GaugeFamily::replace`]. A counter of a table or link is obtained with
//! [`MetricFamily::hold`]. An unknown value has no series, because 0 would read as healthy.

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, text};
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::{TypedMetric, counter, gauge, histogram};
use prometheus_client::registry::Registry;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The media type of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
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

/// Totals that another component counts, such as the kernel or RocksDB. They may be fractional.
pub type TotalFamily = MetricFamily<counter::Counter<f64, AtomicU64>>;

/// Updates metrics just before they are encoded, so that they cost nothing between scrapes.
pub trait Collector: Send + Sync + 'static {
    /// Called on a blocking thread, by one scrape at a time. Should return within milliseconds.
    fn collect(&self);
}

/// The registry. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    shared: Arc<Mutex<Registered>>,
    /// Locked for the whole of a scrape.
    collectors: Arc<Mutex<Vec<Weak<dyn Collector>>>>,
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

    /// Declares a counter whose total is copied from its source, like [`Metrics::counter`].
    pub fn total(&self, name: &'static str, help: &str, labels: LabelNames) -> TotalFamily {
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

    /// Runs `collector` at every scrape until it is dropped. The registry does not keep it alive.
    pub fn add_collector<C: Collector>(&self, collector: &Arc<C>) {
        let weak: Weak<C> = Arc::downgrade(collector);
        self.collectors.lock().push(weak);
    }

    /// Runs the collectors, and encodes all families that have samples in the Prometheus text format.
    pub fn encode(&self) -> String {
        let collectors = self.collectors.lock();
        for collector in collectors.iter().filter_map(Weak::upgrade) {
            collector.collect();
        }
        let registered = self.shared.lock();
        let mut encoded = String::new();
        text::encode_registry(&mut encoded, &registered.registry).expect("writing into a String cannot fail");
        // The library writes OpenMetrics, which `promtool` cannot read: it omits `_total` from a counter's comments.
        let is_counter = |name: &&str| registered.by_name.get(*name).is_some_and(|one| one.0.kind == "counter");
        let mut out = String::with_capacity(encoded.len());
        for line in encoded.split_inclusive('\n') {
            let name = line.strip_prefix("# ").and_then(|comment| comment.split(' ').nth(1));
            match name.filter(is_counter) {
                Some(name) => out.push_str(&line.replacen(name, &format!("{name}_total"), 1)),
                None => out.push_str(line),
            }
        }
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
                    sets: Arc::default(),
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
    // The process's metrics have the names that all Prometheus clients use.
    name.strip_prefix("tidemark_")
        .or_else(|| name.strip_prefix("process_"))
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
    /// The label sets in `family`, each with its number of [`Held`] handles. Locked while a set is added or removed.
    sets: Arc<Mutex<BTreeMap<Labels, usize>>>,
}

impl<M: Clone> MetricFamily<M> {
    /// Returns the metric with these label values, in declaration order, creating it if needed. Beyond
    /// [`LABEL_SETS_MAX`] sets it returns the metric whose values are all `other`.
    ///
    /// A lookup costs a lock and a hash. On a hot path, look up once and keep the handle.
    pub fn with(&self, values: &[&str]) -> Metric<M> {
        let labels = self.label_set(values);
        if let Some(metric) = self.family.get(&labels) {
            return Metric(metric.clone());
        }
        self.add(labels, 0).0
    }

    /// Like [`MetricFamily::with`], but the series is removed when the last handle from this method is dropped.
    pub fn hold(&self, values: &[&str]) -> Held<M> {
        let (metric, labels) = self.add(self.label_set(values), 1);
        Held {
            metric,
            labels,
            family: self.clone(),
        }
    }

    fn add(&self, mut labels: Labels, holders: usize) -> (Metric<M>, Labels) {
        let mut sets = self.sets.lock();
        if sets.len() >= LABEL_SETS_MAX && !sets.contains_key(&labels) {
            labels = self.label_set(&vec![LABEL_OVERFLOW; labels.len()]);
        }
        *sets.entry(labels.clone()).or_default() += holders;
        (Metric(self.family.get_or_create_owned(&labels)), labels)
    }

    /// Returns the only metric of a family without labels.
    pub fn unlabelled(&self) -> Metric<M> {
        self.with(&[])
    }

    /// Removes the label set of an object that no longer exists, such as a dropped table. Existing handles stay
    /// usable but are no longer exported.
    pub fn remove(&self, values: &[&str]) {
        let (labels, mut sets) = (self.label_set(values), self.sets.lock());
        sets.remove(&labels);
        self.family.remove(&labels);
    }

    fn label_set<S: AsRef<str>>(&self, values: &[S]) -> Labels {
        let names = self.labels;
        assert_eq!(values.len(), names.len(), "one value per label of {names:?}");
        let values = values.iter().map(|value| value.as_ref().to_owned());
        names.iter().copied().zip(values).collect()
    }
}

impl GaugeFamily {
    /// Sets these series and removes all others. [`LABEL_SETS_MAX`] does not apply: the series describe objects that
    /// exist now, and one gauge for several of them would hide all but one.
    pub fn replace<S: AsRef<str>, const N: usize>(&self, series: impl IntoIterator<Item = ([S; N], f64)>) {
        let mut sets = self.sets.lock();
        let mut stale = std::mem::take(&mut *sets);
        for (values, value) in series {
            let labels = self.label_set(&values[..]);
            self.family.get_or_create_owned(&labels).set(value);
            stale.remove(&labels);
            sets.insert(labels, 0);
        }
        for labels in stale.keys() {
            self.family.remove(labels);
        }
    }

    /// Sets the only series of a family without labels, or removes it while its value is unknown.
    pub fn set_known(&self, value: Option<f64>) {
        self.replace::<&str, 0>(value.map(|value| ([], value)));
    }
}

impl TotalFamily {
    /// Sets the series with these label values to its source's total.
    pub fn set(&self, values: &[&str], total: f64) {
        self.with(values).0.inner().store(total.to_bits(), Ordering::Relaxed);
    }
}

/// A counter that is exported only while it has a holder. See [`MetricFamily::hold`].
pub type HeldCounter = Held<counter::Counter>;

/// A handle that keeps its series exported. See [`MetricFamily::hold`].
pub struct Held<M: Clone> {
    metric: Metric<M>,
    labels: Labels,
    family: MetricFamily<M>,
}

impl<M: Clone> Deref for Held<M> {
    type Target = Metric<M>;

    fn deref(&self) -> &Metric<M> {
        &self.metric
    }
}

impl<M: Clone> Drop for Held<M> {
    fn drop(&mut self) {
        let mut sets = self.family.sets.lock();
        match sets.get_mut(&self.labels) {
            Some(holders) if *holders > 1 => *holders -= 1,
            _ => {
                sets.remove(&self.labels);
                self.family.family.remove(&self.labels);
            }
        }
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
#[path = "metrics_tests.rs"]
mod tests;
