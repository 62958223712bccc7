//! Combines the nodes' reports of the last minute into the region's load.

use super::activity::Reports;
use super::bottlenecks;
use std::collections::BTreeMap;
use tidemark_base::TableId;
use tidemark_base::escape::escape;
use tidemark_catalog::CatalogView;
use tidemark_proto::internal::{self as wire, ActivityResponse};
use tidemark_proto::v1;
use tidemark_runtime::recent::Durations;

const BUSIEST_MAX: usize = 20;
const WRITERS_MAX: usize = 10;

/// `status` must have the tablets. The result has no row keys; see [`busiest_rows`].
pub(crate) fn of_region(view: &CatalogView, status: &v1::ClusterStatusResponse, reports: &Reports) -> v1::RegionLoad {
    let nodes = status
        .nodes
        .iter()
        .map(|node| of_node(node.node, reports.of_node(node.node)));
    let all: Vec<&ActivityResponse> = reports.all().collect();
    let mut tablets = tablets(&status.tablets, &all);
    let mut load = v1::RegionLoad {
        latencies: Some(latencies(&all)),
        nodes: nodes.collect(),
        busiest_principals: writers(view, reports, |_, writer| writer.row.is_none()),
        ..v1::RegionLoad::default()
    };
    bottlenecks::diagnose(&mut load, status, &tablets);
    tablets.truncate(BUSIEST_MAX);
    load.busiest_tablets = tablets;
    load
}

/// The busiest rows of the tables that `may_read` allows.
pub(crate) fn busiest_rows(
    view: &CatalogView,
    reports: &Reports,
    may_read: impl Fn(&str) -> bool,
) -> Vec<v1::WriterLoad> {
    writers(view, reports, |table, writer| writer.row.is_some() && may_read(table))
}

fn writers(
    view: &CatalogView,
    reports: &Reports,
    is_wanted: impl Fn(&str, &wire::WriterActivity) -> bool,
) -> Vec<v1::WriterLoad> {
    let mut loads = BTreeMap::new();
    for report in reports.all() {
        for writer in &report.writers {
            let table = view.table_by_id(TableId(writer.table));
            let Some(table) = table.filter(|table| is_wanted(&table.name, writer)) else {
                continue;
            };
            let load = loads.entry((writer.table, &writer.principal, &writer.row));
            let load = load.or_insert_with(|| v1::WriterLoad {
                table: table.name.clone(),
                principal: writer.principal.clone(),
                row: escape(writer.row.as_deref().unwrap_or_default()),
                rows_written_per_second: 0.0,
            });
            load.rows_written_per_second += rate(writer.rows_written, report);
        }
    }
    let mut loads = Vec::from_iter(loads.into_values());
    loads.sort_by(|a, b| b.rows_written_per_second.total_cmp(&a.rows_written_per_second));
    loads.truncate(WRITERS_MAX);
    loads
}

fn of_node(node: u64, report: Option<&ActivityResponse>) -> v1::NodeLoad {
    v1::NodeLoad {
        node,
        latencies: report.map(|report| latencies(&[report])),
        syncs: report.map(|report| latency(&[report], |report| &report.syncs)),
        usage: report.and_then(|report| report.usage),
        throttled_writes_per_second: report.map(|report| rate(report.throttled_writes, report)),
    }
}

/// Converts one node's count to a rate per second. Rates are computed per node, because the report of a node that has
/// just started covers less time.
fn rate(count: u64, report: &ActivityResponse) -> f64 {
    count as f64 * 1e3 / report.window_ms.max(1) as f64
}

fn latencies(reports: &[&ActivityResponse]) -> v1::Latencies {
    v1::Latencies {
        writes: Some(latency(reports, |report| &report.writes)),
        reads: Some(latency(reports, |report| &report.reads)),
        scans: Some(latency(reports, |report| &report.scans)),
    }
}

fn latency(reports: &[&ActivityResponse], select: fn(&ActivityResponse) -> &Option<wire::Durations>) -> v1::Latency {
    let (mut sum, mut latency) = (Durations::default(), v1::Latency::default());
    for report in reports {
        let wire::Durations { counts, failed } = select(report).clone().unwrap_or_default();
        let counts = counts.into_iter().collect();
        let part = Durations { counts, failed };
        latency.per_second += rate(part.count(), report);
        latency.failed_per_second += rate(failed, report);
        sum.merge(&part);
    }
    latency.p50_ms = sum.percentile_ms(50);
    latency.p99_ms = sum.percentile_ms(99);
    latency
}

/// The tablets that have had requests, the busiest first. A former leader's part counts, a split parent's does not.
fn tablets(tablets: &[v1::TabletStatus], reports: &[&ActivityResponse]) -> Vec<v1::TabletLoad> {
    let mut parts: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    for report in reports {
        for (tablet, part) in &report.tablets {
            parts.entry(*tablet).or_default().push((part, *report));
        }
    }
    let load = |tablet: &v1::TabletStatus| {
        let parts = parts.get(&tablet.tablet)?.iter();
        let writes: u64 = parts.clone().map(|(part, _)| part.writes).sum();
        let micros: u64 = parts.clone().map(|(part, _)| part.write_micros).sum();
        Some(v1::TabletLoad {
            tablet: tablet.tablet,
            table: tablet.table.clone(),
            leader: tablet.leader,
            rows_written_per_second: parts.clone().map(|(part, node)| rate(part.rows_written, node)).sum(),
            reads_per_second: parts.map(|(part, node)| rate(part.reads, node)).sum(),
            write_ms: (writes > 0).then(|| micros as f64 / 1e3 / writes as f64),
        })
    };
    let mut loads: Vec<v1::TabletLoad> = tablets.iter().filter_map(load).collect();
    loads.sort_by(|a, b| bottlenecks::weight(b).total_cmp(&bottlenecks::weight(a)));
    loads
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(seconds: u64, bucket: u32, writes: u64, rows: &[(u64, u64)]) -> ActivityResponse {
        let part = |(tablet, rows_written): &(u64, u64)| {
            let part = wire::TabletActivity {
                rows_written: *rows_written,
                ..Default::default()
            };
            (*tablet, part)
        };
        ActivityResponse {
            window_ms: seconds * 1_000,
            writes: Some(wire::Durations {
                counts: [(bucket, writes)].into(),
                failed: 0,
            }),
            tablets: rows.iter().map(part).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn histograms_and_tablets_are_merged_over_the_nodes() {
        // About 1 ms and 1 s.
        let fast = report(60, 80, 5_880, &[(1, 600), (2, 900), (9, 9_000)]);
        let slow = report(10, 160, 120, &[(1, 100)]);
        let writes = latencies(&[&fast, &slow]).writes.unwrap();
        assert_eq!(writes.per_second, 98.0 + 12.0);
        assert_eq!(
            [writes.p50_ms, writes.p99_ms].map(|ms| ms.unwrap().round()),
            [1.0, 1_095.0]
        );

        let status = [1, 2, 3].map(|tablet| v1::TabletStatus {
            tablet,
            ..Default::default()
        });
        let busiest = tablets(&status, &[&fast, &slow]).into_iter();
        let rates: Vec<_> = busiest.map(|it| (it.tablet, it.rows_written_per_second)).collect();
        assert_eq!(rates, [(1, 20.0), (2, 15.0)]);
    }
}
