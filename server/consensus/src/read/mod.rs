//! Leadership confirmation for linearizable reads.
//!
//! `read_index` batches a group's readers into confirmation rounds. `vote_check` is a round's fast path, batched across
//! groups. `group::read` combines them.

pub(crate) mod read_index;
pub(crate) mod vote_check;
