//! The feed records that do not decode on this replica. `feed` settles them.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The disputed feed records, keyed by sequence number. The value is true if a majority is known to hold the same
/// bytes.
#[derive(Default)]
pub(crate) struct FeedDisputes(pub(super) Mutex<BTreeMap<u64, bool>>);
