//! The steps of automatic failover and of undo. The witness and the history stay for the steps that follow.

use super::shell::Output;
use super::steps::REFUSED_MAX;
use super::{REGIONS, Run, TABLE};
use anyhow::{Context, Result};
use tidemark_harness::ready::wait_for;

/// What a standby logs when it takes over.
const TAKES_OVER: &str = "the witness has chosen this region";

impl Run<'_> {
    /// Makes `standby` the region that takes over from the owner.
    pub(super) async fn protect(&mut self, standby: usize) -> Result<Output> {
        let at = self.shell.dir.canonicalize()?.join("witness");
        self.expect(
            standby,
            &format!(
                "dr witness {TABLE} --at {} --standby {}",
                at.display(),
                REGIONS[standby]
            ),
        )
        .await
    }

    pub(super) async fn lose_owner(&mut self, owner: usize, standby: usize) -> Result<String> {
        let status = self.protect(standby).await?;
        self.kill(owner).await?;
        if !status.is_ok() || status.field("owner").as_deref() != Some(REGIONS[owner]) {
            return Ok("it was not the owner of a protected table".to_owned());
        }
        let has_taken_over = || async {
            Ok(self
                .describe(standby)
                .await?
                .field("owner")
                .filter(|now| now == REGIONS[standby]))
        };
        Ok(wait_for("the standby to take over", REFUSED_MAX, has_taken_over).await? + " has taken over")
    }

    /// Any fault may cause a failover, of which an alert would tell the operator.
    pub(super) fn notice_failovers(&mut self) {
        for region in self.regions().filter(|_| self.script.has_witness) {
            let count = self.node(region).log_tail(usize::MAX).matches(TAKES_OVER).count();
            if std::mem::replace(&mut self.takeovers[region], count) < count {
                self.shell
                    .note(&format!("{} has taken over by itself", REGIONS[region]));
                self.incident.promoted = Some(region);
            }
        }
    }

    /// The ledger is not told, so the next audit expects every reading.
    pub(super) async fn delete_and_undo(&mut self, region: usize) -> Result<Output> {
        let enabled = self
            .expect(region, &format!("table alter {TABLE} --history 1h --yes"))
            .await?;
        if !self.is_calm() {
            return Ok(enabled);
        }
        // The rows have counters and locks too, which would start again between the two commands.
        let shared = self.shared.clone();
        let _paused = shared.running.write().await;
        let deleted = self
            .expect(region, &format!("delete {TABLE} --prefix device- --yes"))
            .await?;
        let printed = deleted
            .stderr
            .lines()
            .find_map(|line| line.split_once("tidemark undo "));
        let undo = format!("undo {}", printed.context("the delete has printed no undo command")?.1);
        self.expect(region, &undo).await
    }
}
