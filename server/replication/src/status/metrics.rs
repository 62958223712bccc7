//! Replication metrics, and per-link counters since process start.
//!
//! The counters verify O13: rows shipped minus rows written is what leaders shipped twice, which the target counts as
//! duplicates.

use crate::status::report::LinkCounters;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_catalog::CatalogView;
use tidemark_runtime::{Counter, CounterFamily, GaugeFamily, HeldCounter, Metrics};

const LINK: &[&str] = &["table", "peer"];

/// The gauge values of one link, over the tablets that this node leads.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkGauges {
    /// The maximum lag.
    pub lag_ms: u64,
    /// Tablets whose lag is only an upper bound.
    pub lag_unknown_tablets: u64,
    /// Unacknowledged feed records.
    pub backlog_records: u64,
    /// Row mutations from the peer in quarantine here.
    pub rows_quarantined: u64,
    /// Schema changes that one side of the link lacks.
    pub schema_pending: u64,
}

/// The exported counters of one link.
struct LinkSeries {
    rows_shipped: HeldCounter,
    bytes_shipped: HeldCounter,
    messages_resent: HeldCounter,
    duplicates: HeldCounter,
    copy_sent_bytes: HeldCounter,
    copy_received_bytes: HeldCounter,
}

/// The metric families, and the counters by table and peer that status reports use.
pub struct ReplicationMetrics {
    links: Mutex<BTreeMap<(String, String), LinkCounters>>,
    series: Mutex<BTreeMap<(String, String), Arc<LinkSeries>>>,
    lag_seconds: GaugeFamily,
    lag_unknown: GaugeFamily,
    inflight_bytes: GaugeFamily,
    backlog_records: GaugeFamily,
    quarantined_rows: GaugeFamily,
    schema_pending: GaugeFamily,
    rows_shipped: CounterFamily,
    bytes_shipped: CounterFamily,
    messages_resent: CounterFamily,
    duplicates: CounterFamily,
    copy: CopyMetrics,
}

/// The metric families of copies.
struct CopyMetrics {
    sent_bytes: CounterFamily,
    received_bytes: CounterFamily,
    tablets_left: GaugeFamily,
    bytes_left: GaugeFamily,
}

impl CopyMetrics {
    fn new(metrics: &Metrics) -> CopyMetrics {
        CopyMetrics {
            sent_bytes: metrics.counter(
                "tidemark_replication_copy_sent_bytes",
                "Compressed bytes of existing rows that this node sent to the peer in sync rounds, including retries.",
                LINK,
            ),
            received_bytes: metrics.counter(
                "tidemark_replication_copy_received_bytes",
                "Compressed bytes of the peer's existing rows that this node received and imported in sync rounds.",
                LINK,
            ),
            tablets_left: metrics.gauge(
                "tidemark_replication_copy_remaining_tablets",
                "Tablets led by this node whose copy to the peer has not finished. Present only during a sync round.",
                LINK,
            ),
            bytes_left: metrics.gauge(
                "tidemark_replication_copy_remaining_bytes",
                "Approximate stored bytes that this node has yet to copy to the peer in the current sync round.",
                LINK,
            ),
        }
    }
}

impl ReplicationMetrics {
    /// Registers the metrics.
    pub fn new(metrics: &Metrics) -> ReplicationMetrics {
        ReplicationMetrics {
            links: Mutex::default(),
            series: Mutex::default(),
            copy: CopyMetrics::new(metrics),
            lag_seconds: metrics.gauge(
                "tidemark_replication_lag_seconds",
                "Age in seconds of the oldest write that the peer has not applied, over the tablets led by this node.",
                LINK,
            ),
            lag_unknown: metrics.gauge(
                "tidemark_replication_lag_unknown_tablets",
                "Tablets led by this node whose lag is not known exactly; the reported lag is then an upper bound.",
                LINK,
            ),
            inflight_bytes: metrics.gauge(
                "tidemark_replication_inflight_bytes",
                "Uncompressed bytes that this node has reserved for batches being read or awaiting acknowledgement.",
                &["peer"],
            ),
            backlog_records: metrics.gauge(
                "tidemark_replication_backlog_records",
                "Feed records that the peer has not acknowledged, over the tablets led by this node.",
                LINK,
            ),
            quarantined_rows: metrics.gauge(
                "tidemark_replication_quarantined_rows",
                "Row mutations from the peer that are quarantined here, over the tablets led by this node.",
                LINK,
            ),
            schema_pending: metrics.gauge(
                "tidemark_replication_pending_schema_changes",
                "Schema changes that this region or the peer has and the other lacks.",
                LINK,
            ),
            rows_shipped: metrics.counter(
                "tidemark_replication_shipped_rows",
                "Row mutations shipped by this node and acknowledged by the peer.",
                LINK,
            ),
            bytes_shipped: metrics.counter(
                "tidemark_replication_shipped_bytes",
                "Compressed bytes that this node sent to the peer, including retries.",
                LINK,
            ),
            messages_resent: metrics.counter(
                "tidemark_replication_resent_messages",
                "Retries of messages that this node sent to the peer.",
                LINK,
            ),
            duplicates: metrics.counter(
                "tidemark_replication_duplicates",
                "Messages from the peer that had already been applied here, in whole or in part.",
                LINK,
            ),
        }
    }

    fn series(&self, table: &str, peer: &str) -> Arc<LinkSeries> {
        let link = [table, peer];
        let hold = || LinkSeries {
            rows_shipped: self.rows_shipped.hold(&link),
            bytes_shipped: self.bytes_shipped.hold(&link),
            messages_resent: self.messages_resent.hold(&link),
            duplicates: self.duplicates.hold(&link),
            copy_sent_bytes: self.copy.sent_bytes.hold(&link),
            copy_received_bytes: self.copy.received_bytes.hold(&link),
        };
        let (key, mut series) = ((table.to_owned(), peer.to_owned()), self.series.lock());
        series.entry(key).or_insert_with(|| Arc::new(hold())).clone()
    }

    /// Stops exporting the counters of links that no longer exist.
    pub fn retain_links(&self, view: &CatalogView) {
        let exists = |table: &str, peer: &str| view.table(table).is_some_and(|table| table.links.contains_key(peer));
        self.series.lock().retain(|(table, peer), _| exists(table, peer));
    }

    fn update(&self, table: &str, peer: &str, change: impl FnOnce(&mut LinkCounters)) {
        let mut links = self.links.lock();
        let counters = links
            .entry((table.to_owned(), peer.to_owned()))
            .or_insert_with(|| LinkCounters {
                table: table.to_owned(),
                peer: peer.to_owned(),
                ..LinkCounters::default()
            });
        change(counters);
    }

    /// Counts a message that is being sent for the `sends`-th time.
    pub fn record_send(&self, table: &str, peer: &str, bytes: u64, sends: u32) {
        let (series, retry) = (self.series(table, peer), u64::from(sends > 1));
        series.bytes_shipped.add(bytes);
        series.messages_resent.add(retry);
        self.update(table, peer, |link| {
            link.bytes_shipped += bytes;
            link.messages_resent += retry;
        });
    }

    /// Counts acknowledged row mutations.
    pub fn record_shipped(&self, table: &str, peer: &str, rows: u64) {
        self.series(table, peer).rows_shipped.add(rows);
        self.update(table, peer, |link| link.rows_shipped += rows);
    }

    /// Counts an applied message from the peer.
    pub fn record_received(&self, table: &str, peer: &str, duplicate: bool) {
        self.series(table, peer).duplicates.add(u64::from(duplicate));
        self.update(table, peer, |link| {
            link.messages_received += 1;
            link.duplicates += u64::from(duplicate);
        });
    }

    /// The counter of the bytes that copies send over a link.
    pub fn copy_sent_bytes(&self, table: &str, peer: &str) -> Counter {
        Counter::clone(&self.series(table, peer).copy_sent_bytes)
    }

    /// Counts an imported entry batch.
    pub fn record_copy_received(&self, table: &str, peer: &str, bytes: u64) {
        self.series(table, peer).copy_received_bytes.add(bytes);
    }

    /// Exports the tablets and bytes that this node has yet to copy over these links, and no others.
    pub fn set_copy_gauges(&self, links: &BTreeMap<(String, String), (u64, u64)>) {
        replace(&self.copy.tablets_left, links, |left| left.0 as f64);
        replace(&self.copy.bytes_left, links, |left| left.1 as f64);
    }

    /// Exports the gauges of these links, and of no others.
    pub fn set_gauges(&self, links: &BTreeMap<(String, String), LinkGauges>) {
        replace(&self.lag_seconds, links, |link| link.lag_ms as f64 / 1e3);
        replace(&self.lag_unknown, links, |link| link.lag_unknown_tablets as f64);
        replace(&self.backlog_records, links, |link| link.backlog_records as f64);
        replace(&self.quarantined_rows, links, |link| link.rows_quarantined as f64);
        replace(&self.schema_pending, links, |link| link.schema_pending as f64);
    }

    /// Exports the in-flight bytes of these peers, and of no others.
    pub fn set_inflight_bytes(&self, peers: impl Iterator<Item = (String, usize)>) {
        self.inflight_bytes
            .replace(peers.map(|(peer, bytes)| ([peer], bytes as f64)));
    }

    /// All links' counters.
    pub fn links(&self) -> Vec<LinkCounters> {
        self.links.lock().values().cloned().collect()
    }
}

fn replace<T>(gauge: &GaugeFamily, links: &BTreeMap<(String, String), T>, value: impl Fn(&T) -> f64) {
    gauge.replace(links.iter().map(|((table, peer), link)| ([table, peer], value(link))));
}
