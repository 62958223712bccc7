//! The state in which a region must end, judged from its nodes' own state instead of what they report.

use crate::audit::PAUSE;
use crate::control::Control;
use crate::site::{NODES, REGIONS, Running, STABLE_FOR, Shape, Site};
use crate::time;
use anyhow::{Context, Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::{CatalogView, NodeLiveness, TabletRecord};
use tidemark_client::{Client, Finding};
use tidemark_tablet::{GroupStatus, Role};

/// The nodes of a region that are in service. All of them run.
pub(super) struct Region<'a> {
    pub(super) nodes: BTreeMap<NodeId, (&'a Site, Running)>,
    /// The newest of their catalogs.
    pub(super) view: Arc<CatalogView>,
}

/// The index that each group's replicas must apply to count as caught up: its commit index when it was first asked for.
pub(super) type Targets = BTreeMap<GroupId, Option<u64>>;

/// The newest catalog of the region's running nodes.
pub(crate) fn newest_view(sites: &[Arc<Site>], region: usize) -> Option<Arc<CatalogView>> {
    let own = sites.iter().filter(|site| site.region == region);
    let views = own.filter_map(|site| Some(site.running()?.catalog.view()));
    views.max_by_key(|view| view.revision)
}

impl<'a> Region<'a> {
    pub(super) fn of(sites: &'a [Arc<Site>], region: usize) -> Result<Region<'a>> {
        let mut nodes = BTreeMap::new();
        for site in sites
            .iter()
            .filter(|site| site.region == region && site.is_in_service())
        {
            let running = site.running().with_context(|| format!("{} does not run", site.name))?;
            nodes.insert(site.node(), (&**site, running));
        }
        let view = newest_view(sites, region).context("no node runs")?;
        Ok(Region { nodes, view })
    }

    /// Fails unless the catalog and every tablet have three good replicas in distinct zones, and no others.
    pub(super) fn check_repaired(&self, targets: &mut Targets) -> Result<()> {
        self.check_group(GroupId::CATALOG, targets)?;
        for tablet in self.view.tablets.values() {
            ensure!(tablet.operation.is_none(), "{tablet:?} is busy");
            let leader = self.check_group(tablet.id.group(), targets)?;
            ensure!(
                leader.learners.is_empty() && tablet.hosts().iter().eq(&leader.voters),
                "{tablet:?} differs from {leader:?}"
            );
            for (site, _) in leader.voters.iter().filter_map(|node| self.nodes.get(node)) {
                let is_damaged = site.storage.engines.is_damaged(tablet.id);
                ensure!(!is_damaged, "{} is damaged on {}", tablet.id, site.name);
            }
        }
        Ok(())
    }

    /// Returns the leader's status.
    fn check_group(&self, group: GroupId, targets: &mut Targets) -> Result<GroupStatus> {
        let statuses = self.nodes.keys().filter_map(|node| self.status(*node, group));
        let leaders = statuses.filter(|status| status.role == Role::Leader && status.leader_ready);
        let leader = leaders.max_by_key(|status| status.term);
        let leader = leader.with_context(|| format!("{group} has no leader"))?;
        let (voters, target) = (&leader.voters, *targets.entry(group).or_insert(leader.committed_index));
        ensure!(
            voters.len() == NODES as usize && self.view.zones(voters) == voters.len(),
            "{group} has the voters {voters:?}"
        );
        for node in voters {
            let status = self.status(*node, group);
            let status = status.with_context(|| format!("{node} does not run its replica of {group}"))?;
            let abstains = self.nodes[node].1.log.state(group).is_below_floor();
            ensure!(
                status.applied_index >= target && status.voters == *voters && !abstains,
                "{status:?} has not caught up with {leader:?}"
            );
        }
        Ok(leader)
    }

    fn status(&self, node: NodeId, group: GroupId) -> Option<GroupStatus> {
        let (_, running) = self.nodes.get(&node)?;
        match group {
            GroupId::CATALOG => Some(running.catalog.group().status()),
            _ => Some(running.tablets.get(TabletId(group.0))?.group().status()),
        }
    }

    /// Fails unless the catalog lists exactly these nodes, and each has only the files of the replicas that it hosts.
    fn check_tidy(&self) -> Result<()> {
        let view = &self.view;
        ensure!(view.retired.is_empty(), "{:?} are not forgotten", view.retired);
        let is_normal = view
            .nodes
            .values()
            .all(|node| node.is_active() && node.liveness == NodeLiveness::Live);
        ensure!(
            is_normal && view.nodes.keys().eq(self.nodes.keys()),
            "the catalog lists {:?}",
            view.nodes
        );
        for (node, (site, running)) in &self.nodes {
            let (name, log) = (&site.name, &running.log);
            ensure!(
                running.catalog.view().revision == view.revision,
                "the catalog lags on {name}"
            );
            let hosted: BTreeSet<TabletId> = view.tablets_on(*node).map(|tablet| tablet.id).collect();
            let stored = site.storage.tablets()?;
            ensure!(
                stored == hosted,
                "{name} has the files of {stored:?}, and hosts {hosted:?}"
            );
            for group in log.groups().into_iter().filter(|group| *group != GroupId::CATALOG) {
                let (tablet, state) = (TabletId(group.0), log.state(group));
                let is_tombstone = state.last.is_none() && !view.is_dropped(tablet);
                ensure!(
                    hosted.contains(&tablet) || is_tombstone,
                    "{name} keeps {state:?} of {group}"
                );
            }
        }
        Ok(())
    }
}

/// Waits until every region is repaired and tidy. If the run changes nodes, the placement must also stay as it is for
/// longer than balancing waits, so a planner that oscillates never gets here.
pub(crate) async fn await_settled(changes_nodes: bool, sites: &[Arc<Site>], control: &Control) {
    let regions = sites[0].shape.regions;
    let mut targets = vec![Targets::new(); regions];
    let mut unchanged: Option<(Vec<TabletRecord>, _)> = None;
    loop {
        let check = |(region, targets): (usize, &mut Targets)| {
            let nodes = Region::of(sites, region)?;
            let checked = nodes.check_repaired(targets).and_then(|()| nodes.check_tidy());
            checked.with_context(|| format!("{} has not settled", REGIONS[region]))?;
            Ok(nodes.view.tablets.values().cloned().collect::<Vec<_>>())
        };
        match targets.iter_mut().enumerate().map(check).collect::<Result<Vec<_>>>() {
            Ok(_) if !changes_nodes => return,
            Ok(placement) => {
                let placement = placement.concat();
                unchanged.take_if(|(before, _)| *before != placement);
                let (_, since) = unchanged.get_or_insert((placement, time::elapsed()));
                if time::elapsed() > *since + 2 * STABLE_FOR {
                    return;
                }
                control.awaits("the placement keeps changing".to_owned());
            }
            Err(error) => control.awaits(format!("{error:#}")),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until no region reports an operation, or a problem other than those that a run does leave behind: the constant
/// skew of its clocks, late writes, and salvaged cells of the one table whose links were broken.
pub(crate) async fn await_healthy(shape: &Shape, clients: &[Client], control: &Control) {
    let is_skewed = !shape.skew.is_zero();
    let remains = |problem: &Finding| match problem.kind.as_str() {
        "CLOCK_OFFSET" => is_skewed,
        "LINK_DEGRADED" => ["review export synced --kind salvage", "--kind late"]
            .iter()
            .any(|step| problem.message.contains(step)),
        _ => false,
    };
    for (client, region) in clients.iter().zip(REGIONS) {
        loop {
            match client.admin().health().await {
                Ok(health) if health.operations.is_empty() && health.problems.iter().all(remains) => break,
                other => control.awaits(format!("{region} is not healthy: {other:?}")),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
