//! The time scale of a run, the size of its nodes, and its faults. All follow from its length and its seed.

use super::{WEST, fleet};
use crate::cluster::{NodeRef, SHORT_LOG_RETENTION, Setting};
use crate::options::{LONGEVITY_MIN, Options};
use crate::plan::{Fault, NODES, REGIONS, Target, Timing};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::fmt;
use std::time::Duration;

pub(super) const MIB: u64 = 1 << 20;
/// The least `node.memory` that a node accepts.
pub(super) const MEMORY_MIB: u64 = 256;
/// The run sets this size, because no metric reports the row cache's limit.
pub(super) const ROW_CACHE_MIB: u64 = 16;
const RESERVE_MIB: u64 = 48;
/// What a disk has besides the space for the readings: the reserve, the logs, and the spare space that budgets follow.
const DISK_OVERHEAD_MIB: u64 = 256;
/// A time block of a minute stands for the default of an hour.
const BLOCK_MAX: Duration = Duration::from_secs(60);
/// The engine drops this many time blocks together.
const PARTITION_BLOCKS: u32 = 4;
const TTL_BLOCKS: u32 = 2 * PARTITION_BLOCKS;
/// The time blocks shrink until a run lasts this many TTLs: two to fill the table, and three in which a leak shows.
const TTLS_MIN: u32 = 5;
/// The backlog budget holds east's writes of about this many time blocks.
const BACKLOG_BLOCKS: u32 = 2;
const FAULT_INTERVAL_MAX: Duration = Duration::from_secs(180);
/// The first events of a round, which exhaust a budget.
pub(super) const BUDGET_EVENTS: usize = 3;
/// How long a node is down, stopped or isolated.
const NODE_OUTAGE: Duration = Duration::from_secs(15);

/// Three times the defaults. Heartbeats would otherwise take much of the run's CPU, and a slow machine would miss some.
pub(super) const TIMING: Timing = Timing {
    heartbeat_ms: 450,
    election_min_ms: 1_500,
    election_max_ms: 2_250,
};

/// What happens to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// East's link is paused until its backlog exceeds the budget. The operator then resyncs it.
    LinkExpires,
    /// A table in west is written until its change log exceeds the share of the disks. The table is then dropped.
    ChangesOverflow,
    /// This node stays down until the others have given up their Raft log for it.
    LogOverflows(NodeRef),
    /// A fault that the other profiles have too.
    Fault(Fault),
}

/// An event, and its earliest time since the start of the fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) at: Duration,
    pub(super) event: Event,
}

/// The plan of a longevity run.
#[derive(Clone, Debug)]
pub struct Schedule {
    pub(super) length: Duration,
    /// The length of a time block, and of a window that the run counts. It is a whole number of seconds.
    pub(super) block: Duration,
    /// Whether each node has a small disk of its own. That needs root.
    pub(super) has_disks: bool,
    pub(super) steps: Vec<Step>,
}

impl Schedule {
    /// Generates the schedule for `options`.
    pub fn of(options: &Options) -> Schedule {
        let length = options.minutes.unwrap_or(LONGEVITY_MIN);
        let block = Duration::from_secs((length / (TTLS_MIN * TTL_BLOCKS)).as_secs());
        let mut schedule = Schedule {
            length,
            block: block.min(BLOCK_MAX),
            has_disks: !options.without_root,
            steps: Vec::new(),
        };
        let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
        let events = std::iter::repeat_with(|| schedule.round(&mut rng)).flatten();
        let interval = FAULT_INTERVAL_MAX.min(schedule.ttl() * 5 / 8);
        let times = (0..).map(|number| 2 * schedule.block + number * interval);
        let times = times.take_while(|at| *at + schedule.ttl() <= length);
        schedule.steps = times.zip(events).map(|(at, event)| Step { at, event }).collect();
        schedule
    }

    /// Every event once. Those that exhaust a budget come first, so that the first two TTLs include their cost.
    /// A resync costs more files the more time blocks it copies, so the link expires only once the table is full.
    fn round(&self, rng: &mut ChaCha8Rng) -> Vec<Event> {
        let lagging = NodeRef {
            region: WEST,
            node: rng.random_range(2..=NODES),
        };
        let mut any_node = |first| {
            Target::Node(NodeRef {
                region: rng.random_range(0..REGIONS.len()),
                node: rng.random_range(first..=NODES),
            })
        };
        // A restart would hide a leak of memory or descriptors, so the first node of each region is never killed.
        let mut faults = vec![
            Fault::Kill {
                target: any_node(2),
                down: NODE_OUTAGE,
            },
            Fault::Pause {
                target: any_node(1),
                tenths: (10 * NODE_OUTAGE.as_millis() as u64 / TIMING.election_max_ms) as u32,
                stopped: NODE_OUTAGE,
            },
        ];
        let mut events = Vec::new();
        if self.has_disks {
            events.push(Event::ChangesOverflow);
            faults.push(Fault::WanCut {
                direction: None,
                duration: self.block / 2,
            });
            faults.push(Fault::Isolate {
                target: any_node(1),
                total: true,
                duration: NODE_OUTAGE,
            });
        }
        events.push(Event::LogOverflows(lagging));
        events.push(Event::LinkExpires);
        events.extend(faults.into_iter().map(Event::Fault));
        events
    }

    pub(super) fn ttl(&self) -> Duration {
        TTL_BLOCKS * self.block
    }

    /// The period in which disk usage rises and falls.
    pub(super) fn partition(&self) -> Duration {
        PARTITION_BLOCKS * self.block
    }

    pub(super) fn disk_mib(&self) -> u32 {
        let readings = fleet::BYTES_PER_SECOND * (self.ttl() + self.partition()).as_secs();
        (DISK_OVERHEAD_MIB + readings / MIB) as u32
    }

    pub(super) fn backlog_bytes(&self) -> u64 {
        fleet::EAST_BYTES_PER_SECOND * (BACKLOG_BLOCKS * self.block).as_secs()
    }

    /// The settings of every node. Periodic work is scaled like the time blocks.
    pub(super) fn settings(&self) -> Vec<Setting> {
        let mut settings = vec![
            Setting::computed("node.memory", format!("{MEMORY_MIB}MiB")),
            Setting::computed("storage.row_cache", format!("{ROW_CACHE_MIB}MiB")),
            Setting::computed("storage.disk_reserve", format!("{RESERVE_MIB}MiB")),
            Setting::new("storage.log_segment", "1MiB"),
            // Health requires that the retained Raft log covers this time.
            Setting::computed("cluster.dead_node_timeout", format!("{}s", 2 * NODE_OUTAGE.as_secs())),
            Setting::new("replication.closed_timestamp_interval", "1s"),
            Setting::computed("storage.gc_interval", format!("{}s", self.block.as_secs())),
            Setting::computed("storage.scrub_interval", format!("{}s", self.ttl().as_secs())),
        ];
        if self.has_disks {
            let usable_bytes = (u64::from(self.disk_mib()) - RESERVE_MIB) * MIB;
            let percent = (100 * self.backlog_bytes() / usable_bytes).max(1);
            settings.push(Setting::computed(
                "replication.backlog_budget_percent",
                percent.to_string(),
            ));
        } else {
            settings.push(SHORT_LOG_RETENTION);
        }
        settings
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::LinkExpires => write!(f, "pause the link east->west until it expires, then resync it"),
            Event::ChangesOverflow => write!(f, "write to a table in west until the disks cut its change log"),
            Event::LogOverflows(at) => write!(f, "kill -9 {at}, restart it once the log that it needs is purged"),
            Event::Fault(fault) => write!(f, "{fault}"),
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "plan: {} s, time blocks of {} s, a TTL of {} s, {MEMORY_MIB} MiB of memory",
            self.length.as_secs(),
            self.block.as_secs(),
            self.ttl().as_secs()
        )?;
        if self.has_disks {
            write!(f, ", disks of {} MiB", self.disk_mib())?;
        }
        writeln!(f)?;
        for (number, step) in (1..).zip(&self.steps) {
            writeln!(f, "{number:4}  +{:6} s  {}", step.at.as_secs(), step.event)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn schedule(arguments: &str) -> Schedule {
        let line = format!("nemesis --profile longevity {arguments}");
        Schedule::of(&Options::try_parse_from(line.split_whitespace()).unwrap())
    }

    #[test]
    fn only_a_short_run_has_blocks_of_less_than_a_minute() {
        assert_eq!(schedule("").block, Duration::from_secs(15));
        assert_eq!(schedule("--minutes 40").block, BLOCK_MAX);
        assert_eq!(schedule("--minutes 120").block, BLOCK_MAX);
    }

    #[test]
    fn the_reference_period_has_a_resync_of_a_full_table() {
        for arguments in ["", "--minutes 120"] {
            let schedule = schedule(arguments);
            let resync = schedule.steps.iter().find(|step| step.event == Event::LinkExpires);
            let at = resync.unwrap().at;
            assert!((schedule.ttl()..2 * schedule.ttl()).contains(&at), "{at:?}");
        }
    }

    #[test]
    fn the_first_node_of_a_region_is_never_restarted() {
        let mut restarts = 0;
        for step in schedule("--minutes 3000").steps {
            match step.event {
                Event::LogOverflows(at) => assert!(at.node > 1),
                Event::Fault(Fault::Kill { target, .. }) => assert!(matches!(target, Target::Node(at) if at.node > 1)),
                _ => continue,
            }
            restarts += 1;
        }
        assert!(restarts > 100);
    }
}
