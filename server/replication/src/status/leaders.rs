//! Finds out which of this node's tablet leaders a quorum still confirms (INV-43).
//!
//! A quiescent leader has no lease, so it cannot know by itself that no other leader has accepted writes. It asks for a
//! vote check, which takes one message per pair of nodes and wakes no replica.

use crate::protocol::TabletAccess;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::limits::MAX_SKEW_MS;
use tidemark_catalog::Catalog;
use tidemark_runtime::SharedClock;
use tidemark_tablet::Tablet;

/// One tablet that this node leads.
pub(crate) struct Leader {
    pub(crate) tablet: Tablet,
    term: u64,
    /// The time for which a quorum has not confirmed it; zero if one had when the sample began, or later.
    unconfirmed: Duration,
}

/// This node's leaders of linked tables at one time.
pub(crate) struct LeaderSample {
    /// When the sample began, on the monotonic clock.
    pub(crate) at: Duration,
    /// When the sample began, on the wall clock.
    at_ms: u64,
    leaders: BTreeMap<u64, Leader>,
}

impl LeaderSample {
    /// The time for which a quorum has not confirmed this node as the tablet's leader.
    pub(crate) fn unconfirmed(&self, tablet: u64) -> Duration {
        let leader = self.leaders.get(&tablet);
        leader.map_or(Duration::MAX, |leader| leader.unconfirmed)
    }

    /// The tablet, if a quorum has confirmed that this node leads it in `term`.
    pub(crate) fn confirmed(&self, tablet: u64, term: u64) -> Option<&Tablet> {
        let leader = self.leaders.get(&tablet)?;
        (leader.term == term && leader.unconfirmed.is_zero()).then_some(&leader.tablet)
    }

    /// The tablets that a quorum has confirmed this node to lead, and that accept writes.
    pub(crate) fn writable(&self) -> Vec<u64> {
        let confirmed = self.leaders.iter().filter(|(_, leader)| leader.unconfirmed.is_zero());
        let writable = confirmed.filter(|(_, leader)| leader.tablet.accepts_writes());
        writable.map(|(tablet, _)| *tablet).collect()
    }

    /// The tablets that a quorum has confirmed this node to lead.
    pub(crate) fn led(&self) -> Vec<u64> {
        let confirmed = self.leaders.iter().filter(|(_, leader)| leader.unconfirmed.is_zero());
        confirmed.map(|(tablet, _)| *tablet).collect()
    }

    /// A write that a confirmed leader has not begun yet is later than this, on the clock of any node of the region.
    pub(crate) fn quiet_through_ms(&self) -> u64 {
        self.at_ms.saturating_sub(MAX_SKEW_MS)
    }
}

/// Takes samples, and remembers the last confirmation of each leader.
pub(crate) struct Leaders {
    catalog: Catalog,
    tablets: Arc<dyn TabletAccess>,
    clock: SharedClock,
    /// The term and the monotonic time, by tablet.
    confirmed: Mutex<BTreeMap<u64, (u64, Duration)>>,
}

impl Leaders {
    pub(crate) fn new(catalog: Catalog, tablets: Arc<dyn TabletAccess>, clock: SharedClock) -> Leaders {
        Leaders {
            catalog,
            tablets,
            clock,
            confirmed: Mutex::default(),
        }
    }

    /// A sample from leases and earlier confirmations alone.
    pub(crate) fn sample(&self) -> LeaderSample {
        let (at_ms, at, view) = (self.clock.now_ms(), self.clock.monotonic(), self.catalog.view());
        let tablets = self.tablets.not_retired();
        let confirmed = self.confirmed.lock();
        let leader = |tablet: Tablet| {
            let (id, table) = (tablet.descriptor().tablet.0, tablet.descriptor().table);
            view.table_by_id(table).filter(|table| !table.links.is_empty())?;
            let leadership = Some(tablet.group().leadership()).filter(|leadership| leadership.is_leader())?;
            let term = leadership.term;
            // Never zero, which would claim a confirmation as of now.
            let since = |then: Duration| at.saturating_sub(then).max(Duration::from_millis(1));
            let last = confirmed.get(&id).filter(|(confirmed_term, _)| *confirmed_term == term);
            let unconfirmed = last.map_or(Duration::MAX, |(_, then)| since(*then));
            let unconfirmed = unconfirmed.min(leadership.unconfirmed);
            Some((
                id,
                Leader {
                    tablet,
                    term,
                    unconfirmed,
                },
            ))
        };
        let leaders = tablets.into_iter().filter_map(leader).collect();
        LeaderSample { at, at_ms, leaders }
    }

    /// A sample in which each leader without a lease has asked its quorum. Takes about a round trip.
    pub(crate) async fn confirm(&self) -> LeaderSample {
        let mut sample = self.sample();
        let doubtful = sample.leaders.values_mut().filter(|one| !one.unconfirmed.is_zero());
        let (at, clock) = (sample.at, &self.clock);
        join_all(doubtful.map(|leader| async move {
            leader.unconfirmed = if leader.tablet.group().confirm_without_waking(leader.term).await {
                Duration::ZERO
            } else {
                leader.unconfirmed.saturating_add(clock.monotonic().saturating_sub(at))
            };
        }))
        .await;
        let mut confirmed = self.confirmed.lock();
        confirmed.retain(|tablet, _| sample.leaders.contains_key(tablet));
        for (tablet, leader) in sample.leaders.iter().filter(|(_, one)| one.unconfirmed.is_zero()) {
            confirmed.insert(*tablet, (leader.term, at));
        }
        drop(confirmed);
        sample
    }
}
