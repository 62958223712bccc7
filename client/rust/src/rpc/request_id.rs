//! The IDs by which a tablet recognises the retry of a write.

use rand::RngCore;
use tidemark_base::limits;

/// Generates a request ID, which all attempts of one call share.
pub(crate) fn new_request_id() -> [u8; limits::REQUEST_ID_BYTES] {
    let mut request_id = [0; limits::REQUEST_ID_BYTES];
    rand::rng().fill_bytes(&mut request_id);
    request_id
}
