//! Deduplicates catalog commands by request id and dispatches them to their operations.
//!
//! ```text
//! execute(envelope):
//!     request id cached?                -> return the cached response
//!     not bootstrapped, other command?  -> CATALOG_NOT_READY
//!     operation::<command>::apply       -> changes records, or rejects and changes nothing
//!     changed?                          -> revision + 1, rebuild the indexes, cache the response
//! ```
//!
//! There is no clock, randomness or I/O here, so equal states and commands give equal states on every replica.

use super::{
    alter_table, bootstrap, change_access, create_table, drop_table, merge_families, put_peer, register_node, relocate,
    remove_peer, rename_table, set_link, sync_round,
};
use crate::command::{Command, CommandOutput, Envelope, Response};
use crate::families::stamp::Stamp;
use crate::limits::REQUESTS_MAX;
use crate::request_id::RequestId;
use crate::state::{CatalogState, Outcome};
use std::time::Duration;
use tidemark_base::{Error, Reason, Result, TableId};

impl CatalogState {
    /// Applies one command, at most once per request id.
    pub(crate) fn execute(&mut self, envelope: &Envelope) -> Response {
        // INV-31: a retry returns the original response and changes nothing.
        if let Some((_, response)) = self.requests.iter().rev().find(|(id, _)| *id == envelope.request) {
            return response.clone();
        }
        let outcome = match self
            .check_ready(&envelope.command)
            .and_then(|()| self.dispatch(envelope))
        {
            Ok(outcome) => outcome,
            Err(error) => {
                return Response {
                    revision: self.view.revision,
                    outcome: Err(error),
                };
            }
        };
        if outcome.changed {
            self.view.revision += 1;
            super::version::update_tables(&mut self.view);
            self.view.index();
            change_access::follow_returned_tables(&mut self.view);
        }
        let response = Response {
            revision: self.view.revision,
            outcome: Ok(outcome.output),
        };
        // Retrying a command that changed nothing is harmless, so only the others are cached.
        if outcome.changed {
            self.requests.push_back((envelope.request, response.clone()));
            while self.requests.len() > REQUESTS_MAX {
                self.requests.pop_front();
            }
        }
        response
    }

    fn check_ready(&self, command: &Command) -> Result<()> {
        if self.view.cluster_id.is_none() && !matches!(command, Command::Bootstrap { .. } | Command::Barrier) {
            return Err(not_ready());
        }
        Ok(())
    }

    /// The history of the table that `request` would create.
    fn next_history(&self, request: RequestId) -> String {
        let cluster_id = self.view.cluster_id.as_deref().unwrap_or_default();
        create_table::new_history(request, cluster_id, TableId(self.next_table))
    }

    fn dispatch(&mut self, envelope: &Envelope) -> Result<Outcome> {
        let now = Stamp::new(envelope.now_ms, self.view.region);
        match &envelope.command {
            Command::Bootstrap { cluster_id } => bootstrap::apply(self, cluster_id, envelope.bootstrap.as_ref()),
            command @ (Command::RegisterNode { .. } | Command::JoinNode { .. }) => {
                register_node::run(self, command, now.ms)
            }
            Command::CreateTable {
                name,
                families,
                split_at,
                max_future_micros,
                precision,
                if_not_exists,
                is_restore,
                settings,
                ..
            } => {
                let request = create_table::Request {
                    name,
                    history: self.next_history(envelope.request),
                    families,
                    split_at,
                    max_future_micros: *max_future_micros,
                    precision: *precision,
                    if_not_exists: *if_not_exists,
                    is_restore: *is_restore,
                    settings: *settings,
                    now,
                };
                create_table::apply(self, &request)
            }
            command @ Command::AlterTable { .. } => alter_table::run(self, command, now),
            Command::MergeFamilies { table, families, mode } => {
                merge_families::apply(self, *table, families, mode, now)
            }
            Command::AddColumns { table, family, columns } => Ok(super::columns::add(self, *table, *family, columns)),
            Command::DropTable { name } => drop_table::apply(self, name),
            Command::RenameTable { table, name } => {
                rename_table::apply(self, *table, name, self.next_history(envelope.request))
            }
            Command::HoldHistory { table, as_of_ms } => Ok(super::hold_history::apply(self, *table, *as_of_ms, now.ms)),
            Command::SaveBookmark { table, process } => Ok(super::save_bookmark::apply(self, *table, *process)),
            Command::RecordBackup { table, backup } => super::record_backup::apply(self, table, backup, now.ms),
            Command::PutPeer(record) => put_peer::apply(self, record),
            Command::UpdatePeerAddresses { old, addresses } => put_peer::update_addresses(self, old, addresses),
            Command::ConfirmMove => Ok(relocate::confirm(self)),
            Command::Detach { cluster_id } => Ok(relocate::detach(self, cluster_id, envelope.request)),
            Command::RemovePeer { name } => remove_peer::apply(self, name),
            Command::SetLink { table, peer, change } => set_link::apply(self, table, peer, *change, envelope.now_ms),
            Command::JoinRound {
                table,
                round,
                plan,
                create,
            } => {
                let join = sync_round::Join::new(table, *round, plan, now.ms);
                sync_round::join(self, &join, create.as_ref())
            }
            Command::AdvanceRound { table, round, step } => Ok(sync_round::advance(self, *table, *round, step, now.ms)),
            Command::ChangeOwnership { table, change } => super::change_ownership::apply(self, *table, change, now),
            Command::ChangeProtection { table, change } => super::change_protection::apply(self, *table, change, now),
            Command::ChangeNode { node, change } => super::change_node::apply(self, *node, *change),
            Command::ChangeTablet {
                tablet,
                revision,
                change,
            } => super::change_tablet::apply(self, *tablet, *revision, change),
            Command::ChangeAccess(change) => change_access::apply(self, change, envelope.request),
            Command::Recover(recovery) => Ok(super::recover::apply(self, recovery)),
            Command::Finalize(version) => super::version::finalize(self, *version),
            Command::SetPeerVersion { peer, version } => Ok(super::version::set_peer(&mut self.view, peer, *version)),
            Command::Barrier => Ok(Outcome::unchanged(CommandOutput::Done)),
        }
    }
}

fn not_ready() -> Error {
    Error::unavailable(
        Reason::CatalogNotReady,
        "the cluster is not bootstrapped yet",
        Duration::from_millis(200),
    )
}
