//! What a writer's task leaves for its callers: totals, and the failed mutations until a flush takes them.

use crate::error::{ClientError, FailedWrite};
use crate::model::mutation::RowMutation;
use std::sync::Arc;

/// The memory of an error beside its message.
const ERROR_BYTES: usize = 512;

#[derive(Debug)]
struct Kept {
    flush: u64,
    bytes: usize,
    write: FailedWrite,
}

#[derive(Debug, Default)]
pub(super) struct Outcomes {
    pub(super) rows_written: u64,
    pub(super) rows_failed: u64,
    kept: Vec<Kept>,
    /// The size of `kept`: that of the other failures, and that of invalid input, which must not displace them.
    bytes: [usize; 2],
    bytes_max: usize,
}

impl Outcomes {
    pub(super) fn new(bytes_max: usize) -> Outcomes {
        Outcomes {
            bytes_max,
            ..Outcomes::default()
        }
    }

    pub(super) fn has_room_for(&self, error: &ClientError) -> bool {
        self.bytes[usize::from(error.is_about_data())] < self.bytes_max
    }

    /// Keeps a mutation for the flush with this number, if there is room.
    pub(super) fn keep(&mut self, flush: u64, mutation: RowMutation, error: &ClientError) {
        if !self.has_room_for(error) {
            return;
        }
        let mut bytes = mutation.bytes_len();
        let is_same = |last: &ClientError| {
            (last.kind(), last.reason(), last.message()) == (error.kind(), error.reason(), error.message())
        };
        let error = match self.kept.last() {
            Some(last) if is_same(&last.write.error) => last.write.error.clone(),
            _ => {
                bytes += ERROR_BYTES + error.message().len();
                Arc::new(error.clone())
            }
        };
        self.bytes[usize::from(error.is_about_data())] += bytes;
        let write = FailedWrite { mutation, error };
        self.kept.push(Kept { flush, bytes, write });
    }

    /// Removes the mutations of the flushes up to this one.
    pub(super) fn take(&mut self, flush: u64) -> Vec<FailedWrite> {
        let mut taken = Vec::new();
        for kept in self.kept.extract_if(.., |kept| kept.flush <= flush) {
            self.bytes[usize::from(kept.write.error.is_about_data())] -= kept.bytes;
            taken.push(kept.write);
        }
        self.kept.shrink_to_fit();
        taken
    }
}
