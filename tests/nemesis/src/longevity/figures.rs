//! The figures that must stay level. The operating system supplies those of the nodes, so a node cannot hide a leak.

use super::Rig;
use super::level::{self, GROWTH_PERCENT_MAX, Level, Point};
use super::schedule::{BUDGET_EVENTS, MEMORY_MIB, MIB, Schedule};
use crate::plan::REGIONS;
use anyhow::Result;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A lag of less than this many seconds depends more on the machine's load than on the cluster.
const LAG_NOISE_SECONDS: f64 = 5.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Figure {
    Memory,
    Disk,
    Files,
    Descriptors,
    ReplicationLag,
    ChangesLag,
}

impl Figure {
    pub(super) const ALL: [Figure; 6] = [
        Figure::Memory,
        Figure::Disk,
        Figure::Files,
        Figure::Descriptors,
        Figure::ReplicationLag,
        Figure::ChangesLag,
    ];

    /// The name, with the unit.
    pub(super) fn name(self) -> &'static str {
        match self {
            Figure::Memory => "anonymous memory (MiB)",
            Figure::Disk => "disk (MiB)",
            Figure::Files => "files",
            Figure::Descriptors => "descriptors",
            Figure::ReplicationLag => "replication lag (s)",
            Figure::ChangesLag => "lag of the changes (s)",
        }
    }

    /// The name under which the report lists its growth.
    fn property(self) -> &'static str {
        match self {
            Figure::Memory => "level of memory",
            Figure::Disk => "level of disk",
            Figure::Files => "level of files",
            Figure::Descriptors => "level of descriptors",
            Figure::ReplicationLag | Figure::ChangesLag => "level of lag",
        }
    }

    /// Values up to this one are always level.
    fn noise(self) -> f64 {
        match self {
            Figure::Memory | Figure::Disk | Figure::Files | Figure::Descriptors => 0.0,
            Figure::ReplicationLag | Figure::ChangesLag => LAG_NOISE_SECONDS,
        }
    }
}

/// The points of one figure, by node or region.
pub(super) type Lines = BTreeMap<String, Vec<Point>>;

/// A fault on the time axis.
#[derive(Debug)]
pub(super) struct Outage {
    pub(super) kind: &'static str,
    pub(super) during: Range<Duration>,
}

/// All samples of a run.
#[derive(Debug, Default)]
pub(super) struct Figures {
    pub(super) lines: BTreeMap<Figure, Lines>,
    pub(super) outages: Vec<Outage>,
}

impl Figures {
    pub(super) fn add_fault(&mut self, kind: &'static str, during: Range<Duration>) {
        self.outages.push(Outage { kind, during });
    }

    /// The end of the period whose peaks are the reference: the end of the second TTL. The period must include
    /// the recovery from the faults that exhaust budgets, so on a slow machine it lasts until the next fault.
    pub(super) fn reference_end(&self, schedule: &Schedule) -> Duration {
        let next_fault = self.outages.get(BUDGET_EVENTS).map(|outage| outage.during.start);
        (2 * schedule.ttl()).max(next_fault.unwrap_or_default())
    }

    /// The level of a figure in each region that has it. A region with too few calm samples has `None`.
    pub(super) fn levels(&self, figure: Figure, schedule: &Schedule) -> BTreeMap<&'static str, Option<Level>> {
        let mut levels = BTreeMap::new();
        // The allocators of a node keep some more memory after its first pause, so all nodes share one reference.
        if figure == Figure::Memory {
            let lines = self.lines.get(&figure).into_iter().flatten();
            let lines = lines.map(|(_, points)| points.as_slice());
            levels.insert("both regions", level::measure(lines, self.reference_end(schedule), 0.0));
            return levels;
        }
        for region in REGIONS {
            let lines = self.lines.get(&figure).into_iter().flatten();
            let of_region = lines.filter(|(source, _)| source.starts_with(region));
            let lines = Vec::from_iter(of_region.map(|(_, points)| points.as_slice()));
            if !lines.is_empty() {
                levels.insert(
                    region,
                    level::measure(lines, self.reference_end(schedule), figure.noise()),
                );
            }
        }
        levels
    }

    /// The highest current value of each figure, for the progress messages.
    pub(super) fn latest(&self) -> String {
        let mut parts = Vec::new();
        for (figure, lines) in &self.lines {
            let values = lines.values().filter_map(|points| Some(points.last()?.value));
            parts.push(format!("{} {:.0}", figure.name(), values.fold(0.0, f64::max)));
        }
        parts.join(", ")
    }

    pub(super) fn to_csv(&self) -> String {
        let mut csv = String::from("figure,source,seconds,value,calm\n");
        for (figure, lines) in &self.lines {
            for (source, points) in lines {
                for point in points {
                    let seconds = point.at.as_secs();
                    let _ = writeln!(
                        csv,
                        "{},{source},{seconds},{:.2},{}",
                        figure.name(),
                        point.value,
                        point.is_calm
                    );
                }
            }
        }
        csv
    }
}

impl Rig<'_> {
    /// Records the current value of a figure at a node or in a region.
    pub(super) fn plot(&self, figure: Figure, source: &str, value: f64) {
        let point = Point {
            at: self.began.elapsed(),
            value,
            is_calm: self.is_calm_since(Instant::now()),
        };
        let mut figures = self.figures.lock();
        let lines = figures.lines.entry(figure).or_default();
        lines.entry(source.to_owned()).or_default().push(point);
    }
}

/// Samples every node once a second.
pub(super) async fn sample(rig: &Rig<'_>) -> Result<()> {
    let mut nodes = Vec::new();
    for at in rig.cluster.all() {
        let server = rig.cluster.lock(at).await;
        nodes.push(Node {
            name: at.to_string(),
            config: server.process.config_path(),
            data: server.process.data_dir(),
            process: PathBuf::new(),
        });
    }
    loop {
        for node in &mut nodes {
            node.sample(rig);
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

struct Node {
    name: String,
    config: PathBuf,
    data: PathBuf,
    /// The directory in `/proc` that the node had at the last sample.
    process: PathBuf,
}

impl Node {
    fn sample(&mut self, rig: &Rig<'_>) {
        let mut usage = DiskUsage::default();
        usage.add(&self.data);
        rig.plot(Figure::Disk, &self.name, usage.bytes as f64 / MIB as f64);
        rig.plot(Figure::Files, &self.name, usage.files as f64);
        // A fault keeps its server locked until the node has caught up, so the new process must be found in `/proc`.
        if !self.runs_as(&self.process) {
            let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
            let Some(process) = processes.map(|entry| entry.path()).find(|path| self.runs_as(path)) else {
                return;
            };
            self.process = process;
        }
        if let Some(kib) = anonymous_kib(&self.process) {
            rig.plot(Figure::Memory, &self.name, kib / 1_024.0);
        }
        if let Ok(descriptors) = fs::read_dir(self.process.join("fd")) {
            rig.plot(Figure::Descriptors, &self.name, descriptors.count() as f64);
        }
    }

    fn runs_as(&self, process: &Path) -> bool {
        let command = fs::read_to_string(process.join("cmdline")).unwrap_or_default();
        command.split('\0').any(|argument| Path::new(argument) == self.config)
    }
}

fn anonymous_kib(process: &Path) -> Option<f64> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    value.trim().strip_suffix(" kB")?.parse().ok()
}

#[derive(Debug, Default)]
struct DiskUsage {
    files: u64,
    bytes: u64,
    /// A checkpoint consists of hard links, which take no further space.
    inodes: HashSet<u64>,
}

impl DiskUsage {
    /// Adds a directory. The node keeps working, so a file that has vanished is not an error.
    fn add(&mut self, dir: &Path) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            self.files += 1;
            if metadata.is_dir() {
                self.add(&entry.path());
            } else if self.inodes.insert(metadata.ino()) {
                self.bytes += metadata.blocks() * 512;
            }
        }
    }
}

/// Fails the run if a figure has grown, or if a node has ever exceeded `node.memory`.
pub(super) fn judge(rig: &Rig<'_>) {
    let figures = rig.figures.lock();
    for figure in Figure::ALL {
        let levels = figures.levels(figure, rig.schedule);
        if levels.is_empty() || levels.values().any(Option::is_none) {
            rig.find("vacuity", format!("too few calm samples of {}", figure.name()));
        }
        for (region, level) in levels {
            let Some(level) = level else { continue };
            let text = format!("{} in {region}: {level}", figure.name());
            if level.has_grown() {
                rig.find(figure.property(), format!("{text}; {GROWTH_PERCENT_MAX} % are allowed"));
            } else {
                rig.verdict.lock().note(text);
            }
        }
    }
    for (node, points) in figures.lines.get(&Figure::Memory).into_iter().flatten() {
        let peak = points.iter().map(|point| point.value).fold(0.0, f64::max);
        let text = format!("{node} had up to {peak:.0} MiB of anonymous memory; node.memory is {MEMORY_MIB} MiB");
        if peak >= MEMORY_MIB as f64 {
            rig.find("bound on memory", text);
        } else {
            rig.verdict.lock().note(text);
        }
    }
}
