//! `tidemark-nemesis`: checks prerequisites, runs the plan, prints the report and cleans up.

use anyhow::{Context, Result};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use tidemark_nemesis::cluster::run_name;
use tidemark_nemesis::incident::{self, Script};
use tidemark_nemesis::longevity::{self, Schedule};
use tidemark_nemesis::options::{Options, Profile};
use tidemark_nemesis::plan::Plan;
use tidemark_nemesis::progress::Progress;
use tidemark_nemesis::report::Report;
use tidemark_nemesis::{capability, network, orphans, run};

fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(conflict) = options.conflict() {
        Options::command_for_update()
            .error(ErrorKind::ArgumentConflict, conflict)
            .exit();
    }
    let outcome = match options.profile {
        Profile::Operator => {
            let script = Script::of(options.seed, options.count);
            execute(&options, &script, |dir| {
                block_on(incident::run(&options, &script, dir, &Progress::new()))
            })
        }
        Profile::Longevity => {
            let schedule = Schedule::of(&options);
            execute(&options, &schedule, |dir| {
                let progress = Progress::new();
                let network = enter_network(&options)?;
                block_on(longevity::run(&options, &schedule, network, dir, &progress))
            })
        }
        _ => {
            let plan = Plan::of(&options);
            execute(&options, &plan, |dir| {
                let progress = Progress::new();
                let network = enter_network(&options)?;
                block_on(run::run(&options, &plan, network, dir, &progress))
            })
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:#}");
            println!("nemesis: FAILED could not run; again: {}", options.command());
            ExitCode::FAILURE
        }
    }
}

fn execute(options: &Options, plan: &dyn Display, run: impl FnOnce(&Path) -> Result<Report>) -> Result<bool> {
    if options.show_plan {
        print!("{plan}");
        return Ok(true);
    }
    if options.without_root {
        eprintln!(
            "without root: servers use loopback and plain directories, so there are no network, power-loss or \
             disk-full faults. Profiles: {}",
            capability::rootless().join(", ")
        );
    } else if options.profile != Profile::Operator {
        orphans::remove();
    }
    capability::check(options)?;
    eprint!("{plan}");
    let prefix = format!("tidemark-nemesis-{}-", std::process::id());
    let dir = tempfile::Builder::new().prefix(&prefix).tempdir()?;
    let outcome = run(dir.path());
    let good = outcome.as_ref().is_ok_and(|report| report.ok);
    if options.keep || !good {
        let kept = dir.keep();
        // The disks are unmounted by now. Their images hold the nodes' data.
        eprintln!(
            "configurations, logs, data and the history are kept in {}",
            kept.display()
        );
    }
    publish(options, &outcome?)?;
    Ok(good)
}

/// Builds the network and enters the clients' namespace. Threads that start afterwards inherit the namespace.
fn enter_network(options: &Options) -> Result<Option<network::Network>> {
    let network = if options.without_root {
        None
    } else {
        Some(network::Network::build_for(options, &run_name(std::process::id()))?)
    };
    let namespace = network.as_ref().map(|n| n.client_namespace()).transpose()?;
    if let Some(namespace) = &namespace {
        network::enter(namespace)?;
    }
    Ok(network)
}

fn block_on(run: impl Future<Output = Result<Report>>) -> Result<Report> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run => outcome,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        }
    });
    // Remaining tasks hold the servers, disks and network. Shutting the runtime down releases them.
    runtime.shutdown_timeout(std::time::Duration::from_secs(10));
    outcome
}

fn publish(options: &Options, report: &Report) -> Result<()> {
    if let Some(path) = &options.json {
        let json = serde_json::to_string_pretty(report)?;
        std::fs::write(path, json + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    }
    let servers = match options.profile {
        Profile::Operator => "one server per region",
        _ => "two regions, three servers each",
    };
    println!("\nTidemark nemesis {}: {servers}\n{}", report.profile, report.text());
    println!("{}", report.last_line());
    Ok(())
}
