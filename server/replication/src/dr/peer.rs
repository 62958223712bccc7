//! The calls between regions that change or confirm a table's ownership.
//!
//! A request names an epoch but never carries the ownership. The peer fetches that from the caller's registered
//! addresses (INV-45).

use super::{Owners, PUSH_TIMEOUT, conflict, owned};
use crate::call::{FromReply, PeerCall, PeerReply, call_peer};
use crate::link::round::MemberState;
use crate::peer_check::{check_peer, known_peer};
use crate::protocol::RegionIdentity;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, Result, TableId};
use tidemark_catalog::{CatalogView, SharedRecord};
use tidemark_proto::replication::{self as wire, OwnerRequest};

/// One of the variants of [`PeerCall`] that concern ownership.
type OwnerCall = fn(OwnerRequest) -> PeerCall;

pub(super) fn owner_request(table: &str, epoch: u32) -> OwnerRequest {
    OwnerRequest {
        table: table.to_owned(),
        epoch,
        ..OwnerRequest::default()
    }
}

pub(super) fn catch_up_request(table: &str, epoch: u32, to: &str, timeout: Duration) -> OwnerRequest {
    OwnerRequest {
        to: to.to_owned(),
        catch_up_timeout_ms: timeout.as_millis() as u64,
        ..owner_request(table, epoch)
    }
}

fn catch_up_timeout(request: &OwnerRequest) -> Duration {
    super::switchover::clamp(Duration::from_millis(request.catch_up_timeout_ms))
}

impl Owners {
    /// Checks the caller and its link, and fetches its epoch. Returns the view that was checked, and the table's ID.
    pub(super) async fn admit(
        &self,
        from: &RegionIdentity,
        request: &OwnerRequest,
    ) -> Result<(Arc<CatalogView>, TableId)> {
        let (catalog, table) = (&self.admin.catalog, &request.table[..]);
        catalog.read_barrier().await?;
        let view = catalog.view();
        check_peer(&view, from)?;
        let (record, ours) = owned(&view, table)?;
        if !record.links.contains_key(&from.name) {
            let message = format!(
                "{} does not replicate table {table} with {}",
                view.region_name, from.name
            );
            return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LinkMissing, message));
        }
        if ours.epoch < request.epoch {
            self.monitor
                .ask_all(&view, [&from.name].into(), true, PUSH_TIMEOUT)
                .await;
            if owned(&catalog.view(), table)?.1.epoch < request.epoch {
                let message = format!("{} cannot fetch the table's owner from {}", view.region_name, from.name);
                return Err(Error::unavailable(Reason::WritesFenced, message, super::RETRY_DELAY));
            }
        }
        let id = record.id;
        Ok((view, id))
    }

    /// Handles [`PeerCall::SyncOwner`].
    pub(crate) async fn on_sync_owner(
        &self,
        from: &RegionIdentity,
        request: &OwnerRequest,
    ) -> Result<wire::MemberState> {
        let (_, id) = self.admit(from, request).await?;
        self.pushed_state(&request.table, id).await
    }

    /// Handles [`PeerCall::CheckTarget`].
    pub(crate) async fn on_check_target(
        &self,
        from: &RegionIdentity,
        request: &OwnerRequest,
    ) -> Result<wire::MemberState> {
        let (view, id) = self.admit(from, request).await?;
        self.check_can_own(&view, view.table_or_error(&request.table)?)?;
        // INV-80: the target learns of the decision by calling the owner, so it must be able to.
        let responded = self.monitor.ask_all(&view, [&from.name].into(), false, PUSH_TIMEOUT);
        if responded.await.is_empty() {
            let (here, owner) = (&view.region_name, &from.name);
            let message = format!("{here} cannot connect to {owner}, so it would not learn of its promotion");
            return Err(
                Error::unavailable(Reason::PeerUnreachable, message, super::RETRY_DELAY).action(format!(
                    "check the network, and the addresses of {owner} in region {here}: tidemark peer list"
                )),
            );
        }
        self.pushed_state(&request.table, id).await
    }

    async fn pushed_state(&self, table: &str, id: TableId) -> Result<wire::MemberState> {
        // The state is taken first, so that the tablets have at least what the response says.
        let state = MemberState::of(&self.admin.catalog.view(), table);
        self.push(id).await?;
        Ok(state.into_wire())
    }

    /// Handles [`PeerCall::AwaitCatchUp`].
    pub(crate) async fn on_await_catch_up(&self, from: &RegionIdentity, request: &OwnerRequest) -> Result<()> {
        self.admit(from, request).await?;
        self.catch_up(&request.table, &request.to, catch_up_timeout(request))
            .await
    }

    /// Handles [`PeerCall::Switchover`].
    pub(crate) async fn on_switchover(
        &self,
        from: &RegionIdentity,
        request: &OwnerRequest,
    ) -> Result<wire::SwitchoverOutcome> {
        self.admit(from, request).await?;
        let timeout = catch_up_timeout(request);
        let outcome = self.switch_here(&request.table, &request.to, timeout).await?;
        Ok(wire::SwitchoverOutcome {
            from: outcome.from,
            ownership: outcome.ownership.to_json(),
            paused_micros: outcome.paused.as_micros() as u64,
        })
    }

    /// Handles [`PeerCall::SetMode`]. Returns the new ownership as JSON.
    pub(crate) async fn on_set_mode(&self, from: &RegionIdentity, request: &OwnerRequest) -> Result<Bytes> {
        self.admit(from, request).await?;
        let mode = if request.active_passive {
            ReplicationMode::ActivePassive
        } else {
            ReplicationMode::ActiveActive
        };
        Ok(self.set_mode_here(&request.table, mode).await?.to_json())
    }

    /// Calls a peer once.
    pub(super) async fn call<R: FromReply<PeerReply>>(
        &self,
        peer: &str,
        method: OwnerCall,
        request: &OwnerRequest,
    ) -> Result<R> {
        let view = self.admin.catalog.view();
        self.location.check(&view)?;
        let link = self.admin.peers.link(known_peer(&view, peer)?);
        call_peer(&*link, RegionIdentity::of(&view), method(request.clone())).await
    }

    /// Returns the peer's state once its tablets have `epoch` or a later one. `method` is `SyncOwner` or `CheckTarget`.
    pub(super) async fn sync(&self, peer: &str, method: OwnerCall, table: &str, epoch: u32) -> Result<MemberState> {
        let state = MemberState::from_wire(self.call(peer, method, &owner_request(table, epoch)).await?)?;
        known_peer(&self.admin.catalog.view(), peer)?.check_cluster(&state.cluster_id)?;
        Ok(state)
    }

    /// Runs a command in the table's owner, which must have responded just now, and learns its result.
    pub(super) async fn forward<R: FromReply<PeerReply>>(
        &self,
        owner: &str,
        method: OwnerCall,
        request: &OwnerRequest,
        timeout: Duration,
    ) -> Result<R> {
        let result = self.retry(timeout, || self.call::<R>(owner, method, request)).await;
        let table = &request.table;
        // The next poll does the same if this fails.
        if self.refresh(table).await.is_ok() {
            let id = self.admin.catalog.view().table_or_error(table)?.id;
            let _ = self.push(id).await;
        }
        result.map_err(|error| {
            if super::is_transient(&error) {
                let message = format!("the owner {owner} has not reported the result: {}", error.message());
                Error::new(ErrorKind::UnknownOutcome, error.reason(), message)
                    .action(format!("run the command again, or check: tidemark dr status {table}"))
            } else {
                error
            }
        })
    }
}

/// Fails if the peer knows a later epoch than `epoch`.
pub(super) fn check_epoch(state: &MemberState, table: &str, epoch: u32) -> Result<()> {
    match state.table.as_ref().and_then(|table| table.ownership.as_ref()) {
        Some(theirs) if theirs.epoch == epoch => Ok(()),
        _ => Err(conflict(
            table,
            format!("{} knows of another change of the table's ownership", state.name),
        )),
    }
}
