//! Handles `Recover`: previews or runs an unsafe recovery, and describes what it loses.

use crate::context::ServiceContext;
use crate::convert;
use crate::rpc::call::Call;
use std::collections::BTreeSet;
use tidemark_base::{Error, GroupId, NodeId, Reason, Result, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_control::recovery::{Forced, Recoverer};
use tidemark_proto::v1;

pub(super) async fn recover(
    context: &ServiceContext,
    call: &Call,
    request: v1::RecoverRequest,
) -> Result<v1::RecoverResponse> {
    if request.lost.is_empty() {
        return Err(Error::invalid(Reason::NodeIdInvalid, "the request names no lost node"));
    }
    let recoverer = Recoverer {
        catalog: &context.catalog,
        rpc: &*context.nodes,
        lost: request.lost.iter().copied().map(NodeId).collect(),
    };
    let (view, planned) = recoverer.preview().await?;
    if !request.accept_loss {
        return Ok(describe(&[&view], &planned));
    }
    tracing::warn!(lost = ?request.lost, "an operator has started an unsafe recovery");
    // The rest of the time is for the response, which says what the recovery waits for.
    let forced = recoverer.run(call.remaining() / 4 * 3).await?;
    Ok(describe(&[&context.catalog.view(), &view], &forced))
}

/// `views` are searched in order, because a recovered tablet may have split since.
fn describe(views: &[&CatalogView], forced: &[Forced]) -> v1::RecoverResponse {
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
    v1::RecoverResponse {
        catalog_node: catalog.map_or(0, |forced| forced.node.0),
        links: links.collect(),
        tablets,
    }
}
