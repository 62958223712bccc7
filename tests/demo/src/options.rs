//! The demo's command line and the duration of its phases.

use clap::Parser;
use std::path::PathBuf;
use std::time::Duration;

const EXAMPLES: &str = "\
Examples:
  ./x demo                                  30 seconds of load, four failures and a report
  ./x demo --seconds 120 --rate 2000        a longer run with more load
  ./x demo --csv sensors --json report.json also load sensor files; write the report as JSON
  ./x demo --seed 7 --keep                  different readings; then leave the regions running, with a web console

The last line of the report is:
  demo: ok lost=0 equal=true leader_gap_ms=... quorum_rto_ms=... rto_ms=... rpo_ms=... converge_ms=... rebuild_ms=...

The exit code is 0 only if no acknowledged write is lost and both regions are equal.";

/// Run two regions of three servers under load, kill a leader, two zones and a region, rebuild it, and audit.
#[derive(Clone, Debug, Parser)]
#[command(name = "tidemark-demo", version, after_help = EXAMPLES)]
pub struct Options {
    /// Minimum duration of the load, in seconds; waiting for recovery can extend it.
    #[arg(long, default_value_t = 30, value_name = "N", value_parser = clap::value_parser!(u64).range(12..=86_400))]
    pub seconds: u64,

    /// Also load every *.csv file in this directory (header `timestamp,value`, UTC times).
    #[arg(long, value_name = "DIR")]
    pub csv: Option<PathBuf>,

    /// Seed for the generated readings.
    #[arg(long, default_value_t = 1, value_name = "S")]
    pub seed: u64,

    /// Write the report to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,

    /// Number of devices, with ten metrics each.
    #[arg(long, default_value_t = 10_000, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(8..=1_000_000))]
    pub devices: u32,

    /// Points per second; a point is one device's ten metrics at one time.
    #[arg(long, default_value_t = 500, value_name = "POINTS")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rate: u32,

    /// After the report, print the console's URL and leave the regions running until Ctrl-C.
    #[arg(long)]
    pub keep: bool,

    /// Put configurations, logs and data into this new directory. By default they are kept only after a failure.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// How long each phase lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Before any fault. Replication is enabled halfway through.
    pub steady: Duration,
    /// After the leader is killed. Its node restarts during this phase.
    pub leader_lost: Duration,
    /// While two zones of east are down.
    pub quorum_lost: Duration,
    /// After east is killed.
    pub region_lost: Duration,
    /// After east is restarted.
    pub region_back: Duration,
    /// How long the killed leader's node stays down.
    pub node_pause: Duration,
}

impl Options {
    /// Divides the duration: 15% without a quorum, 25% after the leader kill, and 20% for each other phase.
    pub fn plan(&self) -> Plan {
        let part = |percent: u64| Duration::from_millis(self.seconds * 10 * percent);
        let leader_lost = part(25);
        Plan {
            steady: part(20),
            leader_lost,
            quorum_lost: part(15),
            region_lost: part(20),
            region_back: part(20),
            node_pause: Duration::from_secs(3).min(leader_lost / 2),
        }
    }

    /// Deadline for the whole run, including startup, catch-up, the audits and the rebuild.
    pub fn deadline(&self) -> Duration {
        Duration::from_secs(self.seconds * 3 + 400)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_plan_adds_up() {
        for seconds in ["12", "30", "600"] {
            let options = Options::try_parse_from(["demo", "--seconds", seconds]).unwrap();
            let plan = options.plan();
            let sum = plan.steady + plan.leader_lost + plan.quorum_lost + plan.region_lost + plan.region_back;
            assert_eq!(sum.as_secs(), options.seconds);
            assert!(plan.node_pause < plan.leader_lost);
        }
    }

    #[test]
    fn arguments_are_validated() {
        Options::command().debug_assert();
        assert!(Options::try_parse_from(["demo", "--seconds", "11"]).is_err());
        assert!(Options::try_parse_from(["demo", "--rate", "0"]).is_err());
        assert!(
            Options::command()
                .render_long_help()
                .to_string()
                .contains("./x demo --seed")
        );
    }
}
