//! Raises the process's open file limit (`RLIMIT_NOFILE`) to the hard limit.
//!
//! Each tablet may keep several hundred files open, and each connection needs one. Without descriptors, the Raft log
//! and flushes must wait. The usual soft limit of 1,024 exists only for programs
//! that cannot handle higher descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

/// Enough for about two hundred tablets at their maximum of open files.
const RECOMMENDED_LIMIT: u64 = 100_000;

/// The replicas that the limit allows. Storage has two thirds of it, and an empty replica takes 14 descriptors.
pub(crate) fn replicas_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit / 21).unwrap_or(usize::MAX)
}

/// Raises the soft limit to the hard limit, and warns if that is low. It affects the whole process, so the simulation,
/// which runs many nodes in one, does not call it.
pub(crate) fn raise_limit() {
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
    if let Some(allowed) = allowed.filter(|allowed| *allowed < RECOMMENDED_LIMIT) {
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
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        // The limit also applies to concurrent tests, so lower it by only one.
        let lower = Rlimit {
            current: Some(maximum.map_or(RECOMMENDED_LIMIT, |most| most - 1)),
            maximum,
        };
        setrlimit(Resource::Nofile, lower).unwrap();
        raise_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, maximum);
    }
}
