//! Deliberately faulty logic for mutation testing. It is reachable only through `mutant!`, with the `mutants` feature.

/// `TornTailTrusted`: treats a truncated record body as complete and recomputes its length and checksum.
pub(crate) fn trust_short_body(available: &[u8], len: usize, crc: u32) -> (usize, u32) {
    if available.len() < len {
        (available.len(), crc32c::crc32c(available))
    } else {
        (len, crc)
    }
}
