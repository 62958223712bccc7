//! `Tables.EraseRows`: polls every node of the region for one stage of an erasure, and adds up their progress.
//!
//! All nodes are asked, not only the replicas, because the log and the files of a former replica may have the rows.

use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{NodeId, Result, TableId};
use tidemark_control::{EraseProgress, EraseStage};
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;
use tidemark_services::convert::erase::erasure;
use tidemark_services::rpc::errors::Failure;

pub(crate) async fn poll(
    context: &ServiceContext,
    request: v1::EraseRowsRequest,
) -> std::result::Result<v1::EraseRowsResponse, Failure> {
    // INV-152: a stale view may lack a node or a replica.
    context.catalog.read_barrier().await?;
    let view = context.catalog.view();
    let table = view.table_or_error(&request.table)?.id;
    let (_, stage) = erasure(table, &request)?;
    let nodes = Vec::from_iter(view.nodes.keys().copied().filter(|node| !view.removed.contains(node)));
    let mut polled = BTreeMap::new();
    let mut rest = &nodes[..];
    // One node at a time reopens its replicas, so that each tablet keeps its majority.
    while stage == EraseStage::Reopen
        && let Some((node, later)) = rest.split_first()
    {
        let progress = poll_node(context, *node, table, request.clone()).await;
        let is_done = progress.as_ref().is_ok_and(|progress| progress.is_done);
        polled.insert(*node, progress);
        rest = later;
        if !is_done {
            break;
        }
    }
    let mut others = request.clone();
    if stage == EraseStage::Reopen {
        others.set_stage(v1::EraseStage::Rewrite);
    }
    let results = join_all(rest.iter().map(|node| poll_node(context, *node, table, others.clone()))).await;
    for (node, mut result) in rest.iter().zip(results) {
        if let (EraseStage::Reopen, Ok(progress)) = (stage, &mut result) {
            progress.is_done = false;
            progress.tablets_done.clear();
        }
        polled.insert(*node, result);
    }

    let mut response = v1::EraseRowsResponse::default();
    for tablet in view.tablets_of(table) {
        for node in &tablet.replicas {
            let progress = polled.get(node).and_then(|result| result.as_ref().ok());
            response.replicas += 1;
            response.replicas_done += u32::from(progress.is_some_and(|it| it.tablets_done.contains(&tablet.id)));
        }
    }
    response.done = response.replicas_done == response.replicas;
    let mut remains = BTreeSet::new();
    for (node, result) in polled {
        let progress = result.unwrap_or_else(|error| {
            response.unreachable.push(format!("{node}: {}", error.message()));
            EraseProgress::default()
        });
        response.done &= progress.is_done;
        response.bytes += progress.bytes;
        response
            .waiting
            .extend(progress.waiting.map(|text| format!("{node}: {text}")));
        response
            .failures
            .extend(progress.failure.map(|text| format!("{node}: {text}")));
        remains.extend(progress.remains);
    }
    response.remains = remains.into_iter().collect();
    Ok(response)
}

async fn poll_node(
    context: &ServiceContext,
    node: NodeId,
    table: TableId,
    request: v1::EraseRowsRequest,
) -> Result<EraseProgress> {
    if node != context.identity.node {
        return context.nodes.erase(node, table, request).await;
    }
    let (erasure, stage) = erasure(table, &request)?;
    Ok(context.eraser()?.poll(erasure, stage).await)
}
