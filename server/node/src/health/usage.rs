//! The CPU and disk usage of the last minute, from Linux's counters. What cannot be read stays unknown.

use crate::health::process::{cpu_seconds, named_value};
use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_proto::v1::ResourceUsage;
use tidemark_runtime::recent::WINDOW;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The unit of a block device's statistics, whatever its sector size.
const SECTOR_BYTES: f64 = 512.0;

/// The counters at one time.
#[derive(Debug, Default)]
struct Sample {
    at: Duration,
    cpu_seconds: Option<f64>,
    cpu_limit_cores: Option<f64>,
    periods: Option<f64>,
    throttled_periods: Option<f64>,
    host_ticks: Option<f64>,
    host_idle_ticks: Option<f64>,
    read_bytes: Option<f64>,
    written_bytes: Option<f64>,
    operations: Option<f64>,
    operations_ms: Option<f64>,
}

/// The samples of the last minute.
#[derive(Debug)]
pub(super) struct Usage {
    /// The statistics of the data directory's block device.
    device: Option<PathBuf>,
    samples: VecDeque<Sample>,
}

impl Usage {
    pub(super) fn new(data_dir: &Path) -> Usage {
        let device = std::fs::metadata(data_dir).ok().map(|metadata| {
            let device = metadata.dev() as rustix::fs::Dev;
            let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
            format!("/sys/dev/block/{major}:{minor}/stat").into()
        });
        Usage {
            device,
            samples: VecDeque::new(),
        }
    }

    /// Takes a sample if one is due. It reads no disk.
    pub(super) fn sample(&mut self, now: Duration) {
        if self.samples.back().is_none_or(|last| now >= last.at + SAMPLE_INTERVAL) {
            let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
            self.samples.retain(|sample| sample.at + WINDOW >= now);
            self.samples.push_back(Sample::read(now, self.device.as_deref(), read));
        }
    }

    pub(super) fn report(&self, now: Duration) -> ResourceUsage {
        self.report_for(now, WINDOW)
    }

    /// The usage within a shorter `window` than the minute.
    pub(super) fn report_for(&self, now: Duration, window: Duration) -> ResourceUsage {
        let first = self.samples.iter().find(|sample| sample.at + window >= now);
        let ends = first.zip(self.samples.back());
        ends.map(|(first, last)| last.since(first)).unwrap_or_default()
    }
}

impl Sample {
    fn read(at: Duration, device: Option<&Path>, read: impl Fn(&Path) -> String) -> Sample {
        let cores = allowed_cores(&read(Path::new("/proc/self/status")));
        let (quota, group) = lowest_quota(&read).unzip();
        let throttling = group.map(|group| read(&group.join("cpu.stat"))).unwrap_or_default();
        // User, nice, system, idle, I/O wait, two kinds of interrupts, and stolen by the hypervisor.
        let host = numbers(read(Path::new("/proc/stat")).lines().next().unwrap_or_default());
        // For reads and then for writes: operations, merges, sectors and milliseconds.
        let disk = numbers(&device.map(&read).unwrap_or_default());
        let sum = |all: &[f64], fields: &[usize]| fields.iter().map(|at| all.get(*at)).sum::<Option<f64>>();
        Sample {
            at,
            cpu_seconds: cpu_seconds(&read(Path::new("/proc/self/stat"))),
            cpu_limit_cores: cores.into_iter().chain(quota).reduce(f64::min),
            periods: named_value(&throttling, "nr_periods"),
            throttled_periods: named_value(&throttling, "nr_throttled"),
            host_ticks: sum(&host, &[0, 1, 2, 3, 4, 5, 6, 7]),
            host_idle_ticks: sum(&host, &[3, 4]),
            read_bytes: sum(&disk, &[2]).map(|sectors| sectors * SECTOR_BYTES),
            written_bytes: sum(&disk, &[6]).map(|sectors| sectors * SECTOR_BYTES),
            operations: sum(&disk, &[0, 4]),
            operations_ms: sum(&disk, &[3, 7]),
        }
    }

    fn since(&self, first: &Sample) -> ResourceUsage {
        type Counter = fn(&Sample) -> Option<f64>;
        // A counter falls if it wraps around, or if another cgroup's limit has become the lowest.
        let growth = |counter: Counter| Some(counter(self)? - counter(first)?).filter(|growth| *growth >= 0.0);
        let ratio = |part: Counter, whole: Counter| Some(growth(part)? / growth(whole).filter(|whole| *whole > 0.0)?);
        let rate = |counter: Counter| ratio(counter, |sample| Some(sample.at.as_secs_f64()));
        ResourceUsage {
            cpu_cores: rate(|sample| sample.cpu_seconds),
            cpu_limit_cores: self.cpu_limit_cores,
            cpu_throttled_ratio: ratio(|sample| sample.throttled_periods, |sample| sample.periods),
            host_cpu_ratio: ratio(|sample| sample.host_idle_ticks, |sample| sample.host_ticks).map(|idle| 1.0 - idle),
            disk_read_bytes_per_second: rate(|sample| sample.read_bytes),
            disk_written_bytes_per_second: rate(|sample| sample.written_bytes),
            disk_operations_per_second: rate(|sample| sample.operations),
            disk_wait_ms: ratio(|sample| sample.operations_ms, |sample| sample.operations),
        }
    }
}

fn numbers(text: &str) -> Vec<f64> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn allowed_cores(status: &str) -> Option<f64> {
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    let cores = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(last.parse::<f64>().ok()? - first.parse::<f64>().ok()? + 1.0)
    };
    mask.trim().split(',').map(cores).sum()
}

/// The lowest CPU limit of this process's cgroup and its ancestors, in cores, and the directory of that cgroup.
fn lowest_quota(read: &impl Fn(&Path) -> String) -> Option<(f64, PathBuf)> {
    let mut limits = Vec::new();
    for line in read(Path::new("/proc/self/cgroup")).lines() {
        let (root, files, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["cpu.max"], group),
            [_, names, group] if names.split(',').any(|name| name == "cpu") => {
                ("/sys/fs/cgroup/cpu", &["cpu.cfs_quota_us", "cpu.cfs_period_us"], group)
            }
            _ => continue,
        };
        // The last ancestor is the root, where a container may see its own group.
        for dir in Path::new(group.trim_start_matches('/')).ancestors() {
            let dir = Path::new(root).join(dir);
            let values: Vec<f64> = files.iter().flat_map(|file| numbers(&read(&dir.join(file)))).collect();
            // No limit is "max" or -1.
            if let [quota, period] = values[..]
                && quota > 0.0
            {
                limits.push((quota / period, dir));
            }
        }
    }
    limits.into_iter().min_by(|a, b| a.0.total_cmp(&b.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(second: u64, files: &[(&str, &str)]) -> Sample {
        let read = |path: &Path| {
            let found = files.iter().find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned()).unwrap_or_default()
        };
        Sample::read(Duration::from_secs(second), Some(Path::new("/disk")), read)
    }

    #[test]
    fn the_lowest_of_the_cores_and_the_quotas_is_the_limit() {
        let limit = |groups, files: &[(&str, &str)]| {
            let own = [
                ("/proc/self/status", "Cpus_allowed_list:\t0-2,8\n"),
                ("/proc/self/cgroup", groups),
            ];
            sample(0, &[&own, files].concat()).cpu_limit_cores
        };
        let unlimited = ("/sys/fs/cgroup/pod/node/cpu.max", "max 100000\n");
        assert_eq!(limit("0::/pod/node\n", &[unlimited]), Some(4.0));
        let pod = ("/sys/fs/cgroup/pod/cpu.max", "150000 100000\n");
        assert_eq!(limit("0::/pod/node\n", &[unlimited, pod]), Some(1.5));
        assert_eq!(
            limit("0::/\n", &[("/sys/fs/cgroup/cpu.max", "900000 100000\n")]),
            Some(4.0)
        );
        for (quota, cores) in [("50000\n", 0.5), ("-1\n", 4.0)] {
            let period = ("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
            let files = [("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", quota), period];
            assert_eq!(limit("3:cpuset:/\n2:cpu,cpuacct:/docker/1\n", &files), Some(cores));
        }
    }

    #[test]
    fn usage_is_the_growth_of_the_counters_and_unknown_without_them() {
        let at = |second, n: u64| {
            let process = format!("7 (a) S 1 7 7 0 -1 0 0 0 0 0 {} {} 0 0", 400 * n, 100 * n);
            let throttling = format!("nr_periods {}\nnr_throttled {}\n", 100 * n, 40 * n);
            let host = format!("cpu  {} 0 0 {n} {n} 0 0 0 0 0\ncpu0 1\n", 6 * n);
            let disk = format!(
                "{} 0 {} {} {} 0 {} {} 0",
                10 * n,
                20 * n,
                50 * n,
                40 * n,
                200 * n,
                100 * n
            );
            let files = [
                ("/proc/self/stat", &process[..]),
                ("/proc/self/cgroup", "0::/\n"),
                ("/sys/fs/cgroup/cpu.max", "60000 100000\n"),
                ("/sys/fs/cgroup/cpu.stat", &throttling),
                ("/proc/stat", &host),
                ("/disk", &disk),
            ];
            sample(second, &files)
        };
        let expected = ResourceUsage {
            cpu_cores: Some(0.5),
            cpu_limit_cores: Some(0.6),
            cpu_throttled_ratio: Some(0.4),
            host_cpu_ratio: Some(0.75),
            disk_read_bytes_per_second: Some(1_024.0),
            disk_written_bytes_per_second: Some(10_240.0),
            disk_operations_per_second: Some(5.0),
            disk_wait_ms: Some(3.0),
        };
        assert_eq!(at(20, 4).since(&at(10, 3)), expected);
        assert_eq!(at(10, 3).since(&at(10, 3)).cpu_cores, None, "one sample");
        assert_eq!(sample(20, &[]).since(&sample(10, &[])), ResourceUsage::default());
    }
}
