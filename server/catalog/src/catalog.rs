//! The handle on the catalog: start the group, execute commands from any node, wait for views.
//!
//! ```text
//! execute(command):
//!     envelope once: request id, time
//!     until the deadline:
//!         this node leads, and others have heard it lately
//!                                -> propose here
//!         another node leads     -> forward the envelope to it
//!         nobody is known to, or it has failed
//!                                -> ask the others in turn (a node outside the group, or one that registers), or wait
//!         an answer              -> wait until this node's view has its revision; return it
//!         not leader, busy, not ready, nodes missing, unknown outcome -> pause with jitter, the same envelope again
//! ```
//!
//! The same envelope is what makes the retry after an unknown outcome safe: apply remembers the request's answer.

use crate::bootstrap::{Founders, found_or_join};
use crate::codec;
use crate::command::{Answer, Command, Envelope, Founding, RequestId, Response};
use crate::machine::{Machine, Published};
use crate::state::Identity;
use crate::view::CatalogView;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, RegionId, Result};
use tidemark_consensus::{ConsensusError, Group, GroupStatus, Host, MessageKind, ProposeError, ReadError, Role};
use tidemark_runtime::{RngSource, SharedClock};
use tokio::sync::watch;

/// How long [`Catalog::execute`] tries. Several elections fit in.
const EXECUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one attempt may take: a leader that was cut off from its quorum keeps a proposal for longer than an election
/// takes, and the next leader answers the same envelope.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it then waits for its own node to see what the leader answered.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts, before jitter.
const RETRY_PAUSE: Duration = Duration::from_millis(60);
/// The pause between two rounds of the keeper when nothing wakes it.
const KEEPER_PAUSE: Duration = Duration::from_secs(2);

/// What a catalog is started with.
pub struct CatalogOptions {
    /// The node's groups.
    pub host: Host,
    /// Where the state survives; the catalog's own directory, made if missing.
    pub dir: PathBuf,
    /// The cluster's configured name. It and the region must be those that the catalog was founded with.
    pub cluster: String,
    /// The region's name.
    pub region_name: String,
    /// The region's number.
    pub region: RegionId,
    /// This node.
    pub node: NodeId,
    /// Wall time for commands.
    pub clock: SharedClock,
    /// Request ids, the cluster's id, jitter.
    pub rng_source: RngSource,
    /// The way to the leader on another node.
    pub forward: Arc<dyn CatalogForward>,
    /// The seeds: the nodes that found the catalog's group, if the region has none yet. The same on every node.
    pub voters: BTreeSet<NodeId>,
}

/// The way to the catalog of another node. Must give up by itself in bounded time.
pub trait CatalogForward: Send + Sync {
    /// Carries an encoded command to [`Catalog::handle_forwarded`] there and returns the answer's bytes. Says
    /// `UNKNOWN_OUTCOME` where the command may have arrived.
    fn propose_at(&self, leader: NodeId, command: Bytes) -> BoxFuture<'static, Result<Bytes>>;

    /// [`Catalog::voters`] there; `VOTERS_UNSAID` from a node that is up and does not say. In a region of one node nobody is asked.
    fn voters_at(&self, _node: NodeId) -> BoxFuture<'static, Result<BTreeSet<NodeId>>> {
        Box::pin(std::future::ready(Ok(BTreeSet::new())))
    }
}

/// This node's catalog. Clones are the same catalog.
#[derive(Clone)]
pub struct Catalog {
    inner: Arc<Inner>,
}

struct Inner {
    group: Group,
    published: Arc<Published>,
    founders: Arc<Founders>,
    identity: Identity,
    node: NodeId,
    seeds: BTreeSet<NodeId>,
    clock: SharedClock,
    rng_source: RngSource,
    forward: Arc<dyn CatalogForward>,
}

impl Catalog {
    /// Loads the state and starts the group. A seed that has nothing yet then asks the others, which may just be starting
    /// too, and founds the catalog if there is none. Returns before that, and before there is a leader. Errors: a damaged
    /// document, another cluster's document, a group that cannot start.
    pub async fn start(options: CatalogOptions) -> Result<Catalog> {
        let identity = Identity {
            cluster: options.cluster,
            region_name: options.region_name,
            region: options.region,
        };
        let (dir, expected) = (options.dir, identity.clone());
        let machine = tidemark_runtime::spawn_blocking(move || Machine::open(&dir, &expected))
            .await
            .map_err(|error| Error::internal(format!("opening the catalog: {error}")))??;
        let published = machine.published();
        let is_new = options.host.log().state(GroupId::CATALOG).last.is_none();
        let started = options.host.start_group(GroupId::CATALOG, Box::new(machine)).await;
        let group = started.map_err(|error| not_started(&error))?;
        let founders = Arc::new(Founders::new(group.clone(), published.clone()));
        if is_new && options.voters.contains(&options.node) {
            let (seeds, forward) = (options.voters.clone(), options.forward.clone());
            let founding = found_or_join(Arc::downgrade(&founders), options.node, seeds, forward);
            tokio::spawn(founding);
        }
        let inner = Arc::new(Inner {
            group,
            published,
            founders,
            identity,
            node: options.node,
            seeds: options.voters,
            clock: options.clock,
            rng_source: options.rng_source,
            forward: options.forward,
        });
        tokio::spawn(keep(inner.group.watch(), Arc::downgrade(&inner)));
        Ok(Catalog { inner })
    }

    /// What this node knows now. May lag behind the leader; never goes back.
    pub fn view(&self) -> Arc<CatalogView> {
        self.inner.published.view()
    }

    /// The revision of [`Catalog::view`], to wait for changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.inner.published.watch()
    }

    /// Does it, wherever the leader is, and returns when this node's view shows it.
    ///
    /// A rejection is the verb's own error. `UNAVAILABLE` after ten seconds without a leader: nothing was done.
    /// `UNKNOWN_OUTCOME`: it may have been done or may be done yet; a repeat of a create or alter with the same request id
    /// is safe.
    pub async fn execute(&self, command: Command) -> Result<Answer> {
        self.inner.execute(command).await
    }

    /// The leader's side of [`CatalogForward`]. `NOT_LEADER` elsewhere: a command is forwarded once.
    pub async fn handle_forwarded(&self, command: Bytes) -> Result<Bytes> {
        // Before it reaches the log: what this release cannot read would stop every replica.
        codec::decode_envelope(&command).map_err(|malformed| {
            Error::new(
                ErrorKind::Unsupported,
                Reason::CatalogCommand,
                format!("not a catalog command: {malformed}"),
            )
            .action("run one release of tidemarkd on all nodes of the region")
        })?;
        self.inner.propose(command).await
    }

    /// Returns when [`Catalog::view`] shows everything that was done before the call, on any node.
    pub async fn read_barrier(&self) -> Result<()> {
        match self.inner.group.read_barrier().await {
            Ok(()) => Ok(()),
            // Here the leader cannot be asked for its index; a command that changes nothing finds its place behind all.
            Err(ReadError::NotLeader { .. } | ReadError::Unavailable(_)) => {
                self.inner.execute(Command::Barrier).await.map(|_| ())
            }
            Err(ReadError::Stopped(say)) => Err(stopped(&say)),
        }
    }

    /// The catalog's Raft group.
    pub fn group(&self) -> &Group {
        &self.inner.group
    }

    /// The nodes that vote on the region's catalog; none while this node has not heard of one that is founded.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.inner.founders.voters()
    }

    /// To be asked before a message of the catalog's group is handled: rejects (`CATALOG_MISMATCH`) what another catalog's
    /// leaders and candidates send.
    pub fn check_sender(&self, from: NodeId, kind: MessageKind) -> Result<()> {
        self.inner.founders.check_sender(from, kind)
    }
}

impl Inner {
    async fn execute(&self, command: Command) -> Result<Answer> {
        let verb = command.verb();
        let mut attempts = Attempts {
            announces: matches!(command, Command::Bootstrap { .. } | Command::RegisterNode { .. }),
            ..Attempts::default()
        };
        let bytes = codec::encode_envelope(&self.envelope(command));
        if bytes.len() > crate::limits::COMMAND_BYTES_MAX {
            let say = format!(
                "the command takes {} bytes, more than {}",
                bytes.len(),
                crate::limits::COMMAND_BYTES_MAX
            );
            return Err(Error::invalid(Reason::CommandTooLarge, say).action("give fewer or shorter split keys"));
        }
        let done = tokio::time::timeout(EXECUTE_TIMEOUT, self.attempt_until_done(bytes, &mut attempts)).await;
        let response = match done {
            Ok(response) => response?,
            Err(_) => return Err(attempts.give_up(verb)),
        };
        let answer = response.outcome?;
        // A node that joins asks for the cluster before it registers, and sees nothing of the catalog until it has.
        if !matches!(answer, Answer::Cluster(_)) {
            self.catch_up(response.revision).await?;
        }
        Ok(answer)
    }

    /// What is proposed, the same in every attempt.
    fn envelope(&self, command: Command) -> Envelope {
        let founding = matches!(command, Command::Bootstrap { .. }).then(|| Founding {
            identity: self.identity.clone(),
            seeds: self.seeds.iter().copied().collect(),
        });
        Envelope {
            request: command.request_id().unwrap_or_else(|| self.fresh_request()),
            now_ms: self.clock.now_ms(),
            founding,
            command,
        }
    }

    /// An id that no earlier request had. Time and node are part of it: a process that is started again with the same seed
    /// draws the same numbers, and would otherwise be given the answers of its former life.
    fn fresh_request(&self) -> RequestId {
        let drawn = self.rng_source.next_u64() ^ self.node.0.rotate_left(48);
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.clock.now_micros().to_be_bytes());
        bytes[8..].copy_from_slice(&drawn.to_be_bytes());
        RequestId(bytes)
    }

    /// Tries until there is an answer that a repeat would not change.
    async fn attempt_until_done(&self, bytes: Bytes, attempts: &mut Attempts) -> Result<Response> {
        loop {
            let status = self.group.status();
            let target = self.target(&status, attempts);
            // A proposal that is cut off by a deadline may still be carried out.
            attempts.running = true;
            let attempt = self.attempt(&bytes, target);
            let result = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt)
                .await
                .unwrap_or_else(|_| Err(unanswered()));
            attempts.running = false;
            attempts.count += 1;
            let mut pause = RETRY_PAUSE;
            let error = match result {
                Ok(response) => match &response.outcome {
                    // Each of these attempts is an entry in the log: not more often than the rejection itself proposes.
                    Err(error) if [Reason::CatalogNotReady, Reason::NodesMissing].contains(&error.reason()) => {
                        pause = error.delay().unwrap_or(pause);
                        error.clone()
                    }
                    _ => return Ok(response),
                },
                Err(error) => {
                    // One that has too much to do leads nevertheless.
                    if target == status.leader && error.kind() != ErrorKind::Busy {
                        attempts.failed = target;
                    }
                    error
                }
            };
            match error.kind() {
                ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded => attempts.uncertain = true,
                kind if kind.is_retryable() && error.reason() != Reason::CatalogStopped => {}
                _ => return Err(error),
            }
            attempts.last = Some(error);
            tokio::time::sleep(self.rng_source.jitter(pause)).await;
        }
    }

    async fn attempt(&self, bytes: &Bytes, target: Option<NodeId>) -> Result<Response> {
        let answer = match target {
            Some(node) if node == self.node => self.propose(bytes.clone()).await?,
            Some(node) => tokio::select! {
                biased;
                answer = self.forward.propose_at(node, bytes.clone()) => answer?,
                () = self.another_leads(node) => {
                    let say = format!("{node} has not answered, and another node leads the catalog now");
                    return Err(Error::new(ErrorKind::UnknownOutcome, Reason::LeaderChanged, say));
                }
            },
            None => return Err(no_leader()),
        };
        codec::decode_response(&answer)
            .map_err(|malformed| Error::internal(format!("the catalog's answer is not readable: {malformed}")))
    }

    /// Returns when this node hears of a new leader that is not the one that was asked: nobody need wait for a silent node then.
    async fn another_leads(&self, asked: NodeId) {
        let mut status = self.group.watch();
        let before = status.borrow_and_update().leader;
        let is_new = |now: &GroupStatus| {
            now.leader
                .is_some_and(|leader| leader != asked && Some(leader) != before)
        };
        if status.wait_for(is_new).await.is_err() {
            std::future::pending().await
        }
    }

    /// Whom to ask: the leader that this node knows, unless that one has just failed. Else the other voters in turn, or the seeds as
    /// long as the voters are not known: whom nobody reaches, because it is new or has another address than before, hears of no
    /// leader.
    ///
    /// A voter asks around only to say who and where it is, which may be said twice. Any other command can wait for the next
    /// election, and is not left in doubt by nodes that are silent and do not lead. Except at a leader that is not heard: it may be the
    /// last to hear of that election.
    fn target(&self, status: &GroupStatus, attempts: &Attempts) -> Option<NodeId> {
        let unheard = self.leads_unheard();
        if status.role == Role::Leader && !unheard {
            return Some(self.node);
        }
        let known = status.leader.filter(|leader| *leader != self.node);
        let waits = status.voters.contains(&self.node) && !attempts.announces && !unheard;
        if waits || (known.is_some() && known != attempts.failed) {
            return known;
        }
        let mut others = self.founders.voters();
        if others.is_empty() {
            others.clone_from(&self.seeds);
        }
        others.remove(&self.node);
        others.iter().nth(attempts.count % others.len().max(1)).copied()
    }

    /// True of a leader that no quorum has heard for so long that the others have elected another if they could: its disk hangs, or it
    /// is cut off.
    fn leads_unheard(&self) -> bool {
        let leadership = self.group.leadership();
        leadership.is_own() && leadership.leader.is_none()
    }

    async fn propose(&self, command: Bytes) -> Result<Bytes> {
        // In its log the command would be in doubt for as long as that lasts; like this, nothing is done yet.
        if self.leads_unheard() {
            return Err(not_leader(None));
        }
        match self.group.propose(command).await {
            Ok(proposed) => Ok(proposed.response),
            Err(ProposeError::NotLeader { leader }) => Err(not_leader(leader)),
            Err(ProposeError::Busy) => {
                let say = "the catalog takes no more commands at the moment, or the disk of its log is full";
                Err(Error::new(ErrorKind::Busy, Reason::CatalogBusy, say).retry_after(Duration::from_millis(200)))
            }
            Err(ProposeError::Unknown(say)) => Err(Error::new(ErrorKind::UnknownOutcome, Reason::LeaderChanged, say)),
            Err(ProposeError::Stopped(say)) => Err(stopped(&say)),
        }
    }

    /// Waits until the view here has that revision.
    async fn catch_up(&self, revision: u64) -> Result<()> {
        let mut seen = self.published.watch();
        let waited = tokio::time::timeout(CATCH_UP_TIMEOUT, seen.wait_for(|at| *at >= revision)).await;
        match waited {
            Ok(Ok(_)) => Ok(()),
            _ => {
                let say = "it is done, but this node has not heard of it in time";
                Err(Error::new(ErrorKind::UnknownOutcome, Reason::CatalogApplyTimeout, say)
                    .object(self.node.to_string())
                    .action("repeat it; look at the nodes: tidemark cluster status"))
            }
        }
    }

    /// What only the leader does: found the cluster, and let nodes that are no voters follow the catalog.
    async fn lead(&self, status: &GroupStatus) {
        let view = self.published.view();
        if view.cluster_id.is_none() {
            let cluster_id = RequestId::random(&self.rng_source).to_string();
            let envelope = self.envelope(Command::Bootstrap { cluster_id });
            if let Err(error) = self.propose(codec::encode_envelope(&envelope)).await {
                tracing::info!(%error, "cluster not founded yet");
            }
        }
        let outside = |node: &&NodeId| !status.voters.contains(node) && !status.learners.contains(node);
        for node in view.nodes.keys().filter(outside) {
            if let Err(error) = self.group.add_learner(*node).await {
                tracing::info!(%node, %error, "node does not follow the catalog yet");
            }
        }
    }
}

/// What happened to one command so far.
#[derive(Default)]
struct Attempts {
    /// The command says who and where this node is.
    announces: bool,
    count: usize,
    /// Asked as the leader, and did not answer as one.
    failed: Option<NodeId>,
    /// One is under way.
    running: bool,
    /// One may have been carried out.
    uncertain: bool,
    last: Option<Error>,
}

impl Attempts {
    /// The error after the deadline: certain only if no attempt can have reached a log.
    fn give_up(self, verb: &str) -> Error {
        if self.uncertain || self.running {
            let say = format!(
                "no answer to {verb} within {} s; it may or may not be done",
                EXECUTE_TIMEOUT.as_secs()
            );
            return Error::new(ErrorKind::UnknownOutcome, Reason::LeaderChanged, say)
                .action("look whether it is done before you repeat it");
        }
        let error = self.last.unwrap_or_else(no_leader);
        match error.kind() {
            ErrorKind::NotLeader => no_leader(),
            _ => error,
        }
    }
}

/// The keeper: runs [`Inner::lead`] while this node leads, until the catalog is gone or its group stops.
async fn keep(mut status: watch::Receiver<GroupStatus>, inner: std::sync::Weak<Inner>) {
    loop {
        let mut revision = {
            let Some(inner) = inner.upgrade() else { return };
            let now = status.borrow_and_update().clone();
            if now.fault.is_some() {
                return;
            }
            let revision = inner.published.watch();
            if now.leader_ready {
                inner.lead(&now).await;
            }
            revision
        };
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            changed = revision.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(KEEPER_PAUSE) => {}
        }
    }
}

fn stopped(say: &str) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::CatalogStopped,
        format!("the catalog does not run on this node: {say}"),
    )
    .object("catalog")
    .action("look at this node's log and restart it; other nodes go on")
}

fn unanswered() -> Error {
    let say = format!("no answer within {} s", ATTEMPT_TIMEOUT.as_secs());
    Error::new(ErrorKind::UnknownOutcome, Reason::LeaderChanged, say)
}

fn not_leader(leader: Option<NodeId>) -> Error {
    let say = match leader {
        Some(node) => format!("the catalog's leader is {node}"),
        None => "the catalog has no leader at the moment".to_owned(),
    };
    Error::new(ErrorKind::NotLeader, Reason::CatalogNotLeader, say).object("catalog")
}

fn no_leader() -> Error {
    let say = "the catalog has no leader: most of its nodes do not answer";
    Error::unavailable(Reason::CatalogNoLeader, say, Duration::from_millis(500))
        .object("catalog")
        .action("start the missing nodes; look at them: tidemark cluster status")
}

fn not_started(error: &ConsensusError) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::CatalogNotStarted,
        format!("the catalog's group did not start: {error}"),
    )
    .object("catalog")
}
