//! The placement controller: on the catalog's leader, runs the planner and records its decisions in the catalog.
//!
//! It keeps no state. The tablets' leaders and the registries carry the decisions out.

use crate::planner::{self, PlannerSettings};
use crate::region::RegionState;
use std::time::Duration;
use tidemark_catalog::{Catalog, Command, NodeChange};
use tidemark_runtime::{CancellationToken, SharedClock, next_tick};
use tracing::{debug, info};

/// Interval between rounds when the catalog does not change.
const INTERVAL: Duration = Duration::from_millis(500);

/// The controller and its dependencies.
pub struct Controller {
    /// The catalog.
    pub catalog: Catalog,
    /// The latest ping responses.
    pub region: RegionState,
    /// Monotonic time.
    pub clock: SharedClock,
    /// Timeouts and limits.
    pub settings: PlannerSettings,
}

impl Controller {
    /// Runs until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let rounds = async {
            let mut changes = self.catalog.watch();
            loop {
                self.round().await;
                tokio::select! {
                    biased;
                    changed = changes.changed() => if changed.is_err() { return },
                    () = next_tick(&self.clock, INTERVAL) => {}
                }
            }
        };
        shutdown.run_until_cancelled(rounds).await;
    }

    async fn round(&self) {
        let group = self.catalog.group();
        let leadership = group.leadership();
        if !leadership.ready || leadership.leader.is_none() {
            return;
        }
        let (view, voters) = (self.catalog.view(), group.status().voters);
        let commands = planner::plan(&view, &self.region.get(), &voters, &self.settings);
        // A leader that was partitioned must not record what it observed meanwhile.
        if commands.is_empty() || group.read_index().await.is_err() {
            return;
        }
        for command in commands {
            match self.catalog.execute(command.clone()).await {
                Ok(_) => log(&command),
                // The other commands were planned on the assumption that this one succeeds.
                Err(error) => return debug!(%error, ?command, "placement decision not recorded"),
            }
        }
    }
}

fn log(command: &Command) {
    match command {
        Command::ChangeNode { node, change } if *change == NodeChange::Remove => info!(%node, "node removed"),
        Command::ChangeNode { node, change } => info!(%node, ?change, "node changed"),
        Command::ChangeTablet { tablet, change, .. } => info!(%tablet, ?change, "placement changed"),
        _ => {}
    }
}
