//! [`Catalog`], a node's handle to the catalog: starts the Raft group, executes commands and publishes views.

use crate::bootstrap::{Voters, bootstrap_or_join};
use crate::codec;
use crate::command::{Command, CommandOutput, Response};
use crate::executor::{Executor, stopped};
use crate::forward::CatalogForward;
use crate::machine::Machine;
use crate::record::Identity;
use crate::request_id::RequestId;
use crate::view::CatalogView;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, RegionId, Result};
use tidemark_consensus::{ConsensusError, Group, GroupStatus, Host, MessageKind, ReadError};
use tidemark_runtime::{RngSource, SharedClock};
use tokio::sync::watch;

/// The most that [`Catalog::allow_for_delay`] adds: five round trips of 800 ms. A node that was paused measures more.
const DELAY_ALLOWANCE_MAX: Duration = Duration::from_secs(4);

/// Interval of the leader loop when no change wakes it.
const LEADER_LOOP_INTERVAL: Duration = Duration::from_secs(2);

/// Options of [`Catalog::start`].
pub struct CatalogOptions {
    /// The node's Raft host.
    pub host: Host,
    /// The catalog's state directory; created if missing.
    pub dir: PathBuf,
    /// The configured cluster name. It and the region must match those that the catalog was bootstrapped with.
    pub cluster: String,
    /// The region's name.
    pub region_name: String,
    /// The region ID.
    pub region: RegionId,
    /// This node.
    pub node: NodeId,
    /// Wall time for commands.
    pub clock: SharedClock,
    /// Source of request ids, the cluster id and jitter.
    pub rng_source: RngSource,
    /// RPCs to the catalog on other nodes.
    pub forward: Arc<dyn CatalogForward>,
    /// The seeds, which become the voters if the region has no catalog yet. Must be the same on every node.
    pub initial_voters: BTreeSet<NodeId>,
    /// How long a seed with an empty log waits before it may bootstrap.
    pub bootstrap_delay: Duration,
    /// The [`CatalogView::catalog_id`] that this node was given when it joined.
    pub joined: Option<String>,
    /// The cluster version of the node's data directory.
    pub version_gate: Arc<crate::VersionGate>,
}

/// This node's replica of the catalog. Clones share it.
#[derive(Clone)]
pub struct Catalog {
    executor: Arc<Executor>,
}

impl Catalog {
    /// Loads the state and starts the group. A seed with an empty log then polls the other seeds in the background and
    /// bootstraps the catalog if there is none. Returns before that, and before a leader is elected.
    ///
    /// Fails if the state file is corrupt or belongs to another cluster, or if the group cannot start.
    pub async fn start(options: CatalogOptions) -> Result<Catalog> {
        let identity = Identity {
            cluster: options.cluster,
            region_name: options.region_name,
            region: options.region,
        };
        let (dir, expected) = (options.dir, identity.clone());
        let is_log_purged = options.host.log().state(GroupId::CATALOG).purged.is_some();
        let opening = move || {
            if is_log_purged {
                crate::store::check_present(&dir)?;
            }
            Machine::open(&dir, &expected, options.version_gate)
        };
        let machine = tidemark_runtime::spawn_blocking(opening)
            .await
            .map_err(|error| Error::internal(format!("opening the catalog: {error}")))??;
        let published = machine.published();
        let is_new = options.host.log().state(GroupId::CATALOG).last.is_none();
        let started = options.host.start_group(GroupId::CATALOG, Box::new(machine)).await;
        let group = started.map_err(|error| not_started(&error))?;
        let voters = Arc::new(Voters::new(group.clone(), published.clone(), options.joined));
        if is_new && options.initial_voters.contains(&options.node) {
            let (seeds, forward) = (options.initial_voters.clone(), options.forward.clone());
            let (voters, delay) = (Arc::downgrade(&voters), options.bootstrap_delay);
            tokio::spawn(bootstrap_or_join(voters, options.node, seeds, forward, delay));
        }
        let executor = Arc::new(Executor {
            group,
            published,
            voters,
            identity,
            node: options.node,
            seeds: options.initial_voters,
            clock: options.clock,
            rng_source: options.rng_source,
            forward: options.forward,
        });
        tokio::spawn(leader_loop(executor.group.watch(), Arc::downgrade(&executor)));
        Ok(Catalog { executor })
    }

    /// This node's current view. It may lag behind the leader but never goes back, even across a restart (INV-94).
    pub fn view(&self) -> Arc<CatalogView> {
        self.executor.published.view()
    }

    /// The revision of [`Catalog::view`], to wait for changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.executor.published.watch()
    }

    /// Executes a command on the leader and returns once this node's view reflects it.
    ///
    /// A rejected command returns its own error. `UNAVAILABLE`, after ten seconds without a leader, means that nothing
    /// was applied. `UNKNOWN_OUTCOME` means that the command may have been applied or still may be; retrying a create
    /// or alter with the same request id is safe.
    pub async fn execute(&self, command: Command) -> Result<CommandOutput> {
        self.executor.execute(command).await
    }

    /// The leader's side of [`CatalogForward`]. Other nodes return `NOT_LEADER`: a command is forwarded only once.
    pub async fn handle_forwarded(&self, command: Bytes) -> Result<Bytes> {
        // Validate before proposing: an undecodable entry in the log would stop every replica.
        let envelope = codec::decode_envelope(&command).map_err(|malformed| {
            Error::new(
                ErrorKind::Unsupported,
                Reason::Unsupported,
                format!("not a catalog command: {malformed}"),
            )
            .action("run one release of tidemarkd on all nodes of the region")
        })?;
        // Leases need several barriers a second, which should not cost a log entry each.
        if envelope.command == Command::Barrier && self.executor.group.read_index().await.is_ok() {
            let (revision, outcome) = (self.view().revision, Ok(CommandOutput::Done));
            return Ok(codec::encode_response(&Response { revision, outcome }));
        }
        self.executor.propose(command).await
    }

    /// Extends the timeout of a call that waits for up to two Raft operations by the delay that this node measures. A
    /// short timeout then detects a lost node quickly, and still lets the call finish on a slow link.
    ///
    /// INV-197: a lease, or a wait for one to end, must not use this.
    pub fn allow_for_delay(&self, timeout: Duration) -> Duration {
        timeout + (self.executor.group.slack() * 2).min(DELAY_ALLOWANCE_MAX)
    }

    /// Returns once [`Catalog::view`] reflects every command that completed, on any node, before the call.
    pub async fn read_barrier(&self) -> Result<()> {
        match self.executor.group.read_index().await {
            Ok(()) => Ok(()),
            // This node cannot obtain a read index, so it waits for the leader's revision.
            Err(ReadError::NotLeader { .. } | ReadError::Unavailable(_)) => {
                self.executor.execute(Command::Barrier).await.map(|_| ())
            }
            Err(ReadError::Stopped(message)) => Err(stopped(&message)),
        }
    }

    /// Makes this replica the only voter, and removes the `lost` nodes in the same step. See [`Group::force_leader`].
    pub async fn force_leader(&self, term: u64, lost: Vec<NodeId>) -> std::result::Result<(), ConsensusError> {
        let recovery = crate::Recovery {
            lost,
            catalog: true,
            tablets: Vec::new(),
        };
        let command = codec::encode_envelope(&self.executor.envelope(Command::Recover(recovery)));
        self.executor.group.force_leader(term, Some(command)).await
    }

    /// The catalog's Raft group.
    pub fn group(&self) -> &Group {
        &self.executor.group
    }

    /// The catalog's voters; empty until this node learns of a bootstrapped catalog.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.executor.voters.current()
    }

    /// The [`CatalogView::catalog_id`]. A node that has joined knows it before it has received the catalog.
    pub fn id(&self) -> Option<String> {
        self.executor.voters.catalog_id()
    }

    /// Rejects (`CATALOG_MISMATCH`) a node of another catalog. `catalog_id` is the sender's, or empty if it has none
    /// yet. Must be called with the `kind` before handling a Raft message of the catalog's group.
    pub fn check_sender(&self, from: NodeId, catalog_id: &str, kind: Option<MessageKind>) -> Result<()> {
        self.executor.voters.check_sender(from, catalog_id, kind)
    }
}

/// Runs [`perform_leader_duties`] while this node leads, until the catalog is dropped or its group stops.
async fn leader_loop(mut status: watch::Receiver<GroupStatus>, executor: std::sync::Weak<Executor>) {
    loop {
        let mut revision = {
            let Some(executor) = executor.upgrade() else { return };
            let now = status.borrow_and_update().clone();
            if now.fault.is_some() {
                return;
            }
            let revision = executor.published.watch();
            if now.leader_ready {
                perform_leader_duties(&executor, &now).await;
            }
            revision
        };
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            changed = revision.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LEADER_LOOP_INTERVAL) => {}
        }
    }
}

/// The leader's duties: bootstrap the cluster, and add registered non-voters as learners.
async fn perform_leader_duties(executor: &Executor, status: &GroupStatus) {
    let view = executor.published.view();
    if view.cluster_id.is_none() {
        let cluster_id = RequestId::random(&executor.rng_source).to_string();
        let envelope = executor.envelope(Command::Bootstrap { cluster_id });
        if let Err(error) = executor.propose(codec::encode_envelope(&envelope)).await {
            tracing::info!(%error, "cluster not bootstrapped yet");
        }
    }
    let outside = |node: &&NodeId| !status.voters.contains(node) && !status.learners.contains(node);
    for node in view.nodes.keys().filter(outside) {
        if let Err(error) = executor.group.add_learner(*node).await {
            tracing::info!(%node, %error, "cannot add the node as a catalog learner yet");
        }
    }
}

fn not_started(error: &ConsensusError) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::ReplicaFailed,
        format!("the catalog's group did not start: {error}"),
    )
    .object("catalog")
}
