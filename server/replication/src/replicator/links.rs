//! The operator's commands on links.

use super::Replicator;
use crate::link::admin::{Enabled, LinkOptions, ResyncPlan};
use crate::status::cause::Cause;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{Command, CommandOutput, LinkChange};

impl Replicator {
    /// Enables a link like [`Replicator::enable_with`], for an operator who has confirmed its consequences.
    pub async fn enable(&self, table: &str, peer: &str) -> Result<Enabled> {
        let options = LinkOptions {
            confirmed: true,
            ..LinkOptions::default()
        };
        self.enable_with(table, peer, options).await
    }

    /// Returns what [`Replicator::enable_with`] would do, and changes nothing.
    pub async fn plan_enable(&self, table: &str, peer: &str, options: LinkOptions) -> Result<Enabled> {
        self.check_address()?;
        Ok(self.inner.admin.propose(table, peer, false, options).await?.enabled)
    }

    /// Replicates a table with a peer, and with every region that either replicates it with. Sets `options` before the
    /// copies start, and returns once they run; those of a small table have ended by then. No effect if the links
    /// exist. Fails with `WOULD_LOSE_DATA` if it has consequences that `options` does not confirm (INV-179).
    pub async fn enable_with(&self, table: &str, peer: &str, options: LinkOptions) -> Result<Enabled> {
        self.check_address()?;
        // A witness that an operator has removed from a linked table stays off.
        let inherits = self.inner.catalog.view().table(table).is_none_or(|record| {
            record.links.is_empty() || record.ownership.as_ref().is_none_or(|ours| ours.witness_version == 0)
        });
        let enabled = self.inner.admin.enable(table, peer, options).await?;
        self.inner.monitor.refresh(table).await;
        if let Some(mode) = options.mode {
            Box::pin(self.enable_mode(table, mode)).await?;
        }
        if inherits {
            Box::pin(self.inherit_witness(table, peer)).await?;
        }
        Ok(enabled)
    }

    /// Brings a rebuilt, rolled-back or expired peer back, or makes two diverged regions equal. Must run in a region
    /// whose data is complete. Returns like [`Replicator::enable`]; with `dry_run` it changes nothing.
    pub async fn resync(&self, table: &str, peer: &str, dry_run: bool) -> Result<ResyncPlan> {
        self.resync_with(table, peer, dry_run, None, LinkOptions::default())
            .await
    }

    /// Resyncs a link like [`Replicator::resync`], and sets `options` before the copies start. A retry with the same
    /// `request` waits for the round that the first attempt started.
    pub async fn resync_with(
        &self,
        table: &str,
        peer: &str,
        dry_run: bool,
        request: Option<u64>,
        options: LinkOptions,
    ) -> Result<ResyncPlan> {
        self.check_address()?;
        let plan = self.inner.admin.resync(table, peer, dry_run, request, options).await?;
        self.inner.monitor.refresh(table).await;
        Ok(plan)
    }

    /// Executes a [`Command::AlterTable`]. A drop, a TTL or a version limit needs every linked region, and is in force
    /// in all of them on success (INV-97). After `UNKNOWN_OUTCOME`, only some have it.
    pub async fn alter_table(&self, command: Command) -> Result<CommandOutput> {
        Box::pin(self.inner.admin.alter_table(command, self.check_address())).await
    }

    /// Disables replication in both regions, or only here if `local_only`. Unshipped writes stay in their region.
    pub async fn disable(&self, table: &str, peer: &str, local_only: bool) -> Result<()> {
        if !local_only {
            self.check_address()?;
        }
        // The witness stays if the peer is not asked, because that region could still take over.
        let view = self.inner.catalog.view();
        let witness = view.table(table).and_then(|record| record.witness_in_force());
        let partner = witness.and_then(|witness| witness.partner(&view.region_name));
        if !local_only && partner.is_some_and(|partner| partner == peer) {
            Box::pin(self.inner.owners.set_witness(table, None)).await?;
        }
        self.inner.admin.disable(table, peer, local_only).await
    }

    /// Pauses shipping from this region. The feed is still written and retained.
    pub async fn pause(&self, table: &str, peer: &str) -> Result<()> {
        self.inner.admin.set_link(table, peer, LinkChange::Pause).await
    }

    /// Resumes shipping where it was paused. Fails with `LINK_BROKEN` if the link has expired.
    pub async fn resume(&self, table: &str, peer: &str) -> Result<()> {
        let view = self.inner.catalog.view();
        let record = view.table_or_error(table)?;
        if let Some(link) = record.links.get(peer).filter(|link| link.state().is_expired()) {
            let cause = Cause::expired(record, link, &view.region_name, peer);
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, cause.message(peer));
            return Err(error.action(cause.action(table, peer)));
        }
        self.inner.admin.set_link(table, peer, LinkChange::Resume).await
    }

    /// Sets a link's backlog budget in bytes and its copy rate in bytes per second, in this region. `None` leaves a
    /// value unchanged, and 0 selects its default.
    pub async fn set_link_options(
        &self,
        table: &str,
        peer: &str,
        backlog_budget: Option<u64>,
        copy_rate: Option<u64>,
    ) -> Result<()> {
        let options = LinkOptions {
            backlog_budget,
            copy_rate,
            ..LinkOptions::default()
        };
        self.inner.admin.set_options(table, peer, options).await
    }
}
