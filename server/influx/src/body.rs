//! Reads and expands a request body within the size limit and the listener's memory budget (INV-66).

use crate::memory::Memory;
use crate::response::HttpError;
use flate2::read::MultiGzDecoder;
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use std::io::Read;
use std::time::Duration;

/// Time for a whole body to arrive.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the rest of a rejected request to arrive.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Memory is reserved for this much expanded data at a time.
const EXPANSION_STEP_BYTES: usize = 256 << 10;

/// Reads the whole body, so that a truncated one writes nothing.
pub(crate) async fn read(body: &mut Incoming, memory: &mut Memory, bytes_max: usize) -> Result<Vec<u8>, HttpError> {
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large(bytes_max));
    }
    let incomplete = |cause: &str| {
        let message = format!("the body is incomplete: {cause}; nothing was written, so send it again");
        HttpError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let reading = async {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| incomplete(&error.to_string()))?;
            let Some(data) = frame.data_ref() else { continue };
            if bytes.len() + data.len() > bytes_max {
                return Err(too_large(bytes_max));
            }
            memory.reserve(data.len())?;
            bytes.extend_from_slice(data);
        }
        Ok(bytes)
    };
    let read = tokio::time::timeout(READ_TIMEOUT, reading).await;
    read.map_err(|_| incomplete("it did not arrive within a minute"))?
}

/// Discards what is left of a body. Closing the connection instead would reset it, and a client that is still sending
/// would never see the response.
pub(crate) async fn discard(mut body: Incoming) {
    let discarding = async { while let Some(Ok(_)) = body.frame().await {} };
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, discarding).await;
}

/// Expands gzip data to at most `bytes_max` bytes. `reserve` is called before each part is added.
pub(crate) fn expand(
    compressed: &[u8],
    bytes_max: usize,
    mut reserve: impl FnMut(usize) -> Result<(), HttpError>,
) -> Result<Vec<u8>, HttpError> {
    let (mut decoder, mut bytes) = (MultiGzDecoder::new(compressed), Vec::new());
    loop {
        reserve(EXPANSION_STEP_BYTES)?;
        let added = decoder
            .by_ref()
            .take(EXPANSION_STEP_BYTES as u64)
            .read_to_end(&mut bytes);
        let added = added.map_err(|error| HttpError::invalid(format!("the body is not valid gzip data: {error}")))?;
        if bytes.len() > bytes_max {
            return Err(too_large(bytes_max));
        }
        if added < EXPANSION_STEP_BYTES {
            return Ok(bytes);
        }
    }
}

fn too_large(bytes_max: usize) -> HttpError {
    let message = format!("the uncompressed body exceeds {bytes_max} bytes; nothing was written, so send fewer lines");
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use std::cell::Cell;
    use std::io::Write;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn expansion_stops_at_the_limit() {
        let (length, reserved) = (8 * EXPANSION_STEP_BYTES, Cell::new(0));
        let compressed = gzip(&vec![b'x'; length]);
        assert_eq!(expand(&compressed, length, |_| Ok(())).unwrap().len(), length);
        assert_eq!(expand(&compressed, length - 1, |_| Ok(())).unwrap_err().status, 413);
        let count = |bytes| {
            reserved.set(reserved.get() + bytes);
            Ok(())
        };
        assert!(expand(&compressed, 10, count).is_err());
        assert_eq!(reserved.get(), EXPANSION_STEP_BYTES);
    }

    #[test]
    fn every_member_is_read_and_a_truncated_one_is_an_error() {
        let compressed = [gzip(b"one\n"), gzip(b"two\n")].concat();
        assert_eq!(expand(&compressed, 100, |_| Ok(())).unwrap(), b"one\ntwo\n");
        let truncated = &compressed[..compressed.len() - 1];
        assert_eq!(expand(truncated, 100, |_| Ok(())).unwrap_err().status, 400);
    }
}
