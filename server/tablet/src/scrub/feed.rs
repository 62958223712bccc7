//! Feed records that pass their checksum and do not decode. If only the leader's copy is bad, shipping it as
//! unreadable would lose rows that the followers still have (INV-60).

use crate::read::spawn_scan;
use crate::tablet::Tablet;
use tidemark_base::Result;
use xxhash_rust::xxh3::xxh3_128;

/// More than the records of one shipped batch.
const DISPUTES_MAX: usize = 1 << 17;

impl Tablet {
    /// True if no replica can supply a better copy of feed record `seq`, which does not decode here. Otherwise the
    /// record is listed in [`Tablet::disputed_feed_records`]; ask again later.
    pub fn is_unreadable_everywhere(&self, seq: u64) -> bool {
        if self.group().status().voters.len() <= 1 {
            return true;
        }
        let mut disputes = self.shared().feed_disputes.0.lock();
        if disputes.len() >= DISPUTES_MAX {
            disputes.clear();
        }
        *disputes.entry(seq).or_default()
    }

    /// Up to `limit` records that wait for a comparison with the other replicas.
    pub fn disputed_feed_records(&self, limit: usize) -> Vec<u64> {
        let mut disputes = self.shared().feed_disputes.0.lock();
        if disputes.is_empty() {
            return Vec::new();
        }
        let first = self.replication_state().feed_first_seq;
        disputes.retain(|seq, _| *seq >= first);
        let open = disputes.iter().filter(|(_, is_shared)| !**is_shared);
        open.map(|(seq, _)| *seq).take(limit).collect()
    }

    /// Records that a majority holds the same bytes in feed record `seq`.
    pub fn confirm_unreadable(&self, seq: u64) {
        self.shared().feed_disputes.0.lock().insert(seq, true);
    }

    /// The hash of feed record `seq`; `None` if this replica does not have it.
    pub async fn feed_record_hash(&self, seq: u64) -> Result<Option<u128>> {
        let store = self.store()?;
        let records = spawn_scan((), move |_| store.feed(seq, 1)).await?;
        let record = records.first().filter(|record| record.seq == seq);
        Ok(record.map(|record| xxh3_128(&record.bytes)))
    }
}
