//! `Tables.ScrubTable`: runs one step of a scrub that the client drives. The server keeps no state for it.
//!
//! Tablets go in row order. Stage n of a tablet verifies the files of its n-th replica, and the last compares them.

use bytes::Bytes;
use std::time::Duration;
use tidemark_base::{Error, Result, TabletId};
use tidemark_control::{ScrubCall, ScrubReply};
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;
use tidemark_services::rpc::errors::Failure;
use tidemark_services::rpc::forward::{leader_of, not_leader};

/// How long a comparison is retried while the tablet has no leader: a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) async fn step(
    context: &ServiceContext,
    request: v1::ScrubTableRequest,
) -> std::result::Result<v1::ScrubTableResponse, Failure> {
    let table = context.with_table(&request.name, |table| Ok(table.clone())).await?;
    let mut at = request.position.unwrap_or_default();
    let tablet = table.view.route(table.id, &at.row);
    let tablet = tablet.ok_or_else(|| Error::internal("no tablet contains the row"))?;
    // The tablet has split, or its replicas have moved.
    let replicas: Vec<u64> = tablet.replicas.iter().map(|node| node.0).collect();
    if (at.tablet, &at.replicas) != (tablet.id.0, &replicas) {
        (at.tablet, at.replicas, at.stage, at.cursor) = (tablet.id.0, replicas, 0, Bytes::new());
    }
    let (replica, cursor) = (tablet.replicas.get(at.stage as usize), at.cursor.clone());
    let (reply, failed) = match replica {
        Some(node) => {
            let reply = context
                .scrubber()?
                .call(*node, tablet.id, ScrubCall::VerifyFiles(cursor));
            (reply.await, format!("the replica on {node} was not verified"))
        }
        None if tablet.replicas.len() == 1 => (Ok(ScrubReply::default()), String::new()),
        None => (
            compare(context, tablet.id, cursor).await,
            "the replicas were not compared".to_owned(),
        ),
    };
    let reply = reply.unwrap_or_else(|error| ScrubReply {
        findings: vec![format!("{failed}: {}", error.message())],
        ..ScrubReply::default()
    });
    let next = match (reply.next.is_empty(), replica) {
        (false, _) => Some(v1::ScrubPosition {
            cursor: reply.next,
            ..at
        }),
        (true, Some(_)) => Some(v1::ScrubPosition {
            stage: at.stage + 1,
            cursor: Bytes::new(),
            ..at
        }),
        (true, None) => tablet.range.end.clone().map(|row| v1::ScrubPosition {
            row,
            ..v1::ScrubPosition::default()
        }),
    };
    let starts = || table.view.tablets_of(table.id).map(|tablet| &tablet.range.start);
    let is_done = |start: &&Bytes| next.as_ref().is_none_or(|next| **start < next.row);
    Ok(v1::ScrubTableResponse {
        tablet: tablet.id.0,
        findings: reply.findings,
        verified_bytes: replica.map_or(0, |_| reply.bytes),
        compared_bytes: replica.map_or(reply.bytes, |_| 0),
        tablets: starts().count() as u32,
        tablets_done: starts().filter(is_done).count() as u32,
        next,
    })
}

async fn compare(context: &ServiceContext, tablet: TabletId, cursor: Bytes) -> Result<ScrubReply> {
    let deadline = context.clock.monotonic() + LEADER_TIMEOUT;
    loop {
        let call = ScrubCall::Compare(cursor.clone());
        let reply = match leader_of(context, tablet) {
            Some(leader) => context.scrubber()?.call(leader, tablet, call).await,
            None => Err(not_leader(context, tablet)),
        };
        if reply.is_ok() || context.clock.monotonic() >= deadline {
            return reply;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
