//! The steps that take, prune and restore backups.

use super::shell::Output;
use super::{Run, TABLE};
use anyhow::{Context, Result, ensure};

const LOCATION: &str = "./backups";

/// A complete backup of the original table.
#[derive(Clone, Debug)]
pub(super) struct Backup {
    id: String,
    /// The readings that it must have.
    readings: Vec<usize>,
}

impl Run<'_> {
    pub(super) async fn back_up(&mut self, region: usize) -> Result<Output> {
        let is_damaged = self.incident.damaged == Some(region);
        let readings = if is_damaged {
            Vec::new()
        } else {
            self.shared.ledger.lock().stored_in(region)
        };
        // A region that lags must back up what it has. An incomplete copy is still refused.
        let create = format!("backup create {TABLE} --to {LOCATION} --allow-stale");
        let output = self.expect(region, &create).await?;
        if output.is_ok() && !(is_damaged && self.incident.is_replaced) {
            let id = output.field("backup").context("backup create printed no ID")?;
            self.backups.push(Backup { id, readings });
        }
        Ok(output)
    }

    /// Prunes as hard as possible. Backups of another table with the same name must not displace the last one.
    pub(super) async fn prune(&mut self) -> Result<Output> {
        std::fs::create_dir_all(self.shell.dir.join(LOCATION))?;
        let output = self
            .command(0, &format!("backup prune --from {LOCATION} --keep 1 --yes"))
            .await?;
        if !self.backups.is_empty() {
            ensure!(output.is_ok(), "prune failed: {}", output.error());
            let listed = self.shell.require(0, &format!("backup list --from {LOCATION}")).await?;
            self.backups.retain(|backup| listed.stdout.contains(&backup.id));
            ensure!(!self.backups.is_empty(), "prune removed the table's last backup");
        }
        Ok(output)
    }

    /// Restores the newest backup under another name, and drops that table again.
    pub(super) async fn restore_aside(&mut self, region: usize) -> Result<Output> {
        if let Some(refusal) = self.ensure_backup(region).await? {
            return Ok(refusal);
        }
        let name = self.new_name("restored");
        self.restore(region, &name).await?;
        self.shell.require(region, &format!("table drop {name} --yes")).await
    }

    /// Replaces the table with its newest backup in one region, as after a mistaken delete.
    pub(super) async fn restore_in_place(&mut self, region: usize) -> Result<Output> {
        if let Some(refusal) = self.ensure_backup(region).await? {
            return Ok(refusal);
        }
        self.record_damage(region);
        self.incident.is_replaced = true;
        let output = self.set_aside(region).await?;
        if output.is_ok() {
            self.restore(region, TABLE).await
        } else {
            Ok(output)
        }
    }

    /// Takes a backup if there is none. Returns the output if that fails.
    async fn ensure_backup(&mut self, region: usize) -> Result<Option<Output>> {
        if !self.backups.is_empty() {
            return Ok(None);
        }
        let output = self.back_up(region).await?;
        Ok(self.backups.is_empty().then_some(output))
    }

    /// A restore needs only its own region, so it must always work.
    async fn restore(&mut self, region: usize, name: &str) -> Result<Output> {
        let Backup { id, readings } = self.backups.last().context("there is no backup")?.clone();
        let restore = format!("backup restore --from {LOCATION} --backup {id} --table {name}");
        let output = self.shell.require(region, &restore).await?;
        for region in self.regions() {
            self.read_lists(region).await?;
        }
        let content = self.scan(region, name).await?;
        let missing = self.shared.ledger.lock().missing(&readings, &content);
        ensure!(missing.is_empty(), "backup {id} lacks the readings {missing:?}");
        Ok(output)
    }

    /// Frees the table's name in the damaged region.
    pub(super) async fn set_aside(&mut self, region: usize) -> Result<Output> {
        self.read_lists(region).await?;
        for peer in self.linked_with(region).await? {
            self.disable(region, peer).await?;
        }
        let aside = self.new_name("aside");
        let mut output = self.command(region, &format!("table rename {TABLE} {aside}")).await?;
        if output.is_unknown() {
            output = self.command(region, &format!("table drop {TABLE} --yes")).await?;
        }
        // Health would otherwise report that the copy is not replicated. This fails if the table was not renamed.
        self.command(region, &format!("table alter {aside} --local")).await?;
        self.record_damage(region);
        Ok(output)
    }
}
