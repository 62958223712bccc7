//! The commit timestamp, which decides conflicts between writes (R2). The tablet leader assigns it when it proposes a
//! write, and it never changes afterwards.
//!
//! ```text
//! commit timestamp (14 bytes, big endian, so that byte order equals commit timestamp order)
//! +-----------+-------------------------------+--------------+
//! | epoch u32 | hlc u64 = ms << 16 | logical  | region u16   |
//! +-----------+-------------------------------+--------------+
//! ```

use crate::hlc::Hlc;
use crate::ids::RegionId;
use std::fmt;

/// A commit timestamp: `(epoch, hlc, region)`, compared left to right. Reads, compaction, replication and repair all
/// resolve conflicts with the derived `Ord`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CommitTs {
    /// Orders the primaries of an active-passive table (R20). It is 0 for a table that never had one.
    pub epoch: u32,
    /// The leader's hybrid logical clock.
    pub hlc: Hlc,
    /// The region whose leader assigned the commit timestamp.
    pub region: RegionId,
}

/// Size of an encoded commit timestamp.
pub const COMMIT_TS_BYTES: usize = 14;

impl CommitTs {
    /// Less than every assigned commit timestamp.
    pub const MIN: CommitTs = CommitTs {
        epoch: 0,
        hlc: Hlc::MIN,
        region: RegionId(0),
    };
    /// Greater than every assigned commit timestamp.
    pub const MAX: CommitTs = CommitTs {
        epoch: u32::MAX,
        hlc: Hlc::MAX,
        region: RegionId(u16::MAX),
    };

    /// The order-preserving encoding.
    pub fn encode(self) -> [u8; COMMIT_TS_BYTES] {
        let mut out = [0; COMMIT_TS_BYTES];
        out[..4].copy_from_slice(&self.epoch.to_be_bytes());
        out[4..12].copy_from_slice(&self.hlc.0.to_be_bytes());
        out[12..].copy_from_slice(&self.region.0.to_be_bytes());
        out
    }

    /// The inverse of [`CommitTs::encode`]. Any 14 bytes are valid.
    pub fn decode(bytes: &[u8; COMMIT_TS_BYTES]) -> CommitTs {
        let [a, b, c, d, h0, h1, h2, h3, h4, h5, h6, h7, r0, r1] = *bytes;
        CommitTs {
            epoch: u32::from_be_bytes([a, b, c, d]),
            hlc: Hlc(u64::from_be_bytes([h0, h1, h2, h3, h4, h5, h6, h7])),
            region: RegionId(u16::from_be_bytes([r0, r1])),
        }
    }

    /// The physical part, in milliseconds since the Unix epoch.
    pub fn ms(self) -> u64 {
        self.hlc.ms()
    }
}

impl fmt::Debug for CommitTs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}@{}", self.epoch, self.hlc, self.region)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_commit_ts() -> impl Strategy<Value = CommitTs> {
        (any::<u32>(), any::<u64>(), any::<u16>()).prop_map(|(epoch, hlc, r)| CommitTs {
            epoch,
            hlc: Hlc(hlc),
            region: RegionId(r),
        })
    }

    #[test]
    fn golden() {
        let commit_ts = CommitTs {
            epoch: 1,
            hlc: Hlc::from_ms(2) + 3,
            region: RegionId(4),
        };
        assert_eq!(commit_ts.encode(), [0, 0, 0, 1, 0, 0, 0, 0, 0, 2, 0, 3, 0, 4]);
    }

    proptest! {
        #[test]
        fn encoding_preserves_order(a in any_commit_ts(), b in any_commit_ts()) {
            prop_assert_eq!(a.encode().cmp(&b.encode()), a.cmp(&b));
            prop_assert_eq!(CommitTs::decode(&a.encode()), a);
        }
    }
}
