//! Routes a single-tablet request to the tablet's leader, so that any node can accept any request.
//!
//! The leader serves the request locally. Any other node forwards the same public request. That takes one hop, or two
//! if it goes through a node that reaches a replica which this one does not.
//!
//! ```text
//! candidates   1 this node, if its replica leads     2 the leader from the last hint, the local replica or the cache
//!              3 the preferred replica               4 the other replicas, then those of a running move
//! result       success                 -> done; a forwarded response includes a redirect for the next request
//!              NOT_LEADER              -> no effect: try the hinted node, else the next candidate
//!              connect failure         -> no effect: evict that node from the leader cache, try the next candidate
//!              connection lost         -> try the next candidate if idempotent or with an ID; else unknown outcome
//!              no response, new leader -> the same, without waiting for the keepalive to close the connection
//!              no response to pings    -> the same for a read, even if no other node leads
//!              REPLICA_DAMAGED         -> no effect: wait for the leader transfer and start over (`damage`)
//!              TABLET_SPLIT            -> no effect: once the view has the children, the caller reroutes
//!              any other error         -> return it; unknown outcome if an earlier attempt may have been applied
//!              no candidates left      -> no leader: pause and start over, for up to 1.5 s including failed connects,
//!                                         or 10 s while a majority of the replicas' nodes responds to pings
//! ```

mod hop;
mod replica_choice;
mod waiting;
mod writes;

pub use hop::{Hop, forwarded_request};
pub use replica_choice::ReplicaChoice;
pub use writes::{Outbox, forward_write};

use crate::context::{ServiceContext, TableView, has_split};
use crate::data::partition::no_tablet;
use crate::rpc::absent_peer::name_peers;
use crate::rpc::call::Call;
use crate::rpc::channel::data_client;
use crate::rpc::damage;
use crate::rpc::errors::{Failure, LeaderHint, name_node};
use hop::{Candidates, intact_replica};
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result, TabletId};
use tidemark_catalog::TabletRecord;
use tidemark_proto::erased::{Erased, Slot};
use tidemark_proto::v1::{Redirect, data_client::DataClient};
use tidemark_tablet::Tablet;
use tonic::Status;
use tonic::transport::Channel;
use waiting::{DEPOSED_LEADER_GRACE, await_response, unless_disk_hangs};

/// Retry delay while no leader is known. An election takes well under a second.
const NO_LEADER_RETRY: Duration = Duration::from_millis(100);

/// Pause between two rounds over the candidates.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// How long to search for a leader before failing with `NO_LEADER`: twice the duration of an election. The limit is a
/// time rather than a number of rounds, because a round takes a second for each powered-off host.
const SEARCH_MAX: Duration = Duration::from_millis(1_500);
/// How long to search while enough nodes run to elect a leader, as they may be slow or have just created many tablets.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(10);
/// That longer search ends this long before the deadline, so that a distant caller learns that nothing was applied.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// How long a request that a retired tablet has rejected waits for the catalog to publish the children.
const SPLIT_WAIT_MAX: Duration = Duration::from_secs(5);

/// Whether a request can safely be retried on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idempotency {
    /// The request has no side effects and can always be retried.
    ReadOnly,
    /// The request carries a request ID and is applied at most once. If any attempt has an unknown outcome, a
    /// later failure does too.
    RequestId,
    /// A retry could apply the request twice, so it is retried only if the previous attempt definitely had no effect.
    None,
}

/// The routing and retry policy of a single-tablet request.
#[derive(Clone, Copy, Debug)]
pub struct Forwarding {
    /// Whether retries are safe.
    pub idempotency: Idempotency,
    /// Which replicas may serve the request.
    pub replicas: ReplicaChoice,
    /// Whether to try other nodes after the local replica returns `NOT_LEADER`. False for requests whose order matters.
    pub retry_elsewhere: bool,
}

impl Forwarding {
    /// The policy for reads.
    pub fn read(replicas: ReplicaChoice) -> Forwarding {
        Forwarding {
            idempotency: Idempotency::ReadOnly,
            replicas,
            retry_elsewhere: true,
        }
    }
}

/// The presumed leader of a tablet, according to the local replica or else the leader cache.
pub fn leader_of(context: &ServiceContext, tablet: TabletId) -> Option<NodeId> {
    let here = context.tablets.get(tablet);
    context
        .leaders
        .presumed(tablet.group(), here.as_ref().map(Tablet::group))
}

/// The presumed leader of a tablet, with its address.
pub fn hint(context: &ServiceContext, tablet: TabletId) -> Option<LeaderHint> {
    let node = leader_of(context, tablet)?;
    Some(LeaderHint {
        tablet,
        node,
        address: address_of(context, node)?,
    })
}

fn address_of(context: &ServiceContext, node: NodeId) -> Option<String> {
    if node == context.identity.node {
        return Some(context.identity.address.clone());
    }
    context
        .catalog
        .view()
        .nodes
        .get(&node)
        .map(|record| record.address.clone())
}

/// Executes a request on a replica that `policy` allows. `local` runs it on the local replica; `remote` sends it to
/// another node with the given timeout.
///
/// A tablet is leaderless for well under a second after its leader dies. The request waits here during that time, which
/// is faster than a retry by the caller and is safe because no attempt has had an effect that a retry could duplicate.
///
/// After `TABLET_SPLIT`, [`ServiceContext::after_split`] gives the view in which to route the request again.
pub async fn at_leader<T, L, LF, R, RF>(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    policy: Forwarding,
    local: L,
    remote: R,
) -> std::result::Result<(T, Option<Redirect>), Failure>
where
    T: Send,
    L: Fn(Tablet) -> LF + Sync,
    LF: Future<Output = Result<T>> + Send,
    R: Fn(DataClient<Channel>, Hop) -> RF + Sync,
    RF: Future<Output = std::result::Result<T, Status>> + Send,
{
    let remote = move |channel: Channel, hop: Hop| remote(data_client(channel), hop);
    at_leader_on_channel(context, call, tablet, policy, local, remote).await
}

/// Runs a request at the tablet's leader like [`at_leader`], for a service other than `Data`.
pub async fn at_leader_on_channel<T, L, LF, R, RF>(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    policy: Forwarding,
    local: L,
    remote: R,
) -> std::result::Result<(T, Option<Redirect>), Failure>
where
    T: Send,
    L: Fn(Tablet) -> LF + Sync,
    LF: Future<Output = Result<T>> + Send,
    R: Fn(Channel, Hop) -> RF + Sync,
    RF: Future<Output = std::result::Result<T, Status>> + Send,
{
    let slot = Slot::default();
    let request = Request {
        run: &|replica| slot.fill(local(replica)),
        send: &|channel, hop| slot.fill(remote(channel, hop)),
    };
    let mut attempts = Attempts::default();
    match search(context, call, tablet, policy, &mut attempts, &request).await {
        Ok(redirect) => Ok((slot.take(), redirect)),
        Err(failure) => Err(with_uncertainty(failure, attempts.uncertain)),
    }
}

/// Runs a request like [`at_leader`] at the tablet that holds `row`, and follows the row through splits. The children
/// inherit the request IDs, so an attempt with an unknown outcome can be repeated there.
pub async fn at_leader_of_row<T, L, LF, R, RF>(
    context: &ServiceContext,
    call: &Call,
    mut table: TableView,
    row: &[u8],
    policy: Forwarding,
    local: L,
    remote: R,
) -> std::result::Result<(T, Option<Redirect>), Failure>
where
    T: Send,
    L: Fn(Tablet) -> LF + Sync,
    LF: Future<Output = Result<T>> + Send,
    R: Fn(DataClient<Channel>, Hop) -> RF + Sync,
    RF: Future<Output = std::result::Result<T, Status>> + Send,
{
    let remote = move |channel: Channel, hop: Hop| remote(data_client(channel), hop);
    let slot = Slot::default();
    let request = Request {
        run: &|replica| slot.fill(local(replica)),
        send: &|channel, hop| slot.fill(remote(channel, hop)),
    };
    let mut attempts = Attempts::default();
    loop {
        let tablet = table.view.route(table.id, row).ok_or_else(no_tablet)?;
        let rerouted = match search(context, call, tablet, policy, &mut attempts, &request).await {
            Ok(redirect) => return Ok((slot.take(), redirect)),
            Err(failure) => context.after_split(call, &table, tablet.id, failure),
        };
        table = rerouted.map_err(|failure| with_uncertainty(failure, attempts.uncertain))?;
    }
}

/// How to run a request on the local replica, and how to send it to another node.
struct Request<'a> {
    run: &'a (dyn Fn(Tablet) -> Erased<'a, Error> + Sync),
    send: &'a (dyn Fn(Channel, Hop) -> Erased<'a, Status> + Sync),
}

/// Repeats rounds until the request is served, fails, or its tablet has left the view.
async fn search(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    policy: Forwarding,
    attempts: &mut Attempts,
    request: &Request<'_>,
) -> std::result::Result<Option<Redirect>, Failure> {
    let mut retired_at = None;
    loop {
        let view = context.catalog.view();
        if has_split(&view, tablet.table, tablet.id) {
            return Err(tablet_split(tablet.id).into());
        }
        // The replicas may have moved since the request began.
        let record = view.tablets.get(&tablet.id).unwrap_or(tablet);
        let began = context.clock.monotonic();
        let outcome = round(context, call, record, policy, attempts, request).await;
        // A replica that is cut off refuses only after its refresh has timed out.
        if policy.replicas == ReplicaChoice::Fresh {
            attempts.searched += context.clock.monotonic().saturating_sub(began);
        }
        let is_gone = || has_split(&context.catalog.view(), tablet.table, tablet.id);
        let is_late = || call.remaining() < 2 * ROUND_PAUSE;
        let last = match outcome {
            Ok(Round::Served(redirect)) => return Ok(redirect),
            // Either this node's view or that of the node that responded lacks the children.
            Err(failure) if matches!(failure.error.reason(), Reason::TabletSplit | Reason::TabletNotFound) => {
                let now = context.clock.monotonic();
                let has_waited = now >= *retired_at.get_or_insert(now) + SPLIT_WAIT_MAX;
                if call.forwarded || ((is_late() || has_waited) && !is_gone()) {
                    return Err(failure);
                }
                pause_until_next_view(context, view.revision).await;
                continue;
            }
            // The parent's replicas stop soon after a split.
            Err(failure) if policy.retry_elsewhere && had_no_effect(&failure.error) && is_gone() => continue,
            Err(failure) => return Err(failure),
            Ok(Round::NoLeader(last)) => last,
            // Boxed to keep the future of every request small.
            Ok(Round::Damaged(node, error)) => {
                attempts.has_met_damage = true;
                Box::pin(damage::await_successor(context, call, record, node, error.clone())).await?;
                Some(error)
            }
        };
        if (is_late() || attempts.searched >= search_max(context, call, record)) && !is_gone() {
            let damaged = damage::all_damaged(context, record);
            return Err(damaged.unwrap_or_else(|| search_failed(tablet.id, policy, last)).into());
        }
        let started_at = context.clock.monotonic();
        pause_until_next_view(context, view.revision).await;
        attempts.searched += context.clock.monotonic().saturating_sub(started_at);
    }
}

/// How long to search for the leader of `tablet`. Without a quorum, the caller should soon try another region.
fn search_max(context: &ServiceContext, call: &Call, tablet: &TabletRecord) -> Duration {
    let observed = context.region.get();
    let mut voters = 0;
    for node in &tablet.replicas {
        let runs = observed
            .pong(*node)
            .is_some_and(|pong| !pong.health.failed.contains_key(&tablet.id.group()));
        voters += usize::from(runs && observed.is_intact(*node, tablet.id));
    }
    if 2 * voters > tablet.replicas.len() && call.remaining() > RESPONSE_MARGIN {
        ELECTION_WAIT_MAX
    } else {
        SEARCH_MAX
    }
}

/// Pauses between two rounds, but only until the catalog is past `revision`.
async fn pause_until_next_view(context: &ServiceContext, revision: u64) {
    let mut revisions = context.catalog.watch();
    let changed = async {
        if revisions.wait_for(|latest| *latest > revision).await.is_err() {
            std::future::pending().await
        }
    };
    let _ = tokio::time::timeout(ROUND_PAUSE, changed).await;
}

fn had_no_effect(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::Unavailable)
}

/// The error for a request to a tablet that has been replaced by its children.
pub fn tablet_split(tablet: TabletId) -> Error {
    Error::unavailable(
        Reason::TabletSplit,
        format!("{tablet} has split"),
        Duration::from_millis(10),
    )
    .object(tablet.to_string())
    .action("refresh the table's routing and retry")
}

/// State carried across the attempts of one request.
#[derive(Default)]
struct Attempts {
    /// An earlier attempt may have taken effect.
    uncertain: bool,
    /// A replica was damaged, so only the leader is tried from now on.
    has_met_damage: bool,
    /// Time spent in pauses and failed connects.
    searched: Duration,
}

/// Converts a definite failure to an unknown outcome if an earlier attempt may have taken effect.
fn with_uncertainty(failure: Failure, uncertain: bool) -> Failure {
    let error = failure.error;
    if !uncertain || matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded) {
        return Failure { error, ..failure };
    }
    let message = format!("an earlier attempt may have taken effect, and the retry failed: {error}");
    Error::new(ErrorKind::UnknownOutcome, Reason::UnknownOutcome, message)
        .object(error.object_name())
        .action("retry with the same request ID, or read the row")
        .into()
}

/// The result of trying each candidate once.
enum Round {
    Served(Option<Redirect>),
    /// No leader was reached; holds the last error. Another round is safe.
    NoLeader(Option<Error>),
    /// The replica on that node failed with `REPLICA_DAMAGED`.
    Damaged(NodeId, Error),
}

async fn round(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    policy: Forwarding,
    attempts: &mut Attempts,
    request: &Request<'_>,
) -> std::result::Result<Round, Failure> {
    let mut last = None;
    let here = context.tablets.get(tablet.id);
    let is_any = policy.replicas != ReplicaChoice::Leader;
    let may_follow = is_any && !attempts.has_met_damage && !damage::avoids_local(context, tablet);
    if let Some(replica) = here.filter(|replica| may_follow || leads(context, replica)) {
        let served = match policy.replicas.check(context, &replica).await {
            Ok(()) => unless_disk_hangs(context, &replica, policy.idempotency, (request.run)(replica.clone())).await,
            Err(error) => Err(error),
        };
        match served.map_err(|error| name_peers(context, &replica, error)) {
            Ok(()) => {
                if policy.idempotency == Idempotency::ReadOnly {
                    context.activity.read_from_tablet(tablet.id, context.clock.monotonic());
                }
                return Ok(Round::Served(None));
            }
            Err(error) if error.reason() == Reason::ReplicaDamaged && !call.forwarded => {
                return Ok(Round::Damaged(context.identity.node, error));
            }
            Err(error) if error.kind() != ErrorKind::NotLeader || !policy.retry_elsewhere => {
                return Err(with_hint(context, tablet, error));
            }
            Err(error) => last = Some(error),
        }
    }
    if call.forwarded && !call.is_relayed {
        let error = last.unwrap_or_else(|| not_leader(context, tablet.id));
        return Err(with_hint(context, tablet, error));
    }
    let mut candidates = Candidates::new(context, tablet);
    if is_any {
        candidates.prefer = intact_replica(context, tablet).or(candidates.prefer);
    }
    while let Some(target) = candidates.next() {
        let Ok(channel) = context.nodes.data_channel(target.node) else {
            continue;
        };
        let started_at = context.clock.monotonic();
        let rpc = (request.send)(channel, Hop::of(call, target.node, candidates.relays(target.node)));
        let failure = match await_response(context, tablet.id, target.node, policy.idempotency, rpc).await {
            Ok(()) => return Ok(Round::Served(Some(target.redirect()))),
            Err(failure) => failure,
        };
        let unreachable = matches!(failure.error.reason(), Reason::PeerUnreachable | Reason::TlsFailed);
        match failure.error.kind() {
            ErrorKind::NotLeader => candidates.prefer = failure.hint.map(|hint| hint.node),
            _ if failure.error.reason() == Reason::ReplicaDamaged => {
                return Ok(Round::Damaged(target.node, failure.error));
            }
            ErrorKind::Unavailable if unreachable => {
                context.leaders.invalidate(target.node);
                attempts.searched += context.clock.monotonic().saturating_sub(started_at);
            }
            ErrorKind::UnknownOutcome if policy.idempotency != Idempotency::None => {
                attempts.uncertain |= policy.idempotency == Idempotency::RequestId;
                candidates.prefer = leader_of(context, tablet.id);
                if policy.idempotency == Idempotency::ReadOnly {
                    // Not the whole attempt, which may have been reading for most of its time.
                    attempts.searched += context
                        .clock
                        .monotonic()
                        .saturating_sub(started_at)
                        .min(DEPOSED_LEADER_GRACE);
                }
            }
            // The deadline was based on this node's time, so the client should retry with the leader's.
            ErrorKind::Busy if failure.error.reason() == Reason::WriteExpired => {
                return Err(Failure {
                    hint: Some(target),
                    ..failure
                });
            }
            _ => return Err(failure),
        }
        tracing::debug!(tablet = %tablet.id, node = %target.node, error = %failure.error, "trying the next node");
        last = Some(name_node(failure.error, target.node));
    }
    Ok(Round::NoLeader(last))
}

/// True if the local replica considers itself the leader.
fn leads(context: &ServiceContext, replica: &Tablet) -> bool {
    replica.group().leader() == Some(context.identity.node)
}

/// The `NOT_LEADER` error of this node for a tablet.
pub fn not_leader(context: &ServiceContext, tablet: TabletId) -> Error {
    Error::new(
        ErrorKind::NotLeader,
        Reason::NotLeader,
        format!("{} does not lead {tablet}", context.identity.node),
    )
    .object(tablet.to_string())
    .action("send the request to the hinted node, or to any node without the tidemark-forwarded header")
    .retry_after(NO_LEADER_RETRY)
}

/// Attaches a leader hint to a `NOT_LEADER` error, unless the hint would name this node.
fn with_hint(context: &ServiceContext, tablet: &TabletRecord, error: Error) -> Failure {
    let useful = error.kind() == ErrorKind::NotLeader;
    let known = hint(context, tablet.id).filter(|hint| useful && hint.node != context.identity.node);
    Failure { error, hint: known }
}

/// The error after an unsuccessful leader search: the last error if a write's outcome is unknown, else `NO_LEADER`.
fn search_failed(tablet: TabletId, policy: Forwarding, last: Option<Error>) -> Error {
    let is_write = policy.idempotency != Idempotency::ReadOnly;
    match last {
        Some(error) if is_write && error.kind() == ErrorKind::UnknownOutcome => error,
        other if policy.replicas == ReplicaChoice::Any => {
            let cause = other.as_ref().map_or("no known replica", Error::message);
            let message = format!("no reachable replica of {tablet} has its data: {cause}");
            Error::unavailable(Reason::NoQuorum, message, NO_LEADER_RETRY)
                .object(tablet.to_string())
                .action("start one of its nodes, or read only the other key ranges: tidemark cluster status --tablets")
        }
        other => {
            let cause = other.map_or_else(|| "no known replica".to_owned(), |error| error.message().to_owned());
            Error::unavailable(
                Reason::NoLeader,
                format!("{tablet} currently has no leader: {cause}"),
                NO_LEADER_RETRY,
            )
            .object(tablet.to_string())
            .action(
                "a leader is elected automatically once a majority of the replicas is up: \
                tidemark cluster status --tablets",
            )
        }
    }
}
