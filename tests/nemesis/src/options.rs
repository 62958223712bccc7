//! Command-line options and fault profiles.

use anyhow::Context;
use clap::{Parser, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;
use tidemark_harness::world::binary;

const EXAMPLES: &str = "\
Examples:
  ./x nemesis --profile kill                       one pass, about half a minute
  ./x nemesis --profile mix --minutes 30 --seed 7  all faults, for half an hour
  ./x nemesis --profile kill --kills 100           leader failover time: p50, p99
  ./x nemesis --profile power-loss --count 200     200 power losses
  ./x nemesis --profile operator --seed 4          30 faults and recovery commands in random order
  ./x nemesis --profile longevity --minutes 10     a fleet on small nodes, whose resources must stay level
  ./x nemesis --profile partition --show-plan      print the plan without running it

Needs root (namespaces, mounts, cgroups) and the packages iproute2, iptables, xfsprogs, faketime, util-linux. With
--without-root the servers listen on loopback and only these profiles work: kill, pause, region-kill, fsync, clock,
topology, longevity. The operator profile always runs on loopback.";

const EQUAL_WITHIN_S: u64 = 90;
/// The shortest longevity run, and its default length. In a shorter run, readings would expire during a fault.
pub const LONGEVITY_MIN: Duration = Duration::from_secs(600);

/// Inject faults into two regions of three servers under load, then check the clients' history.
#[derive(Clone, Debug, Parser)]
#[command(name = "tidemark-nemesis", version, after_help = EXAMPLES)]
pub struct Options {
    /// The faults to inject.
    #[arg(long, value_enum)]
    pub profile: Profile,

    /// Inject faults for this long. Without --minutes, --kills or --count, each of the profile's faults runs once.
    #[arg(long, value_name = "M", value_parser = minutes)]
    pub minutes: Option<Duration>,

    /// Seed for the plan and the load.
    #[arg(long, default_value_t = 1, value_name = "S")]
    pub seed: u64,

    /// Kill a leader this many times and inject nothing else.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub kills: Option<u32>,

    /// Run this many steps of the profile.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(conflicts_with_all = ["kills", "minutes"])]
    pub count: Option<u32>,

    /// Seconds that the regions may take to converge after the load stops, or to recover in the operator profile.
    #[arg(long, value_name = "N", default_value_t = EQUAL_WITHIN_S)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub equal_within: u64,

    /// Test the tidemarkd and tidemark in this directory. Only for the profiles operator and longevity.
    #[arg(long, value_name = "DIR")]
    pub binaries: Option<PathBuf>,

    /// Write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,

    /// Draw the figures of a longevity run into this SVG file, once a minute [default: in the run's directory].
    #[arg(long, value_name = "FILE")]
    pub chart: Option<PathBuf>,

    /// Print the plan and exit.
    #[arg(long)]
    pub show_plan: bool,

    /// Run on loopback and in plain directories, without the faults that need root.
    #[arg(long)]
    pub without_root: bool,

    /// Keep the directory with configurations, logs, data and history. A failed run always keeps it.
    #[arg(long)]
    pub keep: bool,
}

/// A group of related faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// kill -9 of leaders and followers.
    Kill,
    /// SIGSTOP for half, three and thirty election timeouts.
    Pause,
    /// A CPU quota of a few percent for each node of a region.
    CpuQuota,
    /// Full and one-way partitions of a node.
    Partition,
    /// Outages, loss, delay and throttling on the link between the regions.
    WanCut,
    /// kill -9 of a whole region.
    RegionKill,
    /// File systems lose their unsynced data.
    PowerLoss,
    /// Full disks.
    DiskFull,
    /// Failing, slow and hung fsyncs.
    Fsync,
    /// Clock skew and jumps.
    Clock,
    /// Lost disks, nodes that join or are decommissioned, and splits.
    Topology,
    /// All of the above.
    Mix,
    /// Failovers, resyncs, schema changes and backups between outages, wipes and disk rollbacks.
    Operator,
    /// A fleet, a rollup, a reader of changes and backups on small nodes, with a fault every few minutes.
    Longevity,
}

impl Profile {
    /// The profiles that [`Profile::Mix`] combines.
    pub const SINGLE: [Profile; 11] = [
        Profile::Kill,
        Profile::Pause,
        Profile::Partition,
        Profile::WanCut,
        Profile::RegionKill,
        Profile::PowerLoss,
        Profile::DiskFull,
        Profile::Fsync,
        Profile::Clock,
        Profile::Topology,
        Profile::CpuQuota,
    ];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Profile::Kill => "kill",
            Profile::Pause => "pause",
            Profile::CpuQuota => "cpu-quota",
            Profile::Partition => "partition",
            Profile::WanCut => "wan-cut",
            Profile::RegionKill => "region-kill",
            Profile::PowerLoss => "power-loss",
            Profile::DiskFull => "disk-full",
            Profile::Fsync => "fsync",
            Profile::Clock => "clock",
            Profile::Topology => "topology",
            Profile::Mix => "mix",
            Profile::Operator => "operator",
            Profile::Longevity => "longevity",
        }
    }

    /// Whether the profile needs network namespaces, mounts or cgroups.
    pub fn needs_root(self) -> bool {
        match self {
            Profile::Kill
            | Profile::Pause
            | Profile::RegionKill
            | Profile::Fsync
            | Profile::Clock
            | Profile::Topology
            | Profile::Operator
            | Profile::Longevity => false,
            Profile::CpuQuota
            | Profile::Partition
            | Profile::WanCut
            | Profile::PowerLoss
            | Profile::DiskFull
            | Profile::Mix => true,
        }
    }
}

impl Options {
    /// True for a run that has tight bounds on recovery time and lag: one with `--minutes` or `--kills`, or a
    /// longevity run.
    pub fn is_long(&self) -> bool {
        self.minutes.is_some() || self.kills.is_some() || self.profile == Profile::Longevity
    }

    /// Why the options do not fit the profile, if they do not.
    pub fn conflict(&self) -> Option<&'static str> {
        match self.profile {
            Profile::Longevity if self.count.is_some() || self.kills.is_some() => {
                Some("the longevity profile takes --minutes, not --count or --kills")
            }
            Profile::Longevity if self.minutes.is_some_and(|minutes| minutes < LONGEVITY_MIN) => {
                Some("the longevity profile needs --minutes 10 or more")
            }
            Profile::Longevity => None,
            _ if self.chart.is_some() => Some("--chart needs --profile longevity"),
            Profile::Operator if self.minutes.is_some() || self.kills.is_some() => {
                Some("the operator profile takes --count, not --minutes or --kills")
            }
            Profile::Operator => None,
            _ => self
                .binaries
                .as_ref()
                .map(|_| "--binaries needs --profile operator or longevity"),
        }
    }

    /// The path of a program under test.
    pub fn program(&self, name: &str) -> anyhow::Result<PathBuf> {
        let Some(dir) = &self.binaries else {
            return binary(name);
        };
        let path = dir.join(name).canonicalize();
        path.with_context(|| format!("no {name} in {}", dir.display()))
    }

    /// How long the regions may take to converge.
    pub fn equal_within(&self) -> Duration {
        Duration::from_secs(self.equal_within)
    }

    /// The command that reproduces the run.
    pub fn command(&self) -> String {
        let mut command = format!("./x nemesis --profile {} --seed {}", self.profile.name(), self.seed);
        if let Some(minutes) = self.minutes {
            command += &format!(" --minutes {}", minutes.as_secs_f64() / 60.0);
        }
        if let Some(kills) = self.kills {
            command += &format!(" --kills {kills}");
        }
        if let Some(count) = self.count {
            command += &format!(" --count {count}");
        }
        if self.equal_within != EQUAL_WITHIN_S {
            command += &format!(" --equal-within {}", self.equal_within);
        }
        if let Some(binaries) = &self.binaries {
            command += &format!(" --binaries {}", binaries.display());
        }
        if self.without_root {
            command += " --without-root";
        }
        command
    }
}

fn minutes(text: &str) -> Result<Duration, String> {
    let minutes: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if (0.1..=10_000.0).contains(&minutes) {
        Ok(Duration::from_secs_f64(minutes * 60.0))
    } else {
        Err("must be between 0.1 and 10000".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn usage_is_sound() {
        <Options as CommandFactory>::command().debug_assert();
        assert!(Options::try_parse_from(["n", "--profile", "kill", "--count", "1", "--minutes", "1"]).is_err());
        assert!(Options::try_parse_from(["n", "--profile", "kill", "--minutes", "0"]).is_err());
        assert!(Options::try_parse_from(["n"]).is_err());
    }

    #[test]
    fn the_command_repeats_the_run() {
        let line = [
            "n",
            "--profile",
            "wan-cut",
            "--minutes",
            "0.5",
            "--seed",
            "9",
            "--equal-within",
            "20",
            "--without-root",
        ];
        let options = Options::try_parse_from(line).unwrap();
        assert_eq!(
            options.command(),
            "./x nemesis --profile wan-cut --seed 9 --minutes 0.5 --equal-within 20 --without-root"
        );
        for profile in Profile::SINGLE {
            let again = Options::try_parse_from(["n", "--profile", profile.name()]).unwrap();
            assert_eq!(again.profile, profile);
        }
    }
}
