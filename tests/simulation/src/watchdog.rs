//! Detects a seed's process that loops or hangs. It measures CPU time rather than wall time, because a process on a
//! busy machine can wait arbitrarily long for a core.

use std::time::{Duration, Instant};

/// A process that has used this much CPU is looping; the longest seeds take 130 s.
const CPU_LIMIT: Duration = Duration::from_secs(300);
/// A process that was neither running nor runnable for this long is hung.
const IDLE_LIMIT: Duration = Duration::from_secs(120);
/// Polling interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Clock ticks per second in /proc (`USER_HZ`).
const TICKS: u64 = 100;

/// A sample of a process's CPU usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Usage {
    cpu: Duration,
    /// Whether a thread is running, runnable or waiting for a disk.
    busy: bool,
}

/// Watches one process.
pub struct Watchdog {
    pid: u32,
    last_poll: Instant,
    /// When the process last made progress.
    progressed: Instant,
    cpu: Duration,
}

impl Watchdog {
    /// Starts watching a new process.
    pub fn new(pid: u32) -> Watchdog {
        let now = Instant::now();
        Watchdog {
            pid,
            last_poll: now,
            progressed: now,
            cpu: Duration::ZERO,
        }
    }

    /// Returns why the process should be killed, if it should.
    pub fn expired(&mut self) -> Option<String> {
        if self.last_poll.elapsed() < CHECK_INTERVAL {
            return None;
        }
        self.last_poll = Instant::now();
        // If the process is gone, the caller will see its exit status.
        let seen = usage(self.pid)?;
        self.judge(seen, Instant::now())
    }

    fn judge(&mut self, seen: Usage, now: Instant) -> Option<String> {
        if seen.busy || seen.cpu > self.cpu {
            (self.progressed, self.cpu) = (now, seen.cpu);
        }
        if seen.cpu > CPU_LIMIT {
            return Some(format!("did not finish within {CPU_LIMIT:?} of CPU"));
        }
        (now - self.progressed > IDLE_LIMIT).then(|| format!("made no progress for {IDLE_LIMIT:?}"))
    }
}

/// Sums the usage of all threads of a process.
fn usage(pid: u32) -> Option<Usage> {
    let (mut ticks, mut busy) = (0, false);
    for task in std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
        let Ok(stat) = std::fs::read_to_string(task.path().join("stat")) else {
            continue;
        };
        // The name in parentheses can contain anything. It is followed by the state; fields 12 and 13 are the CPU
        // times.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        busy |= matches!(fields.first(), Some(&("R" | "D")));
        ticks += fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    }
    let cpu = Duration::from_millis(ticks * 1_000 / TICKS);
    Some(Usage { cpu, busy })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_processor_is_no_hang_and_waiting_for_nothing_is() {
        let began = Instant::now();
        let mut watchdog = Watchdog::new(1);
        let after = |seconds| began + Duration::from_secs(seconds);
        let seen = |cpu, busy| Usage {
            cpu: Duration::from_secs(cpu),
            busy,
        };
        assert_eq!(watchdog.judge(seen(0, true), after(10_000)), None);
        assert_eq!(watchdog.judge(seen(1, false), after(20_000)), None);
        assert_eq!(watchdog.judge(seen(1, false), after(20_100)), None);
        assert!(watchdog.judge(seen(1, false), after(20_200)).is_some());
        assert!(watchdog.judge(seen(301, true), after(20_201)).is_some());
    }

    #[test]
    fn usage_is_read_from_proc() {
        let began = Instant::now();
        let mut use_of_own = usage(std::process::id()).unwrap();
        while use_of_own.cpu.is_zero() && began.elapsed() < Duration::from_secs(60) {
            use_of_own = usage(std::process::id()).unwrap();
        }
        assert!(use_of_own.busy && !use_of_own.cpu.is_zero());
        assert_eq!(usage(u32::MAX), None);
    }
}
