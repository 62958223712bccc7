//! Collects the inputs of [`tidemark_control::watchdog`]: the progress of the Raft log, reads, apply and a disk probe,
//! and which peer regions respond.

use crate::health::probe::Probe;
use crate::health::status::NodeStatus;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidemark_catalog::Catalog;
use tidemark_consensus::{FileLog, Host};
use tidemark_control::watchdog::{Activity, INTERVAL, Inputs, Watchdog, others_work, reach_of_peers};
use tidemark_runtime::{CancellationToken, ClockVerdict, SharedClock, disk_calls, next_tick};
use tracing::{error, info};

/// The watchdog's loop and its dependencies.
pub(crate) struct Monitor {
    pub(crate) status: Arc<NodeStatus>,
    pub(crate) probe: Arc<Probe>,
    pub(crate) log: Arc<FileLog>,
    pub(crate) host: Host,
    pub(crate) catalog: Catalog,
    pub(crate) clock: SharedClock,
    /// The verdict on this node's clock. It has a recent reading of each peer that this node reaches.
    pub(crate) clock_verdict: Arc<ClockVerdict>,
}

impl Monitor {
    /// Publishes a verdict in each round, until shutdown.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let mut watchdog = Watchdog::new(self.status.settings().raw.cluster.dead_node_timeout);
        let mut had_error = false;
        while shutdown
            .run_until_cancelled(next_tick(&self.clock, INTERVAL))
            .await
            .is_some()
        {
            // A simulated node has no probe, and no process of its own.
            if self.probe.has_succeeded() {
                self.status.sample_usage();
            }
            let verdict = watchdog.observe(self.inputs());
            self.status.set_verdict(verdict.clone());
            match (
                &verdict.disk_error,
                std::mem::replace(&mut had_error, verdict.disk_error.is_some()),
            ) {
                (Some(why), false) => error!("this node cannot use its disk: {why}"),
                (None, true) => info!("the disk makes progress again"),
                _ => {}
            }
        }
    }

    fn inputs(&self) -> Inputs {
        let groups = self.host.groups().into_iter().filter_map(|id| self.host.group(id));
        let applying = groups.map(|group| (Activity::Apply(group.id()), group.apply_progress()));
        let disk = [
            (Activity::Log, self.log.progress()),
            (Activity::Probe, self.probe.progress().map(|(successes, _)| successes)),
        ];
        // A simulated node has no probe, and shares its process's threads with others.
        let is_probed = self.probe.has_succeeded();
        let reads = is_probed.then(disk_calls::pending).into_iter().flatten();
        let pending = applying
            .chain(disk)
            .chain(reads.map(|read| (Activity::Read(read), Some(0))))
            .filter_map(|(activity, progress)| Some((activity, progress?)));
        let probe_error = self.probe.count_round();
        let (observed, own) = (self.status.region().get(), self.status.settings().node);
        let reached: BTreeSet<String> = self.clock_verdict.peers().into_keys().collect();
        Inputs {
            pending: pending.collect(),
            probe_error,
            log_error: self.log.poisoned(),
            catalog_error: self.catalog.group().fault(),
            others_work: others_work(&observed, own),
            peers: reach_of_peers(&self.catalog.view(), &observed, own, &reached),
        }
    }
}
