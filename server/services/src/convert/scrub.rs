//! Converts the steps of a scrub and their results to and from the internode protocol.

use tidemark_base::{Error, Reason, Result};
use tidemark_control::{ScrubCall, ScrubReply};
use tidemark_proto::internal::{ScrubResponse, scrub_request::Step};

pub(crate) fn call_to_wire(call: ScrubCall) -> Step {
    match call {
        ScrubCall::VerifyFiles(cursor) => Step::VerifyFiles(cursor),
        ScrubCall::Compare(cursor) => Step::Compare(cursor),
        ScrubCall::Digest(index) => Step::Digest(index),
        ScrubCall::HashFeedRecord(seq) => Step::HashFeedRecord(seq),
        ScrubCall::MarkDiverged(cause) => Step::MarkDiverged(cause),
    }
}

pub(crate) fn call_from_wire(step: Option<Step>) -> Result<ScrubCall> {
    match step {
        Some(Step::VerifyFiles(cursor)) => Ok(ScrubCall::VerifyFiles(cursor)),
        Some(Step::Compare(cursor)) => Ok(ScrubCall::Compare(cursor)),
        Some(Step::Digest(index)) => Ok(ScrubCall::Digest(index)),
        Some(Step::HashFeedRecord(seq)) => Ok(ScrubCall::HashFeedRecord(seq)),
        Some(Step::MarkDiverged(cause)) => Ok(ScrubCall::MarkDiverged(cause)),
        None => Err(Error::invalid(Reason::RequestInvalid, "unknown step of a scrub")),
    }
}

pub(crate) fn reply_to_wire(reply: ScrubReply) -> ScrubResponse {
    let hash = reply.hash.map(|hash| hash.to_le_bytes().to_vec());
    ScrubResponse {
        bytes: reply.bytes,
        next: reply.next,
        hash: hash.unwrap_or_default().into(),
        findings: reply.findings,
    }
}

pub(crate) fn reply_from_wire(response: ScrubResponse) -> ScrubReply {
    ScrubReply {
        bytes: response.bytes,
        next: response.next,
        hash: response.hash[..].try_into().ok().map(u128::from_le_bytes),
        findings: response.findings,
    }
}
