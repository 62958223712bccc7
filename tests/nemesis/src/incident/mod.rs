//! The operator profile: faults and `tidemark` commands in random order, on regions of one node.
//!
//! ```text
//! plan ─> steps     faults and commands    shell: runs `tidemark`      load: clients ─> ledger: their promises
//!           ├─ backups, protected
//!           └─ recover   follows the advice of errors until all regions are healthy, and audits the ledger
//! ```
//! A command may be refused while anything is wrong. A run fails if the advice does not lead back to healthy and equal
//! regions, if a promise to a client is broken, or if a command reports a success that it did not have.

mod advice;
mod backups;
mod ledger;
mod load;
mod plan;
mod protected;
mod recover;
pub(crate) mod shell;
mod steps;

pub use plan::Script;

use crate::options::Options;
use crate::progress::Progress;
use crate::report::{FaultReport, Report};
use anyhow::{Context, Result, bail};
use backups::Backup;
use load::{Load, Shared};
use shell::Shell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidemark_harness::{NodeProcess, RegionSpec, World, WorldOptions};

const REGIONS: [&str; 3] = ["east", "west", "north"];
const TABLE: &str = "telemetry";
/// The table's TTL changes between this and an hour.
const SHORT_TTL: Duration = Duration::from_secs(5);
/// Keeps the disk snapshots small.
const NODE_CONFIG: &str = "[storage]\nmemtables = \"16MiB\"\nlog_segment = \"2MiB\"\n";

/// Runs the script with its files under `dir`. Failures of the run are recorded in the report.
pub async fn run(options: &Options, script: &Script, dir: &Path, progress: &Progress) -> Result<Report> {
    let began = Instant::now();
    let mut report = Report {
        profile: options.profile.name(),
        seed: options.seed,
        command: options.command(),
        ..Report::default()
    };
    let mut run = Run::new(options, script, dir, progress)?;
    let result = run.execute(&mut report).await;
    report.aborted = result.err().map(|error| format!("{error:#}"));
    report.ok = report.aborted.is_none();
    report.marks = run.shared.outcomes.lock().clone();
    report.operations = report.marks.values().sum();
    report.succeeded = report.marks.remove("ok").unwrap_or(0);
    for (kind, count) in &run.shared.ledger.lock().confirmed {
        report.marks.insert(format!("confirmed {kind}"), *count);
    }
    report.seconds = began.elapsed().as_secs();
    std::fs::write(dir.join("commands.log"), &run.shell.transcript)?;
    if !report.ok {
        println!("\nThe steps and their output:\n{}", run.shell.transcript);
    }
    Ok(report)
}

/// What has happened since the last audit. The operator knows all of it.
#[derive(Debug, Default)]
struct Incident {
    /// The region that had the role A.
    first_owner: usize,
    /// The only region whose data has been destroyed or replaced.
    damaged: Option<usize>,
    is_rolled_back: bool,
    /// The damaged region has had another table under the same name.
    is_replaced: bool,
    is_unlinked: bool,
    /// A link was disabled after a rollback, or perhaps in one region only.
    may_hide_rollback: bool,
    /// The region that the last failover promoted.
    promoted: Option<usize>,
    /// A failover has promoted a copy that may lack confirmed writes, in a case that the guarantees exclude.
    has_accepted_loss: bool,
    /// The region that raised the TTL, and may be the only one to know.
    ttl_raised_in: Option<usize>,
    /// Waiting has not helped, so the advice for a lasting problem applies.
    is_overdue: bool,
}

struct Run<'a> {
    options: &'a Options,
    script: &'a Script,
    world: World,
    shell: Shell<'a>,
    shared: Arc<Shared>,
    incident: Incident,
    /// The first region of each pair has a wrong address for the second.
    cuts: BTreeSet<(usize, usize)>,
    backups: Vec<Backup>,
    /// Numbers new tables and families.
    names_used: u32,
    /// The automatic failovers to each region.
    takeovers: [usize; 3],
}

impl<'a> Run<'a> {
    fn new(options: &'a Options, script: &'a Script, dir: &Path, progress: &'a Progress) -> Result<Run<'a>> {
        let region = |index: usize| RegionSpec {
            name: REGIONS[index].to_owned(),
            id: index as u16 + 1,
            nodes: 1,
        };
        let mut world = World::prepare(WorldOptions {
            regions: (0..script.regions).map(region).collect(),
            extra_config: NODE_CONFIG.to_owned(),
            dir: Some(dir.to_owned()),
            is_secure: false,
        })?;
        for node in world.regions.iter_mut().flat_map(|region| &mut region.nodes) {
            *node = NodeProcess::new(&options.program("tidemarkd")?, node.dir(), node.spec().clone())?;
        }
        let shell = Shell {
            program: options.program("tidemark")?,
            dir: dir.to_owned(),
            addresses: world.regions.iter().flat_map(|region| region.addresses()).collect(),
            progress,
            transcript: String::new(),
        };
        Ok(Run {
            options,
            script,
            world,
            shell,
            shared: Arc::default(),
            incident: Incident::default(),
            cuts: BTreeSet::new(),
            backups: Vec::new(),
            names_used: 0,
            takeovers: [0; 3],
        })
    }

    async fn execute(&mut self, report: &mut Report) -> Result<()> {
        let load = self.set_up().await.context("set-up")?;
        let script = self.script;
        for (index, step) in script.steps.iter().enumerate() {
            let names: Vec<&str> = self.regions().map(|role| REGIONS[self.region_of(role)]).collect();
            let (kind, detail) = step.action.describe(&names);
            let title = format!("{}/{} {kind} {detail}", index + 1, script.steps.len());
            self.shell.note(&title);
            let effect = self.perform(step.action, &load).await;
            // A crash explains a failed step better than the step's own error does.
            let effect = self.check_servers().and(effect).context(format!("step {title}"))?;
            report.faults.push(FaultReport {
                id: (index + 1).to_string(),
                kind,
                planned: step.action.describe(&["A", "B", "C"]).1,
                victim: format!("{detail}:"),
                effect: Some(effect),
                ..FaultReport::default()
            });
            load.wait_for_writes(step.writes).await?;
        }
        Ok(())
    }

    async fn set_up(&mut self) -> Result<Load> {
        self.world.start_all().await?;
        for region in self.regions() {
            self.register_peers(region).await?;
        }
        self.create_table(0).await?;
        for peer in &REGIONS[1..self.script.regions] {
            let enable = format!("replication enable {TABLE} --peer {peer} --mode {}", self.script.mode);
            self.shell.require(0, &enable).await?;
        }
        if self.script.has_witness {
            self.protect(1).await?;
        }
        let load = Load::start(self.shared.clone(), &self.shell.addresses, self.options.seed).await?;
        load.wait_for_confirmations().await?;
        self.regions().try_for_each(|region| self.snapshot(region))?;
        Ok(load)
    }

    fn check_servers(&mut self) -> Result<()> {
        for region in self.regions() {
            let node = self.node(region);
            node.check_alive()?;
            let log = node.log_tail(usize::MAX);
            if let Some(line) = log.lines().find(|line| line.contains("panicked")) {
                bail!("{} has logged a panic: {line}", REGIONS[region]);
            }
        }
        Ok(())
    }

    fn regions(&self) -> std::ops::Range<usize> {
        0..self.script.regions
    }

    fn peers_of(&self, region: usize) -> Vec<usize> {
        self.regions().filter(|peer| *peer != region).collect()
    }

    fn region_of(&self, role: plan::Role) -> usize {
        (self.incident.first_owner + role) % self.script.regions
    }

    fn node(&mut self, region: usize) -> &mut NodeProcess {
        &mut self.world.regions[region].nodes[0]
    }

    fn is_up(&self, region: usize) -> bool {
        self.world.regions[region].nodes[0].pid().is_some()
    }

    /// Whether a region is down or a connection is cut.
    fn has_outage(&self) -> bool {
        !self.cuts.is_empty() || !self.regions().all(|region| self.is_up(region))
    }

    /// Whether every region has had the same table, linked with all others, throughout the incident.
    fn is_intact(&self) -> bool {
        self.incident.damaged.is_none() && !self.incident.is_unlinked
    }

    /// The region that the operator trusts: the owner as far as the operator knows, unless that is damaged.
    fn survivor(&self) -> usize {
        let owner = self.incident.promoted.unwrap_or(self.incident.first_owner);
        if self.incident.damaged == Some(owner) {
            self.peers_of(owner)[0]
        } else {
            owner
        }
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.names_used += 1;
        format!("{prefix}_{}", self.names_used)
    }
}
