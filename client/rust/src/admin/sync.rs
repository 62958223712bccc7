//! Starts and follows sync rounds, in which the regions of a table copy their existing data to each other.

use super::Admin;
use crate::error::{ClientError, Result};
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use std::time::Duration;
use tidemark_base::schema::ReplicationMode;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1::{
    self, EnableReplicationResponse as EnableOutcome, LinkStatus, ResyncReplicationResponse as ResyncPlan, StreamState,
};
use tokio::time::Instant;

const POLL: Duration = Duration::from_millis(250);
/// How long a wait tolerates a region that reports no status. Long enough for its nodes to restart.
const SILENCE_MAX: Duration = Duration::from_secs(5 * 60);
/// How long a wait tolerates a broken link. A new link looks broken until a retry finds that the peer has it too.
const BROKEN_MAX: Duration = Duration::from_secs(20);

/// One region's settings of a replication link. `None` keeps the current value, and 0 selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkOptions {
    /// The limit on the rate at which a sync round copies existing data, in bytes per second.
    pub copy_rate: Option<u64>,
    /// The disk space that writes may take while they wait for the peer, in bytes. Past it, the link expires.
    pub backlog_budget: Option<u64>,
    /// The table's mode, for [`Admin::enable_replication_with`] only. Active-passive makes this region the owner
    /// of a table without links, and otherwise requires that it is the owner.
    pub mode: Option<ReplicationMode>,
    /// For [`Admin::enable_replication_with`] only: merges copies whose link was disabled, even if that may undo
    /// increments or locks. It implies [`confirmed`](field@Self::confirmed).
    pub force: bool,
    /// For [`Admin::enable_replication_with`] only: accepts the consequences that [`Admin::plan_replication`] lists.
    pub confirmed: bool,
}

impl LinkOptions {
    /// Sets [`copy_rate`](field@Self::copy_rate).
    pub fn copy_rate(mut self, copy_rate: impl Into<Option<u64>>) -> LinkOptions {
        self.copy_rate = copy_rate.into();
        self
    }

    /// Sets [`backlog_budget`](field@Self::backlog_budget).
    pub fn backlog_budget(mut self, backlog_budget: impl Into<Option<u64>>) -> LinkOptions {
        self.backlog_budget = backlog_budget.into();
        self
    }

    /// Sets [`mode`](field@Self::mode).
    pub fn mode(mut self, mode: impl Into<Option<ReplicationMode>>) -> LinkOptions {
        self.mode = mode.into();
        self
    }

    /// Sets [`force`](field@Self::force).
    pub fn force(mut self, force: bool) -> LinkOptions {
        self.force = force;
        self
    }

    /// Sets [`confirmed`](field@Self::confirmed).
    pub fn confirmed(mut self, confirmed: bool) -> LinkOptions {
        self.confirmed = confirmed;
        self
    }
}

impl Admin {
    /// Enables bidirectional replication of a table, in both regions. Existing data is copied in the background; see
    /// [`Admin::wait_for_sync`]. The nodes then link the table's rollups too.
    ///
    /// Fails with `WOULD_LOSE_DATA`, and changes nothing, if both regions have rows or if the link would end a history
    /// window. To accept that, use [`LinkOptions::confirmed()`].
    pub async fn enable_replication(&self, table: &str, peer: &str) -> Result<EnableOutcome> {
        self.enable_replication_with(table, peer, LinkOptions::default()).await
    }

    /// Enables replication like [`Admin::enable_replication`], with settings for the link.
    pub async fn enable_replication_with(
        &self,
        table: &str,
        peer: &str,
        options: LinkOptions,
    ) -> Result<EnableOutcome> {
        self.enable(table, peer, options, false).await
    }

    /// Returns what [`Admin::enable_replication_with`] would do, without changing anything. If the result has
    /// `consequences`, the link needs [`LinkOptions::confirmed()`].
    pub async fn plan_replication(&self, table: &str, peer: &str, options: LinkOptions) -> Result<EnableOutcome> {
        self.enable(table, peer, options, true).await
    }

    async fn enable(&self, table: &str, peer: &str, options: LinkOptions, dry_run: bool) -> Result<EnableOutcome> {
        let request = v1::EnableReplicationRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
            options: Some(options.into()),
            dry_run,
        };
        let enable =
            |t: Target, r| async move { Ok(t.replication().enable_replication(t.request(r)).await?.into_inner()) };
        self.execute_across_regions(request, enable).await
    }

    /// Returns what [`Admin::resync_replication`] would do, without changing anything.
    pub async fn plan_resync(&self, table: &str, peer: &str) -> Result<ResyncPlan> {
        self.resync(table, peer, LinkOptions::default(), true).await
    }

    /// Starts to bring back a wiped, rolled-back or expired peer; see [`Admin::wait_for_sync`]. Call it in the region
    /// whose data is intact. An unpinned handle uses the first region.
    ///
    /// Writes that only the peer has are merged, or go to a salvage list; see [`Admin::list_review`].
    pub async fn resync_replication(&self, table: &str, peer: &str, options: LinkOptions) -> Result<ResyncPlan> {
        self.resync(table, peer, options, false).await
    }

    async fn resync(&self, table: &str, peer: &str, options: LinkOptions, dry_run: bool) -> Result<ResyncPlan> {
        let request = v1::ResyncReplicationRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
            dry_run,
            request_id: Some(rand::random()),
            options: Some(options.into()),
        };
        let resync =
            |t: Target, r| async move { Ok(t.replication().resync_replication(t.request(r)).await?.into_inner()) };
        self.pinned().execute_across_regions(request, resync).await
    }

    /// Changes the settings of a link. A running copy adopts a new rate.
    pub async fn set_link_options(&self, table: &str, peer: &str, options: LinkOptions) -> Result<()> {
        let request = v1::SetLinkOptionsRequest {
            table: table.to_owned(),
            peer: peer.to_owned(),
            options: Some(options.into()),
        };
        let set = |t: Target, r| async move { Ok(t.replication().set_link_options(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::Idempotent, request, set).await.map(|_| ())
    }

    /// Waits until the table's sync round has ended, so that this region and `peer` have each other's existing data.
    /// Returns the status of their link. `on_progress` gets the status of all the table's links after every poll.
    ///
    /// The wait outlasts restarts of either region. It fails if the link is removed, if it stays
    /// [broken](LinkStatus::broken), or after `timeout`; the round continues regardless. An unpinned handle uses the
    /// first region.
    pub async fn wait_for_sync(
        &self,
        table: &str,
        peer: &str,
        timeout: Duration,
        mut on_progress: impl FnMut(&[LinkStatus]),
    ) -> Result<LinkStatus> {
        let admin = self.pinned();
        let started = Instant::now();
        let (mut heard, mut sound) = (started, started);
        // A node's own view of the catalog may still show the previous round, which has ended.
        let request = v1::ReplicationStatusRequest {
            table: table.to_owned(),
            latest_catalog: true,
            ..v1::ReplicationStatusRequest::default()
        };
        loop {
            let pending = match admin.request_links(request.clone()).await {
                Ok(links) => {
                    heard = Instant::now();
                    on_progress(&links);
                    match synced_link(table, peer, &links) {
                        Ok(Some(link)) => return Ok(link.clone()),
                        Ok(None) => {
                            sound = heard;
                            unfinished(table, &links)
                        }
                        Err(error) if error.reason() == Reason::LinkBroken && sound.elapsed() < BROKEN_MAX => error,
                        Err(error) => return Err(error),
                    }
                }
                Err(error) if is_transient(&error) && heard.elapsed() < SILENCE_MAX => error,
                Err(error) => return Err(error),
            };
            if started.elapsed() + POLL > timeout {
                return Err(pending);
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

fn is_transient(error: &ClientError) -> bool {
    error.kind().is_retryable() || error.kind() == ErrorKind::DeadlineExceeded
}

/// The link with `peer` if the round has ended, `None` if it continues, or an error if it cannot end.
fn synced_link<'a>(table: &str, peer: &str, links: &'a [LinkStatus]) -> Result<Option<&'a LinkStatus>> {
    let Some(link) = links.iter().find(|link| link.peer == peer) else {
        let message = format!("table {table} is not replicated with {peer}");
        return Err(
            ClientError::new(ErrorKind::FailedPrecondition, Reason::NotReplicated, message)
                .with_action(format!("tidemark replication enable {table} --peer {peer}")),
        );
    };
    // A round needs all its members. An expired link to a third region is not part of it.
    let is_needed =
        |other: &&LinkStatus| other.peer == peer || (other.sync.is_some() && other.state() != StreamState::Expired);
    if let Some(broken) = links.iter().filter(is_needed).find(|link| link.broken) {
        let message = format!(
            "the link of {table} with {} is {}: {}",
            broken.peer,
            broken.state(),
            broken.cause
        );
        return Err(
            ClientError::new(ErrorKind::FailedPrecondition, Reason::LinkBroken, message)
                .with_action(broken.action.clone()),
        );
    }
    Ok(Some(link).filter(|link| link.sync.is_none() && !link.incomplete))
}

fn unfinished(table: &str, links: &[LinkStatus]) -> ClientError {
    let cause = links.iter().find(|link| !link.cause.is_empty());
    let cause = cause.map_or_else(String::new, |link| format!(": {}", link.cause));
    let message = format!("timed out before the copy of {table} ended{cause}");
    ClientError::new(ErrorKind::DeadlineExceeded, Reason::SyncPending, message)
        .with_action(format!("the copy continues; see: tidemark replication status {table}"))
}

impl From<LinkOptions> for v1::LinkOptions {
    fn from(options: LinkOptions) -> v1::LinkOptions {
        v1::LinkOptions {
            copy_rate: options.copy_rate,
            backlog_budget: options.backlog_budget,
            mode: super::dr::wire_mode(options.mode),
            force: options.force,
            confirmed: options.confirmed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_proto::v1::SyncStatus;

    fn link(peer: &str, syncing: bool, broken: bool) -> LinkStatus {
        LinkStatus {
            peer: peer.into(),
            sync: syncing.then(SyncStatus::default),
            broken,
            ..LinkStatus::default()
        }
    }

    fn has_ended(links: &[LinkStatus]) -> std::result::Result<bool, Reason> {
        let link = synced_link("t", "west", links);
        link.map(|link| link.is_some()).map_err(|error| error.reason())
    }

    #[test]
    fn a_wait_succeeds_only_when_the_round_has_ended_on_a_sound_link() {
        assert_eq!(has_ended(&[link("west", false, false)]), Ok(true));
        assert_eq!(has_ended(&[link("west", true, false)]), Ok(false));
        assert_eq!(has_ended(&[link("west", false, true)]), Err(Reason::LinkBroken));
        assert_eq!(has_ended(&[link("north", false, false)]), Err(Reason::NotReplicated));
        let incomplete = LinkStatus {
            incomplete: true,
            ..link("west", false, false)
        };
        assert_eq!(has_ended(&[incomplete]), Ok(false));
    }

    #[test]
    fn a_broken_third_link_ends_the_wait_only_if_the_round_needs_it() {
        let west = link("west", true, false);
        let north = link("north", true, true);
        assert_eq!(has_ended(&[west.clone(), north.clone()]), Err(Reason::LinkBroken));
        let expired = LinkStatus {
            state: StreamState::Expired.into(),
            ..north
        };
        assert_eq!(has_ended(&[west, expired]), Ok(false));
    }
}
