//! Fault injection for the in-memory engine: reads that fail as if a file were damaged.

use super::MemoryEngine;
use crate::api::EngineError;
use parking_lot::Mutex;

const MESSAGE: &str = "memory: injected checksum mismatch";

/// The injected damage. Like a damaged file, it survives a crash and is not replaced by a flush.
#[derive(Default)]
pub(super) struct Damage(Mutex<State>);

#[derive(Default)]
struct State {
    failures_left: u64,
    was_met: bool,
}

impl Damage {
    /// Fails while failures remain, without using one up.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        match self.0.lock().failures_left {
            0 => Ok(()),
            _ => Err(EngineError::Corruption(MESSAGE.to_owned())),
        }
    }

    pub(super) fn read(&self) -> Result<(), EngineError> {
        self.check().inspect_err(|_| {
            let mut state = self.0.lock();
            state.failures_left = state.failures_left.saturating_sub(1);
            state.was_met = true;
        })
    }

    pub(super) fn take(&self) -> Option<String> {
        std::mem::take(&mut self.0.lock().was_met).then(|| MESSAGE.to_owned())
    }
}

impl MemoryEngine {
    /// The next `reads` reads of cells or of the feed fail with [`EngineError::Corruption`], and so does verification
    /// until then; for tests. `u64::MAX` stands for a damaged file.
    pub fn fail_reads(&self, reads: u64) {
        self.damage.0.lock().failures_left = reads;
    }
}
