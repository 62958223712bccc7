//! Any node answers any request: one that leads the tablet answers itself, any other passes the same public request on to
//! the leader, at most one hop.
//!
//! ```text
//! who next?   1 this node, if its replica leads         2 the leader by the last hint, this replica or the LeaderCache table
//!             3 the preferred replica                   4 the other replicas
//! and then?   answered                -> done; a forwarded answer says where to go next time (redirect)
//!             NOT_LEADER              -> nothing was done: the node that it names, else the next one
//!             never connected         -> nothing was done: forget that leader, the next one
//!             broken under way        -> the next one only where a repeat is harmless (reads, tokens); else unknown outcome
//!             silent, with a successor -> the same, without waiting until its connection is given up
//!             any other error         -> that is the answer; of a change with a token that may have been made by an earlier
//!                                        try: unknown outcome
//!             nobody left to ask      -> nobody leads right now: the same again after a pause, for 1.5 s, with what went into
//!                                        connections that were not made
//! ```

use crate::context::ServiceContext;
use crate::rpc::call::{CLUSTER_ID, Call, FORWARDED};
use crate::rpc::channel::CONNECT_LIMIT;
use crate::rpc::errors::{Failure, LeaderHint, from_status, from_write_status};
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result, TabletId};
use tidemark_catalog::TabletRecord;
use tidemark_proto::v1::{Redirect, data_client::DataClient};
use tidemark_tablet::Tablet;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The delay told to a caller while no leader is known: an election takes well below a second.
const NO_LEADER_RETRY: Duration = Duration::from_millis(100);

/// Between two rounds of asking everyone.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// How long nobody may be found before a tablet is said to have no leader: twice what an election takes. Time and not rounds, of which
/// each takes a second for every host that is off.
const SEARCH_MAX: Duration = Duration::from_millis(1_500);
/// How long a node that has a successor may take to answer, or to show that it lives.
const FAREWELL: Duration = Duration::from_millis(250);

/// What a repeat of a request at another node may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// Nothing: it reads.
    Harmless,
    /// Nothing more: it carries an idempotency token. But once a try may have taken effect, the whole request may have.
    Once,
    /// Take effect twice: only where the first try certainly had none.
    Risky,
}

/// Which replicas may answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answerer {
    /// The leader only.
    Leader,
    /// Any, the one here first.
    Any,
}

/// How to find the answer to a request on one tablet.
#[derive(Clone, Copy, Debug)]
pub struct Forwarding {
    /// What a repeat may do.
    pub repeat: Repeat,
    /// Who may answer.
    pub answerer: Answerer,
    /// False = once the replica here has rejected, say so instead of asking elsewhere: for requests whose order counts.
    pub onward: bool,
}

impl Forwarding {
    /// For reads.
    pub fn read(answerer: Answerer) -> Forwarding {
        Forwarding {
            repeat: Repeat::Harmless,
            answerer,
            onward: true,
        }
    }
}

/// The node that is believed to lead a tablet: by the replica here, else by what others said.
pub fn leader_of(context: &ServiceContext, tablet: TabletId) -> Option<NodeId> {
    let here = context.tablets.get(tablet).and_then(|tablet| tablet.group().leader());
    here.or_else(|| context.leaders.leader(tablet.group()))
}

/// Where that tablet's leader is believed to be, with its address.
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

/// Has a request on one tablet answered by whoever can. `local` answers with the replica here, `remote` sends it to
/// another node, within the time given.
///
/// While nobody leads, which is how a tablet is for well below a second after its leader died, the request waits here: that
/// is sooner answered than sent again by its caller, and nothing was done yet.
pub async fn at_leader<T, L, LF, R, RF>(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    how: Forwarding,
    local: L,
    remote: R,
) -> std::result::Result<(T, Option<Redirect>), Failure>
where
    L: Fn(Tablet) -> LF,
    LF: Future<Output = Result<T>>,
    R: Fn(DataClient<Channel>, Duration) -> RF,
    RF: Future<Output = std::result::Result<T, Status>>,
{
    let mut tries = Tries::default();
    loop {
        let last = match round(context, call, tablet, how, &mut tries, &local, &remote).await {
            Ok(Round::Answered(answer, redirect)) => return Ok((answer, redirect)),
            Ok(Round::Nobody(last)) => last,
            Err(failure) => return Err(doubted(failure, tries.uncertain)),
        };
        if tries.searched >= SEARCH_MAX || call.left() < 2 * ROUND_PAUSE {
            return Err(doubted(exhausted(tablet.id, last).into(), tries.uncertain));
        }
        let began = context.clock.monotonic();
        tokio::time::sleep(ROUND_PAUSE).await;
        tries.searched += context.clock.monotonic().saturating_sub(began);
    }
}

/// What came of a request so far.
#[derive(Default)]
struct Tries {
    /// One may have taken effect.
    uncertain: bool,
    /// Time in which nobody had the request.
    searched: Duration,
}

/// The failure of a request of which a try may have taken effect: then it is not certain, however certain the last try's
/// failure is.
fn doubted(failure: Failure, uncertain: bool) -> Failure {
    let error = failure.error;
    if !uncertain || matches!(error.kind(), ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded) {
        return Failure { error, ..failure };
    }
    let message = format!("a try may have taken effect; the one after it failed: {error}");
    Error::new(ErrorKind::UnknownOutcome, Reason::UnknownOutcome, message)
        .object(error.object_name())
        .action("repeat it with the same token, or read the row")
        .into()
}

/// What came of asking everyone once.
enum Round<T> {
    Answered(T, Option<Redirect>),
    /// Nobody leads, or none that does could be reached: with the last reason. Nothing was done, or a repeat is harmless.
    Nobody(Option<Error>),
}

async fn round<T, L, LF, R, RF>(
    context: &ServiceContext,
    call: &Call,
    tablet: &TabletRecord,
    how: Forwarding,
    tries: &mut Tries,
    local: &L,
    remote: &R,
) -> std::result::Result<Round<T>, Failure>
where
    L: Fn(Tablet) -> LF,
    LF: Future<Output = Result<T>>,
    R: Fn(DataClient<Channel>, Duration) -> RF,
    RF: Future<Output = std::result::Result<T, Status>>,
{
    let mut last = None;
    let here = context.tablets.get(tablet.id);
    if let Some(replica) = here.filter(|replica| how.answerer == Answerer::Any || leads(context, replica)) {
        match local(replica).await {
            Ok(answer) => return Ok(Round::Answered(answer, None)),
            Err(error) if error.kind() != ErrorKind::NotLeader || !how.onward => {
                return Err(with_hint(context, tablet, error));
            }
            Err(error) => last = Some(error),
        }
    }
    if call.forwarded {
        let error = last.unwrap_or_else(|| not_leader(context, tablet.id));
        return Err(with_hint(context, tablet, error));
    }
    let mut search = Search::new(context, tablet);
    while let Some(target) = search.next() {
        let Ok(client) = context.peers.data(target.node) else {
            continue;
        };
        let began = context.clock.monotonic();
        let answering = remote(client, call.left());
        let failure = match answer_of(context, tablet.id, target.node, how.repeat, answering).await {
            Ok(answer) => return Ok(Round::Answered(answer, Some(target.redirect()))),
            Err(failure) => failure,
        };
        let unreachable = failure.error.reason() == Reason::PeerUnreachable;
        match failure.error.kind() {
            ErrorKind::NotLeader => search.prefer = failure.hint.map(|hint| hint.node),
            ErrorKind::Unavailable if unreachable => {
                context.leaders.invalidate(target.node);
                tries.searched += context.clock.monotonic().saturating_sub(began);
            }
            ErrorKind::UnknownOutcome if how.repeat != Repeat::Risky => {
                tries.uncertain |= how.repeat == Repeat::Once;
                search.prefer = leader_of(context, tablet.id);
            }
            _ => return Err(failure),
        }
        tracing::debug!(tablet = %tablet.id, node = %target.node, error = %failure.error, "asking the next node");
        last = Some(failure.error);
    }
    Ok(Round::Nobody(last))
}

/// Waits for another node's answer, but not for a silent node that has a successor: its connection is given up only after seconds.
async fn answer_of<T>(
    context: &ServiceContext,
    tablet: TabletId,
    node: NodeId,
    repeat: Repeat,
    answering: impl Future<Output = std::result::Result<T, Status>>,
) -> std::result::Result<T, Failure> {
    tokio::select! {
        biased;
        answer = answering => answer.map_err(|status| match repeat {
            Repeat::Harmless => from_status(&status),
            Repeat::Once | Repeat::Risky => from_write_status(&status),
        }),
        () = replaced(context, tablet, node, repeat) => {
            // It may have acted on the request before it fell silent.
            let message = format!("{node} has not answered, and another node leads {tablet} now");
            Err(Error::new(ErrorKind::UnknownOutcome, Reason::LeaderChanged, message)
                .object(tablet.to_string())
                .into())
        }
    }
}

/// Returns when another node leads, which did not when this one was asked, and this one is not to be waited for any more.
async fn replaced(context: &ServiceContext, tablet: TabletId, node: NodeId, repeat: Repeat) {
    let asked = context.clock.monotonic();
    let before = leader_of(context, tablet);
    loop {
        tokio::time::sleep(ROUND_PAUSE).await;
        let now = leader_of(context, tablet);
        if now.is_none() || now == before || now == Some(node) {
            continue;
        }
        if repeat != Repeat::Harmless {
            // Whoever lives and leads no more answers a change at once. And if the connection could not even be made, that is known
            // by its limit: then the change was certainly not done, which is worth the wait.
            let waited = context.clock.monotonic().saturating_sub(asked);
            return tokio::time::sleep(CONNECT_LIMIT.saturating_sub(waited) + FAREWELL).await;
        }
        // A read may have a lot to do, and is right wherever it began. In a box, because all that waits here has room for it.
        let ping = Box::pin(context.peers.ping(node));
        if !matches!(tokio::time::timeout(FAREWELL, ping).await, Ok(Ok(_))) {
            return;
        }
        // It lives. All that wait for it ask, so not at every look.
        tokio::time::sleep(FAREWELL).await;
    }
}

/// A request to another node of this cluster, marked as passed on, with the time that it has.
pub fn onward<T>(context: &ServiceContext, message: T, left: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(FORWARDED, MetadataValue::from_static("1"));
    // A node that knows a tablet knows the id, which is hexadecimal digits.
    if let Some(Ok(id)) = context.catalog.view().cluster_id.as_deref().map(str::parse) {
        request.metadata_mut().insert(CLUSTER_ID, id);
    }
    request.set_timeout(left);
    request
}

/// True if this node's replica believes to lead.
fn leads(context: &ServiceContext, replica: &Tablet) -> bool {
    replica.group().leader() == Some(context.identity.node)
}

/// Nodes to ask, each once.
struct Search<'a> {
    context: &'a ServiceContext,
    tablet: &'a TabletRecord,
    tried: BTreeSet<NodeId>,
    /// Named by the last node that rejected.
    prefer: Option<NodeId>,
}

impl<'a> Search<'a> {
    fn new(context: &'a ServiceContext, tablet: &'a TabletRecord) -> Search<'a> {
        Search {
            context,
            tablet,
            tried: BTreeSet::from([context.identity.node]),
            prefer: leader_of(context, tablet.id),
        }
    }

    fn next(&mut self) -> Option<LeaderHint> {
        let candidates = self
            .prefer
            .take()
            .into_iter()
            .chain(self.tablet.replicas.iter().copied());
        for node in candidates {
            if let Some(address) = address_of(self.context, node)
                && self.tried.insert(node)
            {
                return Some(LeaderHint {
                    tablet: self.tablet.id,
                    node,
                    address,
                });
            }
        }
        None
    }
}

/// The error of a node that is asked for a tablet that it does not lead.
pub fn not_leader(context: &ServiceContext, tablet: TabletId) -> Error {
    Error::new(
        ErrorKind::NotLeader,
        Reason::NotLeader,
        format!("{} does not lead {tablet}", context.identity.node),
    )
    .object(tablet.to_string())
    .action("ask the node named in the hint, or any node without the mark of a forwarded request")
    .retry_after(NO_LEADER_RETRY)
}

/// Adds where the leader is, unless that would be this node, which has just rejected.
fn with_hint(context: &ServiceContext, tablet: &TabletRecord, error: Error) -> Failure {
    let useful = error.kind() == ErrorKind::NotLeader;
    let known = hint(context, tablet.id).filter(|hint| useful && hint.node != context.identity.node);
    Failure { error, hint: known }
}

/// Nobody could answer: the last reason, unless it only sent us in circles.
fn exhausted(tablet: TabletId, last: Option<Error>) -> Error {
    match last {
        Some(error) if error.kind() == ErrorKind::UnknownOutcome => error,
        other => {
            let why = other.map_or_else(
                || "no replica is known here".to_owned(),
                |error| error.message().to_owned(),
            );
            Error::unavailable(
                Reason::NoLeader,
                format!("{tablet} has no leader right now: {why}"),
                NO_LEADER_RETRY,
            )
            .object(tablet.to_string())
            .action("it elects one by itself when most of its replicas are up: tidemark cluster status --tablets")
        }
    }
}
