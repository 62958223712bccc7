//! The keys of a tablet's state records, which the engine stores atomically with the row entries.
//!
//! A name in a comment is a message of proto/tidemark/storage/v1. Records that are written for every write or request
//! are packed by hand instead. Numbers in keys are big endian, so that they sort, and a stream ID is
//! `region u16 | tablet u64`. A scan of one prefix must meet no other record, so add each new key to the test.

/// The applied position and membership: an `AppliedState` of the consensus layer, packed.
pub(crate) const KEY_APPLIED: &[u8] = b"a";
/// The key continues with `order u64`. The value is a batch request ID, packed (apply/batch_request_ids.rs).
pub(crate) const PREFIX_BATCH_REQUEST_ID: &[u8] = b"b";
/// The key continues with a stream ID. The value is a `StreamCursor`.
pub(crate) const PREFIX_CURSOR: &[u8] = b"c";
/// The quarantine key at which the replay resumes, as it is.
pub(crate) const KEY_REPLAY: &[u8] = b"d";
/// `Backups`: the backups that have read the tablet.
pub(crate) const KEY_BACKUPS: &[u8] = b"e";
/// The key continues with `period u64` and a request ID, whose response has been evicted. The value is empty
/// (apply/idempotency.rs).
pub(crate) const PREFIX_EVICTED: &[u8] = b"f";
/// The `ChangeLog`, once the table has had one.
pub(crate) const KEY_CHANGES: &[u8] = b"g";
/// The key continues with `region u16`. The value is an `Ack`.
pub(crate) const PREFIX_ACK: &[u8] = b"k";
/// `RowsElsewhere`, in a child of a split.
pub(crate) const KEY_ROWS_ELSEWHERE: &[u8] = b"l";
/// The `ApplyState`.
pub(crate) const KEY_APPLY_STATE: &[u8] = b"m";
/// `Arrivals`, once the tablet has received a cell at cluster version 3.
pub(crate) const KEY_ARRIVALS: &[u8] = b"o";
/// `Deletes`: those that were at or below the purge horizon at a freeze.
pub(crate) const KEY_PURGED: &[u8] = b"p";
/// The key continues with a stream ID and `seq u64`. The value is a `QuarantineEntry`.
pub(crate) const PREFIX_QUARANTINE: &[u8] = b"q";
/// The key continues with a stream ID. The value is a `RetentionReport`.
pub(crate) const PREFIX_REPORT: &[u8] = b"r";
/// The `TableSchema`.
pub(crate) const KEY_SCHEMA: &[u8] = b"s";
/// The key continues with the 16 bytes of a request ID. The value is the request's response, packed
/// (apply/idempotency.rs).
pub(crate) const PREFIX_REQUEST_ID: &[u8] = b"t";
/// The key continues with `number u64`. The value is an entry batch of late cells and tombstones.
pub(crate) const PREFIX_LATE: &[u8] = b"u";
/// The key continues with `number u64`. The value is an entry batch of salvaged cells.
pub(crate) const PREFIX_SALVAGE: &[u8] = b"v";
/// The `LateList`.
pub(crate) const KEY_LATE: &[u8] = b"w";
/// The deletes that [`KEY_PURGED`] lacks. Alone: `Deletes` without buckets. Followed by `bucket u16`: a `DeleteExtent`.
pub(crate) const PREFIX_RECENT: &[u8] = b"x";
/// The `SyncState`.
pub(crate) const KEY_SYNC: &[u8] = b"y";
/// The `Retirement` of a split's parent.
pub(crate) const KEY_RETIREMENT: &[u8] = b"z";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_a_prefix_of_another() {
        let mut keys = [
            KEY_APPLIED,
            PREFIX_BATCH_REQUEST_ID,
            PREFIX_CURSOR,
            KEY_REPLAY,
            KEY_BACKUPS,
            PREFIX_EVICTED,
            KEY_CHANGES,
            PREFIX_ACK,
            KEY_ROWS_ELSEWHERE,
            KEY_APPLY_STATE,
            KEY_ARRIVALS,
            KEY_PURGED,
            PREFIX_QUARANTINE,
            PREFIX_REPORT,
            KEY_SCHEMA,
            PREFIX_REQUEST_ID,
            PREFIX_LATE,
            PREFIX_SALVAGE,
            KEY_LATE,
            PREFIX_RECENT,
            KEY_SYNC,
            KEY_RETIREMENT,
        ];
        keys.sort_unstable();
        for pair in keys.windows(2) {
            assert!(!pair[1].starts_with(pair[0]), "{pair:?}");
        }
    }
}
