//! Runs one short pass of each gate profile.
//!
//! The nemesis runs as a child process, because it moves its threads into a network namespace. If the machine cannot
//! create namespaces, a profile runs with `--without-root` where it supports that, and is skipped otherwise.

use anyhow::{Result, ensure};
use clap::Parser;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tidemark_harness::fake_clock;
use tidemark_harness::skip;
use tidemark_nemesis::capability;
use tidemark_nemesis::options::Options;

const NEMESIS: &str = env!("CARGO_BIN_EXE_tidemark-nemesis");
/// Guards against a hang. A pass takes half a minute, and the longevity run about eleven minutes.
const PASS_TIMEOUT: Duration = Duration::from_secs(1_200);

fn run_profile(profile: &str) -> Result<()> {
    let mut arguments = vec!["--profile", profile, "--seed", "1"];
    let mut options = Options::try_parse_from([&[NEMESIS], &arguments[..]].concat())?;
    let mut missing = capability::missing(&options);
    if !missing.is_empty() && !options.profile.needs_root() {
        options.without_root = true;
        arguments.push("--without-root");
        missing = capability::missing(&options);
    }
    if !missing.is_empty() {
        let names: Vec<&str> = missing.iter().map(|capability| &*capability.what).collect();
        return skip(&format!("nemesis profile {profile}: needs {}", names.join(", ")));
    }
    run_nemesis(&arguments)
}

fn run_nemesis(arguments: &[&str]) -> Result<()> {
    let out = tempfile::NamedTempFile::new()?;
    let log = out.as_file().try_clone()?;
    let mut child = Command::new(NEMESIS)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
    let began = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if began.elapsed() > PASS_TIMEOUT {
            child.kill()?;
            break child.wait()?;
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    let output = std::fs::read_to_string(out.path()).unwrap_or_default();
    ensure!(status.success(), "{arguments:?} exited with {status}:\n{output}");
    let last = output
        .lines()
        .rfind(|line| line.starts_with("nemesis: "))
        .unwrap_or_default();
    ensure!(last.starts_with("nemesis: ok"), "{output}");
    println!("{last}");
    Ok(())
}

#[test]
fn kill() -> Result<()> {
    run_profile("kill")
}

#[test]
fn pause() -> Result<()> {
    run_profile("pause")
}

#[test]
fn cpu_quota() -> Result<()> {
    run_profile("cpu-quota")
}

#[test]
fn partition() -> Result<()> {
    run_profile("partition")
}

#[test]
fn wan_cut() -> Result<()> {
    run_profile("wan-cut")
}

#[test]
fn region_kill() -> Result<()> {
    run_profile("region-kill")
}

#[test]
fn power_loss() -> Result<()> {
    run_profile("power-loss")
}

#[test]
fn fsync() -> Result<()> {
    run_profile("fsync")
}

#[test]
fn topology() -> Result<()> {
    run_profile("topology")
}

#[test]
fn longevity() -> Result<()> {
    run_profile("longevity")
}

/// A failover during a cut, with late writes, and the failback.
#[test]
fn operator() -> Result<()> {
    run_nemesis(&["--profile", "operator", "--seed", "1", "--count", "8"])
}

/// Regression test: while the allocator replaced the C library's, a preloaded library that looks up missing symbols, as
/// libfaketime does, crashed the server at startup.
#[test]
fn a_server_starts_with_a_preloaded_library() -> Result<()> {
    let Some(library) = fake_clock::library() else {
        return skip("a_server_starts_with_a_preloaded_library: needs libfaketime");
    };
    let server = Path::new(NEMESIS).with_file_name("tidemarkd");
    let status = Command::new(&server)
        .arg("--version")
        .env("LD_PRELOAD", library)
        .env("FAKETIME", "+0")
        .stdout(Stdio::null())
        .status()?;
    ensure!(status.success(), "{} exited with {status}", server.display());
    Ok(())
}
