//! The split that ends a tablet, and the state record that remembers it (ADR 35).

use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{TabletId, limits};
use tidemark_consensus::AppliedState;
use tidemark_records::cold_command::Retire;
use tidemark_records::field::ensure;

/// Where a tablet splits, and into which children.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    /// The first row of `right`.
    pub at: Bytes,
    /// The child with the rows before `at`.
    pub left: TabletId,
    /// The child with the other rows.
    pub right: TabletId,
}

impl Split {
    pub(crate) fn from_record(record: Retire) -> Result<Split, Malformed> {
        ensure(record.at.len() <= limits::ROW_BYTES_MAX, "split key too long")?;
        Ok(Split {
            at: record.at,
            left: TabletId(record.left),
            right: TabletId(record.right),
        })
    }

    pub(crate) fn record(&self) -> Retire {
        Retire {
            at: self.at.clone(),
            left: self.left.0,
            right: self.right.0,
        }
    }
}

/// The state record of a retired tablet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Retirement {
    pub(crate) split: Split,
    /// Where the children's logs start. The parent's own position moves on, with each election for example.
    pub(crate) applied: AppliedState,
}

impl Retirement {
    pub(crate) fn encode(&self) -> Vec<u8> {
        tidemark_records::encode(&tidemark_records::Retirement {
            split: Some(self.split.record()),
            applied: self.applied.encode().into(),
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Retirement, Malformed> {
        let record: tidemark_records::Retirement = tidemark_records::decode(bytes)?;
        Ok(Retirement {
            split: Split::from_record(record.split.ok_or(Malformed("the split is missing"))?)?,
            applied: AppliedState::decode(&record.applied)?,
        })
    }
}
