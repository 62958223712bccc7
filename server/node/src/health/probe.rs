//! The disk probe, which finds a hung disk while the node has nothing to write.
//!
//! It has a thread of its own, because every thread of the blocking pool may be waiting for that disk, or for a core.

use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidemark_runtime::fs::{is_no_space, lacks_descriptors};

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

    pub(super) fn has_succeeded(&self) -> bool {
        self.0.lock().successes > 0
    }

    /// Counts a round of the watchdog, and returns the error of the last attempt.
    pub(super) fn count_round(&self) -> Option<String> {
        let mut state = self.0.lock();
        state.rounds += 1;
        state.error.clone()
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
