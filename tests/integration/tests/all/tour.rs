//! Runs the shell commands of the README's tour, so that they cannot go out of date.

use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::Stdio;
use tidemark_harness::LoopbackNet;
use tidemark_harness::ready::{http_get, wait_for};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{TIMEOUT, run_test};
use tokio::process::{Child, Command};

const README: &str = include_str!("../../../../README.md");

/// Finding fewer commands means that the README's structure changed and the test no longer covers the tour.
const COMMANDS_MIN: usize = 15;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_readme_tour_works() {
    run_test(async {
        let mut commands = tour_commands(README)?;
        commands.retain(|line| line != "./x build" && !line.starts_with("export PATH="));
        ensure!(
            commands.len() >= COMMANDS_MIN,
            "too few commands in the tour: {commands:?}"
        );

        let net = LoopbackNet::claim()?;
        let dir = tempfile::tempdir()?;
        // Declared last, so that the servers are killed before the directory and the network are released.
        let mut servers = Vec::new();
        let mut outputs = Vec::new();
        for line in &commands {
            let line = line.replace("127.0.0.1", &net.ip(1)).replace("127.0.2.1", &net.ip(2));
            if line.starts_with("tidemarkd ") {
                servers.push(start_server(&line, dir.path(), &net).await?);
            } else {
                outputs.push((run(&line, dir.path(), &net).await?, line));
            }
        }

        let output_of = |prefix: &str| {
            let found = outputs.iter().find(|(_, line)| line.starts_with(prefix));
            found
                .map(|(output, _)| output)
                .with_context(|| format!("the tour has no `{prefix}` command"))
        };
        for read in ["tidemark get ", "tidemark scan ", "tidemark export "] {
            let output = output_of(read)?;
            ensure!(output.contains("21.5"), "`{read}` did not return 21.5: {output}");
        }
        let count: serde_json::Value = serde_json::from_str(output_of("tidemark count ")?)?;
        ensure!(count["rows"] == 2, "expected two rows: {count}");
        for mut server in servers {
            ensure!(server.try_wait()?.is_none(), "a server exited during the tour");
            server.kill().await?;
        }
        Ok(())
    })
    .await;
}

/// The commands in the `sh` blocks of the tour section, with continuation lines joined.
fn tour_commands(readme: &str) -> Result<Vec<String>> {
    let (_, rest) = readme
        .split_once("\n## A short tour\n")
        .context("the README has no tour")?;
    let section = rest.split("\n## ").next().unwrap_or(rest).replace("\\\n", " ");
    let blocks = section.split("```sh\n").skip(1);
    let lines = blocks.flat_map(|block| block.lines().map(str::trim).take_while(|line| *line != "```"));
    Ok(lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(str::to_owned)
        .collect())
}

/// Prepares a bash command with the built binaries on `PATH` and the default addresses moved to `net`.
fn bash(line: &str, dir: &Path, net: &LoopbackNet) -> Result<Command> {
    let mut bin_dir = binary("tidemark")?;
    bin_dir.pop();
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([bin_dir].into_iter().chain(std::env::split_paths(&inherited)))?;
    let ip = net.ip(1);
    let mut command = Command::new("bash");
    command
        .args(["-e", "-o", "pipefail", "-c", line])
        .current_dir(dir)
        .env("PATH", path)
        .env("TIDEMARK_ADDRESS", format!("{ip}:7311"))
        .env("TIDEMARK_LISTEN__GRPC", format!("{ip}:7311"))
        .env("TIDEMARK_LISTEN__ADMIN", format!("{ip}:7312"))
        .env_remove("TIDEMARK_REGION_ADDRESSES")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    Ok(command)
}

/// Runs a command that must succeed, and returns its standard output.
async fn run(line: &str, dir: &Path, net: &LoopbackNet) -> Result<String> {
    let output = tokio::time::timeout(TIMEOUT, bash(line, dir, net)?.output()).await;
    let output = output.with_context(|| format!("`{line}` timed out"))??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`{line}` failed with {}: {stderr}",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Starts a `tidemarkd` command in the background and waits until it is ready.
async fn start_server(line: &str, dir: &Path, net: &LoopbackNet) -> Result<Child> {
    let admin = line
        .split_whitespace()
        .skip_while(|word| *word != "--admin-listen")
        .nth(1);
    let admin = admin.map_or_else(|| format!("{}:7312", net.ip(1)), str::to_owned);
    let log = tempfile::NamedTempFile::new()?;
    // With `exec` the child is the server itself, and the flag stops it even if this process is killed.
    let mut server = bash(&format!("exec {line} --until-stdin-closes"), dir, net)?
        .stdin(Stdio::piped())
        .stdout(log.as_file().try_clone()?)
        .stderr(log.as_file().try_clone()?)
        .spawn()?;
    // `Child::wait` would close standard input, so poll with `try_wait`.
    let exit = wait_for("the server to be ready", TIMEOUT, || {
        let (exit, admin) = (server.try_wait(), &admin);
        async move {
            match exit? {
                Some(status) => Ok(Some(Some(status))),
                None => Ok((http_get(admin, "/readyz").await?.0 == 200).then_some(None)),
            }
        }
    })
    .await;
    let log = std::fs::read_to_string(log.path())?;
    ensure!(matches!(exit, Ok(None)), "`{line}` did not start: {exit:?}\n{log}");
    Ok(server)
}
