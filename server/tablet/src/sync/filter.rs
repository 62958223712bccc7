//! What the two ends of a copy tell each other before it starts, so that only differences cross the link.
//!
//! ```text
//! copy filter := 0x01 | after_hlc u64 | deletes (sync/deletes.rs)
//! ```

use crate::command::codec::expect_end;
use crate::sync::deletes::Deletes;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::{Hlc, RegionId, VersionLimit};

/// The sending tablet's description of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyOrigin {
    /// The sync round.
    pub round: u64,
    /// The sending region.
    pub region: RegionId,
    /// The sender has had all of the target's entries through this hlc, and has gained no others that old.
    pub common_hlc: Hlc,
    /// The sender had a link before this round, so the target's deletes may have been meant for its cells.
    pub relinked: bool,
}

/// The cells that a target needs: the recent ones, and all in the rows where it has purged a recent delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyFilter {
    pub(crate) after_hlc: Hlc,
    pub(crate) deletes: Deletes,
}

impl CopyFilter {
    pub(crate) fn new(after_hlc: Hlc, purged: &Deletes) -> CopyFilter {
        let deletes = (after_hlc > Hlc::MIN).then(|| purged.split(after_hlc).1);
        CopyFilter {
            after_hlc,
            deletes: deletes.unwrap_or_default(),
        }
    }

    /// Selects the rows whose older cells are needed too, given the sender's limit entries.
    ///
    /// A limit that the sender has recently set and raised again evicted cells by the versions of that time. The target
    /// never had that limit, so it may have purged a version that was overwritten later, and would then evict less.
    pub(crate) fn whole_rows(&self, limits: Vec<VersionLimit>) -> impl Fn(&[u8]) -> bool + Sync {
        let slots = |limit: &VersionLimit| limit.max_versions.unwrap_or(u32::MAX);
        let was_raised = |limit: &&VersionLimit| {
            let mut later = limits.iter().filter(|other| other.commit_ts > limit.commit_ts);
            later.any(|other| other.family == limit.family && slots(other) > slots(limit))
        };
        let recent = limits.iter().filter(|limit| limit.commit_ts.hlc > self.after_hlc);
        let ranges = Vec::from_iter(recent.filter(was_raised).map(|limit| limit.rows.clone()));
        move |row| self.deletes.may_touch(row) || ranges.iter().any(|range| range.contains(row))
    }

    /// Extends the filter by what another target tablet needs.
    pub fn merge(&mut self, other: CopyFilter) {
        self.after_hlc = self.after_hlc.min(other.after_hlc);
        self.deletes.add_all(other.deletes);
    }

    /// Encodes the filter in the format given in the module documentation; at most about 1 MiB.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![1];
        out.extend_from_slice(&self.after_hlc.0.to_le_bytes());
        self.deletes.put(&mut out);
        out.into()
    }

    /// The inverse of [`CopyFilter::encode`].
    pub fn decode(bytes: &[u8]) -> Result<CopyFilter, Malformed> {
        let mut r = Reader::new(bytes);
        if r.u8()? != 1 {
            return Err(Malformed("not a copy filter of format 1"));
        }
        let filter = CopyFilter {
            after_hlc: Hlc(r.u64()?),
            deletes: Deletes::read(&mut r)?,
        };
        expect_end(&r)?;
        Ok(filter)
    }
}
