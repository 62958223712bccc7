//! The retire command: ends a tablet that splits. Its state never changes again, so every replica clones the same
//! children from it, whenever it does so (ADR 35).
//!
//! ```text
//! retire := 0x0f | split
//! split  := at slice | left u64 | right u64
//! 'z'    := 0x01 | split | applied position and membership as of the retirement, as encoded by the consensus layer
//! ```

use crate::apply::context::ApplyContext;
use crate::command::response;
use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader, put_slice};
use tidemark_base::{Error, Reason, TabletId, limits};
use tidemark_consensus::AppliedState;

pub(crate) const KIND: u8 = 15;
pub(crate) const KEY_RETIREMENT: &[u8] = b"z";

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
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(out, &self.at);
        out.extend_from_slice(&self.left.0.to_le_bytes());
        out.extend_from_slice(&self.right.0.to_le_bytes());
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
        let mut out = vec![1];
        self.split.put(&mut out);
        put_slice(&mut out, &self.applied.encode());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Retirement, Malformed> {
        let mut r = Reader::new(bytes);
        if r.u8()? != 1 {
            return Err(Malformed("not a retirement of format 1"));
        }
        let split = decode(&mut r)?;
        let applied = AppliedState::decode(r.slice(bytes.len(), "applied state too long")?)?;
        crate::command::codec::expect_end(&r)?;
        Ok(Retirement { split, applied })
    }
}

pub(crate) fn encode(split: &Split) -> Bytes {
    let mut out = vec![KIND];
    split.put(&mut out);
    out.into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Split, Malformed> {
    Ok(Split {
        at: Bytes::copy_from_slice(r.slice(limits::ROW_BYTES_MAX, "split key too long")?),
        left: TabletId(r.u64()?),
        right: TabletId(r.u64()?),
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
