//! Runs the examples of the manual, so that they cannot go out of date.
//!
//! Every `sh` block runs, unless the line before it is a comment such as `<!-- not run -->` or `<!-- needs curl -->`.
//! The README and "Getting started" start their own servers. Every other page gets new servers; see [`Setup`].
//! The comment `<!-- stop the server at 127.0.0.1 -->` kills a server, and `az://` stands for a local directory.
//! The commands that cannot run here are checked against the CLI's help.
//!
//! `TIDEMARK_TEST_SHELL` names a replacement for bash. That of `./x interop dist` enters a clean Debian root.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use tempfile::TempDir;
use tidemark_harness::LoopbackNet;
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{TIMEOUT, run_test};
use tokio::process::{Child, Command};

const README: &str = include_str!("../../../../README.md");
const GETTING_STARTED: &str = include_str!("../../../../docs/getting-started.md");
const DIRECTORIES: [&str; 5] = ["concepts", "guides", "operations", "reference", "runbooks"];

/// Running fewer commands means that a page's structure changed and the test no longer covers it.
const TOUR_COMMANDS_MIN: usize = 18;
const PAGE_COMMANDS_MIN: [(&str, usize); 8] = [
    ("concepts/aggregates.md", 3),
    ("concepts/data-model.md", 9),
    ("guides/changes.md", 5),
    ("guides/connect.md", 2),
    ("guides/import-export.md", 8),
    ("guides/ingest.md", 6),
    ("guides/rollups.md", 10),
    ("guides/tables.md", 10),
];

const EAST: &str = "tidemarkd --dev --data-dir east --region east --region-id 1";
const WEST: &str =
    "tidemarkd --dev --data-dir west --region west --region-id 2 --listen 127.0.2.1:7311 --admin-listen 127.0.2.1:7312";

/// What exists before a page's first command. A comment in the page chooses two regions.
#[derive(Clone, Copy, PartialEq)]
enum Setup {
    /// One node, with the table `telemetry` of "Getting started".
    OneRegion,
    /// East at the default address, and west at 127.0.2.1, as peers.
    TwoEmptyRegions,
    /// The same, with `telemetry` in east.
    TwoRegions,
    /// The same, with `telemetry` in both regions.
    ReplicatedTable,
}

impl Setup {
    fn of(page: &str) -> Setup {
        if page.contains("<!-- with two empty regions -->") {
            Setup::TwoEmptyRegions
        } else if page.contains("<!-- with two regions -->") {
            Setup::TwoRegions
        } else if page.contains("<!-- with two regions and a replicated table -->") {
            Setup::ReplicatedTable
        } else {
            Setup::OneRegion
        }
    }

    /// The commands, in the form of a page.
    fn page(self) -> Result<String> {
        let mut page = if self == Setup::OneRegion {
            block(&["tidemarkd --dev"])
        } else {
            block(&[
                EAST,
                WEST,
                "tidemark peer add west --addresses 127.0.2.1:7311",
                "tidemark --address 127.0.2.1:7311 peer add east --addresses 127.0.0.1:7311",
            ])
        };
        if self != Setup::TwoEmptyRegions {
            page += section(GETTING_STARTED, "Create a table")?;
            page += section(GETTING_STARTED, "Write")?;
        }
        if self == Setup::ReplicatedTable {
            page += &block(&["tidemark replication enable telemetry --peer west"]);
        }
        Ok(page)
    }
}

enum Step {
    Run(String),
    /// Kills the server with this IP address.
    Stop(String),
}

/// A command that has succeeded.
struct Finished {
    command: String,
    output: String,
    /// Whether the first region was running.
    first_is_up: bool,
}

/// The reader's machine.
struct Machine {
    /// By IP address. Declared first, so that the servers are killed before the directory and the network are released.
    servers: BTreeMap<String, Child>,
    dir: TempDir,
    net: LoopbackNet,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_readme_and_the_tour_work() {
    run_test(async {
        let mut machine = Machine::new()?;
        let first = machine.follow(README).await?;
        let query = first.first().context("the README has no query")?;
        ensure!(query.output.contains("mean"), "no statistics in: {}", query.output);

        let tour = machine.follow(GETTING_STARTED).await?;
        check_tour(&tour, &machine.net.ip(2))?;
        machine.stop_all().await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_examples_of_every_page_work() {
    run_test(async {
        let mut counts = BTreeMap::new();
        let mut failures = Vec::new();
        for (name, page) in pages()? {
            if steps(&page).is_empty() {
                continue;
            }
            match follow_on_new_machine(&page).await {
                Ok(count) => {
                    counts.insert(name, count);
                }
                Err(error) => failures.push(format!("{name}: {error:#}")),
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        for (name, least) in PAGE_COMMANDS_MIN {
            let count = counts.get(name).copied().unwrap_or_default();
            ensure!(count >= least, "only {count} commands of {name} ran");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_in_the_manual_has_known_flags() {
    run_test(async {
        let mut pages = pages()?;
        // The CLI's reference is generated from the help itself.
        pages.remove("reference/cli.md");
        let mut checked = 0;
        let mut failures = Vec::new();
        for (name, page) in pages {
            for command in mentioned_commands(&page) {
                checked += 1;
                if let Err(error) = check_flags(&command).await {
                    failures.push(format!("{name}: `tidemark {command}`: {error:#}"));
                }
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        ensure!(checked >= 200, "only {checked} commands were found");
        Ok(())
    })
    .await;
}

/// The text of each page, by its path below `docs`.
fn pages() -> Result<BTreeMap<String, String>> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let mut pages = BTreeMap::new();
    for directory in DIRECTORIES {
        for entry in std::fs::read_dir(docs.join(directory))? {
            let entry = entry?;
            let name = format!("{directory}/{}", entry.file_name().display());
            if name.ends_with(".md") {
                pages.insert(name, std::fs::read_to_string(entry.path())?);
            }
        }
    }
    Ok(pages)
}

/// Returns the number of the page's commands.
async fn follow_on_new_machine(page: &str) -> Result<usize> {
    let mut machine = Machine::new()?;
    machine.follow(&Setup::of(page).page()?).await.context("setup")?;
    let count = machine.follow(page).await?.len();
    machine.stop_all().await?;
    Ok(count)
}

/// The arguments of each `tidemark` command in a page's code blocks and inline code.
fn mentioned_commands(page: &str) -> Vec<String> {
    let page = page.replace("\\\n", " ");
    let mut candidates = Vec::new();
    for (index, part) in page.split("```").enumerate() {
        if index % 2 == 0 {
            candidates.extend(part.split('`').skip(1).step_by(2));
        } else {
            candidates.extend(part.lines());
        }
    }
    let mut commands = Vec::new();
    for candidate in candidates {
        let mut words = candidate.split_whitespace().skip_while(|word| word.ends_with('$'));
        if words.next() == Some("tidemark") {
            let arguments: Vec<&str> = words.take_while(|word| !["|", "&&", "#"].contains(word)).collect();
            commands.push(arguments.join(" "));
        }
    }
    commands
}

/// Checks that the subcommand exists, and that its help lists each flag.
async fn check_flags(command: &str) -> Result<()> {
    let words: Vec<&str> = command.split_whitespace().collect();
    let mut rest = words.as_slice();
    while rest.len() > 2 && rest[0].starts_with("--") {
        rest = &rest[2..];
    }
    // `archive` runs a program of another workspace.
    if rest.first() == Some(&"archive") {
        return Ok(());
    }
    let mut help = Command::new(binary("tidemark")?);
    for word in rest {
        if word.starts_with('-') || !word.chars().all(|c| c.is_ascii_lowercase() || c == '-') {
            break;
        }
        help.arg(word);
    }
    let output = help.arg("--help").output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let help = String::from_utf8(output.stdout)?;
    let known: Vec<&str> = help.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').collect();
    for word in words.iter().filter(|word| word.starts_with("--")) {
        let flag = word.split('=').next().unwrap_or(word);
        ensure!(known.contains(&flag), "the help does not list {flag}");
    }
    Ok(())
}

fn block(commands: &[&str]) -> String {
    format!("\n```sh\n{}\n```\n", commands.join("\n"))
}

fn check_tour(tour: &[Finished], west: &str) -> Result<()> {
    ensure!(tour.len() >= TOUR_COMMANDS_MIN, "only {} commands ran", tour.len());
    let expect = |text: &str, first_is_up: bool, value: &str| -> Result<()> {
        let found = tour
            .iter()
            .find(|finished| finished.command.contains(text) && finished.first_is_up == first_is_up);
        let output = &found.with_context(|| format!("the tour has no `{text}`"))?.output;
        ensure!(output.contains(value), "`{text}` did not return {value}: {output}");
        Ok(())
    };
    expect("get sample pump-1", true, "P-200")?;
    expect("scan sample", true, "oslo")?;
    expect("aggregate telemetry", true, "mean")?;
    for read in ["get telemetry", "export telemetry"] {
        expect(read, true, "21.5")?;
    }
    expect("count telemetry", true, r#""rows":2"#)?;
    expect(&format!("--address {west}:7311 get valves valve-1"), true, "4.2").context("the row must arrive in west")?;
    expect("get valves valve-1", false, "4.2").context("the row must survive the first region's loss")?;
    expect("put valves valve-2", false, "").context("writes must continue in west")?;
    expect("tidemark get valves valve-2", true, "3.9").context("the first region must catch up")
}

/// The text under a second-level heading.
fn section<'a>(page: &'a str, title: &str) -> Result<&'a str> {
    let heading = format!("\n## {title}\n");
    let (_, rest) = page
        .split_once(heading.as_str())
        .with_context(|| format!("no section {title}"))?;
    Ok(rest.split("\n## ").next().unwrap_or(rest))
}

/// The steps of a page. A command includes its continuation lines and its here-document.
fn steps(page: &str) -> Vec<Step> {
    let page = page.replace("\\\n", " ");
    let mut lines = page.lines().map(str::trim);
    let (mut steps, mut previous) = (Vec::new(), "");
    while let Some(line) = lines.next() {
        if let Some(rest) = line.strip_prefix("<!-- stop the server at ") {
            steps.push(Step::Stop(rest.trim_end_matches(" -->").to_owned()));
        } else if line == "```sh" && !previous.starts_with("<!--") {
            while let Some(first) = lines.next().filter(|line| *line != "```") {
                let mut command = first.to_owned();
                if first.ends_with("<<'END'") {
                    let body: Vec<&str> = lines.by_ref().take_while(|line| *line != "END").collect();
                    command = format!("{first}\n{}\nEND", body.join("\n"));
                }
                steps.push(Step::Run(command));
            }
        }
        previous = line;
    }
    steps
}

impl Machine {
    fn new() -> Result<Machine> {
        Ok(Machine {
            servers: BTreeMap::new(),
            dir: tempfile::tempdir()?,
            net: LoopbackNet::claim()?,
        })
    }

    /// Runs the steps of a page, with its addresses moved to `self.net`.
    async fn follow(&mut self, page: &str) -> Result<Vec<Finished>> {
        let first = self.net.ip(1);
        let page = page.replace("127.0.0.1", &first).replace("127.0.2.1", &self.net.ip(2));
        let page = page.replace("az://", &format!("{}/", self.dir.path().display()));
        let mut finished = Vec::new();
        for step in steps(&page) {
            match step {
                Step::Stop(ip) => self.stop(&ip).await?,
                Step::Run(command) if command.starts_with("tidemarkd ") => self.start(&command).await?,
                Step::Run(command) => {
                    let output = self.run(&command).await?;
                    let first_is_up = self.servers.contains_key(&first);
                    finished.push(Finished {
                        command,
                        output,
                        first_is_up,
                    });
                }
            }
        }
        Ok(finished)
    }

    /// Prepares a bash command with the built binaries on `PATH` and the default addresses moved to `self.net`.
    fn bash(&self, line: &str) -> Result<Command> {
        let mut bin_dir = binary("tidemark")?;
        bin_dir.pop();
        let inherited = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths([bin_dir].into_iter().chain(std::env::split_paths(&inherited)))?;
        let ip = self.net.ip(1);
        // A replacement for bash may enter another root, which lacks the directory.
        let line = format!("mkdir -p \"$PAGE_DIR\"; cd \"$PAGE_DIR\"; {line}");
        let mut command = Command::new(std::env::var_os("TIDEMARK_TEST_SHELL").unwrap_or("bash".into()));
        command
            .args(["-e", "-o", "pipefail", "-c", &line])
            .env("PAGE_DIR", self.dir.path())
            .env("PATH", path)
            .env("XDG_CONFIG_HOME", self.dir.path())
            .env("TIDEMARK_ADDRESS", format!("{ip}:7311"))
            .env("TIDEMARK_LISTEN__GRPC", format!("{ip}:7311"))
            .env("TIDEMARK_LISTEN__ADMIN", format!("{ip}:7312"))
            .env_remove("TIDEMARK_PROFILES")
            .env_remove("TIDEMARK_REGION_ADDRESSES")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        Ok(command)
    }

    /// Runs a command that must succeed, and returns its standard output.
    async fn run(&self, line: &str) -> Result<String> {
        let output = tokio::time::timeout(TIMEOUT, self.bash(line)?.output()).await;
        let output = output.with_context(|| format!("`{line}` timed out"))??;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "`{line}` failed with {}: {stderr}",
            output.status
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts a `tidemarkd` command in the background, unless that server is running, and waits for its greeting.
    async fn start(&mut self, line: &str) -> Result<()> {
        let admin = line
            .split_whitespace()
            .skip_while(|word| *word != "--admin-listen")
            .nth(1);
        let admin = admin.map_or_else(|| format!("{}:7312", self.net.ip(1)), str::to_owned);
        let ip = admin.trim_end_matches(":7312").to_owned();
        if self.servers.contains_key(&ip) {
            return Ok(());
        }
        let log = tempfile::NamedTempFile::new()?;
        // With `exec` the child is the server itself, and the flag stops it even if this process is killed.
        let mut server = self
            .bash(&format!("exec {line} --until-stdin-closes"))?
            .stdin(Stdio::piped())
            .stdout(log.as_file().try_clone()?)
            .stderr(log.as_file().try_clone()?)
            .spawn()?;
        // `Child::wait` would close standard input, so poll with `try_wait`.
        let exit = wait_for("the server to be ready", TIMEOUT, || {
            let exit = server.try_wait();
            let printed = std::fs::read_to_string(log.path());
            async move {
                match exit? {
                    Some(status) => Ok(Some(Some(status))),
                    None => Ok(printed?.contains("is ready for development").then_some(None)),
                }
            }
        })
        .await;
        let log = std::fs::read_to_string(log.path())?;
        ensure!(matches!(exit, Ok(None)), "`{line}` did not start: {exit:?}\n{log}");
        self.servers.insert(ip, server);
        Ok(())
    }

    /// Kills the servers, and fails if one has exited by itself.
    async fn stop_all(&mut self) -> Result<()> {
        while let Some(ip) = self.servers.keys().next().cloned() {
            self.stop(&ip).await?;
        }
        Ok(())
    }

    /// Kills a server without letting it shut down.
    async fn stop(&mut self, ip: &str) -> Result<()> {
        let mut server = self.servers.remove(ip).with_context(|| format!("no server at {ip}"))?;
        ensure!(server.try_wait()?.is_none(), "the server at {ip} has exited by itself");
        Ok(server.kill().await?)
    }
}
