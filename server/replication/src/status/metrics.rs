//! Replication metrics, and per-link counters since process start.
//!
//! The counters verify O13: rows shipped minus rows written is what leaders shipped twice, which the target counts as
//! duplicates.

use crate::status::report::LinkCounters;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tidemark_runtime::{Counter, CounterFamily, GaugeFamily, Metrics};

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

/// The metric families, and the counters by table and peer that status reports use.
pub struct ReplicationMetrics {
    links: Mutex<BTreeMap<(String, String), LinkCounters>>,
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
        self.bytes_shipped.with(&[table, peer]).add(bytes);
        let retry = u64::from(sends > 1);
        self.messages_resent.with(&[table, peer]).add(retry);
        self.update(table, peer, |link| {
            link.bytes_shipped += bytes;
            link.messages_resent += retry;
        });
    }

    /// Counts acknowledged row mutations.
    pub fn record_shipped(&self, table: &str, peer: &str, rows: u64) {
        self.rows_shipped.with(&[table, peer]).add(rows);
        self.update(table, peer, |link| link.rows_shipped += rows);
    }

    /// Counts an applied message from the peer.
    pub fn record_received(&self, table: &str, peer: &str, duplicate: bool) {
        self.duplicates.with(&[table, peer]).add(u64::from(duplicate));
        self.update(table, peer, |link| {
            link.messages_received += 1;
            link.duplicates += u64::from(duplicate);
        });
    }

    /// The counter of the bytes that copies send over a link.
    pub fn copy_sent_bytes(&self, table: &str, peer: &str) -> Counter {
        self.copy.sent_bytes.with(&[table, peer])
    }

    /// Counts an imported chunk.
    pub fn record_copy_received(&self, table: &str, peer: &str, bytes: u64) {
        self.copy.received_bytes.with(&[table, peer]).add(bytes);
    }

    /// Sets what this node has yet to copy over a link.
    pub fn set_copy_gauges(&self, table: &str, peer: &str, tablets: u64, bytes: u64) {
        self.copy.tablets_left.with(&[table, peer]).set(tablets as f64);
        self.copy.bytes_left.with(&[table, peer]).set(bytes as f64);
    }

    /// Removes a link's copy gauges, when its round has ended or this node no longer leads any of its tablets.
    pub fn remove_copy_gauges(&self, table: &str, peer: &str) {
        self.copy.tablets_left.remove(&[table, peer]);
        self.copy.bytes_left.remove(&[table, peer]);
    }

    /// Sets the gauges of one link.
    pub fn set_gauges(&self, table: &str, peer: &str, gauges: &LinkGauges) {
        let link = [table, peer];
        self.lag_seconds.with(&link).set(gauges.lag_ms as f64 / 1e3);
        self.lag_unknown.with(&link).set(gauges.lag_unknown_tablets as f64);
        self.backlog_records.with(&link).set(gauges.backlog_records as f64);
        self.quarantined_rows.with(&link).set(gauges.rows_quarantined as f64);
        self.schema_pending.with(&link).set(gauges.schema_pending as f64);
    }

    /// Sets the in-flight bytes for a peer.
    pub fn set_inflight_bytes(&self, peer: &str, bytes: usize) {
        self.inflight_bytes.with(&[peer]).set(bytes as f64);
    }

    /// Removes a link's gauges, when the link is gone or this node no longer leads any of its tablets.
    pub fn remove_gauges(&self, table: &str, peer: &str) {
        self.lag_seconds.remove(&[table, peer]);
        self.lag_unknown.remove(&[table, peer]);
        self.backlog_records.remove(&[table, peer]);
        self.quarantined_rows.remove(&[table, peer]);
        self.schema_pending.remove(&[table, peer]);
    }

    /// All links' counters.
    pub fn links(&self) -> Vec<LinkCounters> {
        self.links.lock().values().cloned().collect()
    }
}
