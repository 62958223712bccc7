//! `tidemark-mutants`: runs each mutant's tests with and without the mutant, and fails unless all detect it.

use anyhow::{Context, Result, anyhow, bail};
use clap::Parser;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;
use tidemark_mutants::binaries::Binaries;
use tidemark_mutants::evidence::{Evidence, Layer, Runner, evidence};
use tidemark_mutants::run::run;
use tidemark_mutants::table::{Row, Table};
use tidemark_mutants::verdict::{Verdict, caught};
use tidemark_runtime::mutants::Mutant;

const EXAMPLES: &str = "\
Examples:
  ./x mutants                             all mutants
  ./x mutants --mutant tie-by-arrival     one mutant
  ./x mutants --layer rules               only the cheapest tests
  ./x mutants --list                      print what would run

The last line is `N passed, N failed`. The exit code is 0 only if every selected test detected its mutant.";

/// Verifies that the tests detect the deliberate bugs in test builds.
#[derive(Clone, Debug, Parser)]
#[command(name = "tidemark-mutants", version, after_help = EXAMPLES)]
struct Options {
    /// Run only this mutant; may be repeated.
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    mutant: Vec<Mutant>,

    /// Run only the tests of this layer (rules, groups, simulation, servers); may be repeated.
    #[arg(long, value_name = "LAYER", value_parser = layer)]
    layer: Vec<Layer>,

    /// Write the table to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,

    /// Print the mutants and their tests without running them.
    #[arg(long)]
    list: bool,
}

fn mutant(name: &str) -> Result<Mutant, String> {
    Mutant::parse(name).ok_or_else(|| format!("unknown mutant; --list shows all {}", Mutant::ALL.len()))
}

fn layer(name: &str) -> Result<Layer, String> {
    let all = [Layer::Rules, Layer::Groups, Layer::Simulation, Layer::Servers];
    let found = all.into_iter().find(|layer| layer.name() == name);
    found.ok_or_else(|| "one of rules, groups, simulation, servers".to_owned())
}

fn main() -> ExitCode {
    match execute(&Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("mutants: {error:#}");
            println!("0 passed, 1 failed");
            ExitCode::FAILURE
        }
    }
}

fn execute(options: &Options) -> Result<bool> {
    let plan: Vec<(Mutant, Evidence)> = Mutant::ALL
        .into_iter()
        .filter(|mutant| options.mutant.is_empty() || options.mutant.contains(mutant))
        .flat_map(|mutant| evidence(mutant).into_iter().map(move |test| (mutant, test)))
        .filter(|(_, test)| options.layer.is_empty() || options.layer.contains(&test.layer))
        .collect();
    if options.list {
        for (mutant, test) in &plan {
            println!("{} | {} | {}", mutant.name(), test.layer.name(), test.runner.name());
        }
        return Ok(true);
    }
    let plan = drop_tests_that_need_root(plan)?;
    if plan.is_empty() {
        bail!("no test matches the selected mutants and layers");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let all: Vec<Evidence> = plan.iter().map(|(_, test)| *test).collect();
    let began = Instant::now();
    let binaries = Binaries::build(&root, &all)?;
    let built = began.elapsed().as_secs_f64();
    eprintln!("==> built in {built:.0} s; {} tests to run", plan.len());
    let table = run_all(&plan, &binaries)?;
    println!("{}", table.text());
    let whole = began.elapsed().as_secs_f64();
    println!("built in {built:.0} s, all in {whole:.0} s");
    if let Some(path) = &options.json {
        let json = serde_json::to_string_pretty(&table)?;
        std::fs::write(path, json + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    }
    println!("{}", table.last_line());
    Ok(table.counts().1 == 0)
}

/// Removes the nemesis runs for a user without root, and lists them. In CI that is an error.
fn drop_tests_that_need_root(plan: Vec<(Mutant, Evidence)>) -> Result<Vec<(Mutant, Evidence)>> {
    let is_root = rustix::process::geteuid().is_root();
    let (runnable, skipped): (Vec<_>, Vec<_>) = plan
        .into_iter()
        .partition(|(_, test)| is_root || test.layer != Layer::Servers);
    for (mutant, test) in &skipped {
        eprintln!("SKIPPED: {} ({}): needs root", mutant.name(), test.runner.name());
    }
    if !skipped.is_empty() && std::env::var("CI").as_deref() == Ok("true") {
        bail!("CI may not skip tests; run as root");
    }
    Ok(runnable)
}

/// Nemesis runs mostly wait for elections and timeouts, so they run in parallel with the other tests.
fn run_all(plan: &[(Mutant, Evidence)], binaries: &Binaries) -> Result<Table> {
    let from_nemesis = |numbered: &(usize, &(Mutant, Evidence))| numbered.1.1.layer == Layer::Servers;
    let (servers, rest): (Vec<_>, Vec<_>) = plan.iter().enumerate().partition(from_nemesis);
    let (servers, rest) = std::thread::scope(|scope| {
        let background = scope.spawn(|| run_sequentially(&servers, binaries));
        let rest = run_sequentially(&rest, binaries);
        (background.join(), rest)
    });
    let servers = servers.map_err(|_| anyhow!("the nemesis thread panicked"))?;
    let mut rows = servers?;
    rows.extend(rest?);
    rows.sort_by_key(|(number, _)| *number);
    let rows = rows.into_iter().map(|(_, row)| row).collect();
    Ok(Table { rows })
}

fn run_sequentially(plan: &[(usize, &(Mutant, Evidence))], binaries: &Binaries) -> Result<Vec<(usize, Row)>> {
    let dir = tempfile::Builder::new().prefix("tidemark-mutants-").tempdir()?;
    // Mutants that share a test also share its control run.
    let mut without: BTreeMap<Runner, Verdict> = BTreeMap::new();
    let mut rows = Vec::new();
    for (number, (mutant, test)) in plan {
        let began = Instant::now();
        let program = binaries
            .program(&test.runner)
            .context("the test binary was not built")?;
        let with = run(program, &test.runner, Some(*mutant), test.expected, dir.path())?;
        let control = match without.get(&with.reproducer) {
            Some(known) => known.clone(),
            None => run(program, &with.reproducer, None, test.expected, dir.path())?.verdict,
        };
        without.insert(with.reproducer, control.clone());
        let outcome = caught(&with.verdict, &control, test.expected);
        let row = Row {
            mutant: mutant.name(),
            layer: test.layer.name(),
            evidence: with.reproducer.name(),
            missed: outcome.err(),
            seconds: began.elapsed().as_secs_f64(),
        };
        let mark = if row.missed.is_none() { "caught" } else { "MISSED" };
        eprintln!("{mark} {} by {} in {:.1} s", row.mutant, row.evidence, row.seconds);
        row.missed.iter().for_each(|why| eprintln!("  {why}"));
        rows.push((*number, row));
    }
    Ok(rows)
}
