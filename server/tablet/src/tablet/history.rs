//! Decides whether a read as of a time is exact: nothing that it needs has been purged, or is still to come (R26).

use super::Tablet;
use crate::apply::arrivals::{Arrival, Arrivals};
use crate::apply::state::ApplyState;
use crate::error;
use crate::state_keys::KEY_APPLY_STATE;
use crate::state_keys::KEY_ARRIVALS;
use tidemark_base::FamilyId;
use tidemark_base::{Error, ErrorKind, Hlc, Reason, RegionId, Result};
use tidemark_engine::{CancelCheck, Engine, EngineError};
use tidemark_runtime::mutant;

impl Tablet {
    /// INV-116: fails with `HISTORY_UNAVAILABLE` unless the tablet has all that a read as of this hlc needs. Call it
    /// after the read has taken its snapshot.
    pub fn check_history(&self, as_of: Option<Hlc>) -> Result<()> {
        let Some(as_of) = as_of else { return Ok(()) };
        // The published state can be behind the horizon that the engine uses.
        let stored = self.engine().and_then(|engine| engine.state(KEY_APPLY_STATE));
        let state = stored
            .map_err(error::engine_error)?
            .map(|bytes| ApplyState::decode(&bytes));
        let state = state.transpose().map_err(|error| Error::internal(error.0))?;
        let table = &self.descriptor().table_name;
        let (message, action) = match state.and_then(|state| state.window) {
            Some(window) if as_of >= window.start_hlc || mutant!(WindowStartIgnored) => return Ok(()),
            Some(window) => {
                let start = jiff::Timestamp::from_millisecond(window.start_hlc.ms() as i64 + 1).unwrap_or_default();
                (
                    format!(
                        "the history of these rows begins at {start:.3}: it is limited by the table's --history, and \
                         starts again with a merge of copies or a repair"
                    ),
                    "choose a later time, or use a backup: tidemark backup restore --help".to_owned(),
                )
            }
            None => (
                "the table keeps no history".to_owned(),
                format!("use a backup; to keep history from now on: tidemark table alter {table} --history 24h"),
            ),
        };
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::HistoryUnavailable, message);
        Err(error.object(format!("table {table}")).action(action))
    }

    /// Closes a timestamp if that is needed, and returns whether all further local writes will have a greater hlc than
    /// `hlc`. Leader only.
    pub async fn close_through(&self, hlc: Hlc) -> Result<bool> {
        Ok(self.replication_state().hlc_max >= hlc || self.pin_purge_horizon(Hlc::MIN).await? >= hlc)
    }

    /// Returns spans that cover the timestamp of every cell of the family that arrived at `since_ms` or later. Leader
    /// only.
    pub async fn arrivals_since(&self, family: FamilyId, since_ms: u64) -> Result<Vec<Arrival>> {
        self.read_index().await?;
        let read = move |engine: &dyn Engine, _: CancelCheck<'_>| {
            let record = engine.state(KEY_ARRIVALS)?.unwrap_or_default();
            let arrivals = Arrivals::decode(&record)
                .map_err(|error| EngineError::Inconsistent(format!("record of arrivals: {error}")))?;
            Ok(arrivals.since(family, since_ms))
        };
        self.with_engine(read).await
    }

    /// The peers from which a write at or below `hlc` may still arrive. A standby counts too, because it may have
    /// been promoted without this region's knowledge.
    pub fn peers_behind(&self, hlc: Hlc) -> Vec<RegionId> {
        let (Some(schema), state) = (self.schema(), self.replication_state()) else {
            return Vec::new();
        };
        let is_behind = |peer: &RegionId| state.received_hlc(*peer, &self.descriptor().range) < hlc;
        schema.peers.iter().copied().filter(is_behind).collect()
    }
}
