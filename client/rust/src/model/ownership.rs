//! The owner of a replicated table, which `Admin` reports and the client follows.

use std::time::Duration;
use tidemark_base::schema::ReplicationMode;
use tidemark_proto::v1;

/// The region that owns a replicated table. Its mode says which writes only that region takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// Which writes only the owner takes.
    pub mode: ReplicationMode,
    /// The owner's name.
    pub owner: String,
    /// Increases with every change of owner or mode.
    pub epoch: u32,
    /// The target of a switchover that is catching up. Only the owner reports it.
    pub switching_to: Option<String>,
    /// What a failover or a drill has left to undo.
    pub failback: Option<Failback>,
}

/// What it takes to bring a table back to normal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failback {
    /// The region that the table returns to. It may be the owner already.
    pub to: String,
    /// A drill moves the table, and no failover has followed.
    pub drill: bool,
    /// The `max-rpo` that a failover changed from throttle to alert, unless it has been set since.
    pub throttle: Option<Duration>,
}

impl Ownership {
    /// The owner in a table's disaster recovery status.
    pub fn of(status: &v1::TableDrStatus) -> Ownership {
        status.ownership.clone().unwrap_or_default().into()
    }

    /// The epoch as a small count, for display. Compare [`Ownership::epoch`] instead.
    pub fn epoch_number(&self) -> u16 {
        tidemark_base::schema::epoch_number(self.epoch)
    }
}

impl From<v1::Ownership> for Ownership {
    fn from(ownership: v1::Ownership) -> Ownership {
        Ownership {
            mode: match ownership.mode() {
                v1::ReplicationMode::ActivePassive => ReplicationMode::ActivePassive,
                v1::ReplicationMode::ActiveActive | v1::ReplicationMode::Unspecified => ReplicationMode::ActiveActive,
            },
            owner: ownership.owner,
            epoch: ownership.epoch,
            switching_to: Some(ownership.switching_to).filter(|to| !to.is_empty()),
            failback: ownership.failback.map(|failback| Failback {
                to: failback.to,
                drill: failback.drill,
                throttle: (failback.throttle_ms > 0).then(|| Duration::from_millis(failback.throttle_ms)),
            }),
        }
    }
}
