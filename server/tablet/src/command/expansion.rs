//! The expanded size of a command, which a replica must know before it decodes the command (INV-100).
//!
//! ```text
//! entry := [0x13 | expanded bytes u32] | command
//! ```
//! Without the prefix, a command counts as [`USUAL_FACTOR`] times its length. Only the leader computes the size, so all
//! replicas, and a replay after a restart, reserve the same memory for an entry.

use bytes::Bytes;
use tidemark_base::limits::BATCH_EXPANDED_BYTES_MAX;

const KIND: u8 = 19;
/// A reading of 10 bytes expands to about 85, so the entries of an ordinary ingest are not copied for a prefix.
const USUAL_FACTOR: usize = 12;
/// Below this size, the estimate does not matter.
const PREFIXED_BYTES_MIN: usize = 32 << 10;

/// The log entry for a command of this expanded size.
pub(crate) fn prefix(expanded_bytes: usize, command: Bytes) -> Bytes {
    if expanded_bytes <= PREFIXED_BYTES_MIN.max(command.len() * USUAL_FACTOR) {
        return command;
    }
    let size = u32::try_from(expanded_bytes).unwrap_or(u32::MAX).to_le_bytes();
    [&[KIND][..], &size, &command].concat().into()
}

/// The command of a log entry.
pub(crate) fn strip(entry: &[u8]) -> &[u8] {
    match entry {
        [KIND, _, _, _, _, command @ ..] => command,
        command => command,
    }
}

/// The expanded size of a log entry.
pub(crate) fn expanded_bytes(entry: &[u8]) -> usize {
    match entry {
        [KIND, a, b, c, d, ..] => u32::from_le_bytes([*a, *b, *c, *d]) as usize,
        command => (command.len() * USUAL_FACTOR).min(BATCH_EXPANDED_BYTES_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unusual_expansion_is_written_down() {
        let command = Bytes::from(vec![1; 10_000]);
        assert_eq!(prefix(85_000, command.clone()), command);
        assert_eq!(expanded_bytes(&command), 120_000);
        let entry = prefix(0x0100_0000, command.clone());
        assert_eq!(entry[..6], [0x13, 0, 0, 0, 1, 1]);
        assert_eq!((strip(&entry), expanded_bytes(&entry)), (&command[..], 16 << 20));
    }
}
