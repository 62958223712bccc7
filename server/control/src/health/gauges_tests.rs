//! Tests of the exported metrics, on the model of a region.

use super::{Region, SECOND};
use crate::health::gauges::Gauges;
use crate::health::{EXPIRING_CREDENTIALS_MAX, LinkCondition, assess};
use crate::region::ExpiringCredential;
use tidemark_runtime::Metrics;

/// Exports each assessment to the same registry, and returns a scrape.
fn exporter() -> impl Fn(&Region) -> String {
    let metrics = Metrics::new();
    let gauges = Gauges::new(&metrics);
    move |region: &Region| {
        region.with_inputs(|inputs| gauges.set(inputs, &assess(inputs), 0));
        metrics.encode()
    }
}

#[test]
fn a_link_without_a_report_is_unknown_and_a_removed_one_has_no_series() {
    let (export, mut region) = (exporter(), Region::of("abc", 2));
    region.link(Some(LinkCondition::Healthy));
    let text = export(&region);
    assert!(
        text.contains("state=\"healthy\"} 1") && text.contains("peer=\"west\"} 1.5"),
        "{text}"
    );
    region.link(None);
    let text = export(&region);
    assert!(
        text.contains("state=\"healthy\"} 0") && text.contains("state=\"unknown\"} 1"),
        "{text}"
    );
    assert!(!text.contains("tidemark_replication_rpo_seconds"), "{text}");
    region.view.tables.values_mut().for_each(|table| table.links.clear());
    assert!(!export(&region).contains("west"));
}

#[test]
fn each_expiring_principal_has_one_problem_and_one_series_up_to_a_limit() {
    let export = exporter();
    let mut region = Region::of("abc", 1);
    let credential = |principal: &str, expires_ms, used_ms| ExpiringCredential {
        principal: principal.to_owned(),
        expires_ms,
        used_ms,
        message: format!("used at {used_ms}"),
        action: "tidemark token revoke".to_owned(),
    };
    region.pong(1).health.expiring_credentials = vec![credential("cert:a", 5_000, 1)];
    region.pong(2).health.expiring_credentials = vec![credential("cert:a", 5_000, 2)];
    region.pong(3).health.expiring_credentials = vec![credential("cert:a", 9_000, 3)];
    let problems = region.assess().problems;
    assert!(
        problems.len() == 1 && problems[0].message == "used at 2",
        "{problems:?}"
    );
    assert!(export(&region).contains("{principal=\"cert:a\"} 5"));

    let earlier = (0..EXPIRING_CREDENTIALS_MAX).map(|number| credential(&format!("token:{number}"), 1_000, 0));
    region.pong(3).health.expiring_credentials = earlier.collect();
    let text = export(&region);
    assert_eq!(text.matches("{principal=").count(), EXPIRING_CREDENTIALS_MAX);
    assert!(!text.contains("cert:a"), "{text}");
}

#[test]
fn max_rpo_is_met_only_by_a_link_whose_status_is_known() {
    let (export, mut region) = (exporter(), Region::of("abc", 2));
    let exceeded = |region: &Region| {
        let text = export(region);
        let line = text
            .lines()
            .find(|line| line.starts_with("tidemark_replication_max_rpo_exceeded{"));
        line.map(|line| !line.contains("} 0"))
    };
    region.link(None);
    assert_eq!(exceeded(&region), Some(false));
    region.link(Some(LinkCondition::Healthy));
    let limit = tidemark_catalog::MaxRpo {
        ms: 30_000,
        throttle: false,
    };
    region
        .view
        .tables
        .values_mut()
        .for_each(|table| table.max_rpo = Some(limit));
    assert_eq!(exceeded(&region), Some(false));
    region.links[0].rpo_exceeded = true;
    assert_eq!(exceeded(&region), Some(true));
    region.link(None);
    assert_eq!(exceeded(&region), Some(true));
}

#[test]
fn what_a_node_cannot_know_has_no_series() {
    let (export, mut region) = (exporter(), Region::of("abc", 2));
    let text = export(&region);
    assert!(
        text.contains("leaderless_tablets 0") && text.contains("clock_offset_seconds 0"),
        "{text}"
    );
    region.kill(2);
    region.kill(3);
    let text = export(&region);
    assert!(
        text.contains("leaderless_tablets 2") && !text.contains("clock_offset_seconds"),
        "{text}"
    );
    region.observed_ago = 60 * SECOND;
    let text = export(&region);
    assert!(text.contains("kind=\"VIEW_STALE\"} 1"), "{text}");
    assert!(
        !text.contains("_tablets") && !text.contains("tidemark_cluster_nodes"),
        "{text}"
    );
}
