//! Tests of the metrics registry.

use super::*;

/// The library writes empty braces, which the text format allows.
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
# HELP tidemark_write_rows_total Rows written, by table.
# TYPE tidemark_write_rows_total counter
tidemark_write_rows_total{table=\"telemetry\"} 100
# HELP tidemark_feed_lag_seconds Age of the oldest unshipped write.
# TYPE tidemark_feed_lag_seconds gauge
tidemark_feed_lag_seconds 1.5
# HELP tidemark_batch_seconds Durations of batches.
# TYPE tidemark_batch_seconds histogram
tidemark_batch_seconds_sum 50.0
tidemark_batch_seconds_count 1
tidemark_batch_seconds_bucket{le=\"10.0\"} 0
tidemark_batch_seconds_bucket{le=\"100.0\"} 1
tidemark_batch_seconds_bucket{le=\"+Inf\"} 1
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
    assert_eq!(metrics.encode().matches("tidemark_restarts_total 2").count(), 1);
}

#[test]
fn label_sets_beyond_the_bound_are_counted_together() {
    let family = Metrics::new().counter("tidemark_write_rows", "Rows.", &["table"]);
    for n in 0..LABEL_SETS_MAX + 5 {
        family.with(&[&format!("table{n}")]).inc();
    }
    assert_eq!(family.with(&[LABEL_OVERFLOW]).get(), 5);
    assert_eq!(family.with(&["table0"]).get(), 1);
    assert_eq!(family.sets.lock().len(), LABEL_SETS_MAX + 1);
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

#[test]
fn a_held_label_set_ends_with_its_last_holder() {
    let metrics = Metrics::new();
    let family = metrics.counter("tidemark_rows", "Rows.", &["table"]);
    let (first, second) = (family.hold(&["t"]), family.hold(&["t"]));
    first.inc();
    drop(first);
    second.inc();
    assert!(metrics.encode().contains("tidemark_rows_total{table=\"t\"} 2"));
    drop(second);
    assert_eq!(metrics.encode(), "");
    assert!(family.sets.lock().is_empty());
}

#[test]
fn replacing_a_family_removes_the_other_label_sets() {
    let metrics = Metrics::new();
    let family = metrics.gauge("tidemark_lag_seconds", "Lag.", &["table"]);
    family.replace([(["gone"], 1.0), (["kept"], 2.0)]);
    family.replace([(["kept"], 3.0)]);
    let text = metrics.encode();
    assert!(!text.contains("gone") && text.contains("kept\"} 3.0"), "{text}");
    family.set_known(None);
    assert_eq!(metrics.encode(), "");
}

#[test]
fn a_collector_runs_at_each_scrape_while_it_exists() {
    struct Scrapes(Counter);
    impl Collector for Scrapes {
        fn collect(&self) {
            self.0.inc();
        }
    }
    let metrics = Metrics::new();
    let scrapes = metrics.counter("tidemark_scrapes", "Scrapes.", &[]).unlabelled();
    let collector = Arc::new(Scrapes(scrapes.clone()));
    metrics.add_collector(&collector);
    assert!(metrics.encode().contains("tidemark_scrapes_total 1"));
    drop(collector);
    metrics.encode();
    assert_eq!(scrapes.get(), 1);
}
