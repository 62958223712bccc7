//! Unsafe recovery: lets the groups that have lost their majority for good continue from one surviving replica.
//!
//! ```text
//! until every group has a leader and no split is running:
//!     `survey`: the lost nodes must be silent, and all others that anyone knows report their replicas -> `plan`
//!     stop unless the operator has confirmed that plan
//!     the catalog has no majority: force it, which also removes the lost nodes, and start over
//!     otherwise: record the plan in the catalog, then force each tablet
//! ```
//!
//! **INV-61** A group continues from the greatest usable log, and only once the catalog has removed the lost nodes
//! and marked the table's links as rolled back. Each round starts from the reports alone, so a run can be repeated.

mod plan;
mod survey;
#[cfg(test)]
mod tests;

pub use plan::Forced;
pub use survey::NodeReport;

use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use plan::Plan;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, GroupId, NodeId, Reason, Result, TabletId};
use tidemark_catalog::{Catalog, CatalogView, Command, Operation, Recovery, TabletRecovery};
use tidemark_consensus::{Host, LogPosition};
use tidemark_tablet::{Split, Tablet};
use tracing::warn;

/// Pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// Tablets that are forced at a time.
const FORCE_CONCURRENCY: usize = 32;
/// Tablets in one catalog command, which has a size limit.
const TABLETS_PER_COMMAND: usize = 128;

/// What a node has of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The term of its vote.
    pub term: u64,
    /// The last entry of its log.
    pub last: Option<LogPosition>,
    /// The replica votes for no log below this position (INV-55).
    pub floor: Option<LogPosition>,
    /// The replica is too damaged to start, so it can neither vote nor be continued from.
    pub is_unusable: bool,
    /// The replica runs. The remaining fields are empty otherwise.
    pub is_running: bool,
    /// The voter sets of its last membership.
    pub configurations: Vec<BTreeSet<NodeId>>,
    /// A quorum has just confirmed it as the leader.
    pub leads: bool,
    /// The [`Operation::Split`] that it has retired for.
    pub retirement: Option<Operation>,
}

/// Tells a node to become the only voter of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForceOrder {
    /// The group.
    pub group: GroupId,
    /// See [`Forced::term`].
    pub term: u64,
    /// The nodes to remove, if the group is the catalog.
    pub lost: Vec<NodeId>,
    /// The catalog revision that records the recovery, if the group is a tablet.
    pub revision: u64,
}

/// RPCs to the nodes of the region, this one included. Each times out by itself.
pub trait RecoveryRpc: Send + Sync {
    /// Calls [`inspect`] on the node.
    ///
    /// From then on, the nodes in its report can be called too.
    fn inspect(&self, node: NodeId) -> BoxFuture<'_, Result<NodeReport>>;
    /// Fetches a report like [`RecoveryRpc::inspect`], from whichever node of this region runs at `address`.
    fn inspect_at<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeReport>>;
    /// Calls [`force`] on the node.
    fn force(&self, node: NodeId, order: ForceOrder) -> BoxFuture<'_, Result<()>>;
    /// True if the node responds to a ping.
    fn responds(&self, node: NodeId) -> BoxFuture<'_, bool>;
}

/// Reports every group of which this node has any state or a running replica.
pub async fn inspect(host: &Host, tablets: &[Tablet], damaged: &[TabletId]) -> BTreeMap<GroupId, ReplicaReport> {
    let ids: BTreeSet<GroupId> = host.log().groups().into_iter().chain(host.groups()).collect();
    let report = async |id: GroupId| {
        let (state, group) = (host.log().state(id), host.group(id));
        let mut report = ReplicaReport {
            term: state.vote.map_or(0, |vote| vote.term),
            last: state.last,
            floor: state.floor,
            is_unusable: group.is_none() && damaged.contains(&TabletId(id.0)),
            ..ReplicaReport::default()
        };
        if let Some(group) = group {
            (report.is_running, report.configurations) = (true, group.configurations());
            report.leads = group.confirm_without_waking(report.term).await;
        }
        (id, report)
    };
    let mut reports: BTreeMap<_, _> = join_all(ids.into_iter().map(report)).await.into_iter().collect();
    for tablet in tablets {
        if let Some(report) = reports.get_mut(&tablet.group().id()) {
            let operation = |Split { at, left, right }| Operation::Split { at, left, right };
            report.retirement = tablet.retired_split().map(operation);
        }
    }
    reports
}

/// Makes this node's replica the only voter of its group.
pub async fn force(host: &Host, catalog: &Catalog, order: ForceOrder) -> Result<()> {
    let id = order.group;
    let not_yet = |why: String| Error::unavailable(Reason::RecoveryIncomplete, format!("{id}: {why}"), ROUND_PAUSE);
    let forced = match host.group(id) {
        Some(_) if id == GroupId::CATALOG => catalog.force_leader(order.term, order.lost).await,
        // INV-61: this node must know that the links are blocked before it ships from the tablet.
        Some(group) if catalog.view().revision >= order.revision => group.force_leader(order.term, None).await,
        _ => {
            return Err(not_yet(format!(
                "its replica on {} is not running; see tidemark cluster health",
                host.node()
            )));
        }
    };
    forced.map_err(|error| not_yet(error.to_string()))?;
    warn!(group = %id, "unsafe recovery: this replica is now the only voter");
    Ok(())
}

/// What a recovery would do.
pub struct Preview {
    /// The catalog from which it was planned.
    pub view: Arc<CatalogView>,
    /// The groups that it would force.
    pub forced: Vec<Forced>,
    /// The tablets that would stay unavailable, because none of their replicas can start.
    pub unusable: Vec<TabletId>,
    /// The nodes that have reported.
    pub survivors: Vec<NodeId>,
}

/// Fails unless the operator has confirmed a plan that includes this one.
pub type Confirmation<'a> = &'a (dyn Fn(&Preview) -> Result<()> + Sync);

/// One run of the recovery.
pub struct Recoverer<'a> {
    /// The catalog.
    pub catalog: &'a Catalog,
    /// The region's nodes.
    pub rpc: &'a dyn RecoveryRpc,
    /// The nodes that the operator has declared lost.
    pub lost: BTreeSet<NodeId>,
    /// Addresses at which the operator's client looks for the region.
    pub addresses: &'a [String],
}

impl Recoverer<'_> {
    /// What a run would do. It changes nothing.
    ///
    /// If the catalog is among them, only the node from which it continues has a view that can be trusted.
    pub async fn preview(&self) -> Result<Preview> {
        let (mut preview, mut plan) = self.survey(self.addresses).await?;
        if plan
            .forced
            .first()
            .is_none_or(|forced| forced.group != GroupId::CATALOG)
        {
            self.catalog.read_barrier().await?;
            (preview, plan) = self.survey(&[]).await?;
        }
        let present = self.lost.iter().find(|node| preview.view.nodes.contains_key(node));
        if plan.forced.is_empty() && (present.is_some() || self.lost.is_empty()) {
            check_usable(&plan.unusable)?;
            let message = "the catalog and every tablet still have a majority, so nothing needs an unsafe recovery";
            let action = match present {
                Some(node) => format!("remove the node safely: tidemark node decommission {}", node.0),
                None => "see tidemark cluster health".to_owned(),
            };
            return Err(rejected(message.to_owned()).action(action));
        }
        Ok(preview)
    }

    /// Recovers, and returns the groups that it has forced. Call [`Recoverer::preview`] first, which rejects a
    /// needless run. Fails with `RECOVERY_INCOMPLETE` after `timeout`.
    pub async fn run(&self, confirmation: Confirmation<'_>, timeout: Duration) -> Result<Vec<Forced>> {
        let (mut done, mut obstacle) = (Vec::new(), "the first round has not ended".to_owned());
        let rounds = async {
            loop {
                match self.round(confirmation, &mut done).await {
                    Err(error) if error.reason() != Reason::RecoveryRejected => obstacle = error.message().to_owned(),
                    outcome => return outcome,
                }
                tokio::time::sleep(ROUND_PAUSE).await;
            }
        };
        let ended = tokio::time::timeout(timeout, rounds).await;
        if let Ok(outcome) = ended {
            return outcome.map(|()| done);
        }
        let message = format!("the recovery has not finished: {obstacle}");
        Err(Error::unavailable(Reason::RecoveryIncomplete, message, ROUND_PAUSE)
            .action("run the command again; it continues where it stopped"))
    }

    /// Succeeds once nothing is left to do.
    async fn round(&self, confirmation: Confirmation<'_>, done: &mut Vec<Forced>) -> Result<()> {
        let (preview, plan) = self.survey(&[]).await?;
        let view = &preview.view;
        let waiting = |message: String| Err(Error::unavailable(Reason::RecoveryIncomplete, message, ROUND_PAUSE));
        if let Some(catalog) = plan.forced.first().filter(|forced| forced.group == GroupId::CATALOG) {
            confirmation(&preview)?;
            self.force_all(&[*catalog], done).await?;
            return waiting("the catalog has just been recovered".to_owned());
        }
        // The view may be older than the reports.
        self.catalog.read_barrier().await?;
        let current = self.catalog.view();
        let is_outdated = |id: GroupId| {
            let id = TabletId(id.0);
            (current.tablets.get(&id), current.retired.get(&id)) != (view.tablets.get(&id), view.retired.get(&id))
        };
        let has_changed =
            !current.tablets.keys().eq(view.tablets.keys()) || !current.nodes.keys().eq(view.nodes.keys());
        if has_changed || plan.forced.iter().any(|forced| is_outdated(forced.group)) {
            return waiting("the catalog keeps changing".to_owned());
        }
        // INV-96: this comes after the checks above, because an outdated view gives a plan that would never run.
        confirmation(&preview)?;
        let continued = plan.forced.iter().map(|forced| TabletRecovery::Continue {
            tablet: TabletId(forced.group.0),
            node: forced.node,
        });
        let changes: Vec<TabletRecovery> = continued.chain(plan.splits).collect();
        for tablets in changes.chunks(TABLETS_PER_COMMAND) {
            let recovery = Recovery {
                lost: self.lost.iter().copied().collect(),
                catalog: false,
                tablets: tablets.to_vec(),
            };
            self.catalog.execute(Command::Recover(recovery)).await?;
        }
        self.force_all(&plan.forced, done).await?;
        match plan.unsettled.first() {
            Some(group) => waiting(format!("{group} has no leader, or is splitting")),
            None if changes.is_empty() => Ok(()),
            None => waiting("tablets have just been recovered".to_owned()),
        }
    }

    async fn force_all(&self, groups: &[Forced], done: &mut Vec<Forced>) -> Result<()> {
        let revision = self.catalog.view().revision;
        let mut orders = futures::stream::iter(groups.to_vec())
            .map(|forced| async move {
                let order = ForceOrder {
                    group: forced.group,
                    term: forced.term,
                    lost: self.lost.iter().copied().collect(),
                    revision,
                };
                self.rpc.force(forced.node, order).await
            })
            .buffered(FORCE_CONCURRENCY);
        // An order whose response is lost may have taken effect, and a failed one is repeated.
        done.retain(|earlier| groups.iter().all(|forced| forced.group != earlier.group));
        done.extend(groups);
        let mut outcome = Ok(());
        while let Some(forced) = orders.next().await {
            outcome = outcome.and(forced);
        }
        outcome
    }

    /// Plans from the survivors' reports.
    async fn survey(&self, addresses: &[String]) -> Result<(Preview, Plan)> {
        let view = self.catalog.view();
        let reports = survey::survey(self.rpc, &view, &self.lost, addresses).await?;
        let plan = plan::plan(&view, &reports);
        let preview = Preview {
            view,
            forced: plan.forced.clone(),
            unusable: plan.unusable.clone(),
            survivors: reports.into_keys().collect(),
        };
        Ok((preview, plan))
    }
}

/// Fails if any tablet is beyond a recovery.
fn check_usable(unusable: &[TabletId]) -> Result<()> {
    let Some(first) = unusable.first() else { return Ok(()) };
    let count = unusable.len();
    let message =
        format!("{count} tablet(s), such as {first}, have no replica that can start; no other needs a recovery");
    Err(rejected(message).action("repair or rebuild them: see docs/runbooks/disk-failed.md#no-replica-is-intact"))
}

fn rejected(message: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::RecoveryRejected, message)
}
