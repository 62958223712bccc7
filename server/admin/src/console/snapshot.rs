//! Surveys the region once, as `cluster health`, `replication status` and `node list` do, and encodes the result.

use super::Console;
use super::activity::Reports;
use super::loss::{self, Level, TableLinks};
use super::text::escape;
use crate::replication::with_clock_status;
use crate::{cluster, health, nodes};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_catalog::{CatalogView, LinkRecord, TableRecord};
use tidemark_proto::v1;
use tidemark_services::convert;

/// The deadline of the health check, which waits half of it for the links.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(8);

/// The deadline of the list of nodes, which waits half of it for the catalog.
const NODES_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Snapshot {
    /// When the survey ended, on the monotonic clock.
    pub(super) taken_at: Duration,
    pub(super) links: Vec<v1::LinkStatus>,
    pub(super) overview: Value,
    pub(super) tablets: Value,
    pub(super) tables: Value,
    /// The activity reports. Their row keys may be shown only to callers who may read the row's table.
    pub(super) activity: Reports,
}

pub(super) async fn take(console: &Console) -> Snapshot {
    let context = &console.context;
    let started = context.clock.monotonic();
    let (survey, listed, activity) = tokio::join!(
        health::survey(context, HEALTH_TIMEOUT),
        nodes::list(context, NODES_TIMEOUT),
        Reports::collect(context)
    );
    let (view, status) = (context.catalog.view(), cluster::status(context, &survey.observed, true));
    let waited = context.clock.monotonic().saturating_sub(started);
    let links = survey.links.into_iter().map(|link| with_clock_status(context, link));
    let links: Vec<_> = links.map(|link| loss::aged(link, waited)).collect();
    let tables: Vec<TableLinks> = view.tables.values().map(table_links).collect();
    let mut summary = loss::summarize(&status.region, &tables, &links, listed.stale);
    if console.is_for_development && !listed.stale {
        summary.excuse_unreplicated_tables();
    }
    let losses = summary.tables.iter().map(|table| {
        let peers = view
            .table(&table.table)
            .into_iter()
            .flat_map(|record| record.links.keys());
        let links = peers.map(|peer| link(peer, loss::find(&links, &table.table, peer), listed.stale));
        json!({"name": table.table, "level": table.level.name(), "loss": table.text, "links": links.collect::<Value>()})
    });
    let peers = view.peers.values();
    let peers = peers.map(|peer| json!({"name": peer.name, "addresses": peer.addresses}));
    let overview = json!({
        "region": status.region,
        "cluster": context.identity.cluster,
        "node": context.identity.node.0,
        "version": status.version,
        "catalog_stale": listed.stale,
        "catalog_leader": status.catalog_leader,
        "level": summary.level.name(),
        "sentence": summary.sentence,
        "tables": losses.collect::<Value>(),
        "peers": peers.collect::<Value>(),
        "problems": survey.health.problems,
        "operations": survey.health.operations,
        "nodes": status.nodes.iter().map(|status| node(status, &listed)).collect::<Value>(),
        "tablets": status.tablets.len(),
        "load": super::load::of_region(&view, &status, &activity),
        "replication_factor": survey.health.replication_factor,
    });
    Snapshot {
        taken_at: context.clock.monotonic(),
        overview,
        tablets: json!({"tablets": status.tablets.iter().map(tablet).collect::<Value>()}),
        tables: json!({"tables": schemas(&view, &status.tablets, &activity)}),
        links,
        activity,
    }
}

fn table_links(table: &TableRecord) -> TableLinks {
    let has_older_rows = |peer: &str, link: &LinkRecord| {
        link.carries_schema() && !link.is_bootstrapping(table) && !table.lacks_data(peer)
    };
    let peers = table.links.iter();
    TableLinks {
        name: table.name.clone(),
        peers: peers
            .map(|(peer, link)| (peer.clone(), has_older_rows(peer, link)))
            .collect(),
    }
}

fn link(peer: &str, status: Option<&v1::LinkStatus>, is_stale: bool) -> Value {
    let mut shown = status.map_or_else(|| json!({"peer": peer, "state": "UNKNOWN"}), |link| json!(link));
    shown["level"] = json!(Level::of(status, is_stale).name());
    shown
}

fn node(status: &v1::NodeStatus, listed: &v1::ListNodesResponse) -> Value {
    let mut shown = json!(status);
    shown["placement"] = json!(listed.node(status.node));
    shown
}

fn tablet(status: &v1::TabletStatus) -> Value {
    let mut shown = json!(status);
    shown["start"] = json!(escape(&status.start));
    shown["end"] = json!(status.end.as_deref().map(escape));
    shown["disk_bytes"] = json!((status.leader != 0).then_some(status.disk_bytes));
    shown
}

fn schemas(view: &CatalogView, tablets: &[v1::TabletStatus], activity: &Reports) -> Value {
    // Only a leader reports a size, so a table with a leaderless tablet has none.
    let mut sizes: BTreeMap<&String, Option<u64>> = BTreeMap::new();
    for tablet in tablets {
        let size = sizes.entry(&tablet.table).or_insert(Some(0));
        *size = size.filter(|_| tablet.leader != 0).map(|sum| sum + tablet.disk_bytes);
    }
    let tables = view.tables.values().map(|record| {
        let table = convert::table(record, view);
        json!({
            "name": table.name,
            "tablets": table.tablets,
            "peers": table.peers,
            "disk_bytes": sizes.get(&table.name),
            "activity": activity.of_table(record.id),
            "families": table.families.iter().map(family).collect::<Value>(),
        })
    });
    tables.collect()
}

fn family(family: &v1::Family) -> Value {
    // `VALUE_TYPE_FLOAT64` becomes `float64`.
    let short = |name: &str| name.rsplit('_').next().unwrap_or(name).to_lowercase();
    let added = family.added_types.iter();
    let initial = family
        .column_types
        .iter()
        .filter(|own| added.clone().all(|it| it.qualifier != own.qualifier));
    let columns = initial
        .chain(added.clone())
        .filter(|column| column.value_type != family.value_type)
        .map(|column| {
            let name = match column.encoding() {
                v1::Encoding::Unspecified => column.value_type().as_str_name(),
                encoding => encoding.as_str_name(),
            };
            json!({"qualifier": escape(&column.qualifier), "type": short(name)})
        });
    json!({
        "name": family.name,
        "type": short(family.value_type().as_str_name()),
        "column_types": columns.collect::<Value>(),
        "layout": short(family.layout().as_str_name()),
        "compression": short(family.compression().as_str_name()),
        "ttl_ms": family.ttl_ms,
        "max_versions": family.max_versions,
    })
}
