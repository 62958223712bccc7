//! Handles `Recover`: previews or runs an unsafe recovery, and describes what it loses.

use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::shell::quote;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, Result, RowRange, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_control::recovery::{Forced, Preview, Recoverer};
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;
use tidemark_services::convert;
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::from_status;
use tidemark_services::rpc::forward::forwarded_request;
use tonic::Response;

/// The most addresses in a request, each of which is dialed.
const ADDRESSES_MAX: usize = 256;

pub(crate) async fn recover(
    context: &ServiceContext,
    call: &Call,
    request: v1::RecoverRequest,
) -> Result<v1::RecoverResponse> {
    if request.addresses.len() > ADDRESSES_MAX {
        let message = format!("the request has more than {ADDRESSES_MAX} addresses");
        return Err(
            Error::invalid(Reason::RequestInvalid, message).action("name only the surviving nodes in --address")
        );
    }
    let recoverer = Recoverer {
        catalog: &context.catalog,
        rpc: &*context.nodes,
        lost: request.lost.iter().copied().map(NodeId).collect(),
        addresses: &request.addresses,
    };
    let preview = recoverer.preview().await?;
    // This node's catalog may lack tables, and the operator would not be told of their loss.
    let newest = preview.forced.iter().find(|forced| forced.group == GroupId::CATALOG);
    if let Some(newest) = newest.filter(|newest| newest.node != context.identity.node) {
        return forward(context, call, newest.node, request).await;
    }
    let plan = |preview: &Preview| describe(&[&preview.view], &preview.forced, preview);
    let Some(confirmed) = &request.confirmed else {
        return Ok(plan(&preview));
    };
    let confirmation = |preview: &Preview| check_confirmed(&plan(preview), confirmed);
    confirmation(&preview)?;
    tracing::warn!(lost = ?request.lost, "an operator has started an unsafe recovery");
    // The rest of the time is for the response, which says what the recovery waits for.
    let forced = recoverer.run(&confirmation, call.remaining() / 4 * 3).await?;
    Ok(describe(&[&context.catalog.view(), &preview.view], &forced, &preview))
}

/// Passes the request on to the node with the newest catalog, but only once.
async fn forward(
    context: &ServiceContext,
    call: &Call,
    newest: NodeId,
    request: v1::RecoverRequest,
) -> Result<v1::RecoverResponse> {
    if call.forwarded {
        let address = context.nodes.address(newest).unwrap_or_default();
        let error = rejected(format!("{newest} has the newest catalog, so it must plan the recovery"));
        return Err(error.action(format!("repeat the command with --address {}", quote(&address))));
    }
    let request = forwarded_request(context, request, call.remaining());
    let response = context.nodes.cluster(newest)?.recover(request).await;
    response
        .map(Response::into_inner)
        .map_err(|status| from_status(&status).error)
}

/// INV-96: fails if `plan` has a step or a loss that `confirmed` lacks. It may have fewer, because every round and
/// every retry plans only the remainder. For the same reason a digest of the plan would not do.
fn check_confirmed(plan: &v1::RecoverResponse, confirmed: &v1::RecoverResponse) -> Result<()> {
    let by_id: BTreeMap<u64, _> = confirmed.tablets.iter().map(|tablet| (tablet.tablet, tablet)).collect();
    let is_confirmed = |tablet: &&v1::RecoveredTablet| match by_id.get(&tablet.tablet) {
        Some(confirmed) => includes(confirmed, tablet),
        // A recovered tablet finishes its split, and its children then need a recovery too.
        None => confirmed.tablets.iter().any(|parent| includes(parent, tablet)),
    };
    let change = if ![0, confirmed.catalog_node].contains(&plan.catalog_node) {
        format!("the catalog would continue from n{}", plan.catalog_node)
    } else if let Some(tablet) = plan.tablets.iter().find(|tablet| !is_confirmed(tablet)) {
        let (id, table) = (TabletId(tablet.tablet), &tablet.table);
        if tablet.empty {
            format!("{id} of table {table} would lose all rows")
        } else {
            format!("{id} of table {table} would continue from n{}", tablet.node)
        }
    } else if let Some(link) = plan.links.iter().find(|link| !confirmed.links.contains(link)) {
        format!("the link of table {} with {} would be blocked", link.table, link.peer)
    } else if let Some(table) = (plan.damaged_tables.iter()).find(|table| !confirmed.damaged_tables.contains(table)) {
        format!("rows of table {table} would stay unavailable")
    } else {
        return Ok(());
    };
    let message = format!("the recovery has stopped, because it differs from the confirmed plan: {change}");
    Err(rejected(message).action("repeat the command with --dry-run, and review the new plan"))
}

/// True if whoever accepts the recovery of `confirmed` also accepts that of `tablet`.
fn includes(confirmed: &v1::RecoveredTablet, tablet: &v1::RecoveredTablet) -> bool {
    let range = |tablet: &v1::RecoveredTablet| {
        let v1::RowRange { start, end } = tablet.range.clone().unwrap_or_default();
        RowRange { start, end }
    };
    confirmed.table == tablet.table
        && (confirmed.empty || (!tablet.empty && confirmed.node == tablet.node))
        && range(confirmed).includes(&range(tablet))
}

fn rejected(message: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::RecoveryRejected, message)
}

/// `views` are searched in order, because a recovered tablet may have split since.
fn describe(views: &[&CatalogView], forced: &[Forced], preview: &Preview) -> v1::RecoverResponse {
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
    let damaged: BTreeSet<String> = preview
        .unusable
        .iter()
        .filter_map(table_of)
        .map(|table| table.name.clone())
        .collect();
    v1::RecoverResponse {
        damaged_tables: damaged.into_iter().collect(),
        catalog_node: catalog.map_or(0, |forced| forced.node.0),
        links: links.collect(),
        survivors: preview.survivors.iter().map(|node| node.0).collect(),
        tablets,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-96.
    #[test]
    fn only_the_confirmed_plan_or_its_remainder_runs() {
        let confirmed = v1::RecoverResponse {
            catalog_node: 4,
            tablets: vec![v1::RecoveredTablet {
                tablet: 2,
                table: "t".into(),
                range: Some(convert::wire_range(&RowRange::prefix(b"a"))),
                node: 4,
                empty: false,
            }],
            ..v1::RecoverResponse::default()
        };
        let runs = |change: fn(&mut v1::RecoverResponse)| {
            let mut plan = confirmed.clone();
            change(&mut plan);
            check_confirmed(&plan, &confirmed).is_ok()
        };
        assert!(runs(|_| {}) && runs(|plan| plan.catalog_node = 0) && runs(|plan| plan.tablets.clear()));
        assert!(runs(|plan| {
            plan.tablets[0].tablet = 7;
            plan.tablets[0].range = Some(convert::wire_range(&RowRange::prefix(b"ab")));
        }));
        assert!(!runs(|plan| plan.catalog_node = 3));
        assert!(!runs(|plan| plan.tablets[0].node = 3));
        assert!(!runs(|plan| plan.tablets[0].empty = true));
        assert!(!runs(|plan| plan.tablets[0].range = None));
        assert!(!runs(|plan| plan.tablets[0].table = "u".into()));
        assert!(!runs(|plan| plan.links.push(v1::RolledBackLink::default())));
        assert!(!runs(|plan| plan.damaged_tables.push("t".into())));
    }
}
