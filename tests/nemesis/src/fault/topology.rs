//! Topology changes under load: a lost disk, a node that joins or is decommissioned, and a tablet split.
//!
//! Each region has one spare machine. A region has three nodes again when each of these functions returns.

use super::{EFFECT_TIMEOUT, FaultContext, Injected, poll_until};
use crate::cluster::{NodeRef, Server};
use crate::load::{PROBES, RetryMode, connect};
use crate::plan::{REGIONS, Target};
use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use std::time::{Duration, Instant};
use tidemark_client::{Client, Row, ScanRequest};
use tidemark_harness::NodeSpec;
use tidemark_harness::ready::wait_for;

/// Timeout for replicas to move or split, possibly during another fault. Allows for a machine ten times slower.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Kills a node and wipes its disk. It joins as a new node at the same address, and the old one is decommissioned.
pub(super) async fn disk_loss(ctx: &FaultContext<'_>, target: Target) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let mut server = ctx.cluster.lock(at).await;
    let (old, began) = (node_id(ctx, at).await?, Instant::now());
    let zone = server.process.spec().zone.clone();
    let new = join_empty(ctx, at, &mut server, zone).await?;
    let client = client(ctx, at.region).await?;
    remove(&client, old).await?;
    let replicas = wait_for_replicas(&client, new).await?;
    let effect = format!(
        "n{old} was wiped; n{new} had its {replicas} replicas after {} ms",
        began.elapsed().as_millis()
    );
    Ok(Injected::to(at, (new != old).then_some(effect)))
}

/// A fourth node joins the target's zone, takes replicas over by rebalancing, and is decommissioned again.
pub(super) async fn join(ctx: &FaultContext<'_>, target: Target) -> Result<Injected> {
    let zone = ctx.cluster.zone(ctx.resolve(target)?);
    let at = ctx.cluster.spare(target.region());
    let mut server = ctx.cluster.lock(at).await;
    let from = ctx.clients.now();
    let id = join_empty(ctx, at, &mut server, zone).await?;
    let client = client(ctx, at.region).await?;
    let replicas = wait_for_replicas(&client, id).await?;
    remove(&client, id).await?;
    let exited = wait_for_exit(ctx, at, &mut server).await?;
    let effect = exited.then(|| format!("n{id} took over {replicas} replicas, returned them and exited"));
    Ok(Injected {
        gap: Some(ctx.clients.longest_gap(at.region, from, ctx.clients.now())),
        ..Injected::to(at, effect)
    })
}

/// A new node joins the target's zone, and the target is decommissioned. Its machine becomes the spare.
pub(super) async fn decommission(ctx: &FaultContext<'_>, target: Target) -> Result<Injected> {
    let at = ctx.resolve(target)?;
    let spare = ctx.cluster.spare(at.region);
    // Before the first await, so that an overlapping fault picks a node that stays.
    ctx.cluster.set_member(at, false);
    let (mut leaving, mut joining) = (ctx.cluster.lock(at).await, ctx.cluster.lock(spare).await);
    let (old, from) = (node_id(ctx, at).await?, ctx.clients.now());
    let new = join_empty(ctx, spare, &mut joining, ctx.cluster.zone(at)).await?;
    ctx.cluster.set_member(spare, true);
    let client = client(ctx, at.region).await?;
    remove(&client, old).await?;
    let replicas = wait_for_replicas(&client, new).await?;
    let exited = wait_for_exit(ctx, at, &mut leaving).await?;
    let effect = exited.then(|| format!("n{old} exited; n{new} on {spare} has its {replicas} replicas"));
    Ok(Injected {
        gap: Some(ctx.clients.longest_gap(at.region, from, ctx.clients.now())),
        ..Injected::to(at, effect)
    })
}

/// Splits a table right after one of its rows, `percent` of the way through them.
pub(super) async fn split(ctx: &FaultContext<'_>, region: usize, table: &str, percent: usize) -> Result<Injected> {
    let client = client(ctx, region).await?;
    // Ballast rows stay in one tablet, whose log they must fill.
    let prefix = if table == PROBES { "probe-" } else { "" };
    let (row, before) = wait_for("a row to split at", CHANGE_TIMEOUT, || async {
        let mut rows: Vec<Row> = client.table(table).scan(ScanRequest::all()).try_collect().await?;
        rows.retain(|row| row.key.starts_with(prefix.as_bytes()));
        let row = rows.get(rows.len() * percent / 100).context("the table is empty")?;
        Ok(Some((row.key.clone(), client.admin().get_table(table).await?.tablets)))
    })
    .await?;
    // The number of tablets makes the key differ from that of every earlier split.
    let key = format!("{}!{before}", String::from_utf8_lossy(&row));
    let from = ctx.clients.now();
    let after = wait_for("the split", CHANGE_TIMEOUT, || async {
        Ok(Some(client.admin().split_table(table, [&key]).await?.tablets))
    })
    .await?;
    Ok(Injected {
        victim: REGIONS[region].to_owned(),
        effect: (after > before).then(|| format!("{table} has {after} tablets after a split at {key}")),
        gap: (table == PROBES).then(|| ctx.clients.longest_gap(region, from, ctx.clients.now())),
    })
}

async fn client(ctx: &FaultContext<'_>, region: usize) -> Result<Client> {
    connect(region, &ctx.cluster.addresses(region), RetryMode::Idempotent).await
}

async fn node_id(ctx: &FaultContext<'_>, at: NodeRef) -> Result<u64> {
    let statuses = ctx.monitor.fresh_statuses(&[at], EFFECT_TIMEOUT).await?;
    Ok(statuses[0].1.node)
}

/// Starts a server with an empty directory, its zone and addresses to join through. Returns the ID that it is assigned.
async fn join_empty(ctx: &FaultContext<'_>, at: NodeRef, server: &mut Server, zone: String) -> Result<u64> {
    let process = &mut server.process;
    process.kill()?;
    process.wipe()?;
    ctx.monitor.forget(at);
    ctx.cluster.set_zone(at, &zone);
    let mut join = ctx.cluster.addresses(at.region);
    join.retain(|address| *address != process.spec().grpc);
    process.reconfigure(NodeSpec {
        zone,
        seeds: Vec::new(),
        join,
        ..process.spec().clone()
    })?;
    process.start()?;
    ctx.cluster.wait_ready(at, server).await?;
    node_id(ctx, at).await
}

/// Decommissions a node and waits until it is removed.
async fn remove(client: &Client, id: u64) -> Result<()> {
    wait_for(&format!("the removal of n{id}"), CHANGE_TIMEOUT, || async {
        client.admin().decommission_node(id).await?;
        let list = client.admin().list_nodes().await?;
        ensure!(list.removed.contains(&id), "{:?}", list.node(id));
        Ok(Some(()))
    })
    .await
}

/// Waits until a node has replicas and none is on its way to it. Returns their number.
async fn wait_for_replicas(client: &Client, id: u64) -> Result<u32> {
    wait_for(&format!("the replicas of n{id}"), CHANGE_TIMEOUT, || async {
        let list = client.admin().list_nodes().await?;
        let node = list.node(id).context("the node is not listed")?;
        ensure!(node.replicas > 0 && node.incoming == 0, "{node:?}");
        Ok(Some(node.replicas))
    })
    .await
}

/// True if the process of a removed node exits by itself. It is killed otherwise.
async fn wait_for_exit(ctx: &FaultContext<'_>, at: NodeRef, server: &mut Server) -> Result<bool> {
    let exited = poll_until(EFFECT_TIMEOUT, || server.process.check_alive().err()).await;
    server.process.kill()?;
    ctx.monitor.forget(at);
    Ok(exited.is_some())
}
