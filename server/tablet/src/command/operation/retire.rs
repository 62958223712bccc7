//! The retire command: ends a tablet that splits. Its state never changes again, so every replica clones the same
//! children from it, whenever it does so (ADR 35).

use crate::apply::context::ApplyContext;
use crate::command::{cold, response};
use crate::retirement::{Retirement, Split};
use crate::state_keys::KEY_RETIREMENT;
use bytes::Bytes;
use tidemark_base::{Error, Reason};
use tidemark_consensus::AppliedState;
use tidemark_records::cold_command::Operation;

pub(crate) fn encode(split: &Split) -> Bytes {
    cold::encode(Operation::Retire(split.record()))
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
