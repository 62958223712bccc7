//! Long faults that take a region out of service without killing it cleanly. A random run has at most one.
//!
//! The kind follows from the seed's remainder instead of a random draw, so any twelve consecutive seeds cover them all.

use crate::rng;
use crate::site::{NODES, REGIONS, name, names};
use crate::workload::{ADMIN_HOST, clients};
use rand::RngExt;
use std::time::Duration;

/// The size of a clock jump. It exceeds the TTL of the failover client's rows.
pub const JUMP_MICROS: i64 = 30 * 24 * 3_600 * 1_000_000;

/// A long fault of one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disaster {
    /// What happens.
    pub kind: DisasterKind,
    /// The affected region.
    pub region: usize,
    /// The start, relative to the start of the plan.
    pub from: Duration,
    /// How long it lasts. It may outlast the other faults.
    pub lasts: Duration,
    /// A region that the run's other faults leave alone, so that clients have somewhere to go.
    pub spared: Option<usize>,
    /// How many regions the run has.
    pub regions: usize,
}

/// What happens in a [`Disaster`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisasterKind {
    /// Kills all nodes but one.
    QuorumLoss {
        /// Whether the survivor leads the failover client's tablet.
        leader_survives: bool,
    },
    /// Holds all messages to and from this node, so requests that clients have abandoned arrive late.
    FreezeNode(u64),
    /// Holds all messages that enter or leave the region.
    FreezeRegion {
        /// Whether the messages between its nodes are held too. If not, late requests find an established leader.
        inside: bool,
    },
    /// Steps all clocks of the region, and corrects them at the end.
    ClockJump {
        /// The step; negative is backwards.
        micros: i64,
        /// The time from the step until the region restarts, if it does.
        restart_after: Option<Duration>,
        /// Whether the region is cut off from its peers, which could contradict its clocks.
        wan_cut: bool,
    },
}

impl Disaster {
    /// The disaster of a seed. Half of the seeds have none.
    pub fn of(seed: u64, regions: usize) -> Option<Disaster> {
        let mut rng = rng::stream(seed, "disaster");
        let region = rng.random_range(0..regions);
        // Repeats of a kind alternate between its variants.
        let round = seed / 12;
        let jump = |restart_after, backwards: bool| DisasterKind::ClockJump {
            micros: JUMP_MICROS * if backwards { -1 } else { 1 },
            restart_after,
            wan_cut: round % 4 >= 2,
        };
        let odd = round % 2 == 1;
        let kind = match seed % 12 {
            6 => DisasterKind::QuorumLoss { leader_survives: true },
            7 => DisasterKind::QuorumLoss { leader_survives: false },
            8 => DisasterKind::FreezeRegion { inside: odd },
            9 => jump(None, odd),
            10 => jump(Some(Duration::from_secs(2 * rng.random_range(0..2))), !odd),
            11 => DisasterKind::FreezeNode(rng.random_range(1..=NODES)),
            _ => return None,
        };
        let is_regional = !matches!(kind, DisasterKind::FreezeNode(_));
        Some(Disaster {
            kind,
            region,
            from: Duration::from_millis(rng.random_range(500..2_000)),
            lasts: Duration::from_millis(rng.random_range(if is_regional { 6_000..10_000 } else { 2_000..7_000 })),
            spared: (is_regional && rng.random_ratio(3, 4)).then_some((region + 1) % regions),
            regions,
        })
    }

    /// Whether it steps clocks.
    pub fn is_clock_jump(&self) -> bool {
        matches!(self.kind, DisasterKind::ClockJump { .. })
    }

    /// The kind's name.
    pub fn name(&self) -> &'static str {
        match self.kind {
            DisasterKind::QuorumLoss { leader_survives: true } => "quorum-loss-leader-left",
            DisasterKind::QuorumLoss { leader_survives: false } => "quorum-loss-follower-left",
            DisasterKind::FreezeNode(_) => "freeze-node",
            DisasterKind::FreezeRegion { .. } => "freeze-region",
            DisasterKind::ClockJump { restart_after, .. } if restart_after.is_some() => "clock-jump-restart",
            DisasterKind::ClockJump { .. } => "clock-jump",
        }
    }

    /// The target's name.
    pub fn target(&self) -> String {
        let region = REGIONS[self.region];
        match self.kind {
            DisasterKind::FreezeNode(node) => name(self.region, node),
            DisasterKind::ClockJump { micros, wan_cut, .. } => {
                let direction = if micros < 0 { "backwards" } else { "forwards" };
                format!("{region} {direction}{}", if wan_cut { " without peers" } else { "" })
            }
            _ => region.to_owned(),
        }
    }

    /// The affected nodes.
    pub fn nodes(&self) -> Vec<String> {
        match self.kind {
            DisasterKind::FreezeNode(node) => vec![name(self.region, node)],
            _ => names(self.region).collect(),
        }
    }

    /// The affected links, each from an affected node to another host.
    pub fn links(&self) -> Vec<(String, String)> {
        let peers = (0..self.regions).filter(|other| *other != self.region);
        let mut hosts: Vec<String> = peers.flat_map(names).collect();
        let client_hosts = [clients(self.region), ADMIN_HOST.to_owned()];
        match self.kind {
            DisasterKind::QuorumLoss { .. } | DisasterKind::ClockJump { wan_cut: false, .. } => hosts.clear(),
            DisasterKind::ClockJump { wan_cut: true, .. } => {}
            DisasterKind::FreezeRegion { inside: false } => hosts.extend(client_hosts),
            DisasterKind::FreezeRegion { inside: true } | DisasterKind::FreezeNode(_) => {
                hosts.extend(names(self.region).chain(client_hosts));
            }
        }
        let mut links = Vec::new();
        for node in self.nodes() {
            let others = hosts.iter().filter(|host| **host != node);
            links.extend(others.map(|host| (node.clone(), host.clone())));
        }
        links
    }

    /// Whether it kills nodes or sets their clocks, which no other fault may do at the same time.
    pub fn is_exclusive(&self) -> bool {
        matches!(
            self.kind,
            DisasterKind::QuorumLoss { .. } | DisasterKind::ClockJump { .. }
        )
    }

    /// How far commit timestamps may fall behind true time. A region that restarts with a wrong clock resumes from the
    /// last time that it saved, which is up to five seconds old. Otherwise a jump must not move them at all.
    pub fn commit_ts_delay(&self) -> Duration {
        match self.kind {
            DisasterKind::ClockJump { restart_after, .. } if restart_after.is_some() => Duration::from_secs(6),
            _ => Duration::ZERO,
        }
    }
}
