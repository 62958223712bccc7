//! `Tables.SplitTable`: reserves splits in the catalog until every key is a tablet boundary. The tablets' leaders
//! execute them, so a split that has begun also finishes if the request does not.

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId, TabletId, limits};
use tidemark_catalog::{CatalogView, Command, Operation, TabletChange, TabletRecord};
use tidemark_services::context::ServiceContext;
use tidemark_services::convert;
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::forward::leader_of;

/// Splits of one request that run at a time. Each flushes, and opens two engines on each of its nodes.
const SPLITS_MAX: usize = 8;
/// How often leaders are looked up while the catalog does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns once each key starts a tablet, and the tablets on both sides of it have a leader.
pub(crate) async fn split_table(context: &ServiceContext, call: &Call, name: &str, keys: &[Bytes]) -> Result<TableId> {
    if keys.len() >= limits::TABLETS_AT_CREATE_MAX {
        let message = format!("{} split keys are too many for one request", keys.len());
        let action = format!("specify at most {}", limits::TABLETS_AT_CREATE_MAX - 1);
        return Err(Error::invalid(Reason::LimitReached, message).action(action));
    }
    keys.iter().try_for_each(|key| convert::row_key(key))?;
    let keys: BTreeSet<&Bytes> = keys.iter().collect();
    context.refresh_catalog(0).await?;
    check_backlogs(context, name, &keys).await?;
    let deadline = context.clock.monotonic() + call.remaining().mul_f64(0.8);
    let mut changes = context.catalog.watch();
    loop {
        let view = context.catalog.view();
        let table = view.table_or_error(name)?.id;
        let pending = pending(&view, table, &keys);
        let is_at_key = |tablet: &&TabletRecord| {
            keys.contains(&tablet.range.start) || tablet.range.end.as_ref().is_some_and(|end| keys.contains(end))
        };
        let leaderless = view
            .tablets_of(table)
            .filter(is_at_key)
            .find(|tablet| leader_of(context, tablet.id).is_none());
        let Some(awaited) = pending.first().map(|(tablet, _)| *tablet).or(leaderless) else {
            return Ok(table);
        };
        if context.clock.monotonic() >= deadline {
            return Err(unfinished(awaited));
        }
        reserve(context, &pending).await?;
        let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
    }
}

/// Rejects a split that could expire a link. Each new tablet keeps its parent's whole backlog until it has shipped it.
async fn check_backlogs(context: &ServiceContext, name: &str, keys: &BTreeSet<&Bytes>) -> Result<()> {
    let view = context.catalog.view();
    let table = view.table_or_error(name)?;
    let most_keys = keys_by_tablet(&view, table.id, keys)
        .values()
        .map(|(_, keys)| keys.len())
        .max();
    let Some(copies) = most_keys
        .filter(|_| !table.links.is_empty())
        .map(|keys| keys as u64 + 1)
    else {
        return Ok(());
    };
    for link in context.replicator.status(Some(name), false).await? {
        let (bytes, peer) = (link.backlog_node_bytes, link.peer);
        let is_exceeded = |budget: &u64| bytes.saturating_mul(copies) > *budget;
        if let Some(budget) = link.backlog_budget_bytes.filter(is_exceeded) {
            let message = format!(
                "the split could multiply the backlog of {bytes} bytes for {peer} by {copies}, beyond its budget of \
                 {budget} bytes"
            );
            let action = format!("let {peer} catch up, raise the link's budget, or split at fewer keys");
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message).action(action));
        }
    }
    Ok(())
}

/// The tablets that contain a key, each with the middle one. Halving takes the fewest rounds.
fn pending<'a>(view: &'a CatalogView, table: TableId, keys: &BTreeSet<&Bytes>) -> Vec<(&'a TabletRecord, Bytes)> {
    let middle = |(tablet, keys): (&'a TabletRecord, Vec<&Bytes>)| (tablet, keys[keys.len() / 2].clone());
    keys_by_tablet(view, table, keys).into_values().map(middle).collect()
}

/// The keys that do not start a tablet yet.
fn keys_by_tablet<'a, 'k>(
    view: &'a CatalogView,
    table: TableId,
    keys: &BTreeSet<&'k Bytes>,
) -> BTreeMap<TabletId, (&'a TabletRecord, Vec<&'k Bytes>)> {
    let mut inside: BTreeMap<TabletId, (&TabletRecord, Vec<&Bytes>)> = BTreeMap::new();
    for key in keys {
        if let Some(tablet) = view.route(table, key).filter(|tablet| tablet.range.start != **key) {
            inside.entry(tablet.id).or_insert((tablet, Vec::new())).1.push(*key);
        }
    }
    inside
}

async fn reserve(context: &ServiceContext, pending: &[(&TabletRecord, Bytes)]) -> Result<()> {
    let is_splitting = |tablet: &TabletRecord| matches!(tablet.operation, Some(Operation::Split { .. }));
    let running = pending.iter().filter(|(tablet, _)| is_splitting(tablet)).count();
    let commands: Vec<Command> = pending
        .iter()
        .filter(|(tablet, _)| tablet.operation.is_none())
        .take(SPLITS_MAX.saturating_sub(running))
        .map(|(tablet, at)| Command::ChangeTablet {
            tablet: tablet.id,
            revision: tablet.revision,
            change: TabletChange::Split {
                at: at.clone(),
                tablets_max: None,
            },
        })
        .collect();
    let executing = stream::iter(commands).map(|command| context.catalog.execute(command));
    let results: Vec<_> = executing.buffered(SPLITS_MAX).collect().await;
    let mut errors = results.into_iter().filter_map(Result::err);
    errors
        .find(|error| error.reason() != Reason::OperationOutdated)
        .map_or(Ok(()), Err)
}

fn unfinished(tablet: &TabletRecord) -> Error {
    let state = match tablet.operation {
        Some(Operation::Move { .. }) => "is moving to other nodes",
        Some(Operation::Reseed { .. }) => "is replacing a damaged replica",
        Some(Operation::Split { .. }) => "is still splitting",
        None => "is not ready",
    };
    let message = format!("the split has not finished, because {} {state}", tablet.id);
    Error::unavailable(Reason::OperationOutdated, message, Duration::from_millis(200))
        .object(tablet.id.to_string())
        .action("see tidemark cluster status --tablets, then repeat the command; finished splits are kept")
}
