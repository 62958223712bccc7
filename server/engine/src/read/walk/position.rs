//! [`Inside`]: where a walk continues within a row.
//!
//! ```text
//! inside := family u32 | from i64 | to i64 | [timestamp i64 | qualifier]
//! ```

use crate::read::plan::Plan;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_base::resume::CellPosition;
use tidemark_base::{CellRef, FamilyId, TimestampRange};

/// What remains of a family. It does not depend on how the cells are stored, which may change before the walk resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inside {
    pub(super) family: FamilyId,
    /// Without `cell`, the timestamps through `times.to` remain.
    pub(super) times: TimestampRange,
    /// The qualifier and timestamp after which a scan of `times` continues. Older timestamps follow it.
    pub(super) cell: Option<(Bytes, i64)>,
}

impl Inside {
    pub(super) fn through(family: FamilyId, to: i64) -> Inside {
        let (times, cell) = (TimestampRange { from: i64::MIN, to }, None);
        Inside { family, times, cell }
    }

    pub(super) fn after(last: &CellRef<'_>, times: TimestampRange) -> Inside {
        Inside {
            family: last.family,
            times,
            cell: Some((Bytes::copy_from_slice(last.qualifier), last.timestamp)),
        }
    }

    /// The position of a scanner.
    pub(super) fn cell_position(&self, plan: &Plan) -> Option<CellPosition> {
        let (qualifier, timestamp) = self.cell.clone()?;
        Some(CellPosition {
            family: plan
                .families
                .iter()
                .find(|family| family.id == self.family)?
                .name
                .clone(),
            qualifier,
            timestamp,
            ..CellPosition::default()
        })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = self.family.0.to_le_bytes().to_vec();
        out.extend([self.times.from, self.times.to].map(i64::to_le_bytes).as_flattened());
        if let Some((qualifier, timestamp)) = &self.cell {
            out.extend(timestamp.to_le_bytes().iter().chain(qualifier));
        }
        out.into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Inside, Malformed> {
        let mut r = Reader::new(bytes);
        let (family, from, to) = (FamilyId(r.u32()?), r.i64()?, r.i64()?);
        let timestamp = (!r.is_empty()).then(|| r.i64()).transpose()?;
        Ok(Inside {
            family,
            times: TimestampRange { from, to },
            cell: timestamp.map(|timestamp| (bytes.slice(r.position()..), timestamp)),
        })
    }
}
