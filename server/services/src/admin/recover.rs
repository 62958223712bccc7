//! Handles `Recover`: previews or runs an unsafe recovery, and describes what it loses.

use crate::context::ServiceContext;
use crate::convert;
use crate::rpc::call::Call;
use crate::rpc::errors::from_status;
use crate::rpc::forward::forwarded_request;
use std::collections::BTreeSet;
use tidemark_base::{GroupId, NodeId, Result, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_control::recovery::{Forced, Preview, Recoverer};
use tidemark_proto::v1;
use tonic::Response;

pub(super) async fn recover(
    context: &ServiceContext,
    call: &Call,
    request: v1::RecoverRequest,
) -> Result<v1::RecoverResponse> {
    let recoverer = Recoverer {
        catalog: &context.catalog,
        rpc: &*context.nodes,
        lost: request.lost.iter().copied().map(NodeId).collect(),
    };
    let Preview {
        view,
        forced: planned,
        unusable,
    } = recoverer.preview().await?;
    // This node's catalog may lack tables, and the operator would not be told of their loss.
    let newest = planned.iter().find(|forced| forced.group == GroupId::CATALOG);
    if let Some(newest) = newest.filter(|newest| newest.node != context.identity.node && !call.forwarded) {
        let request = forwarded_request(context, request, call.remaining());
        let response = context.nodes.cluster(newest.node)?.recover(request).await;
        return response
            .map(Response::into_inner)
            .map_err(|status| from_status(&status).error);
    }
    if !request.accept_loss {
        return Ok(describe(&[&view], &planned, &unusable));
    }
    tracing::warn!(lost = ?request.lost, "an operator has started an unsafe recovery");
    // The rest of the time is for the response, which says what the recovery waits for.
    let forced = recoverer.run(call.remaining() / 4 * 3).await?;
    Ok(describe(&[&context.catalog.view(), &view], &forced, &unusable))
}

/// `views` are searched in order, because a recovered tablet may have split since.
fn describe(views: &[&CatalogView], forced: &[Forced], unusable: &[TabletId]) -> v1::RecoverResponse {
    let catalog = forced.iter().find(|forced| forced.group == GroupId::CATALOG);
    let tablet = |forced: &Forced| {
        let id = TabletId(forced.group.0);
        views.iter().find_map(|view| {
            let record = view.tablets.get(&id).or_else(|| view.retired.get(&id))?;
            Some(v1::RecoveredTablet {
                tablet: id.0,
                table: view.table_by_id(record.table)?.name.clone(),
                range: Some(convert::wire_range(&record.range)),
                node: forced.node.0,
                empty: forced.is_empty,
            })
        })
    };
    let tablets: Vec<v1::RecoveredTablet> = forced.iter().filter_map(tablet).collect();
    let names: BTreeSet<&String> = tablets.iter().map(|tablet| &tablet.table).collect();
    let tables = views.iter().take(1).flat_map(|view| view.tables.values());
    let affected = tables.filter(|table| catalog.is_some() || names.contains(&table.name));
    let links = affected.flat_map(|table| {
        table.links.keys().map(|peer| v1::RolledBackLink {
            table: table.name.clone(),
            peer: peer.clone(),
        })
    });
    let table_of = |id: &TabletId| {
        views
            .iter()
            .find_map(|view| view.table_by_id(view.tablets.get(id)?.table))
    };
    let damaged: BTreeSet<String> = unusable
        .iter()
        .filter_map(table_of)
        .map(|table| table.name.clone())
        .collect();
    v1::RecoverResponse {
        damaged_tables: damaged.into_iter().collect(),
        catalog_node: catalog.map_or(0, |forced| forced.node.0),
        links: links.collect(),
        tablets,
    }
}
