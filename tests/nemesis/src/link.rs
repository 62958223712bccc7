//! `tidemark-link`: runs a `tidemark` command against two regions joined by an emulated WAN link, to measure
//! replication under realistic latency.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tidemark_harness::world::binary;
use tidemark_nemesis::cluster::{Cluster, run_name};
use tidemark_nemesis::plan::REGIONS;
use tidemark_nemesis::wan::{Conditions, Direction, Traffic};
use tidemark_nemesis::{capability, network, orphans};

const EXAMPLES: &str = "\
Examples:
  ./x link -- bench lag --seconds 30 --rate 100000     replication lag at 80 ms round-trip time
  ./x link --rtt-ms 200 --loss-per-million 1000 -- bench lag --seconds 30 --rate 100000 --server-pids {east}
  ./x link -- cluster status

{east} and {west} expand to the process IDs of a region's servers. The command connects to both regions, east first.
It needs root (namespaces) and the packages iproute2, iptables, util-linux, procps.";

/// Run a tidemark command against two regions joined by an emulated WAN link.
#[derive(Debug, Parser)]
#[command(name = "tidemark-link", version, after_help = EXAMPLES)]
struct Options {
    /// Round-trip time in milliseconds.
    #[arg(long, default_value_t = 80, value_name = "MS", value_parser = clap::value_parser!(u64).range(0..=10_000))]
    rtt_ms: u64,

    /// Maximum random extra delay in each direction. Packets stay in order.
    #[arg(long, default_value_t = 0, value_name = "MS", value_parser = clap::value_parser!(u64).range(0..=10_000))]
    jitter_ms: u64,

    /// Packets lost per million.
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    loss_per_million: u32,

    /// Seed for jitter and loss.
    #[arg(long, default_value_t = 1, value_name = "S")]
    seed: u64,

    /// The tidemark command to run.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    match execute(&options) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("link: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn execute(options: &Options) -> Result<u8> {
    capability::check_network()?;
    orphans::remove();
    let conditions = Conditions {
        delay: Duration::from_micros(options.rtt_ms * 500),
        jitter: Duration::from_millis(options.jitter_ms),
        loss_per_million: options.loss_per_million,
        blackhole: false,
    };
    let prefix = format!("tidemark-link-{}-", std::process::id());
    let dir = tempfile::Builder::new().prefix(&prefix).tempdir()?;
    let network = network::Network::with_link(&run_name(std::process::id()), options.seed, conditions)?;
    // Threads and child processes inherit the namespace, so the command has a direct route to both regions.
    network::enter(&network.client_namespace()?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run_command(options, network, dir.path()) => outcome,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(10));
    outcome
}

async fn run_command(options: &Options, network: network::Network, dir: &Path) -> Result<u8> {
    eprintln!(
        "two regions of three servers, {} ms round-trip time between them",
        options.rtt_ms
    );
    let cluster = Cluster::plain(network, dir)?;
    cluster.start().await?;
    let mut pids = [String::new(), String::new()];
    for at in cluster.all() {
        let pid = cluster.lock(at).await.process.pid().context("a server exited")?;
        let of_region = &mut pids[at.region];
        if !of_region.is_empty() {
            of_region.push(',');
        }
        *of_region += &pid.to_string();
    }
    let arguments = options.command.iter().map(|word| {
        let named = REGIONS.iter().zip(&pids);
        named.fold(word.clone(), |word, (name, pids)| {
            word.replace(&format!("{{{name}}}"), pids)
        })
    });
    let before = traffic(&cluster)?;
    let status = tokio::process::Command::new(binary("tidemark")?)
        .arg("--address")
        .arg(cluster.addresses(0).join(","))
        .arg("--region-addresses")
        .arg(cluster.addresses(1).join(","))
        .args(arguments)
        .kill_on_drop(true)
        .status()
        .await
        .context("cannot start tidemark")?;
    for ((now, before), direction) in traffic(&cluster)?
        .iter()
        .zip(before)
        .zip(["east to west", "west to east"])
    {
        eprintln!(
            "over the link, {direction}: {} bytes in {} packets, headers included; {} lost, {} overflowed the queue",
            now.bytes - before.bytes,
            now.delivered - before.delivered,
            now.lost - before.lost,
            now.overflowed - before.overflowed
        );
    }
    for at in cluster.all() {
        cluster.lock(at).await.process.check_alive()?;
    }
    ensure!(status.code().is_some(), "the command was killed by a signal");
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
}

fn traffic(cluster: &Cluster) -> Result<[Traffic; 2]> {
    let wan = cluster.network()?.wan();
    Ok([wan.traffic(Direction::EastToWest), wan.traffic(Direction::WestToEast)])
}
