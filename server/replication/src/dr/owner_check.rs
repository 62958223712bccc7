//! The owner check: rejects the restricted writes of a node that has started or was paused, until it has asked its
//! peers (R21).
//!
//! Another region may have been promoted meanwhile. The check ends after one attempt even if that fails, because a dead
//! peer must not stop the primary.

use super::{Owners, RETRY_DELAY};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{CopyUse, Error, Reason, Result, WriteKind};
use tidemark_catalog::{LinkChange, LinkState, TableRecord};
use tidemark_runtime::SharedClock;
use tidemark_runtime::clock::next_tick;
use tidemark_tablet::Tablet;
use tokio::sync::Notify;

const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// A gap of this length between two signs of life counts as a pause of the process.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How often a peer is asked within one attempt. The first request after a pause may find a dead connection.
const REQUESTS_MAX: usize = 3;
/// Retry delay of a write that the state of the owner's copy rules out.
const INCOMPLETE_RETRY: Duration = Duration::from_millis(100);
/// How often a conditional write looks for the first response of a peer.
const FIRST_CONTACT_INTERVAL: Duration = Duration::from_millis(5);

/// A reading of both clocks. The monotonic clock may stand still while a machine is suspended.
#[derive(Clone, Copy)]
struct Now {
    monotonic: Duration,
    wall: Duration,
}

impl Now {
    fn of(clock: &SharedClock) -> Now {
        Now {
            monotonic: clock.monotonic(),
            wall: Duration::from_millis(clock.now_ms()),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The peers must be asked. `again` is set if a pause has spoiled the first attempt.
    Due {
        again: bool,
    },
    Asking {
        again: bool,
    },
}

struct State {
    seen: Now,
    phase: Phase,
}

impl State {
    /// Records that the process runs.
    fn observe(&mut self, now: Now) {
        let monotonic = now.monotonic.saturating_sub(self.seen.monotonic);
        let gap = monotonic.max(now.wall.saturating_sub(self.seen.wall));
        self.seen = now;
        match self.phase {
            Phase::Open if gap >= PAUSE_MIN => self.phase = Phase::Due { again: false },
            // Only once, or a process that is starved of CPU would never write.
            Phase::Asking { again: false } if gap >= PAUSE_MIN => self.phase = Phase::Due { again: true },
            _ => {}
        }
    }

    /// Ends the running attempt, if there is one. Returns true if another one starts.
    fn advance(&mut self, now: Now) -> bool {
        self.observe(now);
        self.phase = match self.phase {
            Phase::Due { again } => Phase::Asking { again },
            Phase::Open | Phase::Asking { .. } => Phase::Open,
        };
        self.phase != Phase::Open
    }
}

/// Whether this node may have missed a failover.
pub(super) struct OwnerCheck {
    state: Mutex<State>,
    due: Notify,
}

impl OwnerCheck {
    pub(super) fn new(clock: &SharedClock) -> OwnerCheck {
        let (seen, phase) = (Now::of(clock), Phase::Due { again: false });
        OwnerCheck {
            state: Mutex::new(State { seen, phase }),
            due: Notify::new(),
        }
    }

    /// The write path detects a pause itself, because it may run before the next tick.
    fn is_pending(&self, clock: &SharedClock) -> bool {
        let mut state = self.state.lock();
        state.observe(Now::of(clock));
        if matches!(state.phase, Phase::Due { .. }) {
            self.due.notify_one();
        }
        state.phase != Phase::Open
    }

    fn advance(&self, clock: &SharedClock) -> bool {
        self.state.lock().advance(Now::of(clock))
    }
}

impl Owners {
    /// See [`crate::Replicator::check_writer`].
    pub(crate) fn check_writer(&self, table: &TableRecord, kind: WriteKind) -> Result<()> {
        let Some(ours) = table.owner() else { return Ok(()) };
        let view = self.admin.catalog.view();
        let is_owner = ours.mode.restricts(kind) && ours.owner == view.region;
        if is_owner {
            // INV-88: the tablets' fence follows, but this is immediate and says why. A retry may find a successor.
            let checked = table.check((view.region, &view.region_name), CopyUse::Write(ours.mode, kind));
            checked.map_err(|error| {
                let message = format!("{}; nothing was written", error.message());
                Error::unavailable(Reason::WritesFenced, message, INCOMPLETE_RETRY)
                    .object(format!("table {}", table.name))
                    .action(error.next_action())
            })?;
        }
        if table.links.is_empty() {
            return Ok(());
        }
        let is_outdated = self
            .monitor
            .reported
            .newer(table)
            .is_some_and(|newer| newer.mode.restricts(kind));
        if is_outdated || (is_owner && self.owner_check.is_pending(&self.admin.clock)) {
            Err(check_pending(table))
        } else {
            Ok(())
        }
    }

    /// See [`crate::Replicator::check_tablet_writer`].
    pub(crate) fn check_tablet_writer(&self, tablet: &Tablet, kind: WriteKind) -> Result<()> {
        let view = self.admin.catalog.view();
        let Some(table) = view.table_by_id(tablet.descriptor().table) else {
            return Ok(());
        };
        self.check_writer(table, kind)?;
        let is_foreign = table
            .owner()
            .is_some_and(|ours| ours.mode.restricts(kind) && ours.owner != view.region);
        // If the tablet disagrees, either it or this node's view is behind.
        if is_foreign && tablet.schema().is_some_and(|schema| schema.allows(kind)) {
            Err(check_pending(table))
        } else {
            Ok(())
        }
    }

    /// See [`crate::Replicator::admit_conditional`]. The tablet bounds the wait.
    pub(crate) async fn admit_conditional(&self, tablet: &Tablet) -> Result<()> {
        loop {
            self.check_tablet_writer(tablet, WriteKind::Conditional)?;
            if !self.awaits_first_contact(tablet) {
                return self.record_if_unchecked(tablet).await;
            }
            tokio::time::sleep(FIRST_CONTACT_INTERVAL).await;
        }
    }

    /// INV-99: the write proceeds without a peer, but must not be merged if the region turns out to be rolled back or
    /// replaced.
    async fn record_if_unchecked(&self, tablet: &Tablet) -> Result<()> {
        let view = self.admin.catalog.view();
        let table = view.table_by_id(tablet.descriptor().table);
        let is_checked = |table: &TableRecord| {
            tablet.has_heard_from_a_peer() && table.live_links().any(|(peer, _)| self.monitor.is_in_contact(peer))
        };
        let is_ours = |table: &TableRecord| table.owner().is_none_or(|ours| ours.owner == view.region);
        let table = table.filter(|table| !table.unchecked_writes && is_ours(table) && !is_checked(table));
        let Some((table, peer)) = table.and_then(|table| Some((table, table.known_regions().next()?))) else {
            return Ok(());
        };
        // Boxed to keep the future of every conditional write small.
        let recording = Box::pin(
            self.admin
                .set_link(&table.name, peer, LinkChange::SetUncheckedWrites(true)),
        );
        match tokio::time::timeout(self.refresh_timeout(), recording).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(check_pending(table)),
        }
    }

    fn awaits_first_contact(&self, tablet: &Tablet) -> bool {
        let view = self.admin.catalog.view();
        let table = view.table_by_id(tablet.descriptor().table);
        let table = table.filter(|table| table.owner().is_some_and(|ours| ours.owner == view.region));
        let mut links = table.into_iter().flat_map(|table| &table.links);
        links.any(|(peer, link)| {
            link.state() == LinkState::Enabled
                && self.monitor.is_responding(peer)
                && tablet.awaits_first_contact(link.peer)
        })
    }

    /// Shows that the process runs. Never returns.
    pub(super) async fn tick(&self) {
        loop {
            next_tick(&self.admin.clock, TICK_INTERVAL).await;
            self.owner_check.is_pending(&self.admin.clock);
        }
    }

    /// Asks the peers whenever a check is due. Never returns.
    pub(super) async fn run_owner_checks(&self) {
        loop {
            while self.owner_check.advance(&self.admin.clock) {
                if tokio::time::timeout(self.refresh_timeout(), self.ask_peers()).await != Ok(true) {
                    tracing::info!("not all peers have confirmed the owners of their tables; writes continue");
                }
            }
            self.owner_check.due.notified().await;
        }
    }

    /// Returns whether all peers responded.
    async fn ask_peers(&self) -> bool {
        let view = self.admin.catalog.view();
        let mut peers: BTreeSet<&String> = view.tables.values().flat_map(|table| table.links.keys()).collect();
        for _ in 0..REQUESTS_MAX {
            let responded = self
                .monitor
                .ask_all(&view, peers.clone(), true, self.refresh_timeout())
                .await;
            peers.retain(|peer| !responded.contains(*peer));
            if peers.is_empty() {
                return true;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        false
    }
}

fn check_pending(table: &TableRecord) -> Error {
    let message = format!("this node is confirming which region owns table {}", table.name);
    Error::unavailable(Reason::WritesFenced, message, Duration::from_millis(20))
        .object(format!("table {}", table.name))
        .action("retry")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        let time = Duration::from_millis(ms);
        Now {
            monotonic: time,
            wall: time,
        }
    }

    fn open() -> State {
        State {
            seen: at(0),
            phase: Phase::Open,
        }
    }

    #[test]
    fn only_a_gap_starts_a_check() {
        let mut state = open();
        (1..10).for_each(|tick| state.observe(at(tick * 999)));
        assert_eq!(state.phase, Phase::Open);
        state.observe(at(10_000));
        assert!(state.advance(at(10_001)));
        assert!(!state.advance(at(10_100)));
    }

    #[test]
    fn a_suspended_machine_is_noticed_on_the_wall_clock() {
        let mut state = open();
        state.observe(Now {
            wall: Duration::from_secs(60),
            ..at(100)
        });
        assert_eq!(state.phase, Phase::Due { again: false });
    }

    #[test]
    fn a_pause_during_the_attempt_repeats_it_once() {
        let mut state = open();
        let attempts = (1..10).take_while(|step| state.advance(at(step * 5_000))).count();
        assert_eq!((attempts, state.phase), (2, Phase::Open));
    }
}
