//! Executes the steps of one region: through the admin API where an operator would, and on the hosts otherwise.

use super::settled::{Region, Targets, newest_view};
use super::story::Step;
use crate::audit::PAUSE;
use crate::control::Control;
use crate::site::{REGIONS, Request, Site, Startup};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_base::NodeId;
use tidemark_client::{Admin, ClientError};

pub(super) struct Operator<'a> {
    region: usize,
    admin: Admin,
    sites: &'a [Arc<Site>],
    control: &'a Control,
    /// The node that each host has lost, until it is decommissioned.
    lost: BTreeMap<u64, NodeId>,
}

impl<'a> Operator<'a> {
    pub(super) fn new(region: usize, admin: Admin, sites: &'a [Arc<Site>], control: &'a Control) -> Operator<'a> {
        Operator {
            region,
            admin,
            sites,
            control,
            lost: BTreeMap::new(),
        }
    }

    pub(super) async fn play(&mut self, steps: &[Step]) {
        for step in steps {
            tracing::info!(region = REGIONS[self.region], ?step, "operator");
            self.execute(*step).await;
        }
    }

    async fn execute(&mut self, step: Step) {
        match step {
            Step::Wait(time) => tokio::time::sleep(time).await,
            Step::Join(host) => {
                let site = self.site(host);
                self.request(site, Request::Start(Startup::Join)).await;
                self.until(step, || site.running().context("it has not started")).await;
            }
            Step::Lose(host) | Step::Wipe(host) => {
                let site = self.site(host);
                if site.is_in_service() {
                    self.lost.insert(host, site.node());
                    self.control.begin_loss(self.region);
                }
                let request = if step == Step::Lose(host) {
                    Request::Stop
                } else {
                    Request::Wipe
                };
                self.request(site, request).await;
            }
            Step::AwaitDamagedLog(host) => {
                let disk = &self.site(host).storage.disk;
                self.until(step, || {
                    (disk.counts().flipped > 0).then_some(()).context("it is intact")
                })
                .await;
            }
            Step::AwaitRepair => self.await_repair(step).await,
            Step::Drain(host) => {
                self.site(host).expect_drain();
                self.retry(step, || self.admin.drain_node(self.site(host).node().0))
                    .await;
            }
            Step::Undrain(host) => {
                self.retry(step, || self.admin.activate_node(self.site(host).node().0))
                    .await
            }
            Step::Decommission(host) => self.decommission(step, host).await,
            Step::Fence(host) => self.fence(step, self.site(host)).await,
            Step::Damage(choice) => {
                self.until(step, || self.damage(choice)).await;
                self.control.begin_loss(self.region);
                self.await_repair(step).await;
            }
        }
    }

    async fn decommission(&mut self, step: Step, host: u64) {
        let (site, lost) = (self.site(host), self.lost.remove(&host));
        let node = lost.unwrap_or_else(|| site.node());
        site.expect_removal(node);
        self.retry(step, || self.admin.decommission_node(node.0)).await;
        self.until(step, || {
            let view = newest_view(self.sites, self.region).context("no node runs")?;
            ensure!(
                view.removed.contains(&node),
                "{:?} has not been removed",
                view.nodes.get(&node)
            );
            ensure!(lost.is_some() || site.is_fenced(), "{} has not exited", site.name);
            Ok(())
        })
        .await;
    }

    /// INV-57: the node comes back with all that it had, and must exit.
    async fn fence(&self, step: Step, site: &Site) {
        self.request(site, Request::Start(Startup::Found)).await;
        self.until(step, || site.is_fenced().then_some(()).context("it has not exited"))
            .await;
        self.request(site, Request::Stop).await;
        self.control.mark(super::FENCED, true);
    }

    /// Damages a replica of a tablet; an even `choice` picks a leader's, which reads meet sooner than the scrub.
    fn damage(&self, choice: u64) -> Result<()> {
        let region = Region::of(self.sites, self.region)?;
        let mut replicas = Vec::new();
        for (node, (site, running)) in &region.nodes {
            let tablets = region
                .view
                .tablets_on(*node)
                .filter_map(|record| running.tablets.get(record.id));
            let wanted = tablets.filter(|tablet| tablet.is_leader() == choice.is_multiple_of(2));
            replicas.extend(wanted.map(|tablet| (*site, tablet.descriptor().tablet)));
        }
        ensure!(!replicas.is_empty(), "no such replica runs");
        let (site, tablet) = replicas[(choice / 2) as usize % replicas.len()];
        tracing::info!(host = %site.name, %tablet, "damaging a replica");
        site.storage.engines.damage(tablet);
        Ok(())
    }

    async fn await_repair(&self, step: Step) {
        let mut targets = Targets::new();
        self.until(step, || {
            Region::of(self.sites, self.region)?.check_repaired(&mut targets)
        })
        .await;
        self.control.end_losses(self.region);
    }

    fn site(&self, host: u64) -> &'a Site {
        let found = self
            .sites
            .iter()
            .find(|site| (site.region, site.host) == (self.region, host));
        found.expect("the run has the hosts of its story")
    }

    /// Has the driver stop, wipe or start the host.
    async fn request(&self, site: &Site, request: Request) {
        site.ask(request);
        while site.request().is_some() {
            tokio::time::sleep(PAUSE / 4).await;
        }
    }

    /// Repeats a command until it succeeds. A region rightly rejects it while a fault has taken its quorum.
    async fn retry<T, F: Future<Output = Result<T, ClientError>>>(&self, step: Step, attempt: impl Fn() -> F) {
        while let Err(error) = attempt().await {
            self.pause(step, error.into()).await;
        }
    }

    async fn until<T>(&self, step: Step, mut check: impl FnMut() -> Result<T>) {
        while let Err(error) = check() {
            self.pause(step, error).await;
        }
    }

    async fn pause(&self, step: Step, why: anyhow::Error) {
        self.control
            .awaits(format!("{step:?} in {}: {why:#}", REGIONS[self.region]));
        tokio::time::sleep(PAUSE).await;
    }
}
