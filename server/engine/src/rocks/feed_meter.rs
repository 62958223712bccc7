//! [`FeedMeter`]: what a tablet keeps in memory about its feed.

/// Bounds and size of the feed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FeedMeter {
    /// The first and last sequence number.
    pub(super) bounds: Option<(u64, u64)>,
    /// The records below this one have been trimmed. The state keyspace stores it.
    pub(super) floor: u64,
    /// The offset of the first record.
    pub(super) start: u64,
    /// The offset of the next record.
    pub(super) end: u64,
}

impl FeedMeter {
    /// The size in bytes, before compression.
    pub(super) fn bytes(&self) -> u64 {
        self.bounds.map_or(0, |_| self.end.saturating_sub(self.start))
    }

    pub(super) fn put(&mut self, seq: u64, offset: u64, end: u64) {
        if self.bounds.is_none() {
            self.start = offset;
        }
        let (first, last) = self.bounds.unwrap_or((seq, seq));
        self.bounds = Some((first.min(seq), last.max(seq)));
        (self.floor, self.end) = (self.floor.min(seq), end);
    }

    pub(super) fn trim(&mut self, below: u64) {
        if let Some((first, last)) = self.bounds {
            self.floor = below.clamp(first, last.saturating_add(1));
            self.bounds = (below <= last).then_some((self.floor, last));
        }
    }
}
