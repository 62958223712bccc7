//! Reads and discards quarantined records.
//!
//! ```text
//! read     one tablet: the local replica, else the leader's, else any other
//! discard  the catalog marks the copy as incomplete; then
//!          every tablet named by an entry ID, at its leader, one log entry each
//! ```
//! Discarding is not atomic across tablets. It is safe to retry: entries that are already gone are skipped.

use super::entries::micros;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, RegionId, Result, TabletId};
use tidemark_catalog::CatalogView;
use tidemark_proto::v1::{self, ReviewKind, review_entry::Content};
use tidemark_services::context::{ServiceContext, TableView};
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::Failure;
use tidemark_services::rpc::forward::leader_of;
use tidemark_tablet::{Discarded, QuarantineEntry, QuarantinePage, StreamId};

/// Maximum number of entries in one request or response.
const ENTRIES_MAX: usize = 1_000;
/// Delay between attempts to reach a tablet's leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of retries to reach a leader: 3 s in total, enough for several elections.
const RETRIES_MAX: u32 = 30;

/// Adds the quarantined records of one tablet to the response.
pub(super) async fn read(
    context: &ServiceContext,
    view: &CatalogView,
    request: &v1::ListReviewRequest,
    tablet: TabletId,
    response: &mut v1::ListReviewResponse,
) -> Result<()> {
    let peers = peers_of(view, &request.table, &request.peer)?;
    let Some(first) = peers.keys().next().copied() else {
        return Ok(());
    };
    let region = (!request.peer.is_empty()).then_some(first);
    let page = page(context, view, tablet, region).await?;
    response.truncated |= page.more;
    response.entries.extend(page.entries.iter().filter_map(|entry| {
        let peer = peers.get(&entry.stream.region)?;
        Some(wire_entry(context, &request.table, peer, tablet, entry))
    }));
    Ok(())
}

/// Discards the given entries.
pub(super) async fn discard(
    context: &ServiceContext,
    call: &Call,
    request: v1::ClearReviewRequest,
) -> std::result::Result<v1::ClearReviewResponse, Failure> {
    let (table, peer) = (&request.table, &request.peer);
    if !request.accept_loss {
        let message = "this region loses the discarded rows, and its copy is incomplete until a resync";
        return Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::WouldLoseData, message)
                .object(format!("table {table}"))
                .action("check them with tidemark review list, then retry with --accept-loss")
                .into(),
        );
    }
    if peer.is_empty() || request.ids.is_empty() {
        return Err(Error::invalid(Reason::RequestInvalid, "the request needs a peer and entry IDs").into());
    }
    if request.ids.len() > ENTRIES_MAX {
        let message = format!(
            "{} entry IDs exceed the maximum of {ENTRIES_MAX} per request",
            request.ids.len()
        );
        return Err(Error::invalid(Reason::RequestTooLarge, message).into());
    }
    let (tablets, region) = tablets_and_peer(context, table, peer).await?;
    let named = record_ids_by_tablet(&request.ids, region)?;
    if let Some(foreign_id) = named.keys().find(|id| !tablets.contains(id)) {
        let message = format!("{foreign_id} does not belong to table {table}, or has split");
        return Err(Error::invalid(Reason::RequestInvalid, message)
            .action("use the IDs from: tidemark review list TABLE --kind quarantine")
            .into());
    }
    // INV-88: first, so that no failure leaves a copy that lacks the rows and counts as complete.
    context.replicator.mark_discarded(table, peer).await?;
    let mut total = Discarded::default();
    for (tablet, record_ids) in &named {
        let mut pending = vec![*tablet];
        while let Some(tablet) = pending.pop() {
            match discard_at_leader(context, call, tablet, region, record_ids).await {
                Ok(done) => {
                    total.entries += done.entries;
                    total.rows += done.rows;
                    total.bytes += done.bytes;
                    if done.entries > 0 {
                        tracing::warn!(%table, %peer, %tablet, entries = done.entries, rows = done.rows,
                        bytes = done.bytes, "an operator discarded quarantined rows; they are lost in this region");
                    }
                }
                // Each child has its rows of an entry under the entry's stream and sequence number.
                Err(error) => match children_of(context, tablet).filter(|_| error.kind().is_retryable()) {
                    Some(children) => pending.extend(children),
                    None => return Err(partial_discard_error(error, total).into()),
                },
            }
        }
    }
    Ok(v1::ClearReviewResponse {
        entries: total.entries,
        rows: total.rows,
        bytes: total.bytes,
    })
}

/// Returns a table's tablets, and the region ID of `peer` or, if that is empty, of any peer.
pub(super) async fn tablets_and_peer(
    context: &ServiceContext,
    table: &str,
    peer: &str,
) -> std::result::Result<(Vec<TabletId>, RegionId), Failure> {
    let find = |view: &TableView| -> std::result::Result<(Vec<TabletId>, RegionId), Failure> {
        let region = peers_of(&view.view, table, peer)?.into_keys().next();
        let tablets = view.view.tablets_of(view.id).map(|tablet| tablet.id).collect();
        Ok((tablets, region.ok_or_else(|| not_linked(table, peer))?))
    };
    context.with_table(table, find).await
}

/// The names of a table's peers. A non-empty `peer` selects only that peer.
fn peers_of(view: &CatalogView, table: &str, peer: &str) -> Result<BTreeMap<RegionId, String>> {
    let links = view.table_or_error(table)?.links.iter();
    let selected = links.filter(|(name, _)| peer.is_empty() || *name == peer);
    Ok(selected.map(|(name, link)| (link.peer, name.clone())).collect())
}

fn not_linked(table: &str, peer: &str) -> Error {
    let with = if peer.is_empty() {
        String::new()
    } else {
        format!(" with {peer}")
    };
    Error::new(
        ErrorKind::FailedPrecondition,
        Reason::NotReplicated,
        format!("table {table} is not replicated{with}"),
    )
    .object(format!("table {table}"))
    .action("list the replicated tables: tidemark replication status")
}

/// Reads one tablet's quarantine from the local replica if there is one, else from the leader, else from any replica.
async fn page(
    context: &ServiceContext,
    view: &CatalogView,
    tablet: TabletId,
    region: Option<RegionId>,
) -> Result<QuarantinePage> {
    if let Some(replica) = context.tablets.get(tablet).filter(|replica| replica.group().is_voter()) {
        return replica.quarantine(region, ENTRIES_MAX).await;
    }
    let leader = leader_of(context, tablet);
    let replicas = view.tablets.get(&tablet).into_iter().flat_map(|record| record.hosts());
    let others: Vec<NodeId> = replicas.filter(|node| Some(*node) != leader).collect();
    let mut last = Error::unavailable(Reason::NoQuorum, format!("no known replica of {tablet}"), RETRY_DELAY);
    for node in leader.into_iter().chain(others) {
        match context.nodes.quarantine(node, tablet, region, ENTRIES_MAX).await {
            Ok(page) => return Ok(page),
            Err(error) => last = error,
        }
    }
    Err(last.object(tablet.to_string()))
}

/// Proposes the discard at the tablet's current leader. An attempt with an unknown outcome is not retried, because the
/// retry would not count what the first attempt discarded.
async fn discard_at_leader(
    context: &ServiceContext,
    call: &Call,
    tablet: TabletId,
    region: RegionId,
    record_ids: &[(StreamId, u64)],
) -> Result<Discarded> {
    let mut retries_left = RETRIES_MAX;
    loop {
        let result = match leader_of(context, tablet) {
            Some(node) if node == context.identity.node => match context.tablets.get(tablet) {
                Some(replica) => replica.discard_quarantine(region, record_ids).await,
                None => Err(no_leader(tablet)),
            },
            Some(node) => context.nodes.discard_quarantine(node, tablet, region, record_ids).await,
            None => Err(no_leader(tablet)),
        };
        let error = match result {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let retryable = matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::Unavailable);
        if !retryable
            || children_of(context, tablet).is_some()
            || retries_left == 0
            || call.remaining() < 2 * RETRY_DELAY
        {
            return Err(error);
        }
        retries_left -= 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The tablets that have just replaced `tablet`.
fn children_of(context: &ServiceContext, tablet: TabletId) -> Option<[TabletId; 2]> {
    let children = context.catalog.view().retired.get(&tablet)?.children()?;
    Some(children.map(|child| child.id))
}

fn no_leader(tablet: TabletId) -> Error {
    Error::unavailable(
        Reason::NoLeader,
        format!("{tablet} currently has no leader"),
        RETRY_DELAY,
    )
    .object(tablet.to_string())
}

/// The error for a discard that failed after it had already removed some entries.
fn partial_discard_error(error: Error, done: Discarded) -> Error {
    if done.entries == 0 {
        return error;
    }
    let message = format!(
        "discarded {} entries with {} rows; the remaining entries were not, or may not have been, discarded: {error}",
        done.entries, done.rows
    );
    Error::new(ErrorKind::UnknownOutcome, Reason::PartiallyApplied, message)
        .object(error.object_name())
        .action("check what remains with tidemark review list TABLE --kind quarantine, then retry")
}

fn wire_entry(
    context: &ServiceContext,
    table: &str,
    peer: &str,
    tablet: TabletId,
    entry: &QuarantineEntry,
) -> v1::ReviewEntry {
    let id = id_of(tablet, entry.stream, entry.seq);
    let oldest_ms = entry.oldest_hlc.ms();
    let discard_command =
        format!("tidemark review clear {table} --kind quarantine --peer {peer} --entry {id} --accept-loss");
    let action = if entry.unreadable {
        format!(
            "the record can never be applied; the log of {peer} describes the corruption. To discard it: \
             {discard_command}"
        )
    } else {
        format!(
            "the rows are applied automatically when their family arrives from {peer}; if that takes long, see \
             tidemark replication status {table}. To discard them: {discard_command}"
        )
    };
    let record = v1::QuarantinedRecord {
        tablet: tablet.0,
        cause: entry.cause.clone(),
        action,
        // The age is unknown for an undecodable record that is the first of its stream.
        age_ms: match oldest_ms {
            0 => 0,
            ms => context.clock.now_ms().saturating_sub(ms),
        },
        rows: entry.rows,
        bytes: entry.bytes,
        sample_rows: entry.sample_rows.clone(),
        id,
    };
    v1::ReviewEntry {
        kind: ReviewKind::Quarantine.into(),
        origin: peer.to_owned(),
        committed_micros: micros(oldest_ms),
        row: Bytes::new(),
        content: Some(Content::Quarantined(record)),
        visible: false,
    }
}

/// Formats an entry ID: `local tablet:origin region:origin tablet:sequence number`.
fn id_of(tablet: TabletId, stream: StreamId, seq: u64) -> String {
    format!("{}:{}:{}:{seq}", tablet.0, stream.region.0, stream.tablet)
}

fn parse_id(id: &str) -> Option<(TabletId, StreamId, u64)> {
    let mut parts = id.splitn(4, ':');
    let tablet = TabletId(parts.next()?.parse().ok()?);
    let stream = StreamId {
        region: RegionId(parts.next()?.parse().ok()?),
        tablet: parts.next()?.parse().ok()?,
    };
    Some((tablet, stream, parts.next()?.parse().ok()?))
}

fn record_ids_by_tablet(ids: &[String], region: RegionId) -> Result<BTreeMap<TabletId, Vec<(StreamId, u64)>>> {
    let mut record_ids: BTreeMap<TabletId, Vec<(StreamId, u64)>> = BTreeMap::new();
    for id in ids {
        let Some((tablet, stream, seq)) = parse_id(id).filter(|(_, stream, _)| stream.region == region) else {
            let truncated: String = id.chars().take(64).collect();
            let message = format!("{truncated:?} is not an entry ID of this peer");
            return Err(Error::invalid(Reason::RequestInvalid, message)
                .action("use the IDs from: tidemark review list TABLE --kind quarantine"));
        };
        record_ids.entry(tablet).or_default().push((stream, seq));
    }
    Ok(record_ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_ids_round_trip_and_invalid_ones_are_rejected() {
        let stream = StreamId {
            region: RegionId(2),
            tablet: 9,
        };
        let id = id_of(TabletId(5), stream, 258);
        assert_eq!(id, "5:2:9:258");
        assert_eq!(parse_id(&id), Some((TabletId(5), stream, 258)));
        for bad in ["", "5:2:9", "5:2:9:258:1", "5:70000:9:1", "a:2:9:1", "5:2:9:-1"] {
            assert_eq!(parse_id(bad), None, "{bad}");
        }
        let other = record_ids_by_tablet(&[id], RegionId(3)).unwrap_err();
        assert_eq!(other.reason(), Reason::RequestInvalid, "an entry of another peer");
    }
}
