//! Raises the process's open file limit (`RLIMIT_NOFILE`) to the hard limit, and divides it among the tablets.
//!
//! A full tablet has 8,000 files, and each connection needs a descriptor too. Without descriptors, the Raft log and
//! flushes must wait. The usual soft limit of 1,024 exists only for programs that cannot handle higher descriptors.

use crate::settings::Purpose;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

/// Enough for the 70,000 files of 2.2 TB.
const RECOMMENDED_LIMIT: u64 = 100_000;
/// Enough for the few tablets of a development node.
const DEVELOPMENT_LIMIT: u64 = 4_096;

/// The tablets of 256 GiB that fill a disk of 4 TB. A node with more tablets has smaller ones, with fewer files.
const FULL_TABLETS: u64 = 16;
/// The memory of an open file, outside the block cache.
const OPEN_FILE_BYTES: u64 = 4 << 10;
/// The open files of full tablets may take this fraction of `node.memory`.
const MEMORY_DIVISOR: u64 = 32;
/// A month of one row is in 180 files, and a tablet of 16 GiB has 500.
const PER_TABLET_MIN: u64 = 512;

/// The files that one tablet may keep open on a node with this much memory. RocksDB has no limit across databases.
pub(crate) fn per_tablet_max(memory_bytes: u64) -> i32 {
    share_of_tablet(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), memory_bytes)
}

fn share_of_tablet(descriptors: u64, memory_bytes: u64) -> i32 {
    let of_node = (descriptors / 3 * 2).min(memory_bytes / MEMORY_DIVISOR / OPEN_FILE_BYTES);
    i32::try_from((of_node / FULL_TABLETS).max(PER_TABLET_MIN)).unwrap_or(i32::MAX)
}

/// The replicas that the limit allows. Storage has two thirds of it, and an empty replica takes 14 descriptors.
pub(crate) fn replicas_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit / 21).unwrap_or(usize::MAX)
}

/// The segments of retained Raft log that the limit allows. Each is kept open. Storage and connections leave a twelfth
/// of the limit, of which half is for the segments that are partly garbage, and for all other files.
pub(crate) fn log_segments_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 24
}

/// Raises the soft limit to the hard limit, and warns if that is low. It affects the whole process, so the simulation,
/// which runs many nodes in one, does not call it.
pub(crate) fn raise_limit(purpose: Purpose) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but rejects a soft limit above the kernel's.
    let highest = maximum.or_else(|| crate::memory::sysctl("kern.maxfilesperproc"));
    let most = Rlimit {
        current: highest,
        maximum,
    };
    let allowed = match setrlimit(Resource::Nofile, most) {
        Ok(()) => highest,
        Err(error) => {
            warn!(%error, "the limit on open files cannot be raised");
            current
        }
    };
    let needed = if purpose == Purpose::Production {
        RECOMMENDED_LIMIT
    } else {
        DEVELOPMENT_LIMIT
    };
    if let Some(allowed) = allowed.filter(|allowed| *allowed < needed) {
        warn!(
            allowed,
            "the open file limit is low: this node can hold few tablets, and writes stall while it has no descriptor. \
             Set LimitNOFILE=1048576 in its systemd unit, or raise the hard limit (ulimit -Hn)"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tablets_open_files_follow_the_descriptors_and_the_memory() {
        assert_eq!(share_of_tablet(1 << 20, 16 << 30), 8_192);
        assert_eq!(share_of_tablet(1 << 20, 2 << 30), 1_024);
        assert_eq!(share_of_tablet(24_000, 16 << 30), 1_000);
        assert_eq!(share_of_tablet(4_096, 16 << 30), 512);
    }

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        // The limit also applies to concurrent tests, so lower it by only one.
        let lower = Rlimit {
            current: Some(maximum.map_or(RECOMMENDED_LIMIT, |most| most - 1)),
            maximum,
        };
        setrlimit(Resource::Nofile, lower).unwrap();
        raise_limit(Purpose::Production);
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
