//! The state record of the list of late writes: its bounds and totals. `late` maintains the list.

use tidemark_base::codec::Malformed;
use tidemark_records as records;
use tidemark_records::field::ensure;

/// How many copied entry batches are remembered, so that a retried import does not list their entries twice.
pub(super) const HASHES_MAX: usize = 16;

/// The size of a list of late writes, in mutations: each put cell and each delete is one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LateTotals {
    /// Mutations in the list.
    pub listed: u64,
    /// Mutations that were applied but not listed, because the list was full.
    pub omitted: u64,
    /// No omitted mutation was committed before this time, in milliseconds since the Unix epoch; 0 if there is none.
    pub omitted_from_ms: u64,
    /// No omitted mutation was committed after this time.
    pub omitted_through_ms: u64,
}

impl LateTotals {
    /// All late mutations, listed or not.
    pub fn count(&self) -> u64 {
        self.listed.saturating_add(self.omitted)
    }

    /// Adds the totals of another list.
    pub fn merge(&mut self, other: LateTotals) {
        let times = [self.omitted_from_ms, other.omitted_from_ms];
        self.omitted_from_ms = times.into_iter().filter(|ms| *ms > 0).min().unwrap_or(0);
        self.omitted_through_ms = self.omitted_through_ms.max(other.omitted_through_ms);
        self.listed = self.listed.saturating_add(other.listed);
        self.omitted = self.omitted.saturating_add(other.omitted);
    }
}

/// The entry batches `first..next`, each in a state record of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LateList {
    pub(super) first: u64,
    pub(super) next: u64,
    pub(super) charged: u64,
    pub(crate) totals: LateTotals,
    /// The hashes of the latest copied entry batches that had late entries.
    pub(super) hashes: Vec<u64>,
}

impl LateList {
    pub(crate) fn encode(&self) -> Vec<u8> {
        records::encode(&records::LateList {
            first: self.first,
            next: self.next,
            charged: self.charged,
            listed: self.totals.listed,
            omitted: self.totals.omitted,
            omitted_from_ms: self.totals.omitted_from_ms,
            omitted_through_ms: self.totals.omitted_through_ms,
            hashes: self.hashes.clone(),
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<LateList, Malformed> {
        let record: records::LateList = records::decode(bytes)?;
        ensure(
            record.hashes.len() <= HASHES_MAX,
            "too many hashes of late entry batches",
        )?;
        Ok(LateList {
            first: record.first,
            next: record.next,
            charged: record.charged,
            totals: LateTotals {
                listed: record.listed,
                omitted: record.omitted,
                omitted_from_ms: record.omitted_from_ms,
                omitted_through_ms: record.omitted_through_ms,
            },
            hashes: record.hashes,
        })
    }
}
