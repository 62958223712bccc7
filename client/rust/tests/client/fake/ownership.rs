//! The fake table's owner, enforced as tablets do.

use super::{FakeRegion, State};
use std::collections::HashMap;
use tidemark_base::schema::{ReplicationMode, WriteKind};
use tidemark_client::Reason;
use tidemark_proto::v1;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// What a region believes about the table's owner.
#[derive(Debug, Default)]
pub struct Ownership {
    pub current: Option<v1::Ownership>,
    /// Whether the owner rejects restricted writes, as during a switchover.
    pub fenced: bool,
    /// Whether probes leave the owner out, so that only rejections reveal it.
    pub hidden: bool,
    /// The epoch of the latest write request.
    pub request_epoch: u32,
    pub rejections: usize,
}

impl FakeRegion {
    /// Sets the owner and lifts the fence. `number` is the step count of the epoch.
    pub fn set_owner(&self, mode: ReplicationMode, owner: &str, number: u32) {
        let mode = match mode {
            ReplicationMode::ActiveActive => v1::ReplicationMode::ActiveActive,
            ReplicationMode::ActivePassive => v1::ReplicationMode::ActivePassive,
        };
        let mut state = self.state.lock();
        state.ownership.fenced = false;
        state.ownership.current = Some(v1::Ownership {
            mode: mode.into(),
            owner: owner.to_owned(),
            epoch: number << 16,
            ..v1::Ownership::default()
        });
    }
}

impl State {
    pub(super) fn check_owner(&mut self, kind: WriteKind, epoch: u32) -> Result<(), Status> {
        self.ownership.request_epoch = epoch;
        let Some(current) = &self.ownership.current else {
            return Ok(());
        };
        let is_passive = current.mode() == v1::ReplicationMode::ActivePassive;
        if !is_passive && kind == WriteKind::Plain {
            return Ok(());
        }
        let is_owner = current.owner == self.region;
        let (kind, reason) = if epoch > current.epoch || (is_owner && self.ownership.fenced) {
            ("UNAVAILABLE", Reason::WritesFenced)
        } else if is_owner {
            return Ok(());
        } else if is_passive {
            ("FAILED_PRECONDITION", Reason::NotPrimary)
        } else {
            ("FAILED_PRECONDITION", Reason::NotHome)
        };
        let metadata = HashMap::from([
            ("kind".to_owned(), kind.to_owned()),
            ("object".to_owned(), format!("region {}", current.owner)),
        ]);
        let mut details = ErrorDetails::new();
        details.set_error_info(reason.name(), "tidemark", metadata);
        self.ownership.rejections += 1;
        Err(Status::with_error_details(
            Code::FailedPrecondition,
            "rejected",
            details,
        ))
    }
}
