//! Checks the unit with `systemd-analyze`, and a real server against the unit's notification type and filters.
//! `./x interop ansible` starts the units under systemd.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tidemark_harness::world::binary;
use tidemark_harness::{Certs, LoopbackNet, World, WorldOptions};

const UNIT: &str = include_str!("../../../../server/deploy/systemd/tidemarkd.service");
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../server/deploy");
const SETTINGS: &str = include_str!("../../../../server/deploy/systemd/tidemark.toml");

/// Runs a command that must succeed, and returns all that it prints.
fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{command:?}: {printed}");
    Ok(printed)
}

fn analyze() -> Command {
    Command::new("systemd-analyze")
}

fn values_of(key: &str) -> impl Iterator<Item = &'static str> {
    UNIT.lines()
        .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
}

/// The system calls of a set such as `@privileged`.
fn expand(set: &str) -> Result<BTreeSet<String>> {
    let mut calls = BTreeSet::new();
    let listing = run(analyze().args(["syscall-filter", set]))?;
    for name in listing.lines().filter_map(|line| line.strip_prefix("    ")) {
        if name.starts_with('@') {
            calls.extend(expand(name)?)
        } else {
            calls.extend([name.to_owned()])
        }
    }
    Ok(calls)
}

fn allowed_calls() -> Result<BTreeSet<String>> {
    let mut allowed = BTreeSet::new();
    for filter in values_of("SystemCallFilter") {
        allowed = match filter.strip_prefix('~') {
            Some(set) => &allowed - &expand(set)?,
            None => &allowed | &expand(filter)?,
        };
    }
    Ok(allowed)
}

#[test]
fn the_unit_is_valid_and_hardened() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("tidemarkd.service");
    let server = binary("tidemarkd")?;
    fs::write(
        &path,
        UNIT.replace("/usr/local/bin/tidemarkd", &server.to_string_lossy()),
    )?;
    // An unknown directive is only a warning.
    let warnings = run(analyze().arg("verify").arg(&path))?;
    ensure!(!warnings.contains("tidemarkd.service"), "{warnings}");
    // An exposure of at most 1.5 on a scale of 10.
    run(analyze()
        .args(["security", "--offline=true", "--threshold=15"])
        .arg(&path))
    .map(drop)
}

#[test]
fn the_units_of_the_gateways_are_valid_and_hardened() -> Result<()> {
    for name in [
        "tidemark-hbase",
        "tidemark-sql",
        "tidemark-archive@",
        "tidemark-archive-maintain@",
    ] {
        check_gateway(name)?;
    }
    Ok(())
}

fn check_gateway(name: &str) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join(format!("{name}.service"));
    let unit = fs::read_to_string(format!("{DEPLOY}/systemd/{name}.service"))?;
    let program = format!(
        "/usr/local/bin/{}",
        name.trim_end_matches('@').trim_end_matches("-maintain")
    );
    fs::write(&path, unit.replace(&program, "/bin/true"))?;
    let warnings = run(analyze().arg("verify").arg(&path))?;
    ensure!(!warnings.contains(name), "{warnings}");
    let security = ["security", "--offline=true", "--threshold=15"];
    run(analyze().args(security).arg(&path)).map(drop)
}

#[test]
fn the_timer_and_its_unit_are_valid() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for name in [
        "tidemark-job@.service",
        "tidemark-job@.timer",
        "tidemark-job@verify-full.timer",
        "tidemark-archive-maintain@.service",
        "tidemark-archive-maintain@.timer",
    ] {
        let unit = fs::read_to_string(format!("{DEPLOY}/systemd/{name}"))?;
        let path = dir.path().join(name.replace("@.", "@verify-full."));
        let unit = unit.replace("/usr/local/bin/tidemark-archive", "/bin/true");
        fs::write(&path, unit.replace("/usr/local/bin/tidemark-job", "/bin/true"))?;
        let warnings = run(analyze().arg("verify").arg(&path))?;
        ensure!(!warnings.contains("tidemark-"), "{warnings}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_records_a_success_only_if_every_table_was_backed_up() -> Result<()> {
    let (dir, world) = (tempfile::tempdir()?, World::start(WorldOptions::one(1)).await?);
    let (cli, address) = (binary("tidemark")?, world.regions[0].addresses().join(","));
    let create = ["--address", &address, "table", "create", "t", "--family", "m"];
    run(Command::new(&cli).args(create))?;
    let path = format!("{}:/usr/bin:/bin", cli.parent().context("no directory")?.display());
    for (task, tables, succeeds) in [
        ("backup", "absent t", false),
        ("backup", "t", true),
        ("prune", "", true),
    ] {
        let outcome = run(Command::new("bash")
            .args([&format!("{DEPLOY}/helm/tidemark/scripts/job.sh"), task])
            .current_dir(&dir)
            .envs([("PATH", &path), ("TIDEMARK_ADDRESS", &address)])
            .envs([("BACKUP_TABLES", tables), ("BACKUP_URL", "backups")])
            .envs([("PRUNE_FLAGS", "--keep 1"), ("METRICS_DIR", ".")]));
        let metric = fs::read_to_string(dir.path().join(format!("{task}.prom")))?;
        ensure!(
            outcome.is_ok() == succeeds && metric.ends_with("} 0\n") != succeeds,
            "{outcome:?} {metric}"
        );
        ensure!(dir.path().join("backups").exists());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_daily_verification_has_a_time_range_and_the_monthly_one_has_none() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let world = World::start(WorldOptions::two(1)).await?;
    let cli = binary("tidemark")?;
    let east = world.regions[0].addresses().join(",");
    let west = world.regions[1].addresses().join(",");
    for command in [
        format!("--address {east} peer add west --region-id 2 --addresses {west}"),
        format!("--address {west} peer add east --region-id 1 --addresses {east}"),
        format!("--address {east} table create t --family m"),
        format!("--address {east} put t old m:q=1 --timestamp=-3d"),
        format!("--address {east} put t new m:q=1 --timestamp=-1d"),
        format!("--address {east} replication enable t --peer west"),
    ] {
        run(Command::new(&cli).args(command.split(' ')))?;
    }
    let path = format!("{}:/usr/bin:/bin", cli.parent().context("no directory")?.display());
    for (task, expected) in [("verify", "compared 1 cells"), ("verify-full", "compared 2 cells")] {
        let output = Command::new("bash")
            .args([&format!("{DEPLOY}/helm/tidemark/scripts/job.sh"), task])
            .current_dir(&dir)
            .envs([("PATH", &path), ("TIDEMARK_ADDRESS", &east)])
            .env("PROGRESS_URL", dir.path())
            .output()?;
        let messages = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() && messages.contains(expected) && !messages.contains("warning"),
            "{messages}"
        );
    }
    Ok(())
}

/// Writes the example settings for a region of one node, whose files are in `dir`.
fn write_settings(dir: &Path) -> Result<()> {
    Certs::create(dir, "prod")?.node("east")?;
    let settings = SETTINGS
        .replace("/etc/tidemark/node", "node-east")
        .replace("/etc/tidemark/", "");
    fs::write(dir.join("example.toml"), &settings)?;
    let (single, _) = settings.split_once("[[seeds]]").context("no seeds")?;
    Ok(fs::write(dir.join("single.toml"), single)?)
}

#[test]
fn the_server_notifies_systemd_and_stays_within_the_filters() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (dir, server) = (scratch.path(), binary("tidemarkd")?);
    write_settings(dir)?;
    let check = ["config", "check", "--config", "example.toml"];
    run(Command::new(&server).current_dir(dir).args(check))?;

    let systemd = UnixDatagram::bind(dir.join("notify"))?;
    systemd.set_read_timeout(Some(Duration::from_secs(120)))?;
    let notification = || {
        let mut message = [0; 64];
        let length = systemd.recv(&mut message)?;
        anyhow::Ok(String::from_utf8_lossy(&message[..length]).trim().to_owned())
    };
    let net = LoopbackNet::claim()?;
    let (grpc, admin) = (format!("{}:7311", net.ip(1)), format!("{}:7312", net.ip(1)));
    let mut traced = Command::new("strace")
        .args(["--follow-forks", "--output=trace"])
        .arg(&server)
        .args(["--config", "single.toml", "--data-dir", "data", "--until-stdin-closes"])
        .args(["--init", "--listen", &grpc, "--admin-listen", &admin])
        .env("TIDEMARK_LISTEN__ADVERTISE", &grpc)
        .env("TIDEMARK_NODE__ID", "1")
        .env("TIDEMARK_SEEDS", format!("[{{id=1,address=\"{grpc}\"}}]"))
        .env("NOTIFY_SOCKET", dir.join("notify"))
        .current_dir(dir)
        .stdin(Stdio::piped())
        .spawn()?;
    ensure!(notification()? == "READY=1");
    for command in [
        "cluster health --wait 2m",
        "table create t --family m",
        "put t a m:q=1",
        "put t z m:q=1",
        "table split t --at m",
        "scan t",
        "table scrub t",
        // Makes the server look a name up and connect.
        "peer add west --region-id 2 --addresses localhost:1",
    ] {
        run(Command::new(binary("tidemark")?)
            .current_dir(dir)
            .args(["--address", &grpc, "--timeout", "2m", "--ca", "ca.crt"])
            .args(["--cert", "admin-root.crt", "--key", "admin-root.key"])
            .args(command.split(' ')))?;
    }
    drop(traced.stdin.take());
    ensure!(notification()? == "STOPPING=1");
    ensure!(traced.wait()?.success());
    check_trace(&fs::read_to_string(dir.join("trace"))?)
}

fn check_trace(trace: &str) -> Result<()> {
    let calls = trace
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1)?.split_once('('));
    let used: BTreeSet<String> = calls.clone().map(|(name, _)| name.to_owned()).collect();
    ensure!(used.contains("fdatasync") && used.contains("connect"), "{used:?}");
    let denied = &used - &allowed_calls()?;
    ensure!(denied.is_empty(), "the unit denies {denied:?}");
    let families: String = values_of("RestrictAddressFamilies").collect();
    for (_, family) in calls.filter(|(name, _)| *name == "socket") {
        ensure!(
            families.contains(family.trim_end_matches(',')),
            "the unit denies {family}"
        );
    }
    // MemoryDenyWriteExecute.
    ensure!(!trace.contains("PROT_WRITE|PROT_EXEC"));
    Ok(())
}
