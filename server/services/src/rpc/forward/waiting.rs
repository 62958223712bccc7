//! Ends the wait for a replica that may never respond: its disk hangs, or its node is frozen or cut off.

use super::{Idempotency, ROUND_PAUSE, leader_of, leads, not_leader};
use crate::context::ServiceContext;
use crate::rpc::channel::CONNECT_TIMEOUT;
use crate::rpc::errors::{Failure, from_status, from_write_status};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result, TabletId};
use tidemark_tablet::Tablet;
use tonic::Status;

/// How long a deposed leader is given to respond to the request or to a ping, besides the slack.
pub(super) const DEPOSED_LEADER_GRACE: Duration = Duration::from_millis(250);
/// A read stops waiting for a node that has responded to no ping for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// How often a slow local request checks whether the disk hangs.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Awaits the local replica, but stops once this node's disk hangs and the replica does not lead. The thread that
/// waits for the disk may never return.
pub(super) async fn unless_disk_hangs<T>(
    context: &ServiceContext,
    replica: &Tablet,
    idempotency: Idempotency,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let own = context.identity.node;
    let hangs = || {
        context
            .region
            .get()
            .pong(own)
            .is_some_and(|pong| !pong.health.disk_error.is_empty())
    };
    let replaced = async {
        loop {
            tokio::time::sleep(HANG_POLL_INTERVAL).await;
            if hangs() && !leads(context, replica) {
                break;
            }
        }
    };
    let tablet = replica.descriptor().tablet;
    tokio::select! {
        biased;
        served = work => served,
        () = replaced => Err(match idempotency {
            Idempotency::ReadOnly => not_leader(context, tablet),
            Idempotency::RequestId | Idempotency::None => {
                let message = format!("the disk of {own} hangs, and it no longer leads {tablet}");
                Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message).object(tablet.to_string())
            }
        }),
    }
}

/// Awaits another node's response, but stops early if that node is [`unresponsive`]. The keepalive would take seconds
/// to close the connection.
pub(super) async fn await_response<T>(
    context: &ServiceContext,
    tablet: TabletId,
    node: NodeId,
    idempotency: Idempotency,
    rpc: impl Future<Output = std::result::Result<T, Status>>,
) -> std::result::Result<T, Failure> {
    tokio::select! {
        biased;
        response = rpc => response.map_err(|status| match idempotency {
            Idempotency::ReadOnly => from_status(&status),
            Idempotency::RequestId | Idempotency::None => from_write_status(&status),
        }),
        () = unresponsive(context, tablet, node, idempotency) => {
            // The node may have applied the request before it became unresponsive.
            let message = format!("{node} did not respond to a request for {tablet}");
            Err(Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message)
                .object(tablet.to_string())
                .into())
        }
    }
}

/// Resolves once waiting for `node` is no longer useful, because another node leads or, for a read, it is silent.
async fn unresponsive(context: &ServiceContext, tablet: TabletId, node: NodeId, idempotency: Idempotency) {
    let sent_at = context.clock.monotonic();
    let before = leader_of(context, tablet);
    loop {
        tokio::time::sleep(ROUND_PAUSE).await;
        let now = leader_of(context, tablet);
        let is_replaced = now.is_some() && now != before && now != Some(node);
        let is_suspect = is_replaced || idempotency == Idempotency::ReadOnly && is_silent(context, node);
        if !is_suspect {
            continue;
        }
        let grace = DEPOSED_LEADER_GRACE + context.nodes.slack();
        if idempotency != Idempotency::ReadOnly {
            // A live node that has lost the leadership rejects a write immediately. Also wait out the connect timeout:
            // a connect failure proves that the write was not applied, which is more useful than an unknown outcome.
            let waited = context.clock.monotonic().saturating_sub(sent_at);
            return tokio::time::sleep(CONNECT_TIMEOUT.saturating_sub(waited) + grace).await;
        }
        // A read may run for long and stays valid on the node where it started, so keep waiting if that node is alive.
        // The ping is boxed to keep the future of every forwarded request small.
        let ping = Box::pin(context.nodes.ping(node));
        if !matches!(tokio::time::timeout(grace, ping).await, Ok(Ok(_))) {
            return;
        }
        // The node is alive. Every waiting read pings it, so do not ping on every poll.
        tokio::time::sleep(DEPOSED_LEADER_GRACE).await;
    }
}

fn is_silent(context: &ServiceContext, node: NodeId) -> bool {
    let observed = context.region.get();
    let seen = observed.nodes.get(&node);
    seen.is_some_and(|seen| seen.pong.is_none() && seen.unchanged_for >= SILENCE_MAX)
}
