//! Replays a column in commit order (R3, R4, R11).
//!
//! ```text
//! limit = none
//! for each entry that applies to the column, by commit timestamp; at equal ones limits, then deletes, then puts:
//!     a limit entry sets the limit, a tombstone removes the versions in its range, a put inserts or overwrites
//!     only the `limit` newest versions remain
//! ```

use bytes::Bytes;
use std::collections::BTreeMap;
use tidemark_base::{CommitTs, TimestampRange};

/// What an entry does to a column. Steps with equal commit timestamps apply in the order of the variants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Limit(Option<u32>),
    Delete(TimestampRange),
    Put { timestamp: i64, value: Bytes },
}

/// The versions that remain, by timestamp.
pub(crate) fn replay(mut steps: Vec<(CommitTs, Step)>) -> BTreeMap<i64, (CommitTs, Bytes)> {
    steps.sort();
    let (mut versions, mut limit) = (BTreeMap::new(), None);
    for (commit_ts, step) in steps {
        match step {
            Step::Limit(max_versions) => limit = max_versions,
            Step::Delete(range) => versions.retain(|timestamp, _| *timestamp < range.from || range.to < *timestamp),
            Step::Put { timestamp, value } => {
                versions.insert(timestamp, (commit_ts, value));
            }
        }
        while limit.is_some_and(|limit| versions.len() > limit as usize) {
            versions.pop_first();
        }
    }
    versions
}
