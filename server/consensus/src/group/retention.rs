//! Decides how much of its log a replica retains for the other members. See [`crate::retention`].
//!
//! ```text
//! request  := empty
//! response := index u64       every member has the log up to here, except those that need a snapshot
//!             | flag u8       1 if a member is receiving a snapshot at that index; absent from 0.2.0
//! ```

use crate::codec;
use crate::error::HandleError;
use crate::group::Group;
use crate::retention::budget::Claim;
use crate::retention::members::Need;
use crate::transport::{MessageKind, RaftMessage};
use crate::types::{GroupStatus, Role};
use bytes::Bytes;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tidemark_base::NodeId;
use tidemark_base::codec::Reader;

impl Group {
    /// Lowers `upto`, the index up to which the log could be purged, to what the other members need and the node's
    /// budget allows.
    pub(super) async fn limit_purge(&self, upto: u64) -> u64 {
        let inner = &self.inner;
        let status = self.status();
        let purged = status.purged_index.unwrap_or(0);
        let leads = status.role == Role::Leader;
        let needs = if leads {
            self.needs_as_leader(&status, upto)
        } else {
            let is_outdated = upto > purged.max(inner.needs.lock().replicated().index);
            if is_outdated && let Some(need) = self.ask_leader(status.leader).await {
                inner.needs.lock().set_replicated(need);
            }
            let mut needs = inner.needs.lock();
            needs.record_purge(purged);
            Vec::from_iter(needs.as_follower())
        };
        for need in needs {
            // The first entries are never retained, so that an empty replica gets a snapshot and not the whole history.
            let index = need.index.max(1);
            if index >= upto || inner.stopped.load(Ordering::SeqCst) {
                break;
            }
            let bytes_after = |index| inner.log.bytes_after(inner.id, index);
            let claim = Claim {
                entries: upto - index,
                payload_bytes: bytes_after(index).saturating_sub(bytes_after(upto)),
                snapshot_bytes: inner.machine.size_bytes(),
                follows_snapshot: need.follows_snapshot,
            };
            match inner.retention.claim(inner.id, claim) {
                Ok(()) => return index,
                Err(reason) if leads => {
                    inner.snapshots.metrics.retention_evictions.inc();
                    tracing::warn!(
                        group = %inner.id, index, bytes = claim.payload_bytes, %reason,
                        "no longer retaining the log for a lagging replica; it will need a snapshot"
                    );
                }
                Err(_) => inner.needs.lock().give_up(),
            }
        }
        inner.retention.release(inner.id);
        upto
    }

    fn needs_as_leader(&self, status: &GroupStatus, tail: u64) -> Vec<Need> {
        let members = status.voters.iter().chain(&status.learners);
        let others = members.filter(|member| **member != status.node);
        let matched = others.map(|member| (*member, status.matched.get(member).copied()));
        let mut needs = self.inner.needs.lock();
        needs.record_purge(status.purged_index.unwrap_or(0));
        needs.as_leader(&matched.collect(), tail, status.last_index.unwrap_or(0))
    }

    async fn ask_leader(&self, leader: Option<NodeId>) -> Option<Need> {
        let message = RaftMessage {
            group: self.inner.id,
            kind: MessageKind::ReplicatedIndex,
            body: Bytes::new(),
        };
        let timeout = Duration::from_millis(self.inner.settings.heartbeat_ms) + self.slack();
        let response = self.inner.transport.send(leader?, message, timeout).await.ok()?;
        let mut reader = Reader::new(&response);
        Some(Need {
            index: reader.u64().ok()?,
            follows_snapshot: reader.u8().is_ok_and(|flag| flag == 1),
        })
    }

    /// Responds to a follower that is about to purge. It wakes no quiescent replica.
    pub(super) fn handle_replicated_index(&self) -> Result<Bytes, HandleError> {
        let status = self.status();
        if status.role != Role::Leader {
            return Err(HandleError::Failed("not the leader".to_owned()));
        }
        // Only housekeeping knows the tail, so no member counts as caught up here.
        self.needs_as_leader(&status, u64::MAX);
        let need = self.inner.needs.lock().replicated();
        let mut out = Vec::with_capacity(9);
        // The follower purges up to this index without asking again. A later snapshot starts at the applied index.
        codec::put_u64(&mut out, need.index.min(status.applied_index.unwrap_or(0)));
        out.push(u8::from(need.follows_snapshot));
        Ok(out.into())
    }
}
