//! The loss of a region's disks, and operator mistakes with copies of them, played after the audit of some seeds.
//!
//! A wipe or a rollback loses acknowledged writes and a clone has two leaders per group. They break the other
//! invariants by design, so an epilogue runs outside the run's history. Only that of the synced table continues.

mod node_loss;
mod rebuild;

use crate::audit::{PAUSE, connect_all, until_done};
use crate::control::Control;
use crate::failover::{TABLE, put, row_keys};
use crate::faults::Faults;
use crate::invariants::Invariants;
use crate::network::{self, PORT};
use crate::run::CHECK_INTERVAL;
use crate::scenario::Scenario;
use crate::site::{REGIONS, Site};
use crate::sync::Ledger;
use crate::{rng, time};
use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tidemark_client::{Client, ClientOptions, LinkStatus, RowMutation, StreamState, TimestampRange};
use turmoil::Sim;

/// The names of the epilogues. A large batch of seeds must cover each.
pub const NAMES: [&str; 4] = [ROLLBACK, CLONE, WIPE, NODE_LOSS];
pub(crate) const ROLLBACK: &str = "rollback";
pub(crate) const CLONE: &str = "clone";
pub(crate) const WIPE: &str = "wipe";
pub(crate) const NODE_LOSS: &str = "node-loss";
/// The time limit of each step.
const STEP_LIMIT: Duration = Duration::from_secs(40);
/// The rows that a rollback loses.
const LOST_ROWS: usize = 10;
/// The prefix of the rows that a region writes after its rollback.
const RESTORED: &str = "restored";
/// How long a clone gets to do damage, after its writes and again after it disables replication.
const DAMAGE_TIME: Duration = Duration::from_millis(1_500);

/// Plays the scenario's epilogue, if it has one.
pub(crate) fn play(
    scenario: &Scenario,
    sim: &mut Sim<'static>,
    sites: &[Arc<Site>],
    control: &Control,
    ledger: Option<Ledger>,
) -> Result<()> {
    let Some(name) = scenario.epilogue else { return Ok(()) };
    let mut rng = rng::stream(scenario.shape.seed, "epilogue");
    let regions = scenario.shape.regions;
    let mut epilogue = Epilogue {
        scenario,
        sim,
        sites,
        copies: Vec::new(),
        regions,
        region: rng.random_range(0..regions),
        steps: 0,
        control,
        ledger,
        faults: None,
        invariants: None,
    };
    let played = match name {
        ROLLBACK => epilogue.rollback(rng.random_bool(0.5)),
        WIPE => epilogue.wipe(),
        CLONE => epilogue.start_clone(),
        _ => epilogue.lose_leaders(),
    };
    played.with_context(|| format!("{name} of {}", REGIONS[epilogue.region]))
}

struct Epilogue<'a> {
    scenario: &'a Scenario,
    sim: &'a mut Sim<'static>,
    sites: &'a [Arc<Site>],
    copies: Vec<Arc<Site>>,
    regions: usize,
    /// The region whose disks are copied or lost.
    region: usize,
    steps: u64,
    control: &'a Control,
    ledger: Option<Ledger>,
    /// The faults during a resync.
    faults: Option<Faults>,
    /// The invariants that hold again once the disks are replaced.
    invariants: Option<Invariants>,
}

/// The client host of one step.
#[derive(Clone)]
struct Operator {
    host: String,
    regions: usize,
    region: usize,
    /// Learns what it last saw while waiting, for the timeout message.
    control: Control,
}

impl Epilogue<'_> {
    /// Restores the region from a copy that lacks rows which its peers have. If `cut_off`, the region first writes more
    /// rows than it lost without reaching a peer, so that its sequence numbers no longer reveal the rollback.
    fn rollback(&mut self, cut_off: bool) -> Result<()> {
        let copied = time::nanos();
        self.copy_region()?;
        self.step("writing rows that reach the peers", &[], async |operator| {
            operator.replicate("lost", LOST_ROWS).await
        })?;
        self.write_for(rebuild::WRITING_TIME)?;
        // The rollback must also lose writes that no peer has, and a fast link may have shipped all writes so far.
        self.cut_wan();
        self.write_for(rebuild::WRITING_TIME / 2)?;
        for (site, copy) in self.originals().iter().zip(&self.copies.clone()) {
            self.stop(site);
            site.copy_from(copy)?;
            self.sim.bounce(site.name.as_str());
        }
        self.ledger()?.note_loss(self.region, copied);
        if !cut_off {
            self.repair_wan();
        }
        let restored = Rc::new(RefCell::new(Vec::new()));
        let acknowledged = restored.clone();
        self.step("writing after the restore", &[], async move |operator| {
            let table = operator.connect().await[operator.region].table(TABLE);
            for n in 0..3 * LOST_ROWS {
                let row = format!("{RESTORED}-{n}");
                let write = || table.mutate_row(put(&row));
                if cut_off {
                    until_done("put", write).await?;
                } else if write().await.is_err() {
                    break;
                }
                acknowledged.borrow_mut().push(row);
            }
            Ok(())
        })?;
        self.write_for(rebuild::WRITING_TIME / 2)?;
        self.repair_wan();
        self.step("detecting the rollback", &[], async |operator| {
            operator.await_rolled_back(false).await
        })?;
        for site in self.sites {
            self.stop(site);
            self.sim.bounce(site.name.as_str());
        }
        self.step("remembering the rollback after a restart", &[], async |operator| {
            operator.await_rolled_back(true).await
        })?;
        self.resync(restored.take())
    }

    /// Starts a copy of the region under other addresses, next to the original.
    fn start_clone(&mut self) -> Result<()> {
        self.step("writing before the copy", &[], async |operator| {
            operator.replicate("kept", 1).await
        })?;
        self.copy_region()?;
        for copy in &self.copies {
            let own = copy.clone();
            self.sim.host(copy.name.as_str(), move || own.clone().live());
        }
        let addresses = self.copies.iter().map(|copy| format!("{}:{PORT}", copy.name)).collect();
        let links = Rc::new(RefCell::new(Vec::new()));
        let reported = links.clone();
        // The clone's catalog may still name the original's nodes, and its client must not end up there.
        self.step("using the clone", self.sites, async move |operator| {
            reported.replace(operator.use_clone(addresses).await?);
            Ok(())
        })?;
        self.step("checking the original and its peers", &[], async |operator| {
            operator.check_undisturbed().await
        })?;
        let links = links.take();
        let is_held =
            |link: &LinkStatus| link.state() == StreamState::Blocked && link.cause.contains("changed address");
        ensure!(
            links.len() == self.regions - 1 && links.iter().all(is_held),
            "the clone does not report its links as held: {links:?}"
        );
        Ok(())
    }

    fn originals(&self) -> Vec<Arc<Site>> {
        let own = self.sites.iter().filter(|site| site.region == self.region);
        own.filter(|site| site.is_in_service()).cloned().collect()
    }

    /// The links between the region and its peers.
    fn wan(&self) -> Vec<(String, String)> {
        let mut links = Vec::new();
        for here in self.originals() {
            let peers = self.sites.iter().filter(|site| site.region != self.region);
            links.extend(peers.map(|there| (here.name.clone(), there.name.clone())));
        }
        links
    }

    fn cut_wan(&mut self) {
        for (here, there) in self.wan() {
            self.sim.partition(here, there);
        }
    }

    fn repair_wan(&mut self) {
        for (here, there) in self.wan() {
            self.sim.release(here, there);
        }
    }

    /// Stops the region, copies its nodes and starts it again.
    fn copy_region(&mut self) -> Result<()> {
        let originals = self.originals();
        for site in &originals {
            self.stop(site);
            self.copies.push(site.copy(&originals)?);
            self.sim.bounce(site.name.as_str());
        }
        Ok(())
    }

    fn stop(&mut self, site: &Site) {
        site.detach();
        self.sim.crash(site.name.as_str());
        site.storage.disk.crash();
    }

    /// Runs `task` to its end on a new client host that cannot reach `unreachable`.
    fn step(
        &mut self,
        what: &str,
        unreachable: &[Arc<Site>],
        task: impl AsyncFnOnce(Operator) -> turmoil::Result + 'static,
    ) -> Result<()> {
        self.steps += 1;
        let operator = Operator {
            host: format!("operator-{}", self.steps),
            regions: self.regions,
            region: self.region,
            control: self.control.clone(),
        };
        let done = Rc::new(Cell::new(false));
        let (own, finished) = (operator.clone(), done.clone());
        self.sim.client(operator.host.as_str(), async move {
            task(own).await?;
            finished.set(true);
            Ok(())
        });
        for site in unreachable {
            self.sim.partition(operator.host.as_str(), site.name.as_str());
        }
        let until = self.sim.elapsed() + STEP_LIMIT;
        let mut ticks = 0;
        while !done.get() {
            ensure!(
                self.sim.elapsed() < until,
                "{what} took more than {STEP_LIMIT:?}; {}",
                self.control.awaited()
            );
            crate::run::step_hosts(self.sim).with_context(|| what.to_owned())?;
            ticks += 1;
            self.after_tick(ticks).with_context(|| what.to_owned())?;
            for site in self.sites.iter().chain(&self.copies) {
                if let Some(why) = site.rejected() {
                    bail!("{} does not start: {why}", site.name);
                }
            }
        }
        Ok(())
    }

    fn after_tick(&mut self, ticks: u64) -> Result<()> {
        if let Some(faults) = &mut self.faults {
            faults.step(self.sim);
        }
        match &mut self.invariants {
            Some(invariants) if ticks.is_multiple_of(CHECK_INTERVAL) => invariants.check(ticks / CHECK_INTERVAL),
            _ => Ok(()),
        }
    }
}

impl Operator {
    async fn connect(&self) -> Vec<Client> {
        connect_all(&self.host, self.regions).await
    }

    fn peers(&self) -> impl Iterator<Item = usize> {
        (0..self.regions).filter(|other| *other != self.region)
    }

    async fn pause(&self, seen: String) {
        self.control.awaits(seen);
        tokio::time::sleep(PAUSE).await;
    }

    /// Writes rows in the region and waits until every region has them.
    async fn replicate(&self, prefix: &str, count: usize) -> turmoil::Result {
        self.replicate_from(&self.connect().await, self.region, prefix, count)
            .await
    }

    async fn replicate_from(&self, clients: &[Client], origin: usize, prefix: &str, count: usize) -> turmoil::Result {
        let rows: Vec<String> = (0..count).map(|n| format!("{prefix}-{n}")).collect();
        let table = clients[origin].table(TABLE);
        for row in &rows {
            until_done("put", || table.mutate_row(put(row))).await?;
        }
        for (client, name) in clients.iter().zip(REGIONS) {
            let has_all = async || {
                row_keys(client)
                    .await
                    .is_ok_and(|keys| rows.iter().all(|row| keys.contains(row)))
            };
            while !has_all().await {
                let links = self.links(&clients[origin]).await;
                self.pause(format!("{name} lacks the {prefix} rows; {links:?}")).await;
            }
        }
        Ok(())
    }

    /// The table's links as a region reports them.
    async fn links(&self, client: &Client) -> Vec<LinkStatus> {
        loop {
            match client.admin().replication_status(Some(TABLE), false).await {
                Ok(links) => return links,
                Err(error) => self.pause(error.to_string()).await,
            }
        }
    }

    /// Waits until both sides of each link name the rolled-back region. That region never counts as caught up, and once
    /// the rollback is `known`, neither do its peers.
    async fn await_rolled_back(&self, known: bool) -> turmoil::Result {
        let (clients, name) = (self.connect().await, REGIONS[self.region]);
        let cause = format!("{name} was rolled back");
        let lag_max = if known { Duration::MAX } else { Duration::ZERO };
        loop {
            let mut links = self.links(&clients[self.region]).await;
            let own = links.len();
            for peer in self.peers() {
                let all = self.links(&clients[peer]).await;
                links.extend(all.into_iter().filter(|link| link.peer == name));
            }
            let informed = if known { &links[..] } else { &links[..own] };
            if let Some(link) = informed.iter().find(|link| link.has_caught_up(lag_max)) {
                return Err(format!("a link counts as caught up: {link:?}").into());
            }
            let is_blocked = |link: &&LinkStatus| link.state() == StreamState::Blocked && link.cause.contains(&cause);
            if links.iter().filter(is_blocked).count() == 2 * (self.regions - 1) {
                return Ok(());
            }
            self.pause(format!("{links:?}")).await;
        }
    }

    /// Writes, deletes and disables replication in the clone. Returns its links as they were before the last step.
    async fn use_clone(&self, addresses: Vec<String>) -> turmoil::Result<Vec<LinkStatus>> {
        let options = ClientOptions::builder()
            .region(REGIONS[self.region], addresses)
            .dialer(network::dialer(&self.host))
            .build()?;
        let client = loop {
            match Client::connect(options.clone()).await {
                Ok(client) => break client,
                Err(error) => self.pause(error.to_string()).await,
            }
        };
        let delete = RowMutation::new("kept-0").delete_row(TimestampRange::ALL);
        for mutation in [put("cloned"), delete] {
            while let Err(error) = client.table(TABLE).mutate_row(mutation.clone()).await {
                self.pause(error.to_string()).await;
            }
        }
        tokio::time::sleep(DAMAGE_TIME).await;
        let (links, admin) = (self.links(&client).await, client.admin());
        let began = time::elapsed();
        // Whether this succeeds in the clone does not matter, only what it does to the peers.
        let disables = self
            .peers()
            .map(|peer| admin.disable_replication(TABLE, REGIONS[peer], false));
        let _ = tokio::time::timeout(DAMAGE_TIME, futures::future::join_all(disables)).await;
        tokio::time::sleep(DAMAGE_TIME.saturating_sub(time::elapsed() - began)).await;
        Ok(links)
    }

    /// Checks that nothing of the clone has arrived, and that writes still flow in every direction.
    async fn check_undisturbed(&self) -> turmoil::Result {
        let clients = self.connect().await;
        for (region, client) in clients.iter().enumerate() {
            let name = REGIONS[region];
            let keys = loop {
                match row_keys(client).await {
                    Ok(keys) => break keys,
                    Err(error) => self.pause(error.to_string()).await,
                }
            };
            if keys.contains("cloned") || !keys.contains("kept-0") {
                return Err(format!("a write or a delete of the clone has reached {name}").into());
            }
            self.replicate_from(&clients, region, name, 1).await?;
        }
        Ok(())
    }
}
