//! The states in which a table takes no restricted writes until a failure ends or an operator acts.
//!
//! docs/operations/automatic-failover.md lists the same states. The test `outages` checks that every combination of
//! failures ends either in writes or in one of these states, and that the state's command ends it (INV-163).

use super::{Inputs, SILENCE_MAX, State};
use crate::witness::lease::Fence;
use std::time::Duration;
use tidemark_catalog::{Impairment, WriteStop};

/// A shorter fence is part of a takeover, or of the end of the protection.
const FENCE_MIN: Duration = Duration::from_secs(8);
/// A standby that can take over has done so by then.
const SUSPICION_MIN: Duration = Duration::from_secs(15);
/// An owner that can hand the table over has done so this long after the last write.
const IDLE_MIN: Duration = Duration::from_secs(24);
/// A table whose last write preceded the loss of contact by more than this is idle for its own reasons.
const ACTIVE_WITHIN: Duration = Duration::from_secs(30);

impl Inputs<'_> {
    /// Why the writes to `table` have stopped, as far as this node can tell.
    pub(in crate::witness) fn write_stop(&self, table: &str) -> Option<WriteStop> {
        if self.is_owner() {
            self.fenced_owner(table).or_else(|| self.unreachable_owner(table))
        } else {
            self.lost_owner(table)
        }
    }

    fn fenced_owner(&self, table: &str) -> Option<WriteStop> {
        let here = self.here.name;
        let standby = self.peer_name;
        let fenced = self.fenced.filter(|fenced| fenced.age >= FENCE_MIN)?;
        Some(match fenced.fence {
            Fence::NoLease => WriteStop {
                table: table.to_owned(),
                cause: format!("{here} gets a lease from neither {standby} nor the witness"),
                action: format!(
                    "restore {standby} or the witness; or, if {standby} has not taken over, stop {standby} and run in \
                     {here}: tidemark dr failover {table} --force"
                ),
            },
            Fence::AtMaxRpo => WriteStop {
                table: table.to_owned(),
                cause: format!(
                    "the lag has reached max-rpo, and neither {standby} nor the witness ends the protection"
                ),
                action: format!(
                    "restore the link or the witness; or accept a greater loss until you set max-rpo back, and run in \
                     {here}: tidemark table alter {table} --max-rpo 1d"
                ),
            },
        })
    }

    /// The owner cannot see its load balancer. It can see that a steady stream of writes has ended while the standby
    /// has no contact either.
    fn unreachable_owner(&self, table: &str) -> Option<WriteStop> {
        let here = self.here.name;
        let standby = self.peer_name;
        let idle = self.stream_ended_for.filter(|idle| *idle >= IDLE_MIN)?;
        if idle > self.cut_off_for? + ACTIVE_WITHIN {
            return None;
        }
        // The owner must be stopped, because a standby that cannot use the witness could not fence it.
        Some(WriteStop {
            table: table.to_owned(),
            cause: format!("{standby} does not reach {here}, and clients have stopped writing to {here}"),
            action: format!(
                "check whether clients can write to {here}. If they cannot, repair its load balancer; or, if {standby} \
                 is up, stop {here}, and unless {standby} then takes over, run in {standby}: tidemark dr failover \
                 {table} --force"
            ),
        })
    }

    fn lost_owner(&self, table: &str) -> Option<WriteStop> {
        let here = self.here.name;
        let owner = self.peer_name;
        let is_only_slow = self
            .peer
            .is_some_and(|peer| matches!(peer.impairment, Some(Impairment::Slow(_))));
        let renews = self.witness_error.is_none() && self.sighting.is_some_and(|seen| seen.renewal_age < SUSPICION_MIN);
        let is_overdue = self.state() == State::Suspecting && self.silence >= SILENCE_MAX + SUSPICION_MIN;
        if !self.is_leader || !is_overdue || is_only_slow || renews {
            return None;
        }
        let problem = self.standby_problem()?;
        let action = if self.witness_error.is_some() {
            format!(
                "restore the witness, and run in {owner}: tidemark cluster health. Only if {owner} is lost, stop {owner} \
                 and run in {here}: tidemark dr failover {table} --force"
            )
        } else {
            format!("restore {owner}; or accept the loss, and run in {here}: tidemark dr failover {table}")
        };
        Some(WriteStop {
            table: table.to_owned(),
            cause: format!("{here} sees no sign of the owner {owner}, and cannot take over: {problem}"),
            action,
        })
    }
}
