//! The write rate, the size in memory and the recent rejections of each table, from all nodes.

use futures::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tidemark_base::{NodeId, TableId};
use tidemark_proto::internal as wire;
use tidemark_services::context::ServiceContext;

/// The reports of the nodes; `None` for one that has not responded.
pub(crate) struct Reports(BTreeMap<NodeId, Option<wire::ActivityResponse>>);

impl Reports {
    pub(crate) async fn collect(context: &ServiceContext) -> Reports {
        let nodes: Vec<NodeId> = context.catalog.view().nodes.keys().copied().collect();
        let ask = |node: NodeId| async move {
            if node == context.identity.node {
                Some(tidemark_services::data::activity::report(context))
            } else {
                context.nodes.activity(node).await.ok()
            }
        };
        let reports = join_all(nodes.iter().copied().map(ask)).await;
        Reports(nodes.into_iter().zip(reports).collect())
    }

    pub(super) fn of_node(&self, node: u64) -> Option<&wire::ActivityResponse> {
        self.0.get(&NodeId(node))?.as_ref()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &wire::ActivityResponse> {
        self.0.values().flatten()
    }

    pub(super) fn of_table(&self, table: TableId) -> Value {
        let parts = || self.all().filter_map(|report| report.tables.get(&table.0));
        let mut kinds: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
        for rejection in parts().flat_map(|part| &part.rejections) {
            let (age_ms, count) = kinds
                .entry((&rejection.reason, &rejection.column))
                .or_insert((u64::MAX, 0));
            (*age_ms, *count) = (rejection.age_ms.min(*age_ms), *count + rejection.count);
        }
        let mut kinds: Vec<_> = kinds.into_iter().collect();
        kinds.sort_by_key(|(_, (age_ms, _))| *age_ms);
        let rejections = kinds.iter().map(|((reason, column), (age_ms, count))| {
            json!({"reason": reason, "column": column, "count": count, "age_ms": age_ms})
        });
        json!({
            "rows_per_second": parts().fold(0.0, |sum, part| sum + part.rows_per_second),
            "memory_bytes": parts().map(|part| part.memory_bytes).sum::<u64>(),
            "rejections": rejections.collect::<Value>(),
            "is_complete": self.0.values().all(Option::is_some),
        })
    }
}
