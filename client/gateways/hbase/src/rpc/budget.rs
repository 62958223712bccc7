//! Back-pressure: the calls and the memory that all connections share.
//!
//! A request takes `requests`, `calls` and `decoded` in this order, and its response takes `responses` before they are
//! released. Only a write to a socket, which has a timeout, releases `responses`. No wait can therefore deadlock.

use crate::cell::Cell;
use crate::limits::{CALLS_MAX, DECODED_BYTES_MAX, REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX, SMALL_BYTES};
use crate::rpc::cell_block::CELL_BYTES_MIN;
use bytes::Buf;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What a nested message or a string is assumed to take once it is decoded. On the wire it may take two bytes.
const PART_BYTES: usize = 256;
/// The deepest repeated field: the cells of a family of a mutation of an action of a region of a `Multi`.
const PART_DEPTH_MAX: usize = 5;

/// Returns its amount to the budget when it is dropped.
pub(super) type Permit = Option<OwnedSemaphorePermit>;

/// A semaphore that small amounts bypass, so that they do not wait behind large ones.
pub(super) struct Budget {
    semaphore: Arc<Semaphore>,
    capacity: usize,
    free_up_to: usize,
}

pub(super) struct Budgets {
    pub(super) requests: Budget,
    pub(super) calls: Budget,
    pub(super) decoded: Budget,
    pub(super) responses: Budget,
}

impl Budgets {
    pub(super) fn new() -> Budgets {
        let budget = |capacity, free_up_to| Budget {
            semaphore: Arc::new(Semaphore::new(capacity)),
            capacity,
            free_up_to,
        };
        Budgets {
            requests: budget(REQUESTS_BYTES_MAX, SMALL_BYTES),
            calls: budget(CALLS_MAX, 0),
            decoded: budget(DECODED_BYTES_MAX, SMALL_BYTES),
            responses: budget(RESPONSES_BYTES_MAX, SMALL_BYTES),
        }
    }
}

impl Budget {
    /// Waits for `amount`, or for the whole budget if that is less.
    pub(super) async fn acquire(&self, amount: usize) -> Permit {
        if amount <= self.free_up_to {
            return None;
        }
        let amount = amount.min(self.capacity) as u32;
        self.semaphore.clone().acquire_many_owned(amount).await.ok()
    }
}

/// Estimates the memory that decoding a request allocates, which can be hundreds of times its size.
pub(crate) fn decoded_bytes(message: &[u8], cell_block: &[u8]) -> usize {
    count_parts(message, PART_DEPTH_MAX) * PART_BYTES + cell_block.len() / CELL_BYTES_MIN * size_of::<Cell>()
}

/// Counts the length-delimited fields. Without the schema, a value that looks like a message counts as one.
fn count_parts(mut message: &[u8], depth: usize) -> usize {
    let mut parts = 0;
    while let Some(key) = varint(&mut message) {
        let length = match key & 7 {
            0 => varint(&mut message).map(|_| 0),
            1 => Some(8),
            2 => varint(&mut message),
            3 | 4 => Some(0),
            5 => Some(4),
            _ => None,
        };
        let Some(field) = length.and_then(|length| message.split_off(..usize::try_from(length).ok()?)) else {
            break;
        };
        if key & 7 == 2 {
            parts += 1 + if depth > 1 { count_parts(field, depth - 1) } else { 0 };
        }
    }
    parts
}

/// Unlike prost's, it does not allocate when it fails.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = bytes.try_get_u8().ok()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb;
    use crate::pb::mutation_proto::ColumnValue;
    use futures::FutureExt;
    use prost::Message;

    #[test]
    fn empty_parts_count_at_every_depth() {
        let mut family = ColumnValue::default();
        family.qualifier_value.resize(1_000, Default::default());
        let mut region = pb::RegionAction::default();
        region.action.resize(500, Default::default());
        region.action[0].mutation.get_or_insert_default().column_value = vec![family];
        let request = pb::MultiRequest {
            region_action: vec![region],
            nonce_group: Some(u64::MAX),
            condition: None,
        };
        let parts = count_parts(&request.encode_to_vec(), PART_DEPTH_MAX);
        assert!((1_500..1_510).contains(&parts), "{parts}");
    }

    #[tokio::test]
    async fn only_large_amounts_wait() {
        let budget = Budgets::new().requests;
        let all = budget.acquire(usize::MAX).await;
        assert!(budget.acquire(SMALL_BYTES).now_or_never().is_some());
        assert!(budget.acquire(SMALL_BYTES + 1).now_or_never().is_none());
        drop(all);
        assert!(budget.acquire(SMALL_BYTES + 1).await.is_some());
    }
}
