//! Runs the README's tour and then the guides, in the order of the index, so that their commands cannot go out of date.
//!
//! Every `sh` block runs, unless the line before it is a comment such as `<!-- not run -->` or `<!-- needs curl -->`.
//! The comment `<!-- stop the server at 127.0.0.1 -->` kills a server.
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
const INDEX: &str = include_str!("../../../../docs/README.md");

/// Running fewer commands means that a page's structure changed and the test no longer covers it.
const TOUR_COMMANDS_MIN: usize = 18;
const GUIDE_COMMANDS_MIN: [(&str, usize); 5] = [
    ("getting-started.md", 8),
    ("guides/tables.md", 10),
    ("guides/ingest.md", 6),
    ("guides/import-export.md", 8),
    ("guides/connect.md", 2),
];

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
async fn the_tour_and_the_guides_work_in_order() {
    run_test(async {
        let mut machine = Machine {
            servers: BTreeMap::new(),
            dir: tempfile::tempdir()?,
            net: LoopbackNet::claim()?,
        };
        let tour = machine.follow(section(README, "A short tour")?).await?;
        check_tour(&tour, &machine.net.ip(2))?;
        ensure!(machine.servers.len() == 1, "the guides must work on one node");

        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let links = section(INDEX, "Guides")?.split("](").skip(1);
        let mut counts = BTreeMap::new();
        for page in links.filter_map(|rest| rest.split(')').next()) {
            // The Rust client's README is outside this directory, and needs cargo.
            if !page.starts_with("../") {
                let text = std::fs::read_to_string(docs.join(page)).context(page)?;
                counts.insert(page, machine.follow(&text).await.context(page)?.len());
            }
        }
        for (page, least) in GUIDE_COMMANDS_MIN {
            let count = counts.get(page).copied().unwrap_or_default();
            ensure!(count >= least, "only {count} commands of {page} ran");
        }
        machine.stop(&machine.net.ip(1)).await
    })
    .await;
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
    expect("aggregate sample", true, "mean")?;
    for read in ["get telemetry", "export telemetry"] {
        expect(read, true, "21.5")?;
    }
    expect("count telemetry", true, r#""rows":2"#)?;
    expect(&format!("--address {west}:7311 get fleet pump-1"), true, "4.2").context("the row must arrive in west")?;
    expect("get fleet pump-1", false, "4.2").context("the row must survive the first region's loss")?;
    expect("put fleet pump-2", false, "").context("writes must continue in west")?;
    expect("tidemark get fleet pump-2", true, "3.9").context("the first region must catch up")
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
    /// Runs the steps of a page, with its addresses moved to `self.net`.
    async fn follow(&mut self, page: &str) -> Result<Vec<Finished>> {
        let first = self.net.ip(1);
        let page = page.replace("127.0.0.1", &first).replace("127.0.2.1", &self.net.ip(2));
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
        let mut command = Command::new(std::env::var_os("TIDEMARK_TEST_SHELL").unwrap_or("bash".into()));
        command
            .args(["-e", "-o", "pipefail", "-c", line])
            .current_dir(self.dir.path())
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

    /// Kills a server without letting it shut down.
    async fn stop(&mut self, ip: &str) -> Result<()> {
        let mut server = self.servers.remove(ip).with_context(|| format!("no server at {ip}"))?;
        ensure!(server.try_wait()?.is_none(), "the server at {ip} has exited by itself");
        Ok(server.kill().await?)
    }
}
