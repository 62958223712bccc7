//! Proves that a copy of a table still has the writes that it had at some moment (INV-123, ADR 57).
//!
//! A client such as `tidemark-kafka` saves a bookmark after its writes have been acknowledged. Later, the client
//! presents the bookmark to learn whether the region still has those writes. The bookmark is committed to the catalog
//! after the writes, so disks that have the bookmark also have the writes.
//!
//! A catalog revision alone would prove nothing, because a region that restarts from old disks uses the same revisions
//! again. So the catalog stores each revision under the ID of the server process that saved the bookmark. A restart
//! from old disks creates new processes, which never advance the revision of an earlier process:
//!
//! ```text
//! process A saves at revision 10     { A: 10 }           the disks are copied
//! process A saves at revision 12     { A: 12 }
//! process B starts from the copy     { A: 10 }
//! process B saves at revision 15     { A: 10, B: 15 }    (A, 10) is valid, and (A, 12) is not
//! ```
//! When the catalog learns that the copy may have lost writes, it starts a new timeline, which invalidates all
//! bookmarks. The term is PostgreSQL's, and the list is like Couchbase's failover log.

use serde::{Deserialize, Serialize};

/// How many processes keep their bookmarks.
const PROCESSES_MAX: usize = 64;

/// A period in which this region's copy of a table has lost no acknowledged write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// How many timelines the copy has had before.
    pub number: u64,
    /// Each process with the catalog revision of its last bookmark, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    bookmarks: Vec<(u64, u64)>,
}

impl Timeline {
    /// The catalog revision of the last bookmark that a process has saved.
    pub fn last_bookmark(&self, process: u64) -> Option<u64> {
        let found = self.bookmarks.iter().find(|(saved_by, _)| *saved_by == process);
        found.map(|(_, revision)| *revision)
    }

    pub(crate) fn save_bookmark(&mut self, process: u64, revision: u64) {
        self.bookmarks.retain(|(saved_by, _)| *saved_by != process);
        if self.bookmarks.len() >= PROCESSES_MAX {
            self.bookmarks.remove(0);
        }
        self.bookmarks.push((process, revision));
    }

    /// Starts the next timeline, because the copy may lose writes.
    pub(crate) fn end(&mut self) {
        self.number += 1;
        self.bookmarks.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_process_that_has_been_silent_longest_is_forgotten() {
        let mut timeline = Timeline::default();
        for process in 1..=PROCESSES_MAX as u64 {
            timeline.save_bookmark(0, 2 * process);
            timeline.save_bookmark(process, 2 * process + 1);
        }
        let last = [0, 1, 2].map(|process| timeline.last_bookmark(process));
        assert_eq!(last, [Some(2 * PROCESSES_MAX as u64), None, Some(5)]);
    }
}
