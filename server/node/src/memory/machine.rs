//! What the operating system reports about the memory of this process and its machine.

use crate::health::process::named_value;
use std::path::Path;
use std::sync::OnceLock;

static PAGE_RELEASER: OnceLock<fn()> = OnceLock::new();

fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The machine's memory, or the lowest limit of this process's cgroup and its ancestors.
pub(super) fn available_bytes() -> Option<u64> {
    if cfg!(target_os = "macos") {
        return sysctl("hw.memsize");
    }
    available_in(read)
}

/// A numeric kernel parameter of macOS, which has no `/proc`.
pub(crate) fn sysctl(name: &str) -> Option<u64> {
    let output = std::process::Command::new("/usr/sbin/sysctl")
        .args(["-n", name])
        .output();
    String::from_utf8(output.ok()?.stdout).ok()?.trim().parse().ok()
}

fn available_in(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = named_value(&read(Path::new("/proc/meminfo"))?, "MemTotal:")? as u64 * 1024;
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mut least = machine;
    for line in groups.lines() {
        let (root, files, group): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        // The last ancestor is the root, where a container may see its own group.
        for dir in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = |file: &&str| read(&Path::new(root).join(dir).join(file))?.trim().parse().ok();
            least = files.iter().filter_map(limit).fold(least, u64::min);
        }
    }
    Some(least)
}

/// The resident memory of this process, without the pages of files, which the kernel can drop. Only Linux reports it.
pub(super) fn anonymous_bytes() -> Option<u64> {
    Some(named_value(&read(Path::new("/proc/self/status"))?, "RssAnon:")? as u64 * 1024)
}

/// Sets the function that returns the allocators' free pages to the kernel. The binary chooses the allocators.
pub fn set_page_releaser(release: fn()) {
    PAGE_RELEASER.get_or_init(|| release);
}

/// False in the simulation, whose runs must not depend on the size of the process.
pub(super) fn can_release_pages() -> bool {
    PAGE_RELEASER.get().is_some()
}

pub(super) fn release_free_pages() {
    if let Some(release) = PAGE_RELEASER.get() {
        release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn available(groups: &str, limits: &[(&str, &str)]) -> Option<u64> {
        available_in(|path| {
            let fixed = [("/proc/meminfo", "MemTotal:  8 kB\n"), ("/proc/self/cgroup", groups)];
            let found = fixed.iter().chain(limits).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        })
    }

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_cgroups_applies() {
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(available("0::/a/b\n", &[unlimited]), Some(8_192));
        let parent = ("/sys/fs/cgroup/a/memory.max", "4000\n");
        assert_eq!(available("0::/a/b\n", &[unlimited, parent]), Some(4_000));
        assert_eq!(
            available("0::/\n", &[("/sys/fs/cgroup/memory.high", "3000\n")]),
            Some(3_000)
        );
        let version_1 = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n");
        assert_eq!(available("5:cpu:/x\n4:memory:/docker/1\n", &[version_1]), Some(2_000));
        assert_eq!(available_in(|_| None), None);
    }
}
