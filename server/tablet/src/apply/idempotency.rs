//! Request IDs: an operation with a request ID takes effect once, however often it is retried (O11).
//!
//! ```text
//! state key   := 't' | id(16)
//! state value := 0x01 | order u64 | expiry_ms u64 | request u64 | response slice
//! ```
//! `order` increases with each request ID of the tablet. Request IDs are evicted oldest first, when they expire by log
//! time or exceed the limit carried in the command. Memory holds only the request IDs and their order; responses stay
//! on disk.
//!
//! INV-121: an evicted request ID leaves an empty record, so that its retry is refused instead of applied again.
//!
//! ```text
//! state key := 'f' | period u64 be | id(16)
//! ```
//! These records take no memory. Those of the current period and of the one before are kept, and older ones go with one
//! range deletion. An ID that is evicted at 10:29 is thus known until 11:00, and one from 10:31 until 11:30.

use crate::command::codec::expect_end;
use crate::state_keys::{PREFIX_EVICTED, PREFIX_REQUEST_ID};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::limits::REQUEST_ID_BYTES;

/// Longest response: the cells of one row mutation.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of expired request IDs that one command evicts. It bounds the work per entry, and exceeds the one
/// request ID that a command can add.
const EXPIRE_STEP: usize = 64;
/// The least log time for which an evicted request ID is known. HBase keeps its nonces this long, and its clients give
/// up after 20 minutes.
pub(crate) const EVICTED_PERIOD_MS: u64 = 30 * 60_000;

/// A request ID.
pub type RequestId = [u8; REQUEST_ID_BYTES];

/// A request ID with its retention parameters. The command carries them so that every replica evicts the same request
/// IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestIdParams {
    pub(crate) request_id: RequestId,
    /// When the request ID expires, in milliseconds since the Unix epoch by log time.
    pub(crate) expiry_ms: u64,
    /// Maximum number of request IDs that the tablet keeps.
    pub(crate) request_ids_max: u32,
}

impl RequestIdParams {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.request_id);
        out.extend_from_slice(&self.expiry_ms.to_le_bytes());
        out.extend_from_slice(&self.request_ids_max.to_le_bytes());
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Result<RequestIdParams, Malformed> {
        Ok(RequestIdParams {
            request_id: r.array()?,
            expiry_ms: r.u64()?,
            request_ids_max: r.u32()?,
        })
    }
}

/// The stored response for a request ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredResponse {
    pub(crate) order: u64,
    pub(crate) expiry_ms: u64,
    /// The hash of the request. A request ID cannot be reused for another request.
    pub(crate) request: u64,
    pub(crate) response: Bytes,
}

impl StoredResponse {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![1];
        out.extend_from_slice(&self.order.to_le_bytes());
        out.extend_from_slice(&self.expiry_ms.to_le_bytes());
        out.extend_from_slice(&self.request.to_le_bytes());
        put_slice(&mut out, &self.response);
        out
    }

    pub(crate) fn decode(value: &Bytes) -> Result<StoredResponse, Malformed> {
        let mut r = Reader::new(value);
        if r.u8()? != 1 {
            return Err(Malformed("not a request ID record of format 1"));
        }
        let stored_response = StoredResponse {
            order: r.u64()?,
            expiry_ms: r.u64()?,
            request: r.u64()?,
            response: value.slice_ref(r.slice(RESPONSE_BYTES_MAX, "response too long")?),
        };
        expect_end(&r)?;
        Ok(stored_response)
    }
}

pub(crate) fn key(request_id: &RequestId) -> Vec<u8> {
    let mut key = PREFIX_REQUEST_ID.to_vec();
    key.extend_from_slice(request_id);
    key
}

pub(crate) fn evicted_key(period: u64, request_id: &RequestId) -> Vec<u8> {
    [PREFIX_EVICTED, &period.to_be_bytes(), request_id].concat()
}

pub(crate) fn parse_key(key: &[u8]) -> Result<RequestId, Malformed> {
    let mut r = Reader::new(key);
    if r.take(PREFIX_REQUEST_ID.len())? != PREFIX_REQUEST_ID {
        return Err(Malformed("not a request ID key"));
    }
    let request_id = r.array()?;
    expect_end(&r)?;
    Ok(request_id)
}

/// The in-memory index of stored request IDs, in eviction order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestIdIndex {
    known: HashMap<RequestId, u64>,
    by_order: BTreeMap<u64, (RequestId, u64)>,
}

impl RequestIdIndex {
    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    pub(crate) fn contains(&self, request_id: &RequestId) -> bool {
        self.known.contains_key(request_id)
    }

    /// The order for the next request ID, above every stored one. Restarting at 1 when the index is empty is harmless.
    pub(crate) fn next_order(&self) -> u64 {
        self.by_order.last_key_value().map_or(1, |(order, _)| order + 1)
    }

    pub(crate) fn insert(&mut self, request_id: RequestId, order: u64, expiry_ms: u64) {
        self.known.insert(request_id, order);
        self.by_order.insert(order, (request_id, expiry_ms));
    }

    /// Removes expired request IDs, oldest first, and then the oldest beyond `request_ids_max`. Returns them.
    pub(crate) fn evict(&mut self, now_ms: u64, request_ids_max: usize) -> Vec<RequestId> {
        let mut evicted = Vec::new();
        while let Some(entry) = self.by_order.first_entry() {
            let expired = entry.get().1 <= now_ms && evicted.len() < EXPIRE_STEP;
            if !expired && self.known.len() <= request_ids_max {
                break;
            }
            let (request_id, _) = entry.remove();
            self.known.remove(&request_id);
            evicted.push(request_id);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_record_has_the_documented_bytes() {
        let stored_response = StoredResponse {
            order: 3,
            expiry_ms: 4,
            request: 2,
            response: Bytes::from_static(b"ok"),
        };
        let golden = *b"\x01\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02ok";
        assert_eq!(stored_response.encode(), golden);
        assert_eq!(
            StoredResponse::decode(&Bytes::copy_from_slice(&golden)).unwrap(),
            stored_response
        );
        let request_id = [7; REQUEST_ID_BYTES];
        assert_eq!(parse_key(&key(&request_id)).unwrap(), request_id);
        assert!(parse_key(b"t123").is_err());
    }

    #[test]
    fn the_oldest_request_ids_are_evicted_by_expiry_and_count() {
        let mut request_ids = RequestIdIndex::default();
        for i in 0..10u8 {
            let order = request_ids.next_order();
            request_ids.insert([i; REQUEST_ID_BYTES], order, u64::from(i) * 10);
        }
        let entry = |i: u8| [i; REQUEST_ID_BYTES];
        assert_eq!(request_ids.evict(25, 100), [0, 1, 2].map(entry));
        assert_eq!(request_ids.evict(25, 5), [3, 4].map(entry));
        assert!(request_ids.contains(&[5; REQUEST_ID_BYTES]) && request_ids.len() == 5);
    }
}
