//! Tracks free disk space against the reserve.
//!
//! Writes are rejected while less than the reserve is free, so the Raft log, votes and flushes of accepted writes
//! always have space. The space is measured continuously, so writes resume without a restart when it is freed.

use crate::env::{Space, Storage};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tidemark_replication::DiskSpace;

/// Free and used space of the data directory's file system, as last measured.
pub struct DiskGauge {
    path: PathBuf,
    storage: Arc<dyn Storage>,
    reserve_bytes: u64,
    free_bytes: AtomicU64,
    used_bytes: AtomicU64,
    low: AtomicBool,
}

impl DiskGauge {
    /// Creates a gauge of the file system that holds `path`, and takes a first measurement.
    pub fn new(path: PathBuf, reserve_bytes: u64, storage: Arc<dyn Storage>) -> DiskGauge {
        let gauge = DiskGauge {
            path,
            storage,
            reserve_bytes,
            free_bytes: AtomicU64::new(u64::MAX),
            used_bytes: AtomicU64::new(0),
            low: AtomicBool::new(false),
        };
        gauge.measure();
        gauge
    }

    /// Measures the file system. Returns true if [`DiskGauge::is_low`] changed.
    ///
    /// A hysteresis of one eighth of the reserve prevents flapping at the threshold.
    pub fn measure(&self) -> bool {
        let Some(Space { free_bytes, used_bytes }) = self.storage.space(&self.path) else {
            return false;
        };
        let free = free_bytes;
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.used_bytes.store(used_bytes, Ordering::Relaxed);
        let was = self.low.load(Ordering::Relaxed);
        let is = if was {
            free < self.resume_bytes()
        } else {
            free < self.reserve_bytes
        };
        self.low.store(is, Ordering::Relaxed);
        was != is
    }

    /// True while writes must be rejected.
    pub fn is_low(&self) -> bool {
        self.low.load(Ordering::Relaxed)
    }

    /// False if no measurement has succeeded yet.
    pub fn is_measured(&self) -> bool {
        self.free_bytes() != u64::MAX
    }

    /// Bytes that are free to this process.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Bytes used on the file system.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// The free bytes at which a low disk accepts writes again.
    pub fn resume_bytes(&self) -> u64 {
        self.reserve_bytes.saturating_add(self.reserve_bytes / 8)
    }

    /// The free bytes that logs and new replicas may take.
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(self.resume_bytes())
    }

    /// The measurement in the form that the backlog budgets use.
    pub fn space(&self) -> DiskSpace {
        DiskSpace {
            free_bytes: self.free_bytes(),
            used_bytes: self.used_bytes(),
            reserve_bytes: self.reserve_bytes,
        }
    }

    /// The configured reserve, in bytes.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemStorage;

    #[test]
    fn low_under_an_impossible_reserve_and_not_under_none() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DiskGauge::new(dir.path().into(), u64::MAX / 2, Arc::new(SystemStorage)).is_low());
        let gauge = DiskGauge::new(dir.path().into(), 0, Arc::new(SystemStorage));
        assert!(!gauge.is_low() && gauge.free_bytes() > 0 && gauge.free_bytes() < u64::MAX);
    }
}
