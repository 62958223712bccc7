//! Changes a table's witness. It runs in the owner, so a standby never drops a witness that the owner still relies on.

use super::peer::owner_request;
use super::{Owners, PUSH_TIMEOUT, RETRY_DELAY, owned};
use crate::call::PeerCall;
use crate::protocol::RegionIdentity;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{OwnershipChange, TableRecord, Witness};
use tidemark_proto::replication::OwnerRequest;

impl Owners {
    /// Sets or removes the witness, and returns once the former one is out of use.
    pub(crate) async fn set_witness(&self, table: &str, witness: Option<Witness>) -> Result<()> {
        let responded = self.refresh(table).await?;
        let view = self.admin.catalog.view();
        let ours = owned(&view, table)?.1;
        let owner = &ours.owner_name;
        if ours.owner == view.region {
            return self.set_witness_here(table, witness).await;
        }
        if !responded.contains(owner) {
            let message = format!("only the owner changes the witness of table {table}, and {owner} does not respond");
            return Err(
                Error::new(ErrorKind::FailedPrecondition, Reason::PeerUnreachable, message)
                    .object(format!("peer {owner}"))
                    .action(format!("if {owner} is lost, first run: tidemark dr failover {table}")),
            );
        }
        let mut request = owner_request(table, ours.epoch);
        if let Some(witness) = witness {
            request.to = witness.partner(owner).cloned().unwrap_or_default();
            request.witness = witness.url;
            request.store_id = witness.store_id;
        }
        self.forward(owner, PeerCall::SetWitness, &request, PUSH_TIMEOUT * 3)
            .await
    }

    /// Handles [`PeerCall::SetWitness`]. This region writes only to a store that has the marker with the given ID.
    pub(crate) async fn on_set_witness(&self, from: &RegionIdentity, request: &OwnerRequest) -> Result<()> {
        let (view, _) = self.admit(from, request).await?;
        let store = Witness {
            url: request.witness.clone(),
            store_id: request.store_id.clone(),
            regions: Default::default(),
        };
        let witness = (!store.url.is_empty()).then(|| store.between(&view.region_name, &request.to));
        self.set_witness_here(&request.table, witness).await
    }

    /// Makes the region `to` the standby before a switchover to it, if `to` is a third region.
    pub(super) async fn pair_with(&self, table: &TableRecord, to: &str) -> Result<()> {
        match table.witness().filter(|witness| witness.partner(to).is_none()) {
            Some(witness) => {
                let witness = witness.between(&self.admin.catalog.view().region_name, to);
                self.set_witness_here(&table.name, Some(witness)).await
            }
            None => self.until_retired(&table.name).await,
        }
    }

    async fn set_witness_here(&self, table: &str, witness: Option<Witness>) -> Result<()> {
        let id = self.admin.catalog.view().table_or_error(table)?.id;
        self.until_retired(table).await?;
        self.change(id, OwnershipChange::SetWitness(witness)).await?;
        self.until_retired(table).await
    }

    async fn until_retired(&self, table: &str) -> Result<()> {
        let check = || async {
            if self
                .admin
                .catalog
                .view()
                .table_or_error(table)?
                .protection
                .retiring
                .is_none()
            {
                return Ok(());
            }
            let message = "neither the former witness nor the standby has confirmed the change of witness";
            let action =
                format!("restore one of them; or, if the standby is down: tidemark dr failover {table} --force");
            Err(Error::unavailable(Reason::WitnessUnusable, message, RETRY_DELAY).action(action))
        };
        self.retry(PUSH_TIMEOUT, check).await
    }
}
