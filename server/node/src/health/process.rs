//! The standard `process_` metrics of Prometheus clients, read from `/proc`. They are absent where that fails.

use rustix::process::{Resource, getrlimit};
use std::fs;
use std::sync::OnceLock;
use tidemark_runtime::{GaugeFamily, Metrics, TotalFamily};

/// `USER_HZ`, the unit of the times in `/proc`. It is part of Linux's ABI.
const TICKS_PER_SECOND: f64 = 100.0;
/// The numbers that proc(5) gives to the fields of `/proc/self/stat`.
const USER_TICKS: usize = 14;
const SYSTEM_TICKS: usize = 15;
const START_TICKS: usize = 22;

pub(super) struct ProcessMetrics {
    cpu: TotalFamily,
    resident: GaugeFamily,
    threads: GaugeFamily,
    open_files: GaugeFamily,
    open_files_max: GaugeFamily,
    start: GaugeFamily,
    /// Read once, because the kernel's boot time moves with the wall clock, which would look like a restart.
    started_at: OnceLock<Option<f64>>,
}

impl ProcessMetrics {
    pub(super) fn new(metrics: &Metrics) -> ProcessMetrics {
        let gauge = |name, help| metrics.gauge(name, help, &[]);
        ProcessMetrics {
            cpu: metrics.total("process_cpu_seconds", "User and system CPU time", &[]),
            resident: gauge("process_resident_memory_bytes", "Resident memory"),
            threads: gauge("process_threads", "Threads of the operating system"),
            open_files: gauge("process_open_fds", "Open file descriptors"),
            open_files_max: gauge("process_max_fds", "The limit on open file descriptors"),
            start: gauge(
                "process_start_time_seconds",
                "When the process started, since the Unix epoch",
            ),
            started_at: OnceLock::new(),
        }
    }

    pub(super) fn collect(&self) {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
        let seconds = |field| stat_field(&stat, field).map(|ticks| ticks / TICKS_PER_SECOND);
        if let Some(total) = cpu_seconds(&stat) {
            self.cpu.set(&[], total);
        }
        let started_at = || Some(named_value(&read("/proc/stat"), "btime")? + seconds(START_TICKS)?);
        self.start.set_known(*self.started_at.get_or_init(started_at));
        self.resident
            .set_known(named_value(&status, "VmRSS:").map(|kib| kib * 1024.0));
        self.threads.set_known(named_value(&status, "Threads:"));
        let open_files = fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
        self.open_files.set_known(open_files.map(|count| count as f64));
        let limit = getrlimit(Resource::Nofile).current;
        self.open_files_max.set_known(limit.map(|limit| limit as f64));
    }
}

/// The user and system time in `/proc/self/stat`.
pub(super) fn cpu_seconds(stat: &str) -> Option<f64> {
    Some((stat_field(stat, USER_TICKS)? + stat_field(stat, SYSTEM_TICKS)?) / TICKS_PER_SECOND)
}

/// A field of `/proc/self/stat` from the third on. The second is the program's name, which may contain anything.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(number - 3)?.parse().ok()
}

/// The first number on the line that starts with `name`.
pub(crate) fn named_value(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_proc_are_parsed() {
        let stat = "7 (a) b 9) S 1 7 7 0 -1 4194304 10 0 0 0 250 50 0 0 20 0 12 0 9000 4096 30";
        let fields = [USER_TICKS, SYSTEM_TICKS, START_TICKS].map(|field| stat_field(stat, field));
        assert_eq!(fields, [Some(250.0), Some(50.0), Some(9000.0)]);
        assert_eq!(named_value("VmHWM:\t 9 kB\nVmRSS:\t 8 kB\n", "VmRSS:"), Some(8.0));
        assert_eq!((stat_field("", USER_TICKS), named_value("", "VmRSS:")), (None, None));
    }
}
