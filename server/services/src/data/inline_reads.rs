//! [`InlineReads`]: decides whether a small read first tries to run from memory, on the async thread.
//!
//! A successful attempt saves a switch to a blocking thread, and a failed one wastes about as much in seeks. When the
//! rows that are read do not fit into the block cache, nearly every attempt fails, so most are then left out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Attempts are left out while failures lead successes by this many.
const LEAD_TO_SKIP: u32 = 8;
/// The greatest lead that is remembered.
const LEAD_MAX: u32 = 12;
/// One in this many reads still makes an attempt, to notice when the cache is warm again.
const PROBE_INTERVAL: u32 = 16;

/// The recent outcomes of a node's inline reads. Races may lose a count, which is harmless.
#[derive(Clone, Debug, Default)]
pub struct InlineReads {
    point_reads: Arc<Counts>,
    /// Apart, because a scan also fails by being long, which says nothing about the cache.
    scans: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Failures minus successes, from 0 to [`LEAD_MAX`].
    lead: AtomicU32,
    skippable: AtomicU32,
}

impl InlineReads {
    /// Runs `read`, which returns `None` if memory did not suffice, unless it is likely to fail.
    pub fn attempt<T, E>(&self, read: impl FnOnce() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        self.point_reads.attempt(read)
    }

    /// Runs the scan `read`, which returns `None` if memory did not suffice, unless it is likely to fail.
    pub fn attempt_scan<T, E>(&self, read: impl FnOnce() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        self.scans.attempt(read)
    }
}

impl Counts {
    fn attempt<T, E>(&self, read: impl FnOnce() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        let Counts { lead, skippable } = self;
        let before = lead.load(Ordering::Relaxed);
        if before >= LEAD_TO_SKIP && !skippable.fetch_add(1, Ordering::Relaxed).is_multiple_of(PROBE_INTERVAL) {
            return Ok(None);
        }
        let result = read()?;
        let after = match result {
            Some(_) => before.saturating_sub(1),
            None => LEAD_MAX.min(before + 1),
        };
        if after != before {
            lead.store(after, Ordering::Relaxed);
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_stop_while_they_fail_and_resume_when_they_succeed() {
        let reads = InlineReads::default();
        let attempts = |succeeds: fn(u32) -> bool| {
            let mut made = 0;
            for n in 0..320 {
                let read = || {
                    made += 1;
                    Ok::<_, ()>(succeeds(n).then_some(()))
                };
                reads.attempt(read).unwrap();
            }
            made
        };
        assert_eq!(attempts(|n| n % 3 > 0), 320);
        attempts(|_| false);
        assert_eq!(attempts(|_| false), 320 / PROBE_INTERVAL);
        attempts(|_| true);
        assert_eq!(attempts(|_| true), 320);
    }
}
