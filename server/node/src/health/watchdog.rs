//! Collects the inputs of [`tidemark_control::watchdog`]: the progress of the Raft log, reads, apply and a disk probe.
//!
//! The probe finds a hung disk while the node has nothing to write. It has a thread of its own, because every thread of
//! the blocking pool may be waiting for that disk, or for a core.

use crate::health::status::NodeStatus;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_catalog::Catalog;
use tidemark_consensus::{FileLog, Host};
use tidemark_control::watchdog::{Activity, INTERVAL, Inputs, Watchdog, others_work};
use tidemark_runtime::fs::{is_no_space, lacks_descriptors};
use tidemark_runtime::{CancellationToken, SharedClock, disk_calls, next_tick};
use tracing::{error, info};

const PROBE_FILE: &str = "probe";
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Writes, syncs and reads one page of a file once a second, until it is dropped.
#[derive(Default)]
pub(crate) struct Probe(Mutex<ProbeState>);

#[derive(Default)]
struct ProbeState {
    successes: u64,
    /// An attempt is running, or the last one has failed.
    is_pending: bool,
    error: Option<String>,
    /// The rounds of the watchdog, which end when every async thread waits for the disk.
    rounds: u64,
}

impl Probe {
    /// Probes once, and starts the thread. A node whose disk has failed thus stays silent while its supervisor restarts
    /// it, and is replaced.
    pub(crate) fn start(data_dir: &Path) -> Result<Arc<Probe>> {
        let path = data_dir.join(PROBE_FILE);
        let failed = || {
            format!(
                "the disk of {} fails; repair it, or replace this node",
                data_dir.display()
            )
        };
        let probe = Arc::new(Probe::default());
        let opened = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        let file = match opened {
            // The node must start on a full disk, so that a table can be dropped.
            Err(error) if is_no_space(&error) => return Ok(probe),
            opened => opened.with_context(failed)?,
        };
        probe_once(&file).with_context(failed)?;
        let weak = Arc::downgrade(&probe);
        let thread = std::thread::Builder::new().name("tidemark-probe".to_owned());
        thread
            .spawn(move || probe_while_alive(&weak, &file))
            .context("cannot start the disk probe")?;
        Ok(probe)
    }

    /// While a probe is pending: the number of earlier successes, and of the watchdog's rounds.
    pub(crate) fn progress(&self) -> Option<(u64, u64)> {
        let state = self.0.lock();
        state.is_pending.then_some((state.successes, state.rounds))
    }
}

fn probe_while_alive(probe: &Weak<Probe>, file: &File) {
    while let Some(probe) = probe.upgrade() {
        probe.0.lock().is_pending = true;
        let error = probe_once(file).err().map(|error| error.to_string());
        let mut state = probe.0.lock();
        state.successes += u64::from(error.is_none());
        (state.is_pending, state.error) = (error.is_some(), error);
        drop(state);
        drop(probe);
        std::thread::park_timeout(PROBE_INTERVAL);
    }
}

fn probe_once(file: &File) -> io::Result<()> {
    let mut page = [0; 4096];
    let probed = file
        .write_all_at(&page, 0)
        .and_then(|()| file.sync_data())
        .and_then(|()| {
            // So that the read reaches the device.
            #[cfg(target_os = "linux")]
            let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
            file.read_exact_at(&mut page, 0)
        });
    probed.or_else(|error| {
        if is_no_space(&error) || lacks_descriptors(&error) {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// The watchdog's loop and its dependencies.
pub(crate) struct Monitor {
    pub(crate) status: Arc<NodeStatus>,
    pub(crate) probe: Arc<Probe>,
    pub(crate) log: Arc<FileLog>,
    pub(crate) host: Host,
    pub(crate) catalog: Catalog,
    pub(crate) clock: SharedClock,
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
        let is_probed = self.probe.0.lock().successes > 0;
        let reads = is_probed.then(disk_calls::pending).into_iter().flatten();
        let pending = applying
            .chain(disk)
            .chain(reads.map(|read| (Activity::Read(read), Some(0))))
            .filter_map(|(activity, progress)| Some((activity, progress?)));
        let probe_error = {
            let mut state = self.probe.0.lock();
            state.rounds += 1;
            state.error.clone()
        };
        Inputs {
            pending: pending.collect(),
            probe_error,
            log_error: self.log.poisoned(),
            catalog_error: self.catalog.group().fault(),
            others_work: others_work(&self.status.region().get(), self.status.settings().node),
        }
    }
}
