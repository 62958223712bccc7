//! [`CatalogModel`], the catalog's state machine without Raft, for the tests of the controllers.

use crate::command::{BootstrapConfig, Command, CommandOutput, Envelope};
use crate::record::Identity;
use crate::request_id::RequestId;
use crate::state::CatalogState;
use crate::view::CatalogView;
use tidemark_base::{RegionId, Result};

/// A bootstrapped catalog that applies commands directly.
#[derive(Clone, Debug)]
pub struct CatalogModel {
    state: CatalogState,
    requests: u128,
}

impl Default for CatalogModel {
    fn default() -> CatalogModel {
        let identity = Identity {
            cluster: "east".into(),
            region_name: "east".into(),
            region: RegionId(1),
        };
        let mut model = CatalogModel {
            state: CatalogState::new(&identity),
            requests: 0,
        };
        let (cluster_id, seeds) = ("id".into(), Vec::new());
        let bootstrapped = model.apply(
            Command::Bootstrap { cluster_id },
            Some(BootstrapConfig {
                identity,
                seeds,
                version: Default::default(),
            }),
        );
        bootstrapped.expect("an empty catalog can be bootstrapped");
        model
    }
}

impl CatalogModel {
    /// The current records.
    pub fn view(&self) -> &CatalogView {
        &self.state.view
    }

    /// Applies a command.
    pub fn execute(&mut self, command: Command) -> Result<CommandOutput> {
        self.apply(command, None)
    }

    fn apply(&mut self, command: Command, bootstrap: Option<BootstrapConfig>) -> Result<CommandOutput> {
        self.requests += 1;
        let envelope = Envelope {
            request: RequestId(self.requests.to_be_bytes()),
            now_ms: 1,
            bootstrap,
            command,
        };
        self.state.execute(&envelope).outcome
    }
}
