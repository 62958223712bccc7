//! The retire command: ends a tablet that splits. Its state never changes again, so every replica clones the same
//! children from it, whenever it does so (ADR 35).

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use crate::state_keys::KEY_RETIREMENT;
use bytes::Bytes;
use tidemark_base::codec::Malformed;
use tidemark_base::{Error, Reason, TabletId, limits};
use tidemark_consensus::AppliedState;
use tidemark_records::cold_command::{Operation, Retire};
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
    fn record(&self) -> Retire {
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
            split: decode(record.split.ok_or(Malformed("the split is missing"))?)?,
            applied: AppliedState::decode(&record.applied)?,
        })
    }
}

pub(crate) fn encode(split: &Split) -> Bytes {
    cold::encode(Operation::Retire(split.record()))
}

pub(crate) fn decode(record: Retire) -> Result<Split, Malformed> {
    ensure(record.at.len() <= limits::ROW_BYTES_MAX, "split key too long")?;
    Ok(Split {
        at: record.at,
        left: TabletId(record.left),
        right: TabletId(record.right),
    })
}

pub(crate) fn apply(split: Split, ctx: &mut ApplyContext<'_>) -> Bytes {
    if split.at == ctx.state.range.start || !ctx.state.range.contains(&split.at) {
        let message = "the split key is not a row after the tablet's first";
        return response::failed(&Error::invalid(Reason::RequestInvalid, message));
    }
    let applied = AppliedState {
        position: ctx.position,
        membership: ctx.state.applied.membership.clone(),
    };
    let retirement = Retirement { split, applied };
    ctx.batch().put_state(KEY_RETIREMENT, &retirement.encode());
    ctx.state.retirement = Some(retirement);
    response::ok(&[])
}
