//! [`CpuQuota`]: a cgroup that limits the CPU time of one server, in either version of the kernel's interface.

use crate::cluster::run_name;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// The period of a quota, which is the default of the kernel and of Kubernetes.
const PERIOD_MICROS: u32 = 100_000;

/// The hierarchy that has the CPU controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hierarchy {
    /// The controller has a hierarchy of its own.
    V1,
    /// The unified hierarchy.
    V2,
}

impl Hierarchy {
    /// `None` if the machine has no CPU controller that this process may use.
    pub fn find() -> Option<Hierarchy> {
        let controllers = fs::read_to_string(Hierarchy::V2.root().join("cgroup.subtree_control")).unwrap_or_default();
        let hierarchy = if controllers.split_whitespace().any(|name| name == "cpu") {
            Hierarchy::V2
        } else {
            Hierarchy::V1
        };
        let procs = fs::File::options()
            .write(true)
            .open(hierarchy.root().join("cgroup.procs"));
        procs.ok().map(|_| hierarchy)
    }

    /// Where it is mounted.
    pub fn root(self) -> &'static Path {
        match self {
            Hierarchy::V1 => Path::new("/sys/fs/cgroup/cpu"),
            Hierarchy::V2 => Path::new("/sys/fs/cgroup"),
        }
    }

    /// A process's group, given its `/proc/PID/cgroup`.
    fn group_in(self, memberships: &str) -> Option<PathBuf> {
        let wanted = if self == Hierarchy::V1 { "cpu" } else { "" };
        for line in memberships.lines() {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            if controllers.split(',').any(|name| name == wanted) {
                return Some(self.root().join(path.trim_start_matches('/')));
            }
        }
        None
    }
}

/// A quota on a process. Dropping it returns the process to its former group.
#[derive(Debug)]
pub struct CpuQuota {
    pid: u32,
    group: PathBuf,
    former: PathBuf,
}

impl CpuQuota {
    /// Limits all threads of the process to `percent` of one core.
    pub fn impose(pid: u32, percent: u32) -> Result<CpuQuota> {
        let hierarchy = Hierarchy::find().context("no writable CPU controller")?;
        let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let quota = CpuQuota {
            pid,
            group: hierarchy.root().join(format!("{}-{pid}", run_name(std::process::id()))),
            former: hierarchy
                .group_in(&memberships)
                .context("the server is in no CPU group")?,
        };
        fs::create_dir(&quota.group).with_context(|| format!("cannot create {}", quota.group.display()))?;
        let micros = PERIOD_MICROS / 100 * percent;
        match hierarchy {
            Hierarchy::V1 => fs::write(quota.group.join("cpu.cfs_quota_us"), micros.to_string())?,
            Hierarchy::V2 => fs::write(quota.group.join("cpu.max"), format!("{micros} {PERIOD_MICROS}"))?,
        }
        fs::write(quota.group.join("cgroup.procs"), pid.to_string())?;
        Ok(quota)
    }

    /// The periods in which the process has used up its quota.
    pub fn throttled_periods(&self) -> Result<u64> {
        let stat = fs::read_to_string(self.group.join("cpu.stat"))?;
        let count = stat.lines().find_map(|line| line.strip_prefix("nr_throttled "));
        Ok(count.context("cpu.stat lacks nr_throttled")?.parse()?)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = fs::write(self.former.join("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_found_in_either_hierarchy() {
        let memberships = "3:cpuset:/a\n2:cpu,cpuacct:/b/c\n0::/d\n";
        assert_eq!(
            Hierarchy::V1.group_in(memberships),
            Some("/sys/fs/cgroup/cpu/b/c".into())
        );
        assert_eq!(Hierarchy::V2.group_in(memberships), Some("/sys/fs/cgroup/d".into()));
        assert_eq!(Hierarchy::V1.group_in("0::/\n"), None);
    }
}
