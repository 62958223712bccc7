//! Log retention: replicas keep the entries that an absent or lagging member lacks, so that it needs no snapshot.
//!
//! ```text
//! members            the leader tracks the last index of each member
//! group::retention   a follower asks the leader for the lowest one before it purges, because it may lead next
//! budget             the node decides which groups may retain what they ask for
//! ```
//!
//! Retention only saves copying. No safety property depends on it, and none of its state is persisted.

pub(crate) mod budget;
pub(crate) mod members;
