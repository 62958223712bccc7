//! Properties and descriptions of faults, for the printed plan and the report.

use super::{Fault, Plan, REGIONS, Target};
use crate::wan::Direction;
use std::fmt;
use std::time::Duration;

impl Fault {
    /// The planned duration.
    pub fn length(&self) -> Duration {
        match *self {
            Fault::Kill { down, .. }
            | Fault::RegionKill { down, .. }
            | Fault::PowerLoss { down, .. }
            | Fault::RegionPowerLoss { down, .. } => down,
            Fault::Pause { stopped, .. } => stopped,
            Fault::Isolate { duration, .. }
            | Fault::OneWay { duration, .. }
            | Fault::WanCut { duration, .. }
            | Fault::WanLoss { duration, .. }
            | Fault::WanThrottle { duration, .. }
            | Fault::DiskFull { duration, .. }
            | Fault::CpuQuota { duration, .. }
            | Fault::SyncSlow { duration, .. }
            | Fault::Clock { duration, .. } => duration,
            // Estimated time for the log purge and a restart.
            Fault::FallBehind { .. } => Duration::from_secs(5),
            // Estimated time for the skipped fsyncs or the next seal, and a restart.
            Fault::SyncFails { .. } | Fault::CrashInSeal { .. } => Duration::from_secs(3),
            // Estimated time until other nodes lead.
            Fault::DiskBreaks { hangs, .. } => Duration::from_secs(if hangs { 6 } else { 1 }),
            // Estimated times for moving the replicas, and for a split.
            Fault::DiskLoss { .. } | Fault::Decommission { .. } => Duration::from_secs(3),
            Fault::Join { .. } => Duration::from_secs(6),
            Fault::Split { .. } => Duration::from_millis(500),
        }
    }

    /// The name of the fault's kind.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Kill { .. } => "kill",
            Fault::FallBehind { .. } => "fall-behind",
            Fault::CrashInSeal { .. } => "crash-in-seal",
            Fault::Pause { .. } => "pause",
            Fault::CpuQuota { .. } => "cpu-quota",
            Fault::Isolate { .. } => "isolate",
            Fault::OneWay { .. } => "one-way",
            Fault::WanCut { .. } => "wan-cut",
            Fault::WanLoss { .. } => "wan-storm",
            Fault::WanThrottle { .. } => "wan-narrow",
            Fault::RegionKill { .. } => "region-kill",
            Fault::PowerLoss { .. } => "power-loss",
            Fault::RegionPowerLoss { .. } => "region-power-loss",
            Fault::DiskFull { .. } => "disk-full",
            Fault::SyncFails { .. } => "sync-fails",
            Fault::SyncSlow { .. } => "sync-slow",
            Fault::DiskBreaks { hangs: true, .. } => "disk-hangs",
            Fault::DiskBreaks { hangs: false, .. } => "disk-fails",
            Fault::Clock { .. } => "clock",
            Fault::DiskLoss { .. } => "disk-loss",
            Fault::Join { .. } => "join",
            Fault::Decommission { .. } => "decommission",
            Fault::Split { .. } => "split",
        }
    }

    /// The group under which its gap is reported. Pauses are grouped by length.
    pub fn measured_as(&self) -> String {
        match self {
            Fault::Pause { tenths, .. } => {
                format!("pause of {} election timeouts", f64::from(*tenths) / 10.0)
            }
            _ => self.kind().to_owned(),
        }
    }

    /// The affected region, or `None` for the WAN link.
    pub fn region(&self) -> Option<usize> {
        match *self {
            Fault::WanCut { .. } | Fault::WanLoss { .. } | Fault::WanThrottle { .. } => None,
            Fault::CpuQuota { region, .. }
            | Fault::RegionKill { region, .. }
            | Fault::RegionPowerLoss { region, .. }
            | Fault::Split { region, .. } => Some(region),
            Fault::Kill { target, .. }
            | Fault::FallBehind { target }
            | Fault::CrashInSeal { target, .. }
            | Fault::DiskLoss { target }
            | Fault::Join { target }
            | Fault::Decommission { target }
            | Fault::Pause { target, .. }
            | Fault::Isolate { target, .. }
            | Fault::OneWay { target, .. }
            | Fault::PowerLoss { target, .. }
            | Fault::DiskFull { target, .. }
            | Fault::SyncFails { target, .. }
            | Fault::SyncSlow { target, .. }
            | Fault::DiskBreaks { target, .. }
            | Fault::Clock { target, .. } => Some(target.region()),
        }
    }

    /// The affected role, region or link.
    pub fn victim(&self) -> String {
        match *self {
            Fault::WanCut {
                direction: Some(Direction::EastToWest),
                ..
            } => "east->west".into(),
            Fault::WanCut {
                direction: Some(Direction::WestToEast),
                ..
            } => "west->east".into(),
            Fault::WanCut { .. } | Fault::WanLoss { .. } | Fault::WanThrottle { .. } => "east<->west".into(),
            Fault::CpuQuota { region, .. }
            | Fault::RegionKill { region, .. }
            | Fault::RegionPowerLoss { region, .. }
            | Fault::Split { region, .. } => REGIONS[region].into(),
            Fault::Kill { target, .. }
            | Fault::FallBehind { target }
            | Fault::CrashInSeal { target, .. }
            | Fault::DiskLoss { target }
            | Fault::Join { target }
            | Fault::Decommission { target }
            | Fault::Pause { target, .. }
            | Fault::Isolate { target, .. }
            | Fault::OneWay { target, .. }
            | Fault::PowerLoss { target, .. }
            | Fault::DiskFull { target, .. }
            | Fault::SyncFails { target, .. }
            | Fault::SyncSlow { target, .. }
            | Fault::DiskBreaks { target, .. }
            | Fault::Clock { target, .. } => target.to_string(),
        }
    }

    /// Whether two faults may overlap: they must affect different regions, or a region and the link. Two faults in one
    /// region would usually cost its quorum, which the region faults already cover. Topology changes are the
    /// exception.
    pub fn may_overlap(&self, other: &Fault) -> bool {
        self.region() != other.region() || self.tolerates(other) || other.tolerates(self)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Leader(region) => write!(f, "the leader in {}", REGIONS[*region]),
            Target::Follower(region) => write!(f, "a follower in {}", REGIONS[*region]),
            Target::Node(at) => write!(f, "{at}"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (victim, ms) = (self.victim(), self.length().as_millis());
        match self {
            Fault::Kill { .. } => write!(f, "kill -9 {victim}, restart it after {ms} ms"),
            Fault::CrashInSeal { loses_power: true, .. } => write!(f, "{victim} loses power during a seal"),
            Fault::CrashInSeal { .. } => write!(f, "kill -9 {victim} during a seal"),
            Fault::FallBehind { .. } => write!(f, "kill -9 {victim}, restart it once the log that it needs is purged"),
            Fault::Pause { tenths, .. } => {
                write!(
                    f,
                    "stop {victim} for {ms} ms, {}.{} election timeouts",
                    tenths / 10,
                    tenths % 10
                )
            }
            Fault::CpuQuota { percent, .. } => {
                write!(f, "limit each node of {victim} to {percent} % of a core for {ms} ms")
            }
            Fault::Isolate { total: true, .. } => write!(f, "isolate {victim} completely for {ms} ms"),
            Fault::Isolate { .. } => write!(
                f,
                "isolate {victim} from its region for {ms} ms; clients still reach it"
            ),
            Fault::OneWay { incoming: true, .. } => write!(f, "drop region traffic to {victim} for {ms} ms"),
            Fault::OneWay { .. } => write!(f, "drop region traffic from {victim} for {ms} ms"),
            Fault::WanCut { .. } => write!(f, "cut the link {victim} for {ms} ms"),
            Fault::WanLoss {
                loss_per_million,
                delay,
                jitter,
                ..
            } => write!(
                f,
                "the link {victim} loses {}.{} % of packets and delays them by {} to {} ms for {ms} ms",
                loss_per_million / 10_000,
                loss_per_million / 1_000 % 10,
                delay.as_millis(),
                (*delay + *jitter).as_millis()
            ),
            Fault::WanThrottle { kilobits, .. } => {
                write!(f, "limit the link {victim} to {kilobits} kbit/s for {ms} ms")
            }
            Fault::RegionKill { .. } => write!(f, "kill -9 all of {victim}, restart it after {ms} ms"),
            Fault::PowerLoss { stopped: true, .. } => write!(f, "{victim} loses power, back after {ms} ms"),
            Fault::PowerLoss { .. } => {
                write!(
                    f,
                    "the disk of {victim} fails, then the node loses power; back after {ms} ms"
                )
            }
            Fault::RegionPowerLoss { .. } => write!(f, "all of {victim} loses power, back after {ms} ms"),
            Fault::DiskFull { .. } => write!(f, "the disk of {victim} is full for {ms} ms"),
            Fault::SyncFails {
                skip, starting: true, ..
            } => write!(f, "kill -9 {victim}, then fail sync {} after its restart", skip + 1),
            Fault::SyncFails { skip, .. } => write!(f, "fail sync {} of {victim}, counted from now", skip + 1),
            Fault::SyncSlow { syncs, by, .. } => {
                write!(f, "{syncs} syncs of {victim} take {} ms longer", by.as_millis())
            }
            Fault::DiskBreaks { hangs: true, .. } => write!(f, "every sync of {victim} hangs"),
            Fault::DiskBreaks { hangs: false, .. } => write!(f, "every sync of {victim} fails"),
            Fault::Clock { offset_ms, .. } => write!(f, "the clock of {victim} jumps by {offset_ms} ms for {ms} ms"),
            Fault::DiskLoss { .. } => write!(f, "wipe {victim}, which joins again as a new node"),
            Fault::Join { .. } => write!(f, "add a node beside {victim}, decommission it after rebalancing"),
            Fault::Decommission { .. } => write!(f, "add a node beside {victim}, decommission the old one"),
            Fault::Split { table, percent, .. } => write!(f, "split {table} in {victim} at {percent} % of its rows"),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "plan: {} steps, about {} s of faults; election timeout {} to {} ms",
            self.steps.len(),
            self.length().as_secs(),
            self.timing.election_min_ms,
            self.timing.election_max_ms
        )?;
        if self.offset_max_ms() > 0 {
            let nodes = REGIONS.iter().zip(self.offsets_ms).flat_map(|(region, offsets)| {
                let nodes = (1..).zip(offsets);
                nodes.map(move |(node, offset_ms)| format!("{region}/n{node} {offset_ms:+}"))
            });
            writeln!(f, "clocks, ms ahead: {}", nodes.collect::<Vec<_>>().join(", "))?;
        }
        let mut at = Duration::ZERO;
        for (number, step) in self.steps.iter().enumerate() {
            at += step.pause;
            let faults: Vec<String> = step.faults.iter().map(Fault::to_string).collect();
            writeln!(
                f,
                "{:4}  +{:6.1} s  {}",
                number + 1,
                at.as_secs_f64(),
                faults.join("; meanwhile ")
            )?;
            at += step.faults.iter().map(Fault::length).max().unwrap_or_default();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::{Options, Profile};
    use clap::Parser;

    fn plan(line: &str) -> Plan {
        Plan::of(&Options::try_parse_from(format!("n {line}").split(' ')).unwrap())
    }

    #[test]
    fn a_seed_decides_the_plan() {
        assert_eq!(plan("--profile mix --seed 3"), plan("--profile mix --seed 3"));
        assert_ne!(plan("--profile mix --seed 3"), plan("--profile mix --seed 4"));
    }

    #[test]
    fn a_pass_has_what_the_profile_promises_and_fits_into_a_test() {
        for profile in Profile::SINGLE {
            for seed in 0..20 {
                let plan = plan(&format!("--profile {} --seed {seed}", profile.name()));
                assert!(
                    plan.length() < Duration::from_secs(25),
                    "{profile:?}: {:?}",
                    plan.length()
                );
                assert!(!plan.steps.is_empty());
            }
        }
        let kinds = |plan: &Plan| {
            let mut kinds: Vec<&str> = plan.steps.iter().flat_map(|s| &s.faults).map(Fault::kind).collect();
            kinds.sort_unstable();
            kinds.dedup();
            kinds.len()
        };
        assert_eq!(kinds(&plan("--profile mix")), 23, "the mix has every kind");
    }

    #[test]
    fn counts_and_minutes_are_kept() {
        assert_eq!(plan("--profile power-loss --count 7").steps.len(), 7);
        assert_eq!(plan("--profile kill --kills 11").steps.len(), 11);
        let long = plan("--profile partition --minutes 3");
        assert!(long.length() >= Duration::from_secs(180) && long.length() < Duration::from_secs(240));
    }

    #[test]
    fn overlapping_faults_hit_different_places_or_a_topology_change() {
        for seed in 0..50 {
            let mut in_one_region = 0;
            for step in plan(&format!("--profile mix --seed {seed}")).steps {
                assert!(step.faults.len() <= 2);
                if let [a, b] = step.faults[..]
                    && a.region() == b.region()
                {
                    let is_change = |fault: Fault| ["split", "join", "decommission"].contains(&fault.kind());
                    assert!(is_change(a) || is_change(b), "{a}; {b}");
                    in_one_region += 1;
                }
            }
            assert!(in_one_region > 0, "seed {seed}");
        }
    }

    #[test]
    fn clock_profile_skews_regions_within_the_allowed_offset() {
        for seed in 0..20 {
            let wrong = plan(&format!("--profile clock --seed {seed}"));
            assert!(wrong.offset_max_ms() <= 100, "{:?}", wrong.offsets_ms);
            let [east, west] = wrong.offsets_ms;
            let apart = east.iter().flat_map(|a| west.iter().map(move |b| a.abs_diff(*b)));
            assert!(apart.min() >= Some(120), "{east:?}, {west:?}");
            let right = plan(&format!("--profile kill --seed {seed}"));
            assert_eq!(right.offset_max_ms(), 0);
        }
        let limits = include_str!("../../../../proto/base/src/limits.rs");
        let allowed = format!("pub const MAX_SKEW_MS: u64 = {};", super::super::SKEW_ALLOWED_MS);
        assert!(
            limits.contains(&allowed),
            "SKEW_ALLOWED_MS differs from the server's MAX_SKEW_MS"
        );
    }

    #[test]
    fn a_plan_can_be_read() {
        let text = plan("--profile mix --seed 2").to_string();
        assert!(text.contains("loses power") && text.contains("cut the link"), "{text}");
    }
}
