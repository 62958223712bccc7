//! The IDs by which a tablet recognises the retry of a write.

use rand::Rng;
use tidemark_base::limits;

/// Identifies a conditional write across its retries; see [`Table::with_request_id`](crate::Table::with_request_id).
///
/// It must be unique among all clients of the table, so use random bytes or a 128-bit hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId(pub(crate) [u8; limits::REQUEST_ID_BYTES]);

impl From<[u8; limits::REQUEST_ID_BYTES]> for RequestId {
    fn from(bytes: [u8; limits::REQUEST_ID_BYTES]) -> RequestId {
        RequestId(bytes)
    }
}

/// Generates a request ID, which all attempts of one call share.
pub(crate) fn new_request_id() -> [u8; limits::REQUEST_ID_BYTES] {
    let mut request_id = [0; limits::REQUEST_ID_BYTES];
    rand::rng().fill_bytes(&mut request_id);
    request_id
}
