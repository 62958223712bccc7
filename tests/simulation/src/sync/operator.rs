//! Runs an operator's replication commands through the admin API, and repeats each until it succeeds.

use super::{Ledger, Step, expiring};
use crate::audit::{PAUSE, connect_all};
use crate::control::{Control, Stage};
use crate::site::REGIONS;
use crate::time;
use crate::workload::{ADMIN_HOST, connect_patient, rows};
use std::time::Duration;
use tidemark_checkers::history::{FinalState, TableState};
use tidemark_client::{
    Admin, Client, ClientError, FamilyChange, LinkOptions, LinkStatus, Reason, ReviewKind, StreamState, TableChange,
    Timestamp, Verification,
};

/// A backlog budget that a few writes exceed.
const TINY_BUDGET: u64 = 256;
/// One that no run exceeds.
const AMPLE_BUDGET: u64 = 1 << 30;
/// The greatest lag of a healthy link.
const LAG_MAX: Duration = Duration::from_secs(1);
/// Time between two comparisons of the regions.
const VERIFY_INTERVAL: Duration = Duration::from_millis(1_500);
/// How long a link stays expired, so that one region deletes and purges rows that the other region still writes.
const DIVERGENCE_TIME: Duration = Duration::from_secs(3);
/// How often the operator lets a link expire in order to salvage a cell. All attempts fit into a run's time limit.
const SALVAGE_ATTEMPTS_MAX: u32 = 4;
/// Number of scans after which regions that still differ are reported to the checker.
const SCAN_TRIES: u32 = 50;

/// An operator with a client for each region.
pub(crate) struct Operator {
    pub(crate) clients: Vec<Client>,
    /// The rate of a copy of [`super::TABLE`], in bytes per second.
    copy_rate: Option<u64>,
    /// The run's control, which learns what the operator is waiting for.
    control: Control,
}

impl Operator {
    pub(crate) async fn new(regions: usize, control: Control) -> Operator {
        Operator {
            clients: connect_all(ADMIN_HOST, regions).await,
            copy_rate: None,
            control,
        }
    }

    /// The operator of a ledger's story.
    pub(crate) async fn connect(ledger: &Ledger, control: Control) -> Operator {
        Operator {
            copy_rate: ledger.story.copy_rate,
            ..Operator::new(ledger.regions, control).await
        }
    }

    pub(crate) async fn play(&self, table: &str, steps: &[Step]) -> turmoil::Result {
        for step in steps {
            tracing::info!(table, ?step, "operator");
            while let Err(error) = self.execute(table, *step).await {
                tracing::info!(table, ?step, %error, "operator retries");
                self.pause(format!("{step:?} of {table}: {error}")).await;
            }
        }
        Ok(())
    }

    async fn execute(&self, table: &str, step: Step) -> Result<(), ClientError> {
        let options = LinkOptions::default().copy_rate(self.copy_rate.filter(|_| table == super::TABLE));
        match step {
            Step::Wait(time) => tokio::time::sleep(time).await,
            Step::Enable(here, peer) => {
                let admin = self.admin(here);
                let options = options.confirmed(true);
                admin.enable_replication_with(table, REGIONS[peer], options).await?;
            }
            Step::Disable(here, peer) | Step::DisableHere(here, peer) => {
                let (admin, local_only) = (self.admin(here), matches!(step, Step::DisableHere(..)));
                admin.disable_replication(table, REGIONS[peer], local_only).await?;
            }
            Step::Expire(here, peer) => self.expire(table, &self.admin(here), REGIONS[peer]).await?,
            Step::Resync(here, peer) => {
                let admin = connect_patient(here).await?.admin();
                admin.resync_replication(table, REGIONS[peer], options).await?;
            }
            Step::ResyncEither(one, other) => match Box::pin(self.execute(table, Step::Resync(one, other))).await {
                Err(error) if error.reason() == Reason::WouldLoseData => {
                    Box::pin(self.execute(table, Step::Resync(other, one))).await?;
                }
                result => result?,
            },
            Step::RaiseTtl => {
                for client in &self.clients {
                    let change = TableChange::default()
                        .set_families([FamilyChange::new(crate::retention::EXPIRING).ttl(expiring(4).ttl)]);
                    client.admin().alter_table(table, change).await?;
                }
            }
        }
        Ok(())
    }

    async fn expire(&self, table: &str, admin: &Admin, peer: &str) -> Result<(), ClientError> {
        let budget = |bytes| LinkOptions::default().backlog_budget(bytes);
        loop {
            let links = admin.replication_status(Some(table), false).await?;
            if links
                .iter()
                .any(|link| link.peer == peer && link.state() == StreamState::Expired)
            {
                break;
            }
            admin.pause_replication(table, peer).await?;
            admin.set_link_options(table, peer, budget(TINY_BUDGET)).await?;
            self.pause(format!("the link of {table} does not expire: {links:?}"))
                .await;
        }
        admin.set_link_options(table, peer, budget(AMPLE_BUDGET)).await
    }

    /// Lets a link expire and resyncs it, until a region has salvaged a cell or [`SALVAGE_ATTEMPTS_MAX`] is reached.
    ///
    /// A resync that revives deleted cells never salvages them. Such a run must go on to the checker, which names the
    /// revived cells.
    pub(crate) async fn force_salvage(&self, table: &str) -> turmoil::Result {
        let attempt = [Step::Expire(0, 1), Step::Wait(DIVERGENCE_TIME), Step::Resync(0, 1)];
        let mut attempts = 0;
        while attempts < SALVAGE_ATTEMPTS_MAX {
            self.await_healthy(table).await;
            match self.has_salvaged(table).await {
                Ok(true) => break,
                Ok(false) => {
                    self.play(table, &attempt).await?;
                    attempts += 1;
                }
                Err(error) => self.pause(format!("the salvage list is unreadable: {error}")).await,
            }
        }
        Ok(())
    }

    async fn has_salvaged(&self, table: &str) -> Result<bool, ClientError> {
        for client in &self.clients {
            let admin = client.admin();
            let mut list = admin.list_review(table, Some(ReviewKind::Salvage), None).await?;
            if list.next_entry().await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until the table's mesh is complete, its round has ended and every link has caught up.
    pub(crate) async fn await_healthy(&self, table: &str) {
        while let Err(why) = self.check_healthy(table).await {
            self.pause(format!("{table} is not healthy: {why}")).await;
        }
    }

    async fn check_healthy(&self, table: &str) -> turmoil::Result {
        let is_healthy = |link: &LinkStatus| link.has_caught_up(LAG_MAX) && link.sync.is_none() && !link.incomplete;
        for (client, region) in self.clients.iter().zip(REGIONS) {
            let links = client.admin().replication_status(Some(table), false).await?;
            if links.len() + 1 < self.clients.len() || !links.iter().all(is_healthy) {
                return Err(format!("{region} reports {links:?}").into());
            }
        }
        Ok(())
    }

    /// Reads the table in every region until all are equal, or have differed for too long.
    pub(crate) async fn read_converged(&self, table: &str) -> Vec<FinalState> {
        let mut tries = 0;
        loop {
            match self.read_regions(table).await {
                Ok(all) if tries >= SCAN_TRIES || all.windows(2).all(|two| two[0].tables == two[1].tables) => {
                    return all;
                }
                Ok(_) => tries += 1,
                Err(error) => tracing::debug!(%error, "retrying"),
            }
            self.pause(format!("{table} is unreadable or differs")).await;
        }
    }

    async fn read_regions(&self, name: &str) -> Result<Vec<FinalState>, ClientError> {
        let now_micros = time::wall_micros();
        let mut finals = Vec::new();
        for (client, region) in self.clients.iter().zip(REGIONS) {
            let table = client.table(name);
            let digest = table
                .digest(Vec::new(), Some(Timestamp::from_micros(now_micros)))
                .await?;
            let hex = |hash| Some(format!("{:032x}", u128::from_be_bytes(hash)));
            finals.push(FinalState {
                region: region.to_owned(),
                now_micros,
                tables: vec![TableState {
                    table: name.to_owned(),
                    rows: rows(&table).await?,
                    content_hash: hex(digest.content_hash),
                    commit_ts_hash: hex(digest.commit_ts_hash),
                }],
                links: Vec::new(),
            });
        }
        Ok(finals)
    }

    /// Compares the regions again and again. A comparison may fail, but never reports a difference (INV-52).
    pub(crate) async fn verify_until(&self, table: &str, stage: Stage) -> turmoil::Result {
        let mut region = 0;
        while self.control.stage() < stage {
            tokio::time::sleep(VERIFY_INTERVAL).await;
            region = (region + 1) % self.clients.len();
            if self.try_verify(table, region).await? {
                self.control.mark(super::ledger::VERIFIED_LIVE, true);
            }
        }
        Ok(())
    }

    /// Repeats a comparison until it completes, and fails on a difference.
    pub(crate) async fn verify(&self, table: &str) -> turmoil::Result {
        while !self.try_verify(table, 0).await? {
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Compares a region with the next one. Returns whether the comparison completed.
    async fn try_verify(&self, table: &str, region: usize) -> turmoil::Result<bool> {
        let peer = REGIONS[(region + 1) % self.clients.len()];
        let (admin, verification, mut token) = (self.admin(region), Verification::new(table, peer), Vec::new());
        loop {
            let page = match admin.verify_replication(&verification, &token).await {
                Ok(page) => page,
                Err(error) => {
                    self.control.awaits(format!("{table} cannot be verified: {error}"));
                    return Ok(false);
                }
            };
            if !page.differences.is_empty() || (page.next.is_none() && !page.equal) {
                let here = REGIONS[region];
                return Err(format!("INV-52: verify of {table} in {here} with {peer} reports {page:?}").into());
            }
            let Some(next) = page.next else { return Ok(true) };
            token = next;
        }
    }

    /// Waits before another attempt, and leaves the reason for a timeout message.
    pub(crate) async fn pause(&self, why: String) {
        self.control.awaits(why);
        tokio::time::sleep(PAUSE).await;
    }

    fn admin(&self, region: usize) -> Admin {
        self.clients[region].admin()
    }
}
