//! Changes a table's mode. Like a switchover it runs in the owner, so that the two cannot overlap.

use super::peer::{check_epoch, owner_request};
use super::{Owners, conflict, owned};
use crate::call::PeerCall;
use crate::link::round::MemberState;
use bytes::Bytes;
use futures::future::try_join_all;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, ReplicationMode, Result};
use tidemark_catalog::{Ownership, OwnershipChange, SharedRecord, TableRecord};
use tidemark_proto::replication::OwnerRequest;

/// How long the peers may take to apply an epoch.
const SYNC_TIMEOUT: Duration = Duration::from_secs(8);

impl Owners {
    /// See [`crate::Replicator::set_mode`].
    pub(crate) async fn set_mode(&self, table: &str, mode: ReplicationMode) -> Result<Ownership> {
        let responded = self.refresh(table).await?;
        let view = self.admin.catalog.view();
        let (record, ours) = owned(&view, table)?;
        let is_owner = ours.owner == view.region;
        let mut needed = record
            .live_links()
            .map(|(peer, _)| peer)
            .chain((!is_owner).then_some(&ours.owner_name));
        if let Some(peer) = needed.find(|peer| !responded.contains(*peer)) {
            let message = format!("a change of mode needs all regions of table {table}, and {peer} does not respond");
            return Err(
                Error::new(ErrorKind::FailedPrecondition, Reason::PeerUnreachable, message)
                    .object(format!("peer {peer}"))
                    .action(format!(
                        "run it again when {peer} is back; see: tidemark dr status {table}"
                    )),
            );
        }
        if is_owner {
            return self.set_mode_here(table, mode).await;
        }
        let request = OwnerRequest {
            active_passive: mode == ReplicationMode::ActivePassive,
            ..owner_request(table, ours.epoch)
        };
        let ownership = self.forward::<Bytes>(&ours.owner_name, PeerCall::SetMode, &request, SYNC_TIMEOUT * 3);
        Ownership::from_json(&ownership.await?)
    }

    pub(super) async fn set_mode_here(&self, table: &str, mode: ReplicationMode) -> Result<Ownership> {
        let view = self.admin.catalog.view();
        let (record, ours) = owned(&view, table)?;
        if ours.owner != view.region {
            return Err(conflict(table, format!("the table's owner is now {}", ours.owner_name)));
        }
        let epoch = ours.epoch;
        if ours.mode != mode {
            for state in self.sync_all(record, epoch).await? {
                check_epoch(&state, table, epoch)?;
            }
            self.change(record.id, OwnershipChange::SetMode { epoch, mode }).await?;
            tracing::info!(table, %mode, "changed the replication mode");
        }
        let view = self.admin.catalog.view();
        let (record, ours) = owned(&view, table)?;
        let applied = futures::future::try_join(self.push(record.id), self.sync_all(record, ours.epoch)).await;
        applied.map(|_| ours.clone()).map_err(|error| {
            let message = format!(
                "the table is {mode}, but not all regions have confirmed that: {}",
                error.message()
            );
            Error::new(ErrorKind::UnknownOutcome, Reason::SwitchoverPending, message)
                .object(format!("table {table}"))
                .action(format!(
                    "they follow on contact; to wait for that: tidemark dr mode {table} {mode}"
                ))
        })
    }

    async fn sync_all(&self, table: &TableRecord, epoch: u32) -> Result<Vec<MemberState>> {
        let mut calls = Vec::new();
        for (peer, _) in table.live_links() {
            calls.push(self.retry(SYNC_TIMEOUT, move || {
                self.sync(peer, PeerCall::SyncOwner, &table.name, epoch)
            }));
        }
        try_join_all(calls).await
    }
}
