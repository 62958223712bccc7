//! Tests of a running node's metrics, and that server/deploy/monitoring names only metrics and runbooks that exist.

use crate::config::validate;
use crate::serve::Node;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tidemark_catalog::{Command, RequestId};
use tidemark_runtime::RngSource;

fn read(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Waits for a scrape that satisfies `condition`, and returns it.
async fn scrape_until(node: &Node, condition: impl Fn(&str) -> bool) -> String {
    let scraping = async {
        loop {
            let text = node.metrics().encode();
            if condition(&text) {
                return text;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let text = tokio::time::timeout(Duration::from_secs(120), scraping).await;
    text.unwrap_or_else(|_| panic!("{}", node.metrics().encode()))
}

/// A node whose table `t` has started, so that all metrics are declared.
async fn node_with_a_table(dir: &Path) -> Node {
    let node = Node::start(validate::single_node(dir)).await.unwrap();
    scrape_until(&node, |text| text.contains("tidemark_node_ready 1")).await;
    let create = Command::CreateTable {
        request_id: RequestId::random(&RngSource::from_os()),
        name: "t".into(),
        families: Vec::new(),
        split_at: Vec::new(),
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    };
    node.catalog().execute(create).await.unwrap();
    scrape_until(&node, |text| text.contains("tidemark_replicas{role=\"leader\"} 1")).await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_measures_itself_and_forgets_a_dropped_table() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_a_table(dir.path()).await;
    let positive = [
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_start_time_seconds",
        "tidemark_disk_free_bytes",
        "tidemark_raft_elections_total",
        "tidemark_raft_elections_won_total",
        "tidemark_raft_log_sync_seconds_count",
        "tidemark_rocksdb_memtable_bytes",
    ];
    let is_positive = |text: &str, name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" "));
        value.is_some_and(|value| value.parse::<f64>().unwrap() > 0.0)
    };
    let text = scrape_until(&node, |text| positive.iter().all(|name| is_positive(text, name))).await;
    for name in ["tidemark_table_disk_bytes", "tidemark_tablet_rows_written_total"] {
        assert!(text.contains(&format!("{name}{{table=\"t\"}}")), "{text}");
    }
    node.catalog()
        .execute(Command::DropTable { name: "t".into() })
        .await
        .unwrap();
    scrape_until(&node, |text| !text.contains("table=\"t\"")).await;
    node.stop("the test is over").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_and_the_dashboard_name_only_metrics_that_exist() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_a_table(dir.path()).await;
    let mut exported = BTreeSet::new();
    for metric in node.metrics().descriptors() {
        let suffixes: &[&str] = match metric.kind {
            "counter" => &["_total"],
            "histogram" => &["_bucket", "_sum", "_count"],
            _ => &[""],
        };
        exported.extend(suffixes.iter().map(|suffix| format!("{}{suffix}", metric.name)));
    }
    node.stop("the test is over").await.unwrap();
    for file in ["alerts.yml", "alerts.test.yml", "dashboard.json"] {
        let text = read(&format!("server/deploy/monitoring/{file}"));
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<&str> = words
            .filter(|word| word.starts_with("tidemark_") || word.starts_with("process_"))
            // The scheduled jobs, Kafka ingest and the archive export these.
            .filter(|word| !word.starts_with("tidemark_job_") && !word.starts_with("tidemark_kafka_"))
            .filter(|word| !word.starts_with("tidemark_archive_"))
            .collect();
        let missing: Vec<_> = names.iter().filter(|name| !exported.contains(**name)).collect();
        assert!(!names.is_empty() && missing.is_empty(), "{file} names {missing:?}");
    }
}

#[test]
fn every_alert_has_a_runbook_and_a_test_in_which_it_fires() {
    let (rules, tests) = (
        read("server/deploy/monitoring/alerts.yml"),
        read("server/deploy/monitoring/alerts.test.yml"),
    );
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let name = alert.lines().next().unwrap();
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "{name} has no test");
        let link = alert.lines().find_map(|line| line.trim().strip_prefix("runbook_url: "));
        let link = link.unwrap_or_else(|| panic!("{name} has no runbook"));
        let link = link[link.find("docs/").unwrap()..].trim_end_matches(['"', '\'']);
        let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
        let page = read(path).to_lowercase().replace(' ', "-").replace(['/', '`', ','], "");
        let has_heading = page
            .lines()
            .any(|line| line.starts_with('#') && line.ends_with(&format!("#-{anchor}")));
        assert!(
            anchor.is_empty() || has_heading,
            "{name}: {path} has no heading {anchor}"
        );
    }
}
