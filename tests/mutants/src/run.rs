//! Runs one piece of evidence as a child process, with or without a mutant, under a timeout.

use crate::binaries::Program;
use crate::evidence::{Length, Runner};
use crate::verdict::{self, Termination, Verdict};
use anyhow::{Context, Result};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tidemark_runtime::mutants::Mutant;

/// The environment variable that enables a mutant.
const VARIABLE: &str = "TIDEMARK_MUTANT";
/// Timeout of any run. The longest is a longevity run, which takes about sixteen minutes.
const TIMEOUT: Duration = Duration::from_secs(1_500);
/// Seconds to wait for convergence. Regions that lost writes never converge; healthy ones do within seconds.
const EQUAL_WITHIN_S: &str = "25";
/// Attempts at a nemesis run that fails with an unexpected message. A run that passes is never retried.
const SERVERS_RUNS_MAX: usize = 3;
const POLL: Duration = Duration::from_millis(10);

/// The result of running evidence.
#[derive(Clone, Debug)]
pub struct RunResult {
    /// The verdict.
    pub verdict: Verdict,
    /// The smallest run that reproduces the verdict: for a range of seeds, the seed that failed.
    pub reproducer: Runner,
}

/// Runs evidence and returns its verdict. `expected` holds the expected failure messages; output goes to `dir`.
///
/// A mutant can break something else first, for example by making another node panic. Such a run is inconclusive, so
/// the next seed, or another nemesis run, is tried.
pub fn run(
    program: &Program,
    runner: &Runner,
    mutant: Option<Mutant>,
    expected: &[&str],
    dir: &Path,
) -> Result<RunResult> {
    match *runner {
        Runner::Test { name, .. } => {
            let arguments = [name, "--exact", "--test-threads=1"].map(str::to_owned);
            let (termination, output) = process(program, &arguments, mutant, dir)?;
            let verdict = verdict::from_test(name, &termination, &output);
            let reproducer = *runner;
            Ok(RunResult { verdict, reproducer })
        }
        Runner::Scenario { name, first, count } => {
            let mut result = RunResult {
                verdict: Verdict::Inconclusive("there is no seed".to_owned()),
                reproducer: *runner,
            };
            for seed in first..first + count {
                let arguments = ["--here", "--scenario", name, "--seed", &seed.to_string()].map(str::to_owned);
                let (termination, output) = process(program, &arguments, mutant, dir)?;
                let verdict = verdict::from_seed(&termination, &output);
                if verdict != Verdict::Passed {
                    result.reproducer = Runner::Scenario {
                        name,
                        first: seed,
                        count: 1,
                    };
                } else if matches!(result.verdict, Verdict::Failed(_)) {
                    // An unexpected failure explains a miss better than a later seed that passes.
                    continue;
                }
                result.verdict = verdict;
                let over = match &result.verdict {
                    Verdict::Passed => false,
                    Verdict::Failed(_) => mutant.is_none() || !result.verdict.failed_unexpectedly(expected),
                    Verdict::Inconclusive(_) => true,
                };
                if over {
                    break;
                }
            }
            Ok(result)
        }
        Runner::Servers { profile, seed, length } => {
            let limit = match length {
                Length::Steps(count) => format!("--count {count} --equal-within {EQUAL_WITHIN_S}"),
                Length::Minutes(minutes) => format!("--minutes {minutes}"),
            };
            let command_line = format!("--profile {profile} --seed {seed} {limit}");
            let arguments: Vec<String> = command_line.split(' ').map(str::to_owned).collect();
            let mut verdict = Verdict::Inconclusive("there is no run".to_owned());
            for _ in 0..SERVERS_RUNS_MAX {
                let (termination, output) = process(program, &arguments, mutant, dir)?;
                verdict = verdict::from_nemesis(&termination, &output);
                if mutant.is_none() || !verdict.failed_unexpectedly(expected) {
                    break;
                }
                eprintln!("{} is inconclusive: {verdict:?}", runner.name());
            }
            let reproducer = *runner;
            Ok(RunResult { verdict, reproducer })
        }
    }
}

fn process(
    program: &Program,
    arguments: &[String],
    mutant: Option<Mutant>,
    dir: &Path,
) -> Result<(Termination, String)> {
    let path = dir.join("output");
    let output = File::create(&path).context("cannot create the output file")?;
    let mut child = Command::new(&program.path)
        .args(arguments)
        .current_dir(&program.dir)
        .env(VARIABLE, mutant.map_or(String::new(), Mutant::name))
        // Deliberate failures should be neither saved as regressions nor shrunk.
        .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
        .env("PROPTEST_MAX_SHRINK_ITERS", "0")
        .env("RUST_BACKTRACE", "0")
        .stdin(Stdio::null())
        .stderr(output.try_clone()?)
        .stdout(output)
        .spawn()
        .with_context(|| format!("{} cannot be started", program.path.display()))?;
    let deadline = Instant::now() + TIMEOUT;
    let termination = loop {
        match child.try_wait()? {
            Some(status) => break Termination::Exit(status.code()),
            None if Instant::now() < deadline => std::thread::sleep(POLL),
            None => {
                child.kill()?;
                child.wait()?;
                break Termination::TimedOut;
            }
        }
    };
    let output = std::fs::read(&path).context("cannot read the output file")?;
    Ok((termination, String::from_utf8_lossy(&output).into_owned()))
}
