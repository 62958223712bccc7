//! Validates [`RawSettings`] into [`Settings`].

use crate::memory::MemoryBudget;
use crate::settings::{ClusterSection, RawSettings, Settings};
use anyhow::{Context, Result, anyhow, bail, ensure};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidemark_base::names::check_name;
use tidemark_base::{NodeId, RegionId};

/// Validates the settings. `origins` is only used for display.
pub fn check(mut raw: RawSettings, mut origins: BTreeMap<String, String>) -> Result<Settings> {
    let tls = crate::config::tls::load(&mut raw, &mut origins)?;
    ensure!(
        (1..RegionId::REPAIR.0).contains(&raw.region.id),
        "region.id must be between 1 and 65534"
    );
    for (what, name) in [("region", &raw.region.name), ("zone", &raw.node.zone)] {
        check_name(what, name).map_err(|e| anyhow!("{e}"))?;
    }
    let cluster = if raw.region.cluster.is_empty() {
        raw.region.name.clone()
    } else {
        raw.region.cluster.clone()
    };
    check_name("cluster", &cluster).map_err(|e| anyhow!("{e}"))?;
    let may_expose = tls.is_some() || raw.listen.insecure;
    let grpc = listener("listen.grpc", &raw.listen.grpc, may_expose)?;
    let admin = listener("listen.admin", &raw.listen.admin, may_expose)?;
    let influx = (!raw.influx.listen.is_empty()).then(|| listener("influx.listen", &raw.influx.listen, may_expose));
    let advertise = if raw.listen.advertise.is_empty() {
        raw.listen.grpc.clone()
    } else {
        raw.listen.advertise.clone()
    };
    let (node, seeds) = check_seeds(&raw, &advertise)?;
    check_durations(&raw)?;
    crate::config::access::check(&raw)?;
    check_catch_up(&raw)?;
    check_cluster(&raw.cluster)?;
    check_splits(&raw.cluster)?;
    crate::listeners::check(&raw.limits)?;
    ensure!(
        matches!(raw.log.format.as_str(), "text" | "json"),
        "log.format must be text or json"
    );
    ensure!(
        raw.storage.log_segment.as_u64() >= 1 << 20,
        "storage.log_segment must be at least 1 MiB"
    );
    ensure!(
        !raw.node.data_dir.as_os_str().is_empty(),
        "node.data_dir must not be empty"
    );
    crate::logging::filter(&raw.log.level)?;
    ensure!(
        (1..=100).contains(&raw.replication.backlog_budget_percent),
        "replication.backlog_budget_percent must be between 1 and 100"
    );
    ensure!(raw.limits.scans >= 1, "limits.scans must be at least 1");
    let region = RegionId(raw.region.id);
    Ok(Settings {
        memory: MemoryBudget::of(&raw)?,
        raw,
        node,
        region,
        cluster,
        grpc,
        admin,
        influx: influx.transpose()?,
        advertise,
        seeds,
        tls,
        origins,
        purpose: crate::settings::Purpose::Production,
    })
}

/// This node's ID if its directory is empty, and the seeds' addresses.
fn check_seeds(raw: &RawSettings, advertise: &str) -> Result<(NodeId, BTreeMap<NodeId, String>)> {
    let mut seeds = BTreeMap::new();
    for seed in &raw.seeds {
        ensure!(seed.id >= 1, "the id of a seed must be at least 1");
        if seeds.insert(NodeId(seed.id), seed.address.clone()).is_some() {
            bail!("two seeds have the id {}", seed.id);
        }
    }
    for address in &raw.node.join {
        tidemark_catalog::check_address(address).map_err(|e| anyhow!("node.join: {e}"))?;
    }
    let own_entry = raw.seeds.iter().find(|seed| seed.address == advertise);
    let node = NodeId(match raw.node.id {
        0 if !raw.node.join.is_empty() => 0,
        0 if seeds.is_empty() => 1,
        0 => own_entry.map_or(0, |seed| seed.id),
        id => id,
    });
    if let Some(address) = seeds.get(&node) {
        ensure!(
            address == advertise,
            "this node (id {}) advertises {advertise}, but its entry in seeds is {address}; make them agree",
            node.0
        );
    }
    Ok((node, seeds))
}

fn check_cluster(cluster: &ClusterSection) -> Result<()> {
    let timeout = cluster.dead_node_timeout;
    ensure!(
        timeout >= Duration::from_secs(1),
        "cluster.dead_node_timeout is {timeout:?}; it must be at least 1s"
    );
    ensure!(cluster.moves_per_node >= 1, "cluster.moves_per_node must be at least 1");
    Ok(())
}

fn check_catch_up(raw: &RawSettings) -> Result<()> {
    ensure!(
        !(1..1 << 20).contains(&raw.cluster.snapshot_rate.as_u64()),
        "cluster.snapshot_rate must be 0 (no limit) or at least 1 MiB"
    );
    Ok(())
}

fn check_durations(raw: &RawSettings) -> Result<()> {
    let consensus = &raw.consensus;
    let heartbeat = consensus.heartbeat_interval;
    let (min, max) = (consensus.election_timeout_min, consensus.election_timeout_max);
    ensure!(
        heartbeat >= Duration::from_millis(10),
        "consensus.heartbeat_interval is {heartbeat:?}; it must be at least 10ms"
    );
    ensure!(
        min >= heartbeat.saturating_mul(3),
        "consensus.election_timeout_min is {min:?}; it must be at least three heartbeats of {heartbeat:?}"
    );
    ensure!(
        max > min,
        "consensus.election_timeout_max is {max:?}; it must exceed election_timeout_min ({min:?})"
    );
    let interval = raw.replication.closed_timestamp_interval;
    ensure!(
        (20..=60_000).contains(&interval.as_millis()),
        "replication.closed_timestamp_interval is {interval:?}; it must be between 20ms and 60s"
    );
    let idle = raw.replication.idle_closed_timestamp_interval;
    ensure!(
        (interval..=Duration::from_secs(3_600)).contains(&idle),
        "replication.idle_closed_timestamp_interval is {idle:?}; it must be between {interval:?} and 1h"
    );
    ensure!(
        raw.storage.gc_interval.as_millis() > 0,
        "storage.gc_interval must be at least 1ms"
    );
    ensure!(
        raw.storage.scrub_interval.is_zero() || raw.storage.scrub_interval.as_secs() > 0,
        "storage.scrub_interval must be at least 1s, or 0s to disable the scrub"
    );
    ensure!(
        raw.storage.scrub_rate.as_u64() >= 1 << 10,
        "storage.scrub_rate must be at least 1KiB"
    );
    Ok(())
}

fn check_splits(cluster: &ClusterSection) -> Result<()> {
    let (size, tablets) = (cluster.split_size.as_u64(), cluster.load_split_tablets_per_node);
    ensure!(
        size == 0 || size >= 1 << 20,
        "cluster.split_size is {size} bytes; it must be at least 1MiB, or 0 to disable splits by size"
    );
    ensure!(
        tablets <= 64,
        "cluster.load_split_tablets_per_node is {tablets}; it must be at most 64"
    );
    Ok(())
}

fn listener(name: &str, text: &str, may_expose: bool) -> Result<SocketAddr> {
    let address: SocketAddr = text
        .parse()
        .with_context(|| format!("{name} {text:?} is not an address like 127.0.0.1:7311"))?;
    ensure!(
        address.ip().is_loopback() || may_expose,
        "{name} is {address}, which other machines can reach, and TLS is off; set tls.ca and tls.cert (see tidemark \
         cert --help), bind loopback, or pass --insecure if the network is trusted"
    );
    Ok(address)
}

/// Settings of a single-node test region with its data under `dir`.
#[cfg(test)]
pub(crate) fn single_node(dir: &std::path::Path) -> Settings {
    let mut raw = RawSettings::default();
    raw.node.data_dir = dir.join("node");
    raw.node.bootstrap_delay = Duration::ZERO;
    raw.listen.grpc = "127.0.0.1:0".into();
    raw.listen.admin = "127.0.0.1:0".into();
    raw.listen.advertise = "unused.invalid:1".into();
    raw.seeds = vec![crate::settings::SeedSection {
        id: 1,
        address: raw.listen.advertise.clone(),
    }];
    raw.node.id = 1;
    check(raw, BTreeMap::new()).expect("the test settings are valid")
}
