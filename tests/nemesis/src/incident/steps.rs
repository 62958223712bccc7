//! Performs the steps of a script, and tells the ledger which promises they end.

use super::load::Load;
use super::plan::{Action, Deployment};
use super::shell::Output;
use super::{REGIONS, Run, SHORT_TTL, TABLE};
use anyhow::{Result, ensure};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tidemark_client::Timestamp;
use tidemark_harness::ready::wait_for;

/// Timeout for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a command may be refused although nothing is wrong, for example while a link reconnects.
pub(super) const REFUSED_MAX: Duration = Duration::from_secs(45);
/// A port of the nodes' addresses on which nothing listens.
const CLOSED_PORT: &str = ":7319";
pub(super) const LONG_TTL: &str = "ttl=1h";

impl Run<'_> {
    /// Returns the outcome for the report.
    pub(super) async fn perform(&mut self, action: Action, load: &Load) -> Result<String> {
        let regions: Vec<usize> = self.regions().map(|role| self.region_of(role)).collect();
        let with = |verb: &str, peer: usize| format!("replication {verb} {TABLE} --peer {}", REGIONS[regions[peer]]);
        let output = match action {
            Action::Failover(role) => self.fail_over(regions[role], false).await?,
            Action::ForceFailover(role) => self.fail_over(regions[role], true).await?,
            Action::Switchover(here, to) => self.switch_over(regions[here], regions[to]).await?,
            Action::Failback(role) => self.fail_back(regions[role]).await?,
            Action::Enable(here, peer) => self.expect(regions[here], &with("enable", peer)).await?,
            Action::Disable(here, peer) => {
                // Without its link, a rollback may go unnoticed. A link that both regions had removed reveals one.
                self.incident.may_hide_rollback |= self.incident.is_rolled_back || self.has_outage();
                self.disable(regions[here], regions[peer]).await?
            }
            Action::Resync(here, peer) => self.expect(regions[here], &(with("resync", peer) + " --yes")).await?,
            Action::Verify(here, peer) => self.verify(regions[here], &with("verify", peer)).await?,
            Action::Split(role, device) => {
                let split = format!("table split {TABLE} --at device-{device:02}");
                self.expect(regions[role], &split).await?
            }
            Action::ChangeTtl(role) => self.change_ttl(regions[role]).await?,
            Action::ChangeFamily(role) => self.change_family(regions[role]).await?,
            Action::Backup(role) => self.back_up(regions[role]).await?,
            Action::Prune => self.prune().await?,
            Action::Restore(role) => self.restore_aside(regions[role]).await?,
            Action::RestoreInPlace(role) => self.restore_in_place(regions[role]).await?,
            Action::LoseOwner(role) => return self.lose_owner(regions[role], regions[usize::from(role == 0)]).await,
            Action::Undo(role) => self.delete_and_undo(regions[role]).await?,
            Action::Recover => return self.recover(load).await,
            fault => return self.inject(fault, &regions).await.map(|()| "done".to_owned()),
        };
        Ok(if output.is_ok() {
            "done".to_owned()
        } else {
            output.error()
        })
    }

    async fn inject(&mut self, fault: Action, regions: &[usize]) -> Result<()> {
        match fault {
            Action::Stop(role) => self.kill(regions[role]).await,
            Action::Restart(role) => {
                self.node(regions[role]).kill()?;
                self.start(regions[role]).await
            }
            Action::Cut(from, to) => self.cut(regions[from], regions[to]).await,
            Action::Isolate(role) => {
                for peer in self.peers_of(regions[role]) {
                    self.cut(regions[role], peer).await?;
                    self.cut(peer, regions[role]).await?;
                }
                Ok(())
            }
            Action::Heal => self.heal().await,
            Action::Snapshot(role) => self.snapshot(regions[role]),
            Action::RollBack(role) => self.roll_back(regions[role]).await,
            Action::Wipe(role, deployment) => self.wipe(regions[role], deployment).await,
            command => unreachable!("{command:?} is not a fault"),
        }
    }

    pub(super) async fn kill(&mut self, region: usize) -> Result<()> {
        // The region may never return with its lists.
        self.read_lists(region).await?;
        self.node(region).kill()
    }

    pub(super) async fn start(&mut self, region: usize) -> Result<()> {
        self.node(region).start()?;
        self.world.regions[region].wait_ready(READY_TIMEOUT).await?;
        self.register_peers(region).await
    }

    /// Gives a region the addresses of its peers, or wrong ones where the connection is cut.
    pub(super) async fn register_peers(&mut self, region: usize) -> Result<()> {
        for peer in self.peers_of(region) {
            let mut address = self.shell.addresses[peer].clone();
            if self.cuts.contains(&(region, peer)) {
                address = address.replace(":7311", CLOSED_PORT);
            }
            let add = format!(
                "peer add {} --region-id {} --addresses {address}",
                REGIONS[peer],
                peer + 1
            );
            // Repeating it could reconnect a link that would not have recovered by itself.
            let known = self.shell.query(region, "peer list").await?.records();
            if !(known.iter()).any(|known| known["peer"] == REGIONS[peer] && known["addresses"][0] == *address) {
                self.shell.require(region, &add).await?;
            }
        }
        Ok(())
    }

    async fn cut(&mut self, from: usize, to: usize) -> Result<()> {
        self.cuts.insert((from, to));
        if self.is_up(from) {
            self.register_peers(from).await
        } else {
            Ok(())
        }
    }

    pub(super) async fn heal(&mut self) -> Result<()> {
        self.cuts.clear();
        for region in self.regions() {
            if self.is_up(region) {
                self.register_peers(region).await?
            } else {
                self.start(region).await?
            }
        }
        Ok(())
    }

    pub(super) fn snapshot_dir(&self, region: usize) -> PathBuf {
        self.shell.dir.join(REGIONS[region]).join("snapshot")
    }

    pub(super) fn snapshot(&mut self, region: usize) -> Result<()> {
        let dir = self.snapshot_dir(region);
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        let node = self.node(region);
        node.freeze()?;
        node.back_up_to(&dir)?;
        node.thaw()
    }

    async fn roll_back(&mut self, region: usize) -> Result<()> {
        self.kill(region).await?;
        let snapshot = self.snapshot_dir(region);
        self.node(region).restore_from(&snapshot)?;
        self.record_damage(region);
        self.incident.is_rolled_back = true;
        self.start(region).await
    }

    pub(super) async fn wipe(&mut self, region: usize, deployment: Deployment) -> Result<()> {
        self.kill(region).await?;
        self.node(region).wipe()?;
        // The old cluster must never start again.
        if self.snapshot_dir(region).exists() {
            std::fs::remove_dir_all(self.snapshot_dir(region))?;
        }
        self.record_damage(region);
        *self.shared.idle_region.lock() = (deployment == Deployment::Empty).then_some(region);
        self.start(region).await?;
        if deployment != Deployment::Bare {
            self.incident.is_replaced = true;
            self.create_table(region).await?;
        }
        Ok(())
    }

    /// Creates the README's table, with time blocks so short that it is sealed every second or two.
    pub(super) async fn create_table(&mut self, region: usize) -> Result<()> {
        let create = format!(
            "table create {TABLE} --family m:type=float64,layout=series,block=100ms,ttl={}s \
             --family meta:type=string,type.n=int64,max-versions=3 --max-future 730d",
            SHORT_TTL.as_secs()
        );
        let output = self.shell.run(region, &create).await?;
        // A sync round that was waiting for the region may have created it first.
        let exists = output.is_ok() || self.describe(region).await?.is_ok();
        ensure!(exists, "in {}, table create: {}", REGIONS[region], output.error());
        Ok(())
    }

    pub(super) fn record_damage(&mut self, region: usize) {
        assert!(self.incident.damaged.is_none_or(|damaged| damaged == region));
        self.incident.damaged = Some(region);
        let mut ledger = self.shared.ledger.lock();
        ledger.lose(region);
        ledger.dropped.values_mut().for_each(|at| *at = None);
        if self.incident.ttl_raised_in == Some(region) {
            ledger.retained_since = None;
        }
    }

    /// Without a link, a recent change of the schema may stay in one region.
    pub(super) fn record_unlink(&mut self) {
        self.incident.is_unlinked = true;
        let mut ledger = self.shared.ledger.lock();
        ledger.dropped.values_mut().for_each(|at| *at = None);
        if self.incident.ttl_raised_in.is_some() {
            ledger.retained_since = None;
        }
    }

    pub(super) async fn describe(&self, region: usize) -> Result<Output> {
        self.shell.query(region, &format!("table describe {TABLE}")).await
    }

    /// Whether no command has a reason to fail.
    pub(super) fn is_calm(&self) -> bool {
        self.is_intact() && !self.has_outage() && self.incident.promoted.is_none()
    }

    /// Runs a command that must succeed unless something is wrong.
    pub(super) async fn expect(&mut self, region: usize, line: &str) -> Result<Output> {
        let began = Instant::now();
        loop {
            let output = self.advised(region, line).await?;
            if output.is_ok() || !self.is_calm() {
                return Ok(output);
            }
            ensure!(
                began.elapsed() < REFUSED_MAX,
                "nothing is wrong, but: {}",
                output.error()
            );
            self.command(region, "cluster health --wait 5s").await?;
        }
    }

    async fn verify(&mut self, region: usize, line: &str) -> Result<Output> {
        // Its advice for a difference would be a repair, which hides the cause.
        let output = self.command(region, line).await?;
        let differs = output.code == 1 && !output.records().is_empty();
        ensure!(!differs || !self.is_intact(), "the regions differ: {}", output.error());
        Ok(output)
    }

    async fn fail_over(&mut self, region: usize, is_forced: bool) -> Result<Output> {
        let line = format!("dr failover --all --yes{}", if is_forced { " --force" } else { "" });
        let output = self.advised(region, &line).await?;
        if !output.is_refused() {
            self.incident.promoted = Some(region);
            // A region cannot know what it lacks if it was rolled back, or had no link while the others confirmed.
            let is_stale = self.incident.damaged == Some(region) && (is_forced || self.incident.is_rolled_back);
            self.incident.has_accepted_loss |= is_stale || (self.incident.is_unlinked && self.script.regions > 2);
        }
        self.check_owner(region, &output).await?;
        Ok(output)
    }

    async fn switch_over(&mut self, region: usize, to: usize) -> Result<Output> {
        let mut line = format!("dr switchover --all --to {} --yes", REGIONS[to]);
        if self.has_outage() {
            line += " --catch-up-timeout 1s";
        }
        let was_owner = self.describe(region).await?.field("owner").as_deref() == Some(REGIONS[to]);
        let output = if was_owner {
            self.command(region, &line).await?
        } else {
            self.expect(region, &line).await?
        };
        if !was_owner && self.is_up(to) && self.incident.promoted.is_none() {
            self.check_owner(to, &output).await?;
        }
        if self.is_intact() && self.regions().all(|region| self.is_up(region)) {
            let has_owner = || async {
                for region in self.regions() {
                    if self.describe(region).await?.field("owner").as_deref() == Some(REGIONS[region]) {
                        return Ok(Some(()));
                    }
                }
                Ok(None)
            };
            wait_for("any region to own the table", REFUSED_MAX, has_owner).await?;
        }
        Ok(output)
    }

    /// Fails if a command has reported that `region` is the owner, and it is not.
    async fn check_owner(&self, region: usize, output: &Output) -> Result<()> {
        if output.is_ok() {
            let (owner, name) = (self.describe(region).await?.field("owner"), REGIONS[region]);
            let is_true = owner.as_deref().is_none_or(|owner| owner == name);
            ensure!(
                is_true,
                "the command succeeded, but {name} takes {owner:?} for the owner"
            );
        }
        Ok(())
    }

    pub(super) async fn fail_back(&mut self, region: usize) -> Result<Output> {
        self.advised(region, "dr failback --all --yes").await
    }

    pub(super) async fn disable(&mut self, region: usize, peer: usize) -> Result<Output> {
        self.record_unlink();
        let line = format!("replication disable {TABLE} --peer {} --yes", REGIONS[peer]);
        let output = self.command(region, &line).await?;
        if output.advice().iter().any(|text| text.contains("--local-only")) {
            self.command(region, &(line + " --local-only")).await
        } else {
            Ok(output)
        }
    }

    /// Raises a short TTL, and lowers a long one.
    async fn change_ttl(&mut self, region: usize) -> Result<Output> {
        let alter = |ttl: &str| format!("table alter {TABLE} --set-family m:{ttl} --yes");
        if self.describe(region).await?.stdout.contains(LONG_TTL) {
            let output = self
                .expect(region, &alter(&format!("ttl={}s", SHORT_TTL.as_secs())))
                .await?;
            if !output.is_refused() {
                self.shared.ledger.lock().retained_since = None;
            }
            return Ok(output);
        }
        let output = self.expect(region, &alter(LONG_TTL)).await?;
        if output.is_ok() && self.is_intact() {
            self.incident.ttl_raised_in = Some(region);
            self.shared.ledger.lock().retained_since = Some(Timestamp::now().as_micros());
        }
        Ok(output)
    }

    /// Drops the extra family, or adds one if there is none.
    async fn change_family(&mut self, region: usize) -> Result<Output> {
        let extra = self.shared.extra_family.lock().clone();
        let Some(family) = extra.filter(|family| !self.shared.ledger.lock().dropped.contains_key(family)) else {
            let family = self.new_name("extra");
            let add = format!("table alter {TABLE} --add-family {family}:type=float64");
            let output = self.expect(region, &add).await?;
            if output.is_ok() {
                *self.shared.extra_family.lock() = Some(family);
            }
            return Ok(output);
        };
        let drop = format!("table alter {TABLE} --drop-family {family} --yes");
        let output = self.expect(region, &drop).await?;
        if !output.is_refused() {
            let at = (output.is_ok() && self.is_intact()).then(Instant::now);
            self.shared.ledger.lock().dropped.insert(family, at);
        }
        Ok(output)
    }
}
