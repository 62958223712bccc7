//! The fingerprint of a batch's rows, which tells a retry from a different batch under the same request ID (ADR 20).
//!
//! ```text
//! fingerprint := mutations u64 | content u64 | timestamps u64 | newest i64
//! ```
//! It is a sum over mutations, so it does not depend on their order or on how rows were merged or encoded. A request
//! that allows partial retries may omit mutations, and is then told from a retry only by a timestamp above `newest`.

use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{FamilyId, MutationRef, PointShape, RowRef, Scope};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed as hash};

/// A summary of a set of mutations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    mutations: u64,
    /// A hash of everything but the timestamps that a leader may have assigned.
    content: u64,
    /// A hash of the puts with their timestamps, and of the deletes through the server's time with their ends.
    timestamps: u64,
    /// The greatest timestamp of a put.
    newest: i64,
}

impl Fingerprint {
    pub(crate) fn of<'a>(rows: impl Iterator<Item = RowRef<'a>>) -> Fingerprint {
        let (mut sum, mut shape, mut columns) = (Fingerprint::default(), PointShape::default(), Vec::new());
        for row in rows {
            let RowRef::Mutation { row, mutations } = row else {
                continue;
            };
            let row = hash(row, 0);
            let Some(point) = mutations.as_point() else {
                mutations.for_each(|mutation| sum.add(row, mutation));
                continue;
            };
            if shape.change_to(&point) {
                columns.clear();
                columns.extend(point.columns().map(|(family, qualifier)| (family, word(qualifier))));
            }
            for (&(family, qualifier), value) in columns.iter().zip(point.values()) {
                sum.add_put(row, family, qualifier, point.timestamp, word(value));
            }
        }
        sum
    }

    #[inline]
    fn add_put(&mut self, row: u64, family: FamilyId, qualifier: u64, timestamp: i64, value: u64) {
        let content = mix(mix(row ^ u64::from(family.0), qualifier), value);
        self.timestamps = self.timestamps.wrapping_add(mix(content, timestamp.cast_unsigned()));
        self.newest = self.newest.max(timestamp);
        self.add_content(content);
    }

    #[inline]
    fn add_content(&mut self, content: u64) {
        self.content = self.content.wrapping_add(content);
        self.mutations += 1;
    }

    #[inline]
    fn add(&mut self, row: u64, mutation: MutationRef<'_>) {
        match mutation {
            MutationRef::Put {
                family,
                qualifier,
                timestamp,
                value,
            } => self.add_put(row, family, word(qualifier), timestamp, word(value)),
            MutationRef::Delete { scope, timestamps } => {
                let scope = match scope {
                    Scope::Column { family, qualifier } => hash(qualifier, !row ^ u64::from(family.0)),
                    Scope::Family { family } => hash(&family.0.to_le_bytes(), row),
                    Scope::Row | Scope::RowRange { .. } => row,
                };
                let from = hash(&timestamps.from.to_le_bytes(), scope);
                let whole = hash(&timestamps.to.to_le_bytes(), from);
                // An end that the leader has chosen differs between attempts, like the timestamp of a put.
                if timestamps.may_be_resolved() {
                    self.timestamps = self.timestamps.wrapping_add(whole);
                    self.add_content(from);
                } else {
                    self.add_content(whole);
                }
            }
        }
    }

    /// False if these mutations are certainly not among those of `written`. Server-assigned timestamps differ between
    /// attempts, so timestamps are not compared if the request had any.
    pub(crate) fn may_repeat(&self, written: &Fingerprint, server_timestamps: bool, partial: bool) -> bool {
        if self.mutations < written.mutations {
            return partial && (server_timestamps || self.newest <= written.newest);
        }
        self.content == written.content && (server_timestamps || self.timestamps == written.timestamps)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        for word in [self.mutations, self.content, self.timestamps] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&self.newest.to_le_bytes());
    }

    pub(crate) fn get(r: &mut Reader<'_>) -> Result<Fingerprint, Malformed> {
        Ok(Fingerprint {
            mutations: r.u64()?,
            content: r.u64()?,
            timestamps: r.u64()?,
            newest: r.i64()?,
        })
    }
}

/// Reduces a byte string to a word. Every replica does this for every cell, so numbers skip the hash function.
#[inline]
fn word(bytes: &[u8]) -> u64 {
    match <[u8; 8]>::try_from(bytes) {
        Ok(number) => u64::from_le_bytes(number),
        Err(_) => xxh3_64(bytes),
    }
}

/// Combines a hash with a word: the two halves of a 128-bit product, as in wyhash.
#[inline]
fn mix(hash: u64, word: u64) -> u64 {
    let product = u128::from(hash ^ 0x9e37_79b9_7f4a_7c15) * u128::from(word ^ 0xc2b2_ae3d_27d4_eb4f);
    product as u64 ^ (product >> 64) as u64
}
