//! Cluster versions, which say what a region may store and send (ADR 77).
//!
//! | Version | Release | Adds |
//! |---|---|---|
//! | 1 | 0.1.0 | |
//! | 2 | 0.2.0 | The change log: a table setting, a state record, a command, and records in `changes` |
//! | 3 | 0.3.0 | Bounded heals of changes, more rollup columns, removed types, the record of arrivals |
//! | 4 | 0.4.0 | Safe defaults: more settings of a table, and grants that belong to one table |
//!
//! docs/internals/formats/README.md says how to add one.

use crate::{Error, ErrorKind, Reason};
use std::fmt;

/// A set of formats and of rules for applying commands. `tidemark cluster finalize` raises that of a region by one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of every record and message that names none.
    pub const FIRST: ClusterVersion = ClusterVersion(1);
    /// The first version in which a table can have a change log.
    pub const CHANGES: ClusterVersion = ClusterVersion(2);
    /// The first version that heals a gap without sending the whole table, and that supports a backfill (ADR 111).
    pub const BOUNDED_HEALS: ClusterVersion = ClusterVersion(3);
    /// The first version in which automatic column types can be removed.
    pub const FORGOTTEN_TYPES: ClusterVersion = ClusterVersion(3);
    /// The first version in which a rollup keeps the first and the last value of each bucket.
    pub const FIRST_AND_LAST: ClusterVersion = ClusterVersion(3);
    /// The first version in which a tablet records which timestamps it has received cells for, and when.
    pub const ARRIVALS: ClusterVersion = ClusterVersion(3);
    /// Every tablet tells a resync whether it has recently raised a TTL or a version limit.
    pub const REPORTED_RAISES: ClusterVersion = ClusterVersion(3);
    /// The first version in which a region refuses to join a sync round with conditional writes that it took while its
    /// link was disabled, even if the writes came after the round was planned.
    pub const CHECKED_MERGES: ClusterVersion = ClusterVersion(3);
    /// The first version in which a node can ask a tablet's leader to wait until its lag is below a limit.
    pub const LAG_WAITS: ClusterVersion = ClusterVersion(3);
    /// The version of release 0.4.0, which all of its new formats share. Release 0.5.0 deletes the gates on it, except
    /// those that decide how a stored log entry applies.
    pub const SAFE_DEFAULTS: ClusterVersion = ClusterVersion(4);

    /// The following version.
    pub const fn next(self) -> ClusterVersion {
        ClusterVersion(self.0.saturating_add(1))
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster version {}", self.0)
    }
}

/// The cluster versions that a release can run at, both ends included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VersionRange {
    /// The version from which it upgrades.
    pub oldest: ClusterVersion,
    /// The version of a region that it has created or finalized.
    pub newest: ClusterVersion,
}

impl VersionRange {
    /// The range of this release.
    pub const RELEASE: VersionRange = VersionRange {
        oldest: ClusterVersion::FIRST,
        newest: ClusterVersion::SAFE_DEFAULTS,
    };

    /// Fails with `VERSION_UNSUPPORTED` unless the range includes `version`, which is that of `what`.
    pub fn check(self, what: impl fmt::Display, version: ClusterVersion) -> Result<(), Error> {
        let found = || format!("{what} has {version}, and this node's release supports");
        if version > self.newest {
            Err(newer_data(format!("{} at most {}", found(), self.newest.0)))
        } else if version < self.oldest {
            let action = "do not skip a release: run the one in between, and then: tidemark cluster finalize";
            Err(newer_data(format!("{} at least {}", found(), self.oldest.0)).action(action))
        } else {
            Ok(())
        }
    }
}

/// The versions of a table. They reach its tablets through their logs, as part of the schema (INV-118).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableVersions {
    /// For what stays in the region, such as commands.
    pub local: ClusterVersion,
    /// For what can reach a peer, such as feed records and series blocks. It waits for every registered peer.
    pub shared: ClusterVersion,
}

/// The error for intact data that only a newer release can read. It must never be handled as damage (INV-119).
pub fn newer_data(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unsupported, Reason::VersionUnsupported, message)
        .action("keep the data, which is intact, and run the newer release")
}

/// True if a replica's fault, which is only text, was caused by [`newer_data`].
pub fn is_about_newer_data(fault: &str) -> bool {
    fault.contains(Reason::VersionUnsupported.name())
}
