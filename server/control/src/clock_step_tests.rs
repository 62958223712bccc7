//! Tests of INV-24: an unconfirmed step never advances expiry, nor commit timestamps beyond a plausible downtime.

use super::*;
use tidemark_runtime::{Clock, ManualClock, TimeKind};

const START: i64 = 1_700_000_000_000_000;
const HOUR: i64 = 3_600;
const MONTH: i64 = 30 * 24 * HOUR;
const CONFIRMED: ClockState = ClockState::CONFIRMED;

/// A node whose times are all expressed in seconds ahead of `START` plus the monotonic time.
struct Node {
    clock: ManualClock,
    verdict: Arc<ClockVerdict>,
    monitor: StepMonitor,
}

impl Node {
    fn running() -> Node {
        let mut node = Node::restarted(0);
        assert_eq!(node.round(&peer_at(0)), None);
        node
    }

    fn restarted(gap_s: i64) -> Node {
        let clock = ManualClock::new(START + gap_s * 1_000_000);
        let saved = SavedTime {
            current_micros: START,
            holdback: Holdback::default(),
        };
        let verdict = saved.resume(clock.shared());
        Node {
            monitor: StepMonitor::new(verdict.clone()),
            clock,
            verdict,
        }
    }

    fn set(&self, seconds: i64) {
        self.clock.set_micros(at(seconds).micros_at(self.clock.monotonic()));
    }

    fn round(&mut self, witnesses: &Witnesses) -> Option<String> {
        self.monitor.update(ClockAnchor::now(self.verdict.wall()), witnesses)
    }

    fn wait(&mut self, witnesses: &Witnesses) -> Option<String> {
        self.round(witnesses);
        self.clock.advance(EVIDENCE_TIMEOUT);
        self.round(witnesses)
    }

    /// The current, commit and expiry times.
    fn times(&self) -> [i64; 3] {
        let base = at(0).micros_at(self.clock.monotonic());
        [TimeKind::Current, TimeKind::Commit, TimeKind::Expiry]
            .map(|kind| (self.verdict.now_micros(kind) - base) / 1_000_000)
    }
}

fn at(seconds: i64) -> ClockAnchor {
    ClockAnchor::at(START + seconds * 1_000_000, Duration::ZERO)
}

fn isolated() -> Witnesses {
    Witnesses {
        has_peers: true,
        is_majority: true,
        ..Witnesses::default()
    }
}

fn peer(seconds: i64, confirmed: bool) -> Witnesses {
    let reading = PeerClock {
        time: at(seconds),
        error_ms: 0,
        confirmed,
    };
    Witnesses {
        peers: vec![("west".to_owned(), reading)],
        ..isolated()
    }
}

fn peer_at(seconds: i64) -> Witnesses {
    peer(seconds, true)
}

fn neighbor(seconds: i64, state: ClockState) -> Witnesses {
    Witnesses {
        nodes: vec![(at(seconds), state)],
        ..isolated()
    }
}

#[test]
fn a_contradicted_step_has_no_effect_however_long_it_lasts() {
    for step in [MONTH, -MONTH] {
        for witnesses in [peer_at(0), neighbor(0, CONFIRMED)] {
            let mut node = Node::running();
            node.set(step);
            assert_eq!(node.times(), [0, 0, step.min(0)], "before the monitor notices");
            assert!(node.wait(&witnesses).is_some_and(|why| why.contains("from the clock")));
            assert_eq!(node.times(), [0, 0, step.min(0)]);
            node.set(0);
            assert_eq!(node.round(&isolated()), None);
            assert_eq!((node.times(), node.verdict.report().1), ([0; 3], CONFIRMED));
        }
    }
}

#[test]
fn a_step_before_the_first_comparison_is_not_trusted() {
    let clock = ManualClock::new(START);
    let verdict = ClockVerdict::new(clock.shared());
    verdict.set_first_reading(at(0));
    let mut node = Node {
        monitor: StepMonitor::new(verdict.clone()),
        clock,
        verdict,
    };
    assert_eq!(node.verdict.report().1, ClockState::New);
    node.set(MONTH);
    assert_eq!((node.times(), node.verdict.report().1), ([0; 3], ClockState::Stepped));
    assert!(node.verdict.distrust_reason(MAX_OFFSET_MS).is_some());
    assert!(node.wait(&peer_at(0)).is_some_and(|why| why.contains("from the clock")));
    assert_eq!(node.times(), [0; 3]);
}

#[test]
fn a_correct_step_is_confirmed_in_one_round() {
    for witnesses in [peer_at(MONTH), peer(MONTH, false), neighbor(MONTH, CONFIRMED)] {
        let running = Node::running();
        running.set(MONTH);
        for mut node in [running, Node::restarted(MONTH)] {
            assert_eq!(node.round(&witnesses), None);
            assert_eq!(node.times(), [MONTH; 3]);
        }
    }
}

#[test]
fn nodes_that_step_together_do_not_confirm_each_other() {
    let mut node = Node::running();
    node.set(MONTH);
    assert!(node.round(&neighbor(MONTH, ClockState::Stepped)).is_some());
    assert_eq!(node.wait(&neighbor(MONTH, ClockState::Stepped)), None);
    assert_eq!(node.times(), [MONTH, 0, 0]);
    let same = neighbor(MONTH, node.verdict.report().1);
    node.clock.advance(HOLD_FOR * 2);
    assert_eq!((node.wait(&same), node.times()), (None, [MONTH, 0, 0]));
}

#[test]
fn a_held_step_ends_by_correction_contradiction_or_confirmation() {
    let held = || {
        let mut node = Node::restarted(MONTH);
        assert_eq!((node.wait(&isolated()), node.times()), (None, [MONTH, 0, 0]));
        node
    };
    let mut node = held();
    node.set(0);
    assert_eq!((node.round(&isolated()), node.times()), (None, [0; 3]));

    let mut node = held();
    assert!(node.round(&peer_at(HOUR)).is_some());
    assert_eq!(node.times(), [0; 3]);
    node.set(HOUR);
    assert_eq!((node.round(&peer_at(HOUR)), node.times()), (None, [HOUR; 3]));

    let mut node = held();
    assert_eq!((node.round(&peer_at(MONTH)), node.times()), (None, [MONTH; 3]));
}

#[test]
fn commit_timestamps_follow_a_plausible_downtime_but_not_a_jump() {
    let mut restarted = Node::restarted(HOUR);
    assert_eq!(
        (restarted.wait(&isolated()), restarted.times()),
        (None, [HOUR, HOUR, 0])
    );
    let mut running = Node::running();
    running.set(HOUR);
    assert_eq!((running.wait(&isolated()), running.times()), (None, [HOUR, 0, 0]));
    let mut reset = Node::restarted(-MONTH);
    assert_eq!((reset.wait(&isolated()), reset.times()), (None, [-MONTH, 0, -MONTH]));
}

#[test]
fn a_peer_with_a_wrong_clock_does_not_stop_a_healthy_region() {
    for wrong in [peer_at(-MONTH), peer_at(MONTH), peer(0, false)] {
        let mut running = Node::running();
        assert_eq!((running.wait(&wrong), running.times()), (None, [0; 3]));
        let mut restarted = Node::restarted(HOUR);
        assert_eq!((restarted.wait(&wrong), restarted.times()), (None, [HOUR, HOUR, 0]));
    }
}

#[test]
fn a_region_without_peers_restarts_at_once_and_confirms_after_the_hold() {
    let alone = Witnesses {
        is_majority: true,
        ..Witnesses::default()
    };
    let mut node = Node::restarted(MONTH);
    assert_eq!((node.round(&alone), node.times()), (None, [MONTH, 0, 0]));
    node.round(&alone);
    node.clock.advance(HOLD_FOR);
    assert_eq!((node.round(&alone), node.times()), (None, [MONTH; 3]));
}

#[test]
fn a_new_node_adopts_the_holdback_of_its_region() {
    let verdict = ClockVerdict::new(ManualClock::new(START).shared());
    let held = ClockState::Steady(Holdback {
        commit_ms: 60_000,
        expiry_ms: 60_000,
    });
    assert_eq!(
        StepMonitor::new(verdict.clone()).update(at(0), &neighbor(0, held)),
        None
    );
    assert_eq!(verdict.report().1, held);
}
