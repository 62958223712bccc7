//! Converts ownership and disaster recovery status to protobuf messages.

use tidemark_base::{Error, Reason, ReplicationMode, Result};
use tidemark_catalog::Ownership;
use tidemark_proto::v1;
use tidemark_replication::{Candidate, DrStatus};

/// Decodes a mode; `None` if it is unspecified.
pub(crate) fn mode(code: i32) -> Result<Option<ReplicationMode>> {
    match v1::ReplicationMode::try_from(code) {
        Ok(v1::ReplicationMode::Unspecified) => Ok(None),
        Ok(v1::ReplicationMode::ActiveActive) => Ok(Some(ReplicationMode::ActiveActive)),
        Ok(v1::ReplicationMode::ActivePassive) => Ok(Some(ReplicationMode::ActivePassive)),
        Err(_) => Err(Error::invalid(
            Reason::MessageMalformed,
            format!("unknown replication mode {code}"),
        )),
    }
}

pub(crate) fn ownership(ownership: &Ownership) -> v1::Ownership {
    let mode = match ownership.mode {
        ReplicationMode::ActiveActive => v1::ReplicationMode::ActiveActive,
        ReplicationMode::ActivePassive => v1::ReplicationMode::ActivePassive,
    };
    let switchover = ownership.switchover.as_ref();
    v1::Ownership {
        mode: mode.into(),
        owner: ownership.owner_name.clone(),
        epoch: ownership.epoch,
        switching_to: switchover.map(|switchover| switchover.to.clone()).unwrap_or_default(),
        failback: ownership.failback.is_pending().then(|| v1::Failback {
            to: ownership.failback.to.clone(),
            drill: ownership.failback.drill,
            throttle_ms: ownership.failback.throttle_ms,
        }),
    }
}

pub(crate) fn candidate(candidate: Candidate) -> v1::Candidate {
    v1::Candidate {
        region: candidate.region,
        safe: candidate.safe,
        rpo_ms: candidate.rpo_ms,
        complete_through_ms: candidate.complete_through_ms,
        problems: candidate.problems,
    }
}

pub(crate) fn status(status: DrStatus) -> v1::TableDrStatus {
    v1::TableDrStatus {
        table: status.table,
        ownership: Some(ownership(&status.ownership)),
        owner_reachable: status.owner_reachable,
        candidates: status.candidates.into_iter().map(candidate).collect(),
        max_rpo_ms: status.max_rpo_ms.unwrap_or(0),
    }
}
