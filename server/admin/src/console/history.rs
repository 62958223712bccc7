//! Lag, RPO and backlog of the last day, per peer and in memory, so that the plots show an incident to an operator who
//! arrives after it. Samples are merged by their maximum, so no peak is lost.

use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tidemark_proto::v1;

/// A peer has at most one sample in each such interval.
const RESOLUTION: Duration = Duration::from_secs(10);

/// With [`RESOLUTION`], this bounds a peer to 8,641 samples of 48 bytes.
const RETENTION: Duration = Duration::from_secs(24 * 3_600);

/// The number of intervals into which a plot is divided.
const POINTS: u32 = 360;

/// The worst values of a peer's links, and the sum of their backlogs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sample {
    /// When the sample was taken, on the monotonic clock.
    at: Duration,
    lag_ms: u64,
    rpo_ms: u64,
    backlog_bytes: u64,
    /// Some link was not streaming.
    disturbed: bool,
}

impl Sample {
    fn merge(&mut self, later: Sample) {
        self.at = self.at.max(later.at);
        self.lag_ms = self.lag_ms.max(later.lag_ms);
        self.rpo_ms = self.rpo_ms.max(later.rpo_ms);
        self.backlog_bytes = self.backlog_bytes.max(later.backlog_bytes);
        self.disturbed |= later.disturbed;
    }
}

/// Appends `sample`, or merges it into the last one if that lies in the same interval of length `step`.
fn push(samples: &mut VecDeque<Sample>, sample: Sample, step: Duration) {
    let interval = |sample: &Sample| sample.at.as_millis() / step.as_millis();
    match samples.back_mut() {
        Some(last) if interval(last) >= interval(&sample) => last.merge(sample),
        _ => samples.push_back(sample),
    }
}

#[derive(Debug, Default)]
pub(super) struct History {
    peers: BTreeMap<String, VecDeque<Sample>>,
}

impl History {
    /// Adds the status of all links. A failed poll adds nothing, and so leaves a gap.
    pub(super) fn record(&mut self, now: Duration, links: &[v1::LinkStatus]) {
        let mut worst: BTreeMap<&String, Sample> = BTreeMap::new();
        for link in links {
            let sample = worst.entry(&link.peer).or_default();
            sample.merge(Sample {
                at: now,
                lag_ms: link.lag_ms,
                rpo_ms: link.rpo_ms,
                backlog_bytes: sample.backlog_bytes.saturating_add(link.backlog_bytes),
                disturbed: link.state() != v1::StreamState::Streaming,
            });
        }
        for (peer, sample) in worst {
            push(self.peers.entry(peer.clone()).or_default(), sample, RESOLUTION);
        }
        self.peers.retain(|_, samples| {
            samples.drain(..samples.partition_point(|sample| sample.at + RETENTION < now));
            !samples.is_empty()
        });
    }

    /// The samples of the last `span`, oldest first. They are dated by age, so a step of a clock moves none of them.
    pub(super) fn to_json(&self, now: Duration, span: Duration) -> Value {
        let span = span.min(RETENTION);
        let step = RESOLUTION.max(span / POINTS);
        let peers = self.peers.iter().map(|(peer, samples)| {
            let mut merged = VecDeque::new();
            for sample in samples.iter().filter(|sample| sample.at + span >= now) {
                push(&mut merged, *sample, step);
            }
            let points = merged.iter().map(|sample| {
                json!({
                    "age_ms": now.saturating_sub(sample.at).as_millis() as u64,
                    "lag_ms": sample.lag_ms,
                    "rpo_ms": sample.rpo_ms,
                    "backlog_bytes": sample.backlog_bytes,
                    "disturbed": sample.disturbed,
                })
            });
            json!({"peer": peer, "points": points.collect::<Value>()})
        });
        json!({"step_ms": step.as_millis() as u64, "peers": peers.collect::<Value>()})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::loss::tests::link;
    use tidemark_proto::v1::StreamState::{Blocked, Streaming};

    #[test]
    fn a_sample_has_the_worst_lag_and_the_total_backlog_of_its_peer() {
        let mut history = History::default();
        let links = [
            link("a", "west", Blocked, 900),
            link("b", "west", Streaming, 5),
            link("a", "north", Streaming, 7),
        ];
        history.record(Duration::from_secs(1), &links);
        let shown = history.to_json(Duration::from_secs(3), RETENTION);
        let west = json!([{"age_ms": 2_000, "lag_ms": 900, "rpo_ms": 0, "backlog_bytes": 200, "disturbed": true}]);
        assert_eq!(shown["peers"][1], json!({"peer": "west", "points": west}));
        assert_eq!(shown["peers"][0]["points"][0]["disturbed"], false);
    }

    #[test]
    fn a_full_day_is_shown_without_gaps_and_an_incident_keeps_its_place() {
        let mut history = History::default();
        let end = Duration::from_secs(25 * 3_600);
        let incident = 5 * 3_600..6 * 3_600;
        for second in (0..=end.as_secs()).step_by(12) {
            let state = if incident.contains(&second) { Blocked } else { Streaming };
            history.record(Duration::from_secs(second), &[link("a", "west", state, 1)]);
        }
        let shown = history.to_json(end, RETENTION);
        let step_ms = shown["step_ms"].as_u64().unwrap();
        let mut previous_ms = RETENTION.as_millis() as u64;
        for point in shown["peers"][0]["points"].as_array().unwrap() {
            let age_ms = point["age_ms"].as_u64().unwrap();
            assert!(previous_ms - age_ms <= step_ms, "{point}");
            assert_eq!(point["disturbed"], age_ms > 19 * 3_600_000 && age_ms <= 20 * 3_600_000);
            previous_ms = age_ms;
        }
        assert_eq!(previous_ms, 0);
    }

    #[test]
    fn memory_and_responses_are_bounded_and_keep_peaks() {
        let (mut history, end) = (History::default(), 2 * RETENTION.as_secs());
        history.record(Duration::ZERO, &[link("a", "removed", Streaming, 1)]);
        for second in (0..=end).step_by(4) {
            let lag_ms = if second == end - 40_000 { 9_999 } else { 1 };
            history.record(Duration::from_secs(second), &[link("a", "west", Streaming, lag_ms)]);
        }
        assert_eq!(history.peers.len(), 1);
        assert_eq!(history.peers["west"].len(), 8_641);

        let shown = history.to_json(Duration::from_secs(end), Duration::MAX);
        let points = shown["peers"][0]["points"].as_array().unwrap();
        assert_eq!(points.len(), POINTS as usize + 1);
        assert_eq!(points.iter().filter(|point| point["lag_ms"] == 9_999).count(), 1);
    }
}
