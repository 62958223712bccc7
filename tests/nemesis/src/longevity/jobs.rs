//! The scheduled jobs of a deployment: backup, prune and verify. They do not wait for a fault to end.

use super::{Attempts, EAST, Rig, TABLE};
use crate::incident::shell::Output;
use anyhow::{Context, Result, ensure};
use std::time::Duration;

const LOCATION: &str = "./backups";
const CHAIN_MAX: usize = 3;
const KEEP: usize = 2;
const BACKUPS: &str = "backups taken";
const PRUNES: &str = "prunes run";
const VERIFICATIONS: &str = "verifications completed";
/// The time blocks between two runs of a job.
const INTERVAL_BLOCKS: u32 = 3;
/// A job that a fault holds up for this long is interrupted, as its scheduler would do.
const JOB_TIMEOUT: Duration = Duration::from_secs(100);

/// Takes backups and prunes them.
pub(super) async fn back_up(rig: &Rig<'_>) -> Result<()> {
    let create = format!("backup create {TABLE} --to {LOCATION} --max-chain {CHAIN_MAX}");
    let mut backups = Attempts::of("backups");
    loop {
        tokio::time::sleep(INTERVAL_BLOCKS * rig.schedule.block).await;
        if backups
            .make(rig, async { succeeded(run(rig, &create).await?) })
            .await
            .is_none()
        {
            continue;
        }
        rig.count(BACKUPS, 1);
        // These commands need no cluster, so no fault excuses them.
        rig.require(EAST, &format!("backup prune --from {LOCATION} --keep {KEEP} --yes"))
            .await?;
        rig.require(EAST, &format!("backup verify --from {LOCATION}")).await?;
        let listed = succeeded(run(rig, &format!("backup list --from {LOCATION}")).await?)?;
        let complete = listed
            .records()
            .iter()
            .filter(|backup| backup["state"] == "complete")
            .count();
        // The oldest of the kept backups may be the last of a full chain.
        if !(1..KEEP + CHAIN_MAX).contains(&complete) {
            rig.find("pruned backups", format!("prune has left: {}", listed.stdout));
        }
        rig.count(PRUNES, 1);
    }
}

/// Compares the regions, as the monthly and the daily job do in turn.
pub(super) async fn verify(rig: &Rig<'_>) -> Result<()> {
    let mut attempts = Attempts::of("verifications");
    let full = "replication verify --all --rate 32MiB --progress .";
    let recent = format!("{full} --since -{}s", 2 * rig.schedule.block.as_secs());
    for command in [full, &recent].into_iter().cycle() {
        tokio::time::sleep(INTERVAL_BLOCKS * rig.schedule.block).await;
        let verification = async {
            let output = run(rig, command).await?;
            if let Some(difference) = output.records().first() {
                rig.find("equal regions", format!("verify lists {difference}"));
            }
            succeeded(output)
        };
        if attempts.make(rig, verification).await.is_some() {
            rig.count(VERIFICATIONS, 1);
        }
    }
    Ok(())
}

pub(super) fn require_coverage(rig: &Rig<'_>) {
    let due = rig.schedule.length.as_secs() / (INTERVAL_BLOCKS * rig.schedule.block).as_secs();
    for counter in [BACKUPS, PRUNES, VERIFICATIONS] {
        rig.require_count(counter, due / 3);
    }
}

pub(super) async fn run(rig: &Rig<'_>, line: &str) -> Result<Output> {
    let ended = tokio::time::timeout(JOB_TIMEOUT, rig.shell.query(EAST, line)).await;
    let output = ended.with_context(|| format!("{line} did not end"))?;
    output.inspect_err(|crash| rig.find("jobs do not crash", format!("{crash:#}")))
}

pub(super) fn succeeded(output: Output) -> Result<Output> {
    ensure!(output.is_ok(), "{}", output.error());
    Ok(output)
}
