//! Executes a catalog command from any node: finds the leader, forwards the command and retries.
//!
//! ```text
//! execute(command):
//!     build the envelope once: request id, time
//!     until the deadline:
//!         this node leads and is not isolated  -> propose locally
//!         another node leads                   -> forward the envelope to it
//!         no leader known, or it just failed   -> try the others in turn (non-voter or registration), or wait
//!         response                             -> wait until the local view has its revision; return it
//!         not leader, busy, not ready, nodes missing, unknown outcome -> back off with jitter, resend the envelope
//! ```
//!
//! Resending the same envelope makes a retry after an unknown outcome safe: apply caches responses by request id.

use crate::bootstrap::Voters;
use crate::codec;
use crate::command::{BootstrapConfig, Command, CommandOutput, Envelope, Response};
use crate::forward::CatalogForward;
use crate::machine::Published;
use crate::record::Identity;
use crate::request_id::RequestId;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};
use tidemark_consensus::{Group, GroupStatus, ProposeError, Role};
use tidemark_runtime::{RngSource, SharedClock};

/// Total time that [`crate::Catalog::execute`] retries; long enough for several elections.
const EXECUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one attempt. A leader partitioned from its quorum holds a proposal for longer than an election takes, and
/// the next leader can handle the same envelope.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to wait for this node to apply the revision that the leader returned.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two attempts, before jitter.
const RETRY_PAUSE: Duration = Duration::from_millis(60);

/// Executes commands for a [`crate::Catalog`], and holds the state that its clones share.
pub(crate) struct Executor {
    pub(crate) group: Group,
    pub(crate) published: Arc<Published>,
    pub(crate) voters: Arc<Voters>,
    pub(crate) identity: Identity,
    pub(crate) node: NodeId,
    pub(crate) seeds: BTreeSet<NodeId>,
    pub(crate) clock: SharedClock,
    pub(crate) rng_source: RngSource,
    pub(crate) forward: Arc<dyn CatalogForward>,
}

impl Executor {
    pub(crate) async fn execute(&self, command: Command) -> Result<CommandOutput> {
        let name = command.name();
        let mut attempts = Attempts {
            is_registration: matches!(command, Command::Bootstrap { .. } | Command::RegisterNode { .. }),
            ..Attempts::default()
        };
        let bytes = codec::encode_envelope(&self.envelope(command));
        if bytes.len() > crate::limits::COMMAND_BYTES_MAX {
            let message = format!(
                "the command is {} bytes; the limit is {}",
                bytes.len(),
                crate::limits::COMMAND_BYTES_MAX
            );
            return Err(Error::invalid(Reason::RequestTooLarge, message).action("use fewer or shorter split keys"));
        }
        let done = tokio::time::timeout(EXECUTE_TIMEOUT, self.attempt_until_done(bytes, &mut attempts)).await;
        let response = match done {
            Ok(response) => response?,
            Err(_) => return Err(attempts.into_timeout_error(name)),
        };
        let output = response.outcome?;
        // A joining node requests the cluster id before it registers, and receives no catalog entries until it has.
        if !matches!(output, CommandOutput::Cluster(_)) {
            self.catch_up(response.revision).await?;
        }
        Ok(output)
    }

    /// Wraps a command for the log. Every attempt proposes the same envelope.
    pub(crate) fn envelope(&self, command: Command) -> Envelope {
        let bootstrap = matches!(command, Command::Bootstrap { .. }).then(|| BootstrapConfig {
            identity: self.identity.clone(),
            seeds: self.seeds.iter().copied().collect(),
            version: tidemark_runtime::release::supported().newest,
        });
        Envelope {
            request: command.request_id().unwrap_or_else(|| self.fresh_request()),
            now_ms: self.clock.now_ms(),
            bootstrap,
            command,
        }
    }

    /// Creates a unique request id. It includes the time and the node, because a process restarted with the same seed
    /// draws the same numbers and would otherwise receive the cached responses of its previous run.
    fn fresh_request(&self) -> RequestId {
        let random = self.rng_source.next_u64() ^ self.node.0.rotate_left(48);
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.clock.now_micros().to_be_bytes());
        bytes[8..].copy_from_slice(&random.to_be_bytes());
        RequestId(bytes)
    }

    /// Retries until it has a final response.
    async fn attempt_until_done(&self, bytes: Bytes, attempts: &mut Attempts) -> Result<Response> {
        loop {
            let status = self.group.status();
            let target = self.target(&status, attempts);
            // A proposal abandoned at the deadline may still be applied.
            attempts.in_flight = true;
            let attempt = self.attempt(&bytes, target);
            let result = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt)
                .await
                .unwrap_or_else(|_| Err(attempt_timed_out()));
            attempts.in_flight = false;
            attempts.count += 1;
            let mut pause = RETRY_PAUSE;
            let error = match result {
                Ok(response) => match &response.outcome {
                    // Each such attempt adds a log entry, so honour the retry delay of the rejection.
                    Err(error) if error.reason() == Reason::CatalogNotReady => {
                        pause = error.delay().unwrap_or(pause);
                        error.clone()
                    }
                    _ => return Ok(response),
                },
                Err(error) => {
                    // A busy leader is still the leader.
                    if target == status.leader && error.kind() != ErrorKind::Busy {
                        attempts.failed = target;
                    }
                    error
                }
            };
            match error.kind() {
                ErrorKind::UnknownOutcome | ErrorKind::DeadlineExceeded => attempts.uncertain = true,
                kind if kind.is_retryable() && error.reason() != Reason::ReplicaStopped => {}
                _ => return Err(error),
            }
            attempts.last = Some(error);
            tokio::time::sleep(self.rng_source.jitter(pause)).await;
        }
    }

    async fn attempt(&self, bytes: &Bytes, target: Option<NodeId>) -> Result<Response> {
        let encoded = match target {
            Some(node) if node == self.node => self.propose(bytes.clone()).await?,
            Some(node) => tokio::select! {
                biased;
                encoded = self.forward.propose_at(node, bytes.clone()) => encoded?,
                () = self.leader_changes(node) => {
                    let message = format!("the catalog's leader changed before {node} responded");
                    return Err(Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message));
                }
            },
            None => return Err(no_leader()),
        };
        codec::decode_response(&encoded)
            .map_err(|malformed| Error::internal(format!("cannot decode the catalog's response: {malformed}")))
    }

    /// Returns when this node learns of a new leader other than `target`, so the caller can stop waiting for an
    /// unresponsive node.
    async fn leader_changes(&self, target: NodeId) {
        let mut status = self.group.watch();
        let before = status.borrow_and_update().leader;
        let is_new = |now: &GroupStatus| {
            now.leader
                .is_some_and(|leader| leader != target && Some(leader) != before)
        };
        if status.wait_for(is_new).await.is_err() {
            std::future::pending().await
        }
    }

    /// Chooses the node for the next attempt: the known leader, unless it has just failed. Otherwise the other voters
    /// in turn, or the seeds while the voters are unknown. A node that others cannot reach, because it is new or its
    /// address changed, never learns the leader.
    ///
    /// A voter tries other nodes only for bootstrap and registration, which are idempotent. Any other command waits for
    /// the next election, so unresponsive non-leaders cannot make its outcome unknown. The exception is an isolated
    /// leader, which may be the last to learn of that election.
    fn target(&self, status: &GroupStatus, attempts: &Attempts) -> Option<NodeId> {
        let isolated = self.is_isolated_leader();
        if status.role == Role::Leader && !isolated {
            return Some(self.node);
        }
        let known = status.leader.filter(|leader| *leader != self.node);
        let waits = status.voters.contains(&self.node) && !attempts.is_registration && !isolated;
        if waits || (known.is_some() && known != attempts.failed) {
            return known;
        }
        let mut others = self.voters.current();
        if others.is_empty() {
            others.clone_from(&self.seeds);
        }
        others.remove(&self.node);
        others.iter().nth(attempts.count % others.len().max(1)).copied()
    }

    /// True if this node is a leader that has had no contact with a quorum for longer than an election takes: its disk
    /// hangs, or it is partitioned.
    fn is_isolated_leader(&self) -> bool {
        let leadership = self.group.leadership();
        leadership.is_leader() && leadership.leader.is_none()
    }

    pub(crate) async fn propose(&self, command: Bytes) -> Result<Bytes> {
        // Once in this log, the command's outcome would be unknown until the isolation ends. Rejecting it is definite.
        if self.is_isolated_leader() {
            return Err(not_leader(None));
        }
        match self.group.propose(command).await {
            Ok(proposed) => Ok(proposed.response),
            Err(ProposeError::NotLeader { leader }) => Err(not_leader(leader)),
            Err(ProposeError::Busy) => {
                let message = "the catalog has too many pending commands, or its log's disk is full";
                Err(Error::new(ErrorKind::Busy, Reason::NodeBusy, message).retry_after(Duration::from_millis(200)))
            }
            Err(ProposeError::Unknown(message)) => {
                Err(Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message))
            }
            Err(ProposeError::Stopped(message)) => Err(stopped(&message)),
        }
    }

    /// Waits until the local view reaches `revision`.
    async fn catch_up(&self, revision: u64) -> Result<()> {
        let mut seen = self.published.watch();
        let waited = tokio::time::timeout(CATCH_UP_TIMEOUT, seen.wait_for(|at| *at >= revision)).await;
        match waited {
            Ok(Ok(_)) => Ok(()),
            _ => {
                let message = format!(
                    "catalog change committed, but timed out waiting for revision {revision} on {}",
                    self.node
                );
                Err(Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message)
                    .object(self.node.to_string())
                    .action("retry, and check the nodes: tidemark cluster status"))
            }
        }
    }
}

/// The history of one command's attempts.
#[derive(Default)]
struct Attempts {
    /// The command is a bootstrap or a node registration.
    is_registration: bool,
    count: usize,
    /// The presumed leader whose last attempt failed.
    failed: Option<NodeId>,
    /// An attempt is in flight.
    in_flight: bool,
    /// An attempt may have been applied.
    uncertain: bool,
    last: Option<Error>,
}

impl Attempts {
    /// The error at the deadline. It is definite only if no attempt can have reached a log.
    fn into_timeout_error(self, name: &str) -> Error {
        if self.uncertain || self.in_flight {
            let message = format!(
                "{name} timed out after {} s; it may or may not have been applied",
                EXECUTE_TIMEOUT.as_secs()
            );
            return Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message)
                .action("check whether it was applied before retrying");
        }
        let error = self.last.unwrap_or_else(no_leader);
        match error.kind() {
            ErrorKind::NotLeader => no_leader(),
            _ => error,
        }
    }
}

pub(crate) fn stopped(message: &str) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::ReplicaStopped,
        format!("the catalog has stopped on this node: {message}"),
    )
    .object("catalog")
    .action("check this node's log and restart it; other nodes are unaffected")
}

fn attempt_timed_out() -> Error {
    let message = format!("the catalog did not respond within {} s", ATTEMPT_TIMEOUT.as_secs());
    Error::new(ErrorKind::UnknownOutcome, Reason::Interrupted, message)
}

fn not_leader(leader: Option<NodeId>) -> Error {
    let message = match leader {
        Some(node) => format!("the catalog's leader is {node}"),
        None => "the catalog has no leader at the moment".to_owned(),
    };
    Error::new(ErrorKind::NotLeader, Reason::NotLeader, message).object("catalog")
}

fn no_leader() -> Error {
    let message = "the catalog has no leader: a majority of its voters is unreachable";
    Error::unavailable(Reason::NoQuorum, message, Duration::from_millis(500))
        .object("catalog")
        .action("start the missing nodes; to find them: tidemark cluster status")
}
