//! Generic calls to a peer region ([`PeerMethod`]) and to a tablet's leader ([`TabletMethod`]).
//!
//! A call is a method code and a protobuf body. The body's struct is defined next to the feature that uses it, so a new
//! method needs no change to the gRPC services. Every method must be safe to retry.

use crate::copy::CopyScope;
use crate::dr::peer::OwnerRequest;
use crate::link::retention::RetentionRequest;
use crate::link::round::{JoinRequest, StatusRequest};
use crate::protocol::{PeerLink, RegionIdentity, TabletAccess};
use crate::status::sync::ProgressRequest;
use crate::verify::RegionRequest;
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, Result, TabletId};
use tidemark_catalog::{Catalog, CatalogView};
use tidemark_runtime::SharedClock;

/// How long a call waits for a tablet to elect a leader, which takes about a second. Failing instead would cost a peer
/// a WAN round trip and a backoff per attempt, and would block its later messages.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The catalog views with which a request is tried while it meets sealed tablets.
const SPLIT_VIEWS_MAX: u32 = 10;
/// Interval between attempts to reach the new leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

macro_rules! methods {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $code:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $code,)*
        }

        impl $name {
            /// The wire code.
            pub fn code(self) -> u32 {
                self as u32
            }

            /// The method with this wire code. Fails with `UNSUPPORTED` if this release has none.
            pub fn from_code(code: u32) -> Result<$name> {
                match code {
                    $($code => Ok($name::$variant),)*
                    _ => Err(unsupported(code)),
                }
            }
        }
    };
}

methods! {
    /// A method of [`PeerLink::call`], served by [`crate::Replicator::on_call`]. Codes never change meaning.
    PeerMethod {
        // Sync rounds: 1 to 19.
        /// Asks for the peer's record of a table and its part in the table's round.
        RoundStatus = 1,
        /// Asks the peer to join a round.
        JoinRound = 2,

        // Copies: 20 to 39.
        /// Asks what a copy into a row range must contain.
        CopyFilter = 20,
        /// Announces that a copy into a row range has sent its last chunk.
        FinishCopy = 21,
        /// Asks how far the peer's copy to the caller has come.
        CopyProgress = 22,

        // Verify and repair: 40 to 59.
        /// Runs a step of a verification.
        Verify = 40,

        // Schema changes: 60 to 79.
        /// Makes the peer ask for the caller's families now instead of at its next poll.
        SchemaChanged = 60,
        /// Makes the peer fetch the named drops, TTLs and version limits from the caller, and give them to its tablets.
        SyncRetention = 61,

        // Idle links: 80 to 99.
        /// Reports the streams that have nothing to ship.
        Heartbeat = 80,

        // Ownership: 100 to 104.
        /// Makes the peer fetch the caller's ownership epoch and give it to its tablets.
        SyncOwner = 100,
        /// Like `SyncOwner`, but fails if the peer cannot take writes.
        CheckTarget = 101,
        /// Makes a former owner wait until the target of a switchover has its writes.
        DrainOwner = 102,
        /// Runs a switchover in the owner.
        Switchover = 103,
        /// Changes the mode in the owner.
        SetMode = 104,

        // Disaster recovery status: 105 to 109.
        /// Asks whether the peer could take over some tables.
        DrStatus = 105,
    }
}

methods! {
    /// A method of [`TabletAccess::call`], served by [`crate::tablet_call::serve`]. Codes never change meaning.
    TabletMethod {
        // Sync rounds: 1 to 19.
        /// Asks for which round the tablet has frozen, and which of its copies are done.
        SyncStatus = 1,

        // Copies: 20 to 39.
        /// Asks what a copy into the tablet must contain.
        CopyFilter = 20,
        /// Imports a chunk.
        Import = 21,
        /// Waits until the tablet's peers have the tombstones that its imports wrote.
        FinishImport = 22,
        /// Reads a page of the salvage list.
        Salvage = 23,
        /// Empties the salvage list.
        ClearSalvage = 24,

        // Verify and repair: 40 to 59.
        /// Runs a step of a verification.
        Verify = 40,
        /// Writes the entries of a repair.
        Repair = 41,

        // Ownership: 100 to 104.
        /// Waits until a peer has the tablet's rows.
        Drain = 100,

        // Late writes: 110 to 114.
        /// Asks for the size of the list of late writes.
        LateTotals = 110,
        /// Reads a page of that list.
        LateWrites = 111,
        /// Empties that list.
        ClearLateWrites = 112,

        // RPO controls: 115 to 119.
        /// Waits until the tablet's peers have every write that it has acknowledged.
        WaitForPeers = 115,
    }
}

impl PeerMethod {
    /// The table that a call concerns, which the peer must be granted (INV-65). The handler of a method without one
    /// must ignore the other tables itself.
    pub fn table(self, body: Bytes) -> Result<Option<String>> {
        Ok(Some(match self {
            PeerMethod::RoundStatus => from_body::<StatusRequest>(body)?.table,
            PeerMethod::JoinRound => from_body::<JoinRequest>(body)?.table,
            PeerMethod::CopyFilter | PeerMethod::FinishCopy => from_body::<CopyScope>(body)?.table,
            PeerMethod::CopyProgress => from_body::<ProgressRequest>(body)?.table,
            PeerMethod::SyncRetention => from_body::<RetentionRequest>(body)?.table,
            PeerMethod::Verify => from_body::<RegionRequest>(body)?.table,
            PeerMethod::SyncOwner
            | PeerMethod::CheckTarget
            | PeerMethod::DrainOwner
            | PeerMethod::Switchover
            | PeerMethod::SetMode => from_body::<OwnerRequest>(body)?.table,
            PeerMethod::DrStatus | PeerMethod::SchemaChanged | PeerMethod::Heartbeat => return Ok(None),
        }))
    }
}

impl TabletMethod {
    /// True if the method stores row entries, so that a leader with a full disk must reject it.
    pub fn stores_entries(self) -> bool {
        matches!(self, TabletMethod::Import | TabletMethod::Repair)
    }
}

pub(crate) fn unsupported(code: u32) -> Error {
    let message = format!("this release does not implement replication method {code}");
    Error::new(ErrorKind::Unsupported, Reason::Unsupported, message).action("upgrade the node")
}

/// Encodes a request or response. `()` is the empty body.
pub fn to_body(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a request or response. Fields of type `Bytes` share the memory of `body`.
pub fn from_body<M: Message + Default>(body: Bytes) -> Result<M> {
    M::decode(body).map_err(|error| {
        Error::invalid(Reason::Unsupported, format!("malformed replication call: {error}"))
            .action("check that the nodes and regions run compatible releases")
    })
}

/// Calls a peer region once.
pub async fn call_peer<R: Message + Default>(
    link: &dyn PeerLink,
    from: RegionIdentity,
    method: PeerMethod,
    request: &impl Message,
) -> Result<R> {
    from_body(link.call(from, method, to_body(request)).await?)
}

/// Calls a tablet's leader, and waits out a leader change.
pub async fn call_tablet<R: Message + Default>(
    tablets: &dyn TabletAccess,
    clock: &SharedClock,
    tablet: TabletId,
    method: TabletMethod,
    request: &impl Message,
) -> Result<R> {
    let body = to_body(request);
    from_body(across_leader_changes(clock, || tablets.call(tablet, method, body.clone())).await?)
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
pub(crate) async fn across_splits<T, F>(catalog: &Catalog, attempt: impl Fn(Arc<CatalogView>) -> F) -> Result<T>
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
