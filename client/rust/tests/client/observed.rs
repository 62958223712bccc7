//! The spans and metrics that the README lists.

use crate::fake::FakeRegion;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidemark_client::{RowMutation, Timestamp, WriterOptions};
use tracing::span::{Attributes, Id};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

thread_local! {
    /// The errors that this thread has logged.
    static ERRORS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

/// The values of metrics and the numbers of spans, by name.
#[derive(Clone, Default)]
struct Seen(Arc<Mutex<BTreeMap<String, Arc<AtomicU64>>>>);

impl Seen {
    fn of(&self, name: &str) -> Arc<AtomicU64> {
        self.0.lock().entry(name.to_owned()).or_default().clone()
    }
}

impl metrics::Recorder for Seen {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.of(key.name()))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.of(key.name()))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.of(key.name()).fetch_add(1, Ordering::Relaxed);
        Histogram::noop()
    }
}

impl<S: tracing::Subscriber> Layer<S> for Seen {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == tracing::Level::ERROR {
            ERRORS.set(ERRORS.get() + 1);
        }
    }

    fn on_new_span(&self, span: &Attributes<'_>, _: &Id, _: Context<'_, S>) {
        self.of(span.metadata().name()).fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn requests_and_writers_have_their_documented_spans_and_metrics() {
    let seen = Seen::default();
    let _recorder = metrics::set_default_local_recorder(&seen);
    // Global, because other threads would mark the call sites as unwanted.
    let ours = tracing_subscriber::filter::filter_fn(|site| site.is_event() || site.name().starts_with("tidemark."));
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(ours).with(seen.clone())).unwrap();
    let region = FakeRegion::start("east", 1, &[]);
    region.state.lock().poison.push(b"bad".to_vec());
    let table = crate::writes::client(&region).await.table("t");
    let put = |row| RowMutation::new(row).put("m", "q", Timestamp::from_micros(7), "v");
    table.mutate_row(put("bad")).await.unwrap_err();
    let writer = table.writer(WriterOptions::default());
    for row in ["a", "b", "bad"] {
        writer.write(put(row)).await.unwrap();
    }
    writer.close().await.unwrap_err();

    let value = |name| seen.of(name).load(Ordering::Relaxed);
    assert_eq!(
        [
            "tidemark_writer_rows_written_total",
            "tidemark_writer_rows_failed_total"
        ]
        .map(value),
        [2, 1]
    );
    for name in [
        "tidemark.call",
        "tidemark.attempt",
        "tidemark_client_attempt_seconds",
        "tidemark_client_attempt_errors_total",
    ] {
        assert!(value(name) > 0, "{name}");
    }
    for name in seen.0.lock().keys() {
        assert!(include_str!("../../README.md").contains(name), "{name}");
    }

    let writer = table.writer(WriterOptions::default());
    writer.write(put("queued")).await.unwrap();
    drop(writer.clone());
    assert_eq!(ERRORS.get(), 0, "neither a close nor the drop of a clone is an error");
    drop(writer);
    assert_eq!(ERRORS.get(), 1);
}
