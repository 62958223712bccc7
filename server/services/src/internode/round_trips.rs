//! [`RoundTrips`]: the durations of the latest pings to each node, from which timeouts adapt and health finds slow
//! links.

use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidemark_base::NodeId;

/// The pings that are kept for each node. They span about four seconds.
const SAMPLES: usize = 8;
/// A slower round trip extends no timeout further, so that failures are still detected.
const ADAPTED_MAX: Duration = Duration::from_secs(2);
/// A Raft operation may wait for a message in flight, wake its group, and then send its own.
const ROUND_TRIPS_PER_OPERATION: u32 = 3;

/// The latest round trips to the nodes that respond. They include the time that both nodes wait for a CPU.
#[derive(Default)]
pub(super) struct RoundTrips(Mutex<BTreeMap<NodeId, VecDeque<Duration>>>);

impl RoundTrips {
    pub(super) fn record(&self, node: NodeId, round_trip: Duration) {
        let mut nodes = self.0.lock();
        let samples = nodes.entry(node).or_default();
        samples.truncate(SAMPLES - 1);
        samples.push_front(round_trip);
    }

    /// Drops the samples of a node that has failed or was removed.
    pub(super) fn forget(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// The slowest recent round trip to `node`, as far as timeouts follow it.
    pub(super) fn slowest(&self, node: NodeId) -> Duration {
        let slowest = self.0.lock().get(&node).and_then(|all| all.iter().max().copied());
        slowest.unwrap_or_default().min(ADAPTED_MAX)
    }

    /// See [`tidemark_consensus::Transport::slack`].
    pub(super) fn slack(&self) -> Duration {
        let slowest = self.0.lock().values().flatten().max().copied();
        slowest.unwrap_or_default().min(ADAPTED_MAX) * ROUND_TRIPS_PER_OPERATION
    }

    /// The fastest recent round trip to each node. A delay of the link raises it, and a busy moment does not.
    pub(super) fn fastest(&self) -> BTreeMap<NodeId, Duration> {
        let mut fastest = BTreeMap::new();
        for (node, samples) in self.0.lock().iter() {
            if samples.len() == SAMPLES {
                fastest.extend(samples.iter().min().map(|least| (*node, *least)));
            }
        }
        fastest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-194
    #[test]
    fn timeouts_follow_the_slowest_ping_and_health_the_fastest() {
        let ms = Duration::from_millis;
        let round_trips = RoundTrips::default();
        round_trips.record(NodeId(2), ms(800));
        assert_eq!(round_trips.slack(), ms(2_400));
        assert_eq!(round_trips.slowest(NodeId(3)), Duration::ZERO);
        assert!(round_trips.fastest().is_empty(), "one ping proves no slow link");
        for _ in 1..SAMPLES {
            round_trips.record(NodeId(2), ms(1));
        }
        assert_eq!(round_trips.slowest(NodeId(2)), ms(800));
        assert_eq!(round_trips.fastest(), BTreeMap::from([(NodeId(2), ms(1))]));
        round_trips.record(NodeId(2), ms(1));
        assert_eq!(round_trips.slack(), ms(3));
        round_trips.record(NodeId(3), ms(7_000));
        assert_eq!(round_trips.slack(), ms(6_000));
        round_trips.forget(NodeId(3));
        assert_eq!(round_trips.slack(), ms(3));
    }
}
