//! What the client knows about a table's owner (ADR 51). It has no clock, locks or I/O.
//!
//! Probes report the owner with its epoch, and the highest epoch wins. A rejected write names the owner sooner, but
//! without an epoch, so it is only a *hint* that lasts until a probe can confirm it.

use crate::model::ownership::Ownership;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::schema::{ReplicationMode, epoch_number};
use tokio::time::Instant;

/// How long a hint is followed. Probes normally confirm it within one round trip.
const HINT_VALID_FOR: Duration = Duration::from_secs(1);
/// How long a region must deny an epoch that it has reported before the client forgets it. Shorter denials come from
/// nodes whose catalog lags.
const FORGET_AFTER: Duration = Duration::from_secs(2);

/// The owner to which restricted writes go now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner<'a> {
    pub(crate) name: &'a str,
    pub(crate) mode: ReplicationMode,
    /// No probe has confirmed it yet.
    pub(crate) is_hint: bool,
}

#[derive(Debug)]
struct Hint {
    owner: String,
    mode: ReplicationMode,
    until: Instant,
}

/// The ownership of one table.
#[derive(Debug, Default)]
pub(crate) struct OwnerState {
    known: Option<Ownership>,
    /// The regions that have reported `known`, each with the time since which it has reported less.
    witnesses: BTreeMap<usize, Option<Instant>>,
    lossless_since: u32,
    hint: Option<Hint>,
}

impl OwnerState {
    /// The highest epoch seen, or 0.
    pub(crate) fn epoch(&self) -> u32 {
        self.known.as_ref().map_or(0, |known| known.epoch)
    }

    /// The epoch since which every change was a single step, and so no forced failover, which takes two.
    pub(crate) fn lossless_since(&self) -> u32 {
        self.lossless_since
    }

    pub(crate) fn owner(&self, now: Instant) -> Option<Owner<'_>> {
        let hint = self.hint.as_ref().filter(|hint| now < hint.until).map(|hint| Owner {
            name: &hint.owner,
            mode: hint.mode,
            is_hint: true,
        });
        hint.or(self.known.as_ref().map(|known| Owner {
            name: &known.owner,
            mode: known.mode,
            is_hint: false,
        }))
    }

    /// Records what a probe of a region reported. `has_majority` tells whether most of its nodes responded.
    pub(crate) fn observe(&mut self, region: usize, reported: Option<Ownership>, has_majority: bool, now: Instant) {
        let (known, epoch) = (self.epoch(), reported.as_ref().map_or(0, |reported| reported.epoch));
        if epoch < known {
            // Epochs start again when a table is recreated, and an unreplicated table has no owner.
            let denied = self.witnesses.get_mut(&region).filter(|_| has_majority);
            if denied.is_none_or(|since| now.duration_since(*since.get_or_insert(now)) < FORGET_AFTER) {
                return;
            }
        }
        if epoch != known {
            let is_step = known > 0 && epoch_number(known).checked_add(1) == Some(epoch_number(epoch));
            *self = OwnerState {
                known: reported,
                lossless_since: if is_step { self.lossless_since } else { epoch },
                ..OwnerState::default()
            };
        }
        self.witnesses.insert(region, None);
    }

    /// Records that region `from` rejected a write that was sent with `epoch`, and named `to` as the owner.
    pub(crate) fn redirect(&mut self, from: &str, epoch: u32, to: &str, mode: ReplicationMode, now: Instant) {
        let is_current = epoch == self.epoch() && self.owner(now).is_none_or(|owner| owner.name == from);
        // The new owner names the old one until it hears of the switchover. Going back would waste a round trip.
        let leads_back = self
            .known
            .as_ref()
            .is_some_and(|known| known.owner == to && known.mode == mode);
        if is_current && !leads_back {
            self.hint = Some(Hint {
                owner: to.to_owned(),
                mode,
                until: now + HINT_VALID_FOR,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicationMode::ActivePassive;

    fn owned(owner: &str, number: u32) -> Option<Ownership> {
        Some(Ownership {
            mode: ActivePassive,
            owner: owner.to_owned(),
            epoch: number << 16,
            switching_to: None,
            failback: None,
        })
    }

    fn name(state: &OwnerState, now: Instant) -> Option<&str> {
        state.owner(now).map(|owner| owner.name)
    }

    #[test]
    fn a_deposed_owner_never_wins_the_client_back() {
        let (mut state, now) = (OwnerState::default(), Instant::now());
        state.observe(0, owned("east", 1), true, now);
        state.observe(1, owned("west", 3), true, now);
        for later in [now, now + 10 * FORGET_AFTER] {
            state.observe(0, owned("east", 1), true, later);
            assert_eq!((name(&state, later), state.epoch()), (Some("west"), 3 << 16));
        }
    }

    #[test]
    fn an_epoch_is_forgotten_once_a_region_that_reported_it_keeps_denying_it() {
        let (mut state, now) = (OwnerState::default(), Instant::now());
        state.observe(0, owned("west", 3), true, now);
        state.observe(0, None, true, now + FORGET_AFTER);
        state.observe(0, None, false, now + 2 * FORGET_AFTER);
        assert_eq!(name(&state, now), Some("west"));
        state.observe(0, None, true, now + 2 * FORGET_AFTER);
        assert_eq!((name(&state, now), state.epoch()), (None, 0));
    }

    #[test]
    fn a_hint_survives_the_new_owners_doubt_and_then_expires() {
        let (mut state, now) = (OwnerState::default(), Instant::now());
        state.observe(0, owned("east", 1), true, now);
        state.redirect("east", 0, "west", ActivePassive, now);
        assert_eq!(name(&state, now), Some("east"), "the response is to an older request");
        state.redirect("east", 1 << 16, "west", ActivePassive, now);
        state.redirect("west", 1 << 16, "east", ActivePassive, now);
        state.observe(1, owned("east", 1), true, now);
        assert_eq!(name(&state, now), Some("west"));
        assert_eq!(name(&state, now + HINT_VALID_FOR), Some("east"));
    }

    #[test]
    fn only_single_steps_are_lossless() {
        let (mut state, now) = (OwnerState::default(), Instant::now());
        for (number, since) in [(1, 1), (2, 1), (3, 1), (5, 5), (6, 5)] {
            state.observe(0, owned("east", number), true, now);
            assert_eq!(state.lossless_since(), since << 16);
        }
    }
}
