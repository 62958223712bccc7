//! Calls to a peer region ([`PeerCall`]) and to a tablet's leader ([`TabletCall`]).
//!
//! Each call and each reply is a variant of a `oneof` in region.proto or internode.proto, which also say which reply
//! belongs to which call. Every call must be safe to retry.

use crate::protocol::{PeerLink, RegionIdentity, TabletAccess};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_proto::replication as wire;
use tidemark_runtime::SharedClock;

pub use tidemark_proto::internal::{call_tablet_request::TabletCall, call_tablet_response::TabletReply};
pub use tidemark_proto::region::{call_request::PeerCall, call_response::PeerReply};

/// How long a call waits for a tablet to elect a leader, which takes about a second. Failing instead would cost a peer
/// a WAN round trip and a backoff per attempt, and would block its later messages.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The catalog views with which a request is tried while it meets retired tablets.
const SPLIT_VIEWS_MAX: u32 = 10;
/// Interval between attempts to reach the new leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The content of one variant of the reply `R`.
pub(crate) trait FromReply<R>: Sized {
    /// Fails with `UNSUPPORTED` for another variant.
    fn from_reply(reply: R) -> Result<Self>;
}

macro_rules! replies {
    ($($reply:ident::$variant:ident => $content:ty,)*) => {
        $(impl FromReply<$reply> for $content {
            fn from_reply(reply: $reply) -> Result<$content> {
                match reply {
                    $reply::$variant(content) => Ok(content),
                    _ => Err(malformed(concat!("the reply is not ", stringify!($variant)))),
                }
            }
        })*
    };
}

replies! {
    PeerReply::Done => (),
    PeerReply::Member => wire::MemberState,
    PeerReply::Filter => wire::FilterResponse,
    PeerReply::Progress => wire::CopySummary,
    PeerReply::Splits => wire::Splits,
    PeerReply::Pinned => wire::Pinned,
    PeerReply::Waiting => wire::Waiting,
    PeerReply::Scanned => wire::Scanned,
    PeerReply::Heartbeat => wire::HeartbeatResponse,
    PeerReply::Switched => wire::SwitchoverOutcome,
    PeerReply::Ownership => Bytes,
    PeerReply::Facts => wire::RegionFacts,
    PeerReply::Leases => wire::RegionLeases,

    TabletReply::Done => (),
    TabletReply::Sync => wire::TabletSync,
    TabletReply::Filter => wire::FilterResponse,
    TabletReply::Page => wire::TabletPage,
    TabletReply::Pinned => wire::Pinned,
    TabletReply::Waiting => wire::Waiting,
    TabletReply::Scanned => wire::Scanned,
    TabletReply::CaughtUp => bool,
    TabletReply::Wait => wire::WaitResponse,
    TabletReply::Totals => wire::TabletTotals,
    TabletReply::Arrivals => wire::Arrivals,
}

/// The table that a call concerns, which the peer must be granted (INV-65). The handler of a call without one must
/// ignore the other tables itself.
pub fn table_of(call: &PeerCall) -> Option<&str> {
    match call {
        PeerCall::RoundStatus(request) => Some(&request.table),
        PeerCall::JoinRound(request) => Some(&request.table),
        PeerCall::CopyFilter(scope) | PeerCall::FinishCopy(scope) => Some(&scope.table),
        PeerCall::CopyProgress(request) => Some(&request.table),
        PeerCall::SyncRetention(request) => Some(&request.table),
        PeerCall::Verify(request) => Some(&request.table),
        PeerCall::SyncOwner(request)
        | PeerCall::CheckTarget(request)
        | PeerCall::AwaitCatchUp(request)
        | PeerCall::Switchover(request)
        | PeerCall::SetMode(request)
        | PeerCall::SetWitness(request) => Some(&request.table),
        PeerCall::DrStatus(_) | PeerCall::SchemaChanged(()) | PeerCall::Heartbeat(_) | PeerCall::PollLeases(()) => None,
    }
}

/// True if the call stores row entries, so that a leader with a full disk must reject it.
pub fn stores_entries(call: &TabletCall) -> bool {
    matches!(call, TabletCall::Import(_) | TabletCall::Repair(_))
}

/// The call or reply in a `oneof`. A variant that this release does not know is decoded as `None`, and fails with
/// `UNSUPPORTED`.
pub fn known<T>(oneof: Option<T>) -> Result<T> {
    oneof.ok_or_else(unsupported)
}

pub(crate) fn unsupported() -> Error {
    let message = "the replication call or reply is empty, or this release does not implement it";
    Error::new(ErrorKind::Unsupported, Reason::Unsupported, message).action("upgrade the node")
}

pub(crate) fn malformed(why: &str) -> Error {
    Error::invalid(Reason::Unsupported, format!("malformed replication call: {why}"))
        .action("check that the nodes and regions run compatible releases")
}

/// Calls a peer region once.
pub(crate) async fn call_peer<R: FromReply<PeerReply>>(
    link: &dyn PeerLink,
    from: RegionIdentity,
    call: PeerCall,
) -> Result<R> {
    R::from_reply(link.call(from, call).await?)
}

/// Calls a tablet's leader, and waits out a leader change.
pub(crate) async fn call_tablet<R: FromReply<TabletReply>>(
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
    tablet: TabletId,
    call: TabletCall,
) -> Result<R> {
    R::from_reply(across_leader_changes(clock, || tablets.call(tablet, call.clone())).await?)
}

/// Repeats an idempotent request to a tablet for a few seconds while it fails because of a leader change.
pub(crate) async fn across_leader_changes<T, F>(clock: &SharedClock, attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = clock.monotonic() + LEADER_WAIT_TIMEOUT;
    loop {
        match attempt().await {
            Err(error) if is_leader_change(&error) && clock.monotonic() < deadline => {}
            response => return response,
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
}

/// Runs an idempotent request with the current catalog view. If it meets a tablet that has split, it is repeated with
/// the next view, unless that takes more than a few seconds to arrive.
pub async fn across_splits<T, F>(catalog: &Catalog, attempt: impl Fn(Arc<CatalogView>) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut views_left = SPLIT_VIEWS_MAX;
    loop {
        let view = catalog.view();
        let revision = view.revision;
        let error = match attempt(view).await {
            Err(error) if error.reason() == Reason::TabletSplit => error,
            response => return response,
        };
        views_left -= 1;
        let mut revisions = catalog.watch();
        let changed = async { revisions.wait_for(|latest| *latest > revision).await.is_ok() };
        if views_left == 0 || tokio::time::timeout(LEADER_WAIT_TIMEOUT, changed).await != Ok(true) {
            return Err(error);
        }
    }
}

/// True for an error that clears once the tablet has a new leader. A leader that was killed appears as an unreachable
/// node.
pub(crate) fn is_leader_change(error: &Error) -> bool {
    error.kind() == ErrorKind::NotLeader
        || matches!(
            error.reason(),
            Reason::NoLeader
                | Reason::ReplicaStopped
                | Reason::PeerUnreachable
                | Reason::TlsFailed
                | Reason::ConnectionLost
        )
}
