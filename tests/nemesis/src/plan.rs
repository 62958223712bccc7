//! Generates the fault schedule from the profile and seed alone, so that it can be printed before the run.
//!
//! ```text
//! plan := step*                 sequential, with a fault-free pause before each
//! step := fault, target, time   the mix profile also has steps of two overlapping faults
//! ```
//! A target is a role (leader or follower), which is resolved to a node when the step begins. The report names the
//! node.

use crate::cluster::NodeRef;
use crate::options::{Options, Profile};
use crate::wan::Direction;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::Duration;

mod describe;
mod topology;

/// Region names, by index.
pub const REGIONS: [&str; 2] = ["east", "west"];
/// Nodes per region.
pub const NODES: u64 = 3;
/// Machines per region: one more, for a node that joins.
pub const MACHINES: u64 = NODES + 1;
/// Upper bound on the length of a plan.
const STEPS_MAX: usize = 10_000;
/// The clock skew beyond which a leader stops assigning commit timestamps: the server's `MAX_SKEW_MS`.
pub const SKEW_ALLOWED_MS: u64 = 250;
/// Range of the constant clock offsets in the clock and mix profiles. They are within the allowed skew, so every node
/// accepts writes. One region is ahead and the other behind, so the second receives commit timestamps from its future
/// even after an intercontinental delay.
const OFFSETS_MS: std::ops::RangeInclusive<i64> = 60..=100;
/// The approximate number of fsyncs during a node's startup.
const STARTUP_SYNCS: u64 = 40;
/// The smallest clock jump that a node must detect. On top of the allowed skew, two clocks of a region may differ by 40
/// ms, and a clock reading may be 125 ms old on arrival.
const JUMP_MIN_MS: i64 = 450;

/// The Raft timing settings of every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Heartbeat interval.
    pub heartbeat_ms: u64,
    /// Minimum election timeout.
    pub election_min_ms: u64,
    /// Maximum election timeout.
    pub election_max_ms: u64,
}

impl Timing {
    /// The server's defaults. Use these for measurements that are published.
    pub const DEFAULT: Timing = Timing {
        heartbeat_ms: 150,
        election_min_ms: 500,
        election_max_ms: 750,
    };
    /// Shorter timeouts, so that thirty of them fit into a short run.
    pub const QUICK: Timing = Timing {
        heartbeat_ms: 60,
        election_min_ms: 250,
        election_max_ms: 400,
    };
}

/// Each node's constant clock offset in milliseconds, by region and node.
pub type Offsets = [[i64; NODES as usize]; REGIONS.len()];

/// The role of the node that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node that leads the most tablets of a region.
    Leader(usize),
    /// The node that leads the fewest tablets of a region.
    Follower(usize),
    /// This node, whatever it leads.
    Node(NodeRef),
}

impl Target {
    /// The region index.
    pub fn region(self) -> usize {
        match self {
            Target::Leader(region) | Target::Follower(region) => region,
            Target::Node(at) => at.region,
        }
    }
}

/// A fault and its parameters. Each variant's comment also describes its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Fault {
    /// kill -9, with a restart after `down`.
    Kill { target: Target, down: Duration },
    /// kill -9, with a restart once the other nodes have purged the log entries that the node needs.
    FallBehind { target: Target },
    /// kill -9 or, with `loses_power`, a power loss, while half of a seal is on disk.
    CrashInSeal { target: Target, loses_power: bool },
    /// SIGSTOP, with SIGCONT after `stopped`, which is `tenths` tenths of an election timeout.
    Pause {
        target: Target,
        tenths: u32,
        stopped: Duration,
    },
    /// Each node of a region gets `percent` of one core.
    CpuQuota {
        region: usize,
        percent: u32,
        duration: Duration,
    },
    /// A partition from the rest of the region or, if `total`, from everything.
    Isolate {
        target: Target,
        total: bool,
        duration: Duration,
    },
    /// A partition in one direction only.
    OneWay {
        target: Target,
        incoming: bool,
        duration: Duration,
    },
    /// An outage of the WAN link, in both directions if `direction` is `None`.
    WanCut {
        direction: Option<Direction>,
        duration: Duration,
    },
    /// Packet loss, delay and jitter on the WAN link.
    WanLoss {
        loss_per_million: u32,
        delay: Duration,
        jitter: Duration,
        duration: Duration,
    },
    /// A bandwidth limit on the WAN link.
    WanThrottle { kilobits: u32, duration: Duration },
    /// kill -9 of a whole region.
    RegionKill { region: usize, down: Duration },
    /// The node's file system loses its unsynced data. With `stopped`, the process never sees an I/O error.
    PowerLoss {
        target: Target,
        stopped: bool,
        down: Duration,
    },
    /// All nodes of a region lose power simultaneously.
    RegionPowerLoss { region: usize, down: Duration },
    /// The node's file system is full.
    DiskFull { target: Target, duration: Duration },
    /// One fsync fails after `skip` successful ones, and the node is then restarted. With `starting`, the count begins
    /// at a restart.
    SyncFails { target: Target, skip: u64, starting: bool },
    /// Every fsync hangs or fails until the node has exited by itself. It is then restarted.
    DiskBreaks { target: Target, hangs: bool },
    /// The next `syncs` fsyncs are delayed by `by`.
    SyncSlow {
        target: Target,
        syncs: u64,
        by: Duration,
        duration: Duration,
    },
    /// The clock jumps by `offset_ms` and jumps back after `duration`.
    Clock {
        target: Target,
        offset_ms: i64,
        duration: Duration,
    },
    /// The node loses its disk and joins again as a new node.
    DiskLoss { target: Target },
    /// A fourth node joins the target's zone, and leaves again once it has taken over replicas.
    Join { target: Target },
    /// A new node joins the target's zone, and the target is decommissioned.
    Decommission { target: Target },
    /// A table is split, `percent` of the way through its rows.
    Split {
        region: usize,
        table: &'static str,
        percent: usize,
    },
}

/// Faults that begin together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The fault-free time before the step.
    pub pause: Duration,
    /// One or two faults.
    pub faults: Vec<Fault>,
}

/// The fault schedule of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The nodes' Raft timing.
    pub timing: Timing,
    /// The nodes' constant clock offsets.
    pub offsets_ms: Offsets,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

impl Plan {
    /// Generates the plan for `options`.
    pub fn of(options: &Options) -> Plan {
        let mut generator = Generator {
            rng: ChaCha8Rng::seed_from_u64(options.seed),
            timing: match options.profile {
                Profile::Pause | Profile::Mix => Timing::QUICK,
                _ => Timing::DEFAULT,
            },
        };
        let steps = if let Some(kills) = options.kills {
            (0..kills).map(|n| generator.measured_kill(n)).collect()
        } else if let Some(minutes) = options.minutes {
            generator.steps_for(options.profile, |steps| total(steps) >= minutes)
        } else if let Some(count) = options.count {
            generator.steps_for(options.profile, |steps| steps.len() >= count as usize)
        } else {
            generator.pass(options.profile)
        };
        let offsets_ms = match options.profile {
            Profile::Clock | Profile::Mix => generator.offsets(),
            _ => Offsets::default(),
        };
        let mut plan = Plan {
            timing: generator.timing,
            offsets_ms,
            steps,
        };
        if let Some(count) = options.count {
            plan.steps.truncate(count as usize);
        }
        plan
    }

    /// The planned duration, excluding waits for effects and recovery.
    pub fn length(&self) -> Duration {
        total(&self.steps)
    }

    /// All faults, in order.
    pub fn faults(&self) -> impl Iterator<Item = &Fault> {
        self.steps.iter().flat_map(|step| &step.faults)
    }

    /// The IDs of all faults: the step number, followed by `b` for a step's second fault.
    pub fn ids(&self) -> impl Iterator<Item = String> {
        let steps = self.steps.iter().enumerate();
        steps.flat_map(|(number, step)| (0..step.faults.len()).map(move |which| Plan::id(number, which)))
    }

    /// The ID of one of a step's faults.
    pub fn id(step: usize, which: usize) -> String {
        format!("{}{}", step + 1, if which == 0 { "" } else { "b" })
    }

    /// The largest constant clock offset.
    pub fn offset_max_ms(&self) -> u64 {
        let offsets = self.offsets_ms.iter().flatten();
        offsets.map(|offset| offset.unsigned_abs()).max().unwrap_or(0)
    }
}

fn total(steps: &[Step]) -> Duration {
    steps.iter().map(Step::length).sum()
}

impl Step {
    fn length(&self) -> Duration {
        self.pause + self.faults.iter().map(Fault::length).max().unwrap_or_default()
    }
}

/// Generates faults from a seeded RNG.
struct Generator {
    rng: ChaCha8Rng,
    timing: Timing,
}

impl Generator {
    fn steps_for(&mut self, profile: Profile, enough: impl Fn(&[Step]) -> bool) -> Vec<Step> {
        let mut steps = Vec::new();
        while !enough(&steps) && steps.len() < STEPS_MAX {
            steps.extend(self.pass(profile));
        }
        steps
    }

    /// Every fault of the profile once, in random order.
    fn pass(&mut self, profile: Profile) -> Vec<Step> {
        let mut faults = self.faults(profile);
        faults.shuffle(&mut self.rng);
        let mut steps: Vec<Step> = Vec::new();
        for fault in faults {
            // In the mix profile about every third fault overlaps the previous one, to test their interaction.
            let joins = profile == Profile::Mix && self.rng.random_ratio(1, 3);
            match steps.last_mut() {
                Some(last) if joins && last.faults.len() == 1 && last.faults[0].may_overlap(&fault) => {
                    last.faults.push(fault);
                }
                _ => steps.push(Step {
                    pause: self.between(600, 1_400),
                    faults: vec![fault],
                }),
            }
        }
        if profile == Profile::Mix {
            topology::overlap(&mut steps);
        }
        steps
    }

    /// A leader kill for `--kills`. The regions alternate, so that each recovers while the other is hit. The node
    /// restarts only after the new leaders have responded.
    fn measured_kill(&mut self, number: u32) -> Step {
        Step {
            pause: self.between(700, 1_300),
            faults: vec![Fault::Kill {
                target: Target::Leader(number as usize % REGIONS.len()),
                down: Duration::from_millis(300),
            }],
        }
    }

    fn faults(&mut self, profile: Profile) -> Vec<Fault> {
        let leader = Target::Leader(self.rng.random_range(0..2));
        let other_leader = Target::Leader(1 - leader.region());
        let follower = Target::Follower(self.rng.random_range(0..2));
        match profile {
            Profile::Kill => vec![
                self.kill(leader),
                self.kill(other_leader),
                self.kill(follower),
                Fault::CrashInSeal {
                    target: leader,
                    loses_power: false,
                },
                Fault::FallBehind { target: follower },
            ],
            Profile::Pause => vec![
                self.pause(leader, 5),
                self.pause(other_leader, 30),
                self.pause(leader, 300),
            ],
            Profile::CpuQuota => vec![Fault::CpuQuota {
                region: leader.region(),
                percent: self.rng.random_range(4..=8),
                duration: self.between(18_000, 22_000),
            }],
            Profile::Partition => self.partitions(leader, other_leader, follower),
            Profile::WanCut => self.wan_faults(),
            Profile::RegionKill => vec![Fault::RegionKill {
                region: leader.region(),
                down: self.between(3_000, 5_000),
            }],
            Profile::PowerLoss => vec![
                self.power_loss(leader),
                self.power_loss(follower),
                Fault::CrashInSeal {
                    target: leader,
                    loses_power: true,
                },
                Fault::RegionPowerLoss {
                    region: other_leader.region(),
                    down: self.between(200, 1_000),
                },
            ],
            Profile::DiskFull => vec![self.disk_full(leader), self.disk_full(follower)],
            Profile::Fsync => vec![
                self.sync_fails(leader, false),
                self.sync_slow(other_leader),
                self.sync_fails(follower, true),
                Fault::DiskBreaks {
                    target: leader,
                    hangs: true,
                },
                Fault::DiskBreaks {
                    target: other_leader,
                    hangs: false,
                },
            ],
            Profile::Clock => self.clocks(leader, other_leader),
            Profile::Topology => self.topology_changes(leader, other_leader, follower),
            Profile::Operator | Profile::Longevity => unreachable!("{} has a plan of its own", profile.name()),
            Profile::Mix => Profile::SINGLE.into_iter().flat_map(|p| self.faults(p)).collect(),
        }
    }

    fn kill(&mut self, target: Target) -> Fault {
        Fault::Kill {
            target,
            down: self.between(200, 2_500),
        }
    }

    fn pause(&mut self, target: Target, tenths: u32) -> Fault {
        Fault::Pause {
            target,
            tenths,
            stopped: Duration::from_millis(self.timing.election_max_ms * u64::from(tenths) / 10),
        }
    }

    fn partitions(&mut self, leader: Target, other_leader: Target, follower: Target) -> Vec<Fault> {
        vec![
            // Clients still reach the old leader, which must not serve stale reads.
            Fault::Isolate {
                target: leader,
                total: false,
                duration: self.between(2_500, 4_000),
            },
            Fault::Isolate {
                target: follower,
                total: true,
                duration: self.between(1_000, 3_000),
            },
            Fault::OneWay {
                target: other_leader,
                incoming: true,
                duration: self.between(2_500, 4_000),
            },
            Fault::OneWay {
                target: leader,
                incoming: false,
                duration: self.between(2_500, 4_000),
            },
        ]
    }

    fn wan_faults(&mut self) -> Vec<Fault> {
        let direction = *[Direction::EastToWest, Direction::WestToEast]
            .choose(&mut self.rng)
            .expect("there are two directions");
        vec![
            Fault::WanCut {
                direction: None,
                duration: self.between(4_000, 6_000),
            },
            Fault::WanCut {
                direction: Some(direction),
                duration: self.between(2_500, 4_000),
            },
            Fault::WanLoss {
                loss_per_million: self.rng.random_range(20_000..150_000),
                delay: self.between(20, 120),
                jitter: self.between(0, 60),
                duration: self.between(2_500, 4_000),
            },
            Fault::WanThrottle {
                kilobits: self.rng.random_range(30..90),
                duration: self.between(2_000, 3_000),
            },
        ]
    }

    fn power_loss(&mut self, target: Target) -> Fault {
        Fault::PowerLoss {
            target,
            stopped: self.rng.random_ratio(2, 3),
            down: self.between(100, 1_500),
        }
    }

    fn disk_full(&mut self, target: Target) -> Fault {
        Fault::DiskFull {
            target,
            duration: self.between(3_000, 5_000),
        }
    }

    fn sync_fails(&mut self, target: Target, starting: bool) -> Fault {
        let within = if starting { STARTUP_SYNCS } else { 200 };
        Fault::SyncFails {
            target,
            skip: self.rng.random_range(0..within),
            starting,
        }
    }

    fn sync_slow(&mut self, target: Target) -> Fault {
        let by = self.between(30, 400);
        Fault::SyncSlow {
            target,
            syncs: self.rng.random_range(5..20),
            by,
            duration: self.between(2_500, 3_500),
        }
    }

    fn clocks(&mut self, leader: Target, other_leader: Target) -> Vec<Fault> {
        let sign = if self.rng.random_ratio(1, 2) { 1 } else { -1 };
        vec![
            // A jump just beyond the allowed skew must be detected.
            Fault::Clock {
                target: leader,
                offset_ms: sign * self.rng.random_range(JUMP_MIN_MS..2_000),
                duration: self.between(3_000, 4_000),
            },
            Fault::Clock {
                target: other_leader,
                offset_ms: -3_600_000,
                duration: self.between(3_000, 4_000),
            },
            Fault::Clock {
                target: leader,
                offset_ms: 3_600_000,
                duration: self.between(3_000, 4_000),
            },
        ]
    }

    fn offsets(&mut self) -> Offsets {
        let ahead = self.rng.random_range(0..REGIONS.len());
        let mut offsets = Offsets::default();
        for (region, nodes) in offsets.iter_mut().enumerate() {
            let sign = if region == ahead { 1 } else { -1 };
            nodes.fill_with(|| sign * self.rng.random_range(OFFSETS_MS));
        }
        offsets
    }

    fn between(&mut self, low_ms: u64, high_ms: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(low_ms..=high_ms))
    }
}
