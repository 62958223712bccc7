//! Follows the advice of errors, brings the regions back to normal, and audits them.

use super::advice::{self, Advice};
use super::ledger::Content;
use super::load::{Load, connect};
use super::plan::Deployment;
use super::shell::{Output, records};
use super::steps::LONG_TTL;
use super::{Incident, REGIONS, Run, SHORT_TTL, TABLE};
use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tidemark_client::{Row, ScanRequest, Timestamp};

/// The commands that the operator tries for one error.
const ADVICE_MAX: usize = 4;
/// How long the operator waits before a problem counts as lasting.
const PATIENCE: Duration = Duration::from_secs(15);
/// How long the owner and the standby must not use the witness before a third region can take over.
const WITNESS_SILENCE: Duration = Duration::from_secs(60);
/// How often the operator repeats a forced failover during that silence.
const FORCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long an audit retries a read.
const READ_DEADLINE: Duration = Duration::from_secs(30);
/// The broken promises that an error shows.
const FINDINGS_SHOWN: usize = 8;
/// Where `dr failback` saves the late writes.
const LATE_WRITES: &str = "late-writes";

/// What the operator makes of a piece of advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    /// Runs it to get more advice.
    Inquire,
    Run,
    /// Runs it in every region, because they must agree on a setting.
    RunEverywhere,
    /// Renames the table of the damaged region, whichever table the advice offers to remove.
    SetAside(usize),
    /// Stops the damaged region, fails over if that region is the owner, deploys it with empty disks, and fails back.
    Redeploy(usize),
}

impl Run<'_> {
    /// Runs a command with a timeout, which is short if it may well be waiting for a region that is away.
    pub(super) async fn command(&mut self, region: usize, line: &str) -> Result<Output> {
        self.notice_failovers();
        let mut line = line.to_owned();
        if line.starts_with("dr failback") {
            if !line.contains("--late-writes") {
                line += &format!(" --late-writes {LATE_WRITES}");
            }
            // Advice repeats the connection flags of the command that has failed.
            if !line.contains("--region-addresses") {
                let others = self.peers_of(region).into_iter();
                let other = others.min_by_key(|other| *other != self.incident.first_owner);
                line += &format!(" --region-addresses {}", self.shell.addresses[other.unwrap_or(region)]);
            }
        }
        if !line.contains("--timeout") {
            line += if self.has_outage() {
                " --timeout 2s"
            } else {
                " --timeout 20s"
            };
        }
        let output = self.shell.run(region, &line).await?;
        if output.code == 2 && output.stderr.contains("--yes") && !line.contains("--yes") {
            self.shell.run(region, &(line + " --yes")).await
        } else {
            Ok(output)
        }
    }

    /// Runs a command. If it fails and its advice can be followed, runs it again.
    pub(super) async fn advised(&mut self, region: usize, line: &str) -> Result<Output> {
        let output = self.command(region, line).await?;
        if output.is_ok() || !self.follow(region, &output, line).await? {
            return Ok(output);
        }
        self.command(region, line).await
    }

    /// Tries the advice in the output of `line`, and the advice of that. Returns whether a remedy has succeeded.
    async fn follow(&mut self, region: usize, output: &Output, line: &str) -> Result<bool> {
        let mut pending = self.advice_in(region, output);
        let mut tried = vec![(region, line.replace(" --yes", ""))];
        while let Some(advice) = pending.pop().filter(|_| tried.len() <= ADVICE_MAX) {
            let key = (advice.region, advice.line.replace(" --yes", ""));
            let Some(response) = self.respond(&advice).filter(|_| !tried.contains(&key)) else {
                continue;
            };
            tried.push(key);
            if advice.line.starts_with("replication resync") {
                let has_cause = !self.is_intact() || self.incident.promoted.is_some();
                ensure!(has_cause, "a link needs a resync, although no region has lost data");
            } else if advice.line.starts_with("replication disable") {
                self.record_unlink();
            }
            let output = match response {
                Response::SetAside(region) => {
                    self.incident.damaged = Some(region);
                    self.set_aside(region).await?
                }
                Response::Redeploy(region) => self.redeploy(region, &advice).await?,
                Response::RunEverywhere => {
                    for peer in self.peers_of(advice.region) {
                        let output = self.command(peer, &advice.line).await?;
                        pending.extend(self.advice_in(peer, &output));
                    }
                    self.command(advice.region, &advice.line).await?
                }
                Response::Inquire | Response::Run => self.command(advice.region, &advice.line).await?,
            };
            if response != Response::Inquire && output.is_ok() {
                return Ok(true);
            }
            pending.extend(self.advice_in(advice.region, &output));
        }
        Ok(false)
    }

    async fn redeploy(&mut self, damaged: usize, failover: &Advice) -> Result<Output> {
        self.kill(damaged).await?;
        let owner = self.describe(failover.region).await?.field("owner");
        if owner.as_deref() == Some(REGIONS[damaged]) {
            let promoted = self.fail_over_as_advised(failover.clone()).await?;
            self.incident.promoted = Some(promoted);
        }
        self.wipe(damaged, Deployment::Bare).await?;
        self.command(failover.region, "dr failback --all --yes").await
    }

    /// Repeats an advised failover until it succeeds, and returns the region that the failover has promoted.
    ///
    /// A region refuses the failover until the lease of the stopped owner has run out. A region also refuses if another
    /// region should take over. The operator then takes the first route that the refusal names (INV-181).
    async fn fail_over_as_advised(&mut self, mut failover: Advice) -> Result<usize> {
        let began = Instant::now();
        loop {
            let output = self.command(failover.region, &failover.line).await?;
            if output.is_ok() {
                return Ok(failover.region);
            }
            ensure!(
                began.elapsed() < PATIENCE,
                "the advised failover has failed: {}",
                output.error()
            );
            let Some(route) = self.first_failover(failover.region, &output) else {
                continue;
            };
            if !route.line.contains("--force") {
                failover = route;
                continue;
            }
            let is_named = |region: &usize| output.stderr.contains(&format!("stop {}, keep", REGIONS[*region]));
            if let Some(standby) = self.regions().into_iter().find(is_named) {
                self.fail_over_past_standby(&route, standby).await?;
                return Ok(route.region);
            }
        }
    }

    /// Returns the first failover in a running region that a refusal in `region` advises.
    fn first_failover(&self, region: usize, refusal: &Output) -> Option<Advice> {
        let mut all = self.advice_in(region, refusal).into_iter();
        all.rfind(|advice| advice.line.starts_with("dr failover") && self.is_up(advice.region))
    }

    /// Promotes a third region that has later writes than the standby. The witness cannot stop the standby for a third
    /// region, so the operator stops the standby. The third region then refuses even `--force` for a minute.
    async fn fail_over_past_standby(&mut self, failover: &Advice, standby: usize) -> Result<()> {
        self.kill(standby).await?;
        let began = Instant::now();
        loop {
            let output = self.command(failover.region, &failover.line).await?;
            if output.is_ok() {
                return self.start(standby).await;
            }
            ensure!(
                began.elapsed() < WITNESS_SILENCE + PATIENCE,
                "the forced failover has failed: {}",
                output.error()
            );
            tokio::time::sleep(FORCE_INTERVAL).await;
        }
    }

    /// The commands that the output suggests, the first one last.
    fn advice_in(&self, region: usize, output: &Output) -> Vec<Advice> {
        let commands = |text: &String| advice::commands(text, region, self.survivor());
        let mut all: Vec<Advice> = output.advice().iter().flat_map(commands).collect();
        for advice in &mut all {
            let suspect = self.incident.damaged.filter(|damaged| *damaged != advice.region);
            let peer = format!("--peer {}", REGIONS[suspect.unwrap_or(self.peers_of(advice.region)[0])]);
            for placeholder in ["--peer NAME", "--peer OTHER", "--peer PEER", "--peer REGION"] {
                advice.line = advice.line.replace(placeholder, &peer);
            }
            if let Some((start, _)) = advice.line.split_once("ttl=…") {
                advice.line = format!("{start}{LONG_TTL}");
            }
        }
        all.reverse();
        all
    }

    /// The operator never gives up a region or a write, and does not look for a cause while a region is away.
    fn respond(&self, advice: &Advice) -> Option<Response> {
        let words: Vec<&str> = advice.line.split(' ').collect();
        if advice.assumes_loss || advice.region >= self.script.regions || !self.is_up(advice.region) {
            return None;
        }
        let is_overdue = self.incident.is_overdue;
        match words[..] {
            ["replication" | "dr", "status", ..] | ["cluster", "health"] if !self.has_outage() => {
                Some(Response::Inquire)
            }
            ["replication", "resync", ..] if !self.is_intact() || is_overdue => Some(Response::Run),
            ["replication", "disable", ..] if is_overdue => Some(Response::Run),
            ["replication", "enable" | "resume", ..] | ["dr", "switchover" | "failback", ..] => Some(Response::Run),
            ["dr", "failover", ..] if advice.redeploys => self.incident.damaged.map(Response::Redeploy),
            // A third region must register a rebuilt peer again. If the advice also offers a resync, the operator takes
            // the resync, because `peer add` succeeds without repairing an existing link.
            ["peer", "add", ..] if advice.is_only_command && self.incident.damaged.is_some() && !self.has_outage() => {
                Some(Response::Run)
            }
            ["table", "rename", TABLE, ..] if is_overdue && advice.follows_conditional_writes => {
                Some(Response::SetAside(advice.region))
            }
            ["table", "drop" | "rename", TABLE, ..] => self
                .incident
                .damaged
                .filter(|at| self.is_up(*at) && (*at == advice.region || !advice.follows_conditional_writes))
                .map(Response::SetAside),
            ["table", "alter", TABLE, "--add-family" | "--history", ..] => Some(Response::Run),
            ["table", "alter", TABLE, "--set-family", setting, ..] if setting.ends_with(LONG_TTL) => {
                Some(Response::RunEverywhere)
            }
            ["table", "alter", TABLE, "--drop-family", family, ..] => {
                let is_dropped = self.shared.ledger.lock().dropped.contains_key(family);
                is_dropped.then_some(Response::Run)
            }
            _ => None,
        }
    }

    /// Ends the incident. The load continues until the audit.
    pub(super) async fn recover(&mut self, load: &Load) -> Result<String> {
        self.heal().await?;
        self.notice_failovers();
        let began = Instant::now();
        let mut has_failed_back = false;
        while let Some(problem) = self.repair(&mut has_failed_back).await? {
            let limit = self.options.equal_within();
            ensure!(
                began.elapsed() < limit,
                "not back to normal within {limit:?}: {problem}"
            );
            self.incident.is_overdue = began.elapsed() > PATIENCE;
            load.wait_for_writes(4).await?;
        }
        let healthy_ms = began.elapsed().as_millis();
        *self.shared.idle_region.lock() = None;
        load.wait_for_confirmations().await?;
        let owner = self.audit().await?;
        for region in self.regions() {
            if !self.snapshot_dir(region).exists() {
                self.snapshot(region)?;
            }
        }
        self.incident = Incident {
            first_owner: owner,
            ..Incident::default()
        };
        Ok(format!("healthy after {healthy_ms} ms, owned by {}", REGIONS[owner]))
    }

    /// Makes one attempt to get back to normal. Returns what was still wrong.
    async fn repair(&mut self, has_failed_back: &mut bool) -> Result<Option<String>> {
        let survivor = self.survivor();
        let mut regions = self.peers_of(survivor);
        regions.insert(0, survivor);
        regions.sort_by_key(|region| self.incident.damaged == Some(*region));
        let mut problem = None;
        // No status asks for a link that the operator has disabled.
        for &region in &regions {
            let linked = self.linked_with(region).await?;
            if let Some(peer) = self.peers_of(region).into_iter().find(|peer| !linked.contains(peer)) {
                problem = Some(format!("{} has no link with {}", REGIONS[region], REGIONS[peer]));
                if self.incident.is_unlinked {
                    let (here, peer) = if self.incident.damaged == Some(region) {
                        (peer, region)
                    } else {
                        (region, peer)
                    };
                    let enable = format!("replication enable {TABLE} --peer {}", REGIONS[peer]);
                    let output = self.advised(here, &enable).await?;
                    problem = problem.map(|problem| format!("{problem}; enable: {}", output.error()));
                }
                break;
            }
        }
        if !*has_failed_back {
            let output = self.fail_back(survivor).await?;
            *has_failed_back = output.is_ok() || output.is_unknown() || self.incident.promoted.is_none();
            if !*has_failed_back {
                problem = problem.or(Some(format!("failback: {}", output.error())));
            }
        }
        for &region in &regions {
            self.clear_lists(region).await?;
        }
        if self.script.has_witness && self.script.regions > 2 && problem.is_none() {
            // A witness is for two regions, and the owner may be the third one now.
            let owner = self.describe(survivor).await?.field("owner");
            self.protect(usize::from(owner.as_deref() == Some(REGIONS[0]))).await?;
        }
        for line in ["cluster health", "dr status"] {
            for &region in &regions {
                let output = self.command(region, line).await?;
                if !output.is_ok() {
                    self.follow(region, &output, line).await?;
                    let detail = output.field("message").unwrap_or_else(|| output.error());
                    return Ok(problem.or(Some(format!("in {}: {detail}", REGIONS[region]))));
                }
            }
        }
        Ok(problem)
    }

    /// The regions with which a region replicates the table.
    pub(super) async fn linked_with(&self, region: usize) -> Result<Vec<usize>> {
        let table = self.describe(region).await?.records().pop().unwrap_or_default();
        let peers = table["peers"].as_array().cloned().unwrap_or_default();
        Ok(self
            .regions()
            .filter(|peer| peers.contains(&REGIONS[*peer].into()))
            .collect())
    }

    /// Reads the late writes and salvaged cells of a region. Returns the commands that clear the lists with entries.
    pub(super) async fn read_lists(&mut self, region: usize) -> Result<Vec<String>> {
        let mut clearing = Vec::new();
        for kind in ["late", "salvage"].into_iter().filter(|_| self.is_up(region)) {
            let output = self
                .shell
                .query(region, &format!("review export {TABLE} --kind {kind} --output jsonl"))
                .await?;
            self.shared.ledger.lock().report(&output.records());
            // The export leaves out expired entries, and then advises the operator to clear the list.
            let has_entries = !output.stdout.is_empty() || output.stderr.contains("tidemark review clear");
            if output.is_ok() && has_entries {
                clearing.push(format!("review clear {TABLE} --kind {kind} --yes"));
            }
        }
        Ok(clearing)
    }

    /// Clears the lists once nothing more can arrive, because later entries would be cleared unseen.
    async fn clear_lists(&mut self, region: usize) -> Result<()> {
        if self.read_lists(region).await?.is_empty() {
            return Ok(());
        }
        for sender in self.regions() {
            let wait = format!("replication wait {TABLE} --timeout 3s");
            if !self.command(sender, &wait).await?.is_ok() {
                return Ok(());
            }
        }
        for line in self.read_lists(region).await? {
            self.command(region, &line).await?;
        }
        Ok(())
    }

    /// Pauses the load, and checks that the regions are equal and keep the ledger's promises. Returns the owner.
    async fn audit(&mut self) -> Result<usize> {
        let shared = self.shared.clone();
        let _paused = shared.running.write().await;
        for region in self.regions() {
            let wait = format!("replication wait {TABLE} --max-lag 0ms");
            self.shell.require(region, &wait).await?;
        }
        // The regions are read at different times, so compare them as of a time when the short TTL has expired all.
        let now = Timestamp::from_micros(Timestamp::now().as_micros() + SHORT_TTL.as_micros() as i64);
        let mut states = Vec::new();
        for region in self.regions() {
            self.read_lists(region).await?;
            let table = self
                .describe(region)
                .await?
                .records()
                .pop()
                .context("the table is missing")?;
            let mut families: Vec<String> = serde_json::from_value(table["families"].clone())?;
            families.sort();
            let client = connect(&self.shell.addresses, &[region], READ_DEADLINE).await?;
            let digest = client.table(TABLE).digest(Vec::new(), Some(now)).await?;
            let content = format!("{} cells with hash {:02x?}", digest.cells, &digest.content_hash[..]);
            states.push((table["owner"].clone(), table["mode"].clone(), families, content));
        }
        ensure!(
            states.iter().all(|state| *state == states[0]),
            "the regions differ: {states:?}"
        );
        let (owner, mode, families, _) = &states[0];
        ensure!(mode == self.script.mode, "the mode has changed to {mode}");
        let owner = REGIONS.iter().position(|name| owner == name).context("no owner")?;
        let content = self.scan(owner, TABLE).await?;
        let mut ledger = shared.ledger.lock();
        ledger.report(&records(&read_files(&self.shell.dir.join(LATE_WRITES))?));
        if self.incident.has_accepted_loss || (self.incident.is_rolled_back && self.incident.may_hide_rollback) {
            ledger.forget_conditional_writes();
        }
        if let Some(region) = self.incident.damaged.filter(|_| self.incident.is_rolled_back) {
            ledger.forget_expiring(region);
        }
        let broken = ledger.audit(&content);
        let shown = broken[..broken.len().min(FINDINGS_SHOWN)].join("\n    ");
        ensure!(broken.is_empty(), "{} broken promises:\n    {shown}", broken.len());
        let is_long = families.iter().any(|family| family.contains(LONG_TTL));
        ledger.retained_since = is_long.then(|| ledger.retained_since.unwrap_or_else(|| Timestamp::now().as_micros()));
        let exists = |name: &String| families.iter().any(|family| family.starts_with(&format!("{name}:")));
        shared
            .extra_family
            .lock()
            .take_if(|family| !exists(family) || ledger.dropped.contains_key(family));
        Ok(owner)
    }

    pub(super) async fn scan(&self, region: usize, table: &str) -> Result<Content> {
        let client = connect(&self.shell.addresses, &[region], READ_DEADLINE).await?;
        let rows: Vec<Row> = client.table(table).scan(ScanRequest::all()).try_collect().await?;
        Ok(Content::of(&rows))
    }
}

/// The text of all files at or below `path`.
fn read_files(path: &Path) -> Result<String> {
    if path.is_file() {
        return Ok(std::fs::read_to_string(path)?);
    }
    let entries = path.read_dir().into_iter().flatten();
    entries.map(|entry| read_files(&entry?.path())).collect()
}
