//! The calls between regions that change or confirm a table's ownership.
//!
//! A request names an epoch but never carries the ownership. The peer fetches that from the caller's registered
//! addresses (INV-45).

use super::{Owners, PUSH_TIMEOUT, conflict, owned};
use crate::call::{PeerMethod, call_peer, from_body, to_body};
use crate::link::admin::known_peer;
use crate::link::round::{MemberState, from_json, to_json};
use crate::protocol::RegionIdentity;
use crate::receive::receiver::check_peer;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, Result};

/// The request of the ownership methods of [`PeerMethod`]. Their responses are JSON.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OwnerRequest {
    #[prost(string, tag = "1")]
    pub(crate) table: String,
    /// The caller's epoch, which the peer fetches first if it has an earlier one.
    #[prost(uint32, tag = "2")]
    pub(crate) epoch: u32,
    /// The target of a switchover.
    #[prost(string, tag = "3")]
    pub(crate) to: String,
    #[prost(uint64, tag = "4")]
    pub(crate) drain_timeout_ms: u64,
    /// The mode to set.
    #[prost(bool, tag = "5")]
    pub(crate) active_passive: bool,
}

impl OwnerRequest {
    pub(super) fn new(table: &str, epoch: u32) -> OwnerRequest {
        OwnerRequest {
            table: table.to_owned(),
            epoch,
            ..OwnerRequest::default()
        }
    }

    pub(super) fn draining(self, to: &str, timeout: Duration) -> OwnerRequest {
        OwnerRequest {
            to: to.to_owned(),
            drain_timeout_ms: timeout.as_millis() as u64,
            ..self
        }
    }
}

impl Owners {
    /// Handles the ownership methods of [`PeerMethod`].
    pub(crate) async fn on_call(&self, from: &RegionIdentity, method: PeerMethod, body: Bytes) -> Result<Bytes> {
        let request: OwnerRequest = from_body(body)?;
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
        // INV-80: the target learns of the decision by calling the owner, so it must be able to.
        if method == PeerMethod::CheckTarget
            && self
                .monitor
                .ask_all(&view, [&from.name].into(), false, PUSH_TIMEOUT)
                .await
                .is_empty()
        {
            let (here, owner) = (&view.region_name, &from.name);
            let message = format!("{here} cannot connect to {owner}, so it would not learn of its promotion");
            return Err(
                Error::unavailable(Reason::PeerUnreachable, message, super::RETRY_DELAY).action(format!(
                    "check the network, and the addresses of {owner} in region {here}: tidemark peer list"
                )),
            );
        }
        let timeout = super::switchover::clamp(Duration::from_millis(request.drain_timeout_ms));
        let json = match method {
            PeerMethod::Switchover => to_json(&self.switch_here(table, &request.to, timeout).await?),
            PeerMethod::DrainOwner => to_json(&self.catch_up(table, &request.to, timeout).await?),
            PeerMethod::SetMode => {
                let mode = match request.active_passive {
                    true => ReplicationMode::ActivePassive,
                    false => ReplicationMode::ActiveActive,
                };
                to_json(&self.set_mode_here(table, mode).await?)
            }
            _ => {
                // The state is taken first, so that the tablets have at least what the response says.
                let state = MemberState::of(&catalog.view(), table);
                self.push(record.id).await?;
                to_json(&state)
            }
        };
        Ok(to_body(&json?))
    }

    /// Calls a peer once.
    pub(super) async fn call<R: DeserializeOwned>(
        &self,
        peer: &str,
        method: PeerMethod,
        request: &OwnerRequest,
    ) -> Result<R> {
        let view = self.admin.catalog.view();
        self.location.check(&view)?;
        let link = self.admin.peers.link(known_peer(&view, peer)?);
        let json: Bytes = call_peer(&*link, RegionIdentity::of(&view), method, request).await?;
        from_json(&json)
    }

    /// Returns the peer's state once its tablets have `epoch` or a later one. `method` is `SyncOwner` or `CheckTarget`.
    pub(super) async fn sync(&self, peer: &str, method: PeerMethod, table: &str, epoch: u32) -> Result<MemberState> {
        let state: MemberState = self.call(peer, method, &OwnerRequest::new(table, epoch)).await?;
        known_peer(&self.admin.catalog.view(), peer)?.check_cluster(&state.cluster_id)?;
        Ok(state)
    }

    /// Runs a command in the table's owner, which must have responded just now, and learns its result.
    pub(super) async fn forward<R: DeserializeOwned>(
        &self,
        owner: &str,
        method: PeerMethod,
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
        result.map_err(|error| match super::is_transient(&error) {
            true => {
                let message = format!("the owner {owner} has not reported the result: {}", error.message());
                Error::new(ErrorKind::UnknownOutcome, error.reason(), message)
                    .action(format!("run the command again, or check: tidemark dr status {table}"))
            }
            false => error,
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
