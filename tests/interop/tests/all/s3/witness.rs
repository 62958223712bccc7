//! Automatic failover between two regions of three nodes, with SeaweedFS as the witness (R27).

use super::{SECRET, TIMEOUT, start_seaweedfs};
use crate::report;
use anyhow::{Result, ensure};
use std::time::Duration;
use tidemark_harness::{LoopbackNet, NodeProcess, World, WorldOptions};
use tidemark_integration::protected::Protected;
use tidemark_integration::proxy::Proxy;

const RESUME_LIMIT: Duration = Duration::from_secs(15);
const PAUSE_LIMIT: Duration = Duration::from_secs(5);
/// How long a flap lasts: too short to be noticed, then past the claim, past the lease, and past a promotion.
const FLAPS_MS: [u64; 5] = [300, 1_000, 2_400, 3_500, 6_500];

/// Runs `faults` with the regions, and with each region's path to the witness.
async fn with_witness(faults: impl AsyncFnOnce(&mut Protected, &[Proxy]) -> Result<()>) -> Result<()> {
    let (dir, net) = (tempfile::tempdir()?, LoopbackNet::claim()?);
    let _server = start_seaweedfs(dir.path(), &net.ip(1)).await?;
    let (mut world, mut paths) = (World::prepare(WorldOptions::two(3))?, Vec::new());
    for region in &mut world.regions {
        let path = Proxy::start(&format!("{}:8333", net.ip(1)), u32::MAX).await?;
        let endpoint = format!("http://{}", path.address());
        let variables = [
            ("AWS_ENDPOINT", endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "test-key"),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("NO_PROXY", "*"),
        ];
        for node in &mut region.nodes {
            node.add_environment(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        paths.push(path);
    }
    let mut run = Protected::start(world, "s3://backups/witness").await?;
    let result = faults(&mut run, &paths).await;
    heal(&mut run, &paths).await?;
    report(&format!(
        "  all {} confirmed increments have survived",
        run.finish().await?
    ))?;
    result
}

async fn heal(run: &mut Protected, paths: &[Proxy]) -> Result<()> {
    run.links
        .iter()
        .flatten()
        .chain(paths)
        .for_each(|proxy| proxy.set_cut(false));
    run.cluster.world.start_all().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirmed_increments_survive_20_failovers() -> Result<()> {
    with_witness(async |run, paths| {
        let faults = [
            "killed",
            "frozen",
            "isolated",
            "without a quorum",
            "frozen but for one node",
        ];
        for (round, fault) in faults.into_iter().cycle().take(20).enumerate() {
            ensure!(
                run.wait_protected().await? == round % 2,
                "the owner has not changed once"
            );
            run.wait_writes().await?;
            let owner = &mut run.cluster.world.regions[round % 2];
            match fault {
                "killed" => owner.kill_all()?,
                "frozen" => owner.nodes.iter().try_for_each(NodeProcess::freeze)?,
                "without a quorum" => owner.nodes[1..].iter_mut().try_for_each(NodeProcess::kill)?,
                "isolated" => {
                    run.links
                        .iter()
                        .flatten()
                        .chain([&paths[round % 2]])
                        .for_each(|proxy| proxy.set_cut(true));
                    // It writes until its lease ends, which is before it gives up on the status of its peer.
                    run.cluster.dr_status(round % 2).await?;
                }
                _ => owner.nodes[..2].iter().try_for_each(NodeProcess::freeze)?,
            }
            let pause = run.wait_writes().await?;
            let mut running = run.cluster.world.regions[round % 2]
                .nodes
                .iter()
                .filter(|node| node.pid().is_some());
            running.try_for_each(NodeProcess::thaw)?;
            report(&format!("  the owner is {fault}: writes paused for {pause:.1?}"))?;
            ensure!(pause <= RESUME_LIMIT);
            heal(run, paths).await?;
        }
        ensure!(run.wait_protected().await? == 0 && run.cluster.dr_status(0).await?.failovers.len() == 20);
        run.wait_writes().await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flaps_and_restarts_cause_no_failover() -> Result<()> {
    with_witness(async |run, paths| {
        for (flap, ms) in FLAPS_MS.into_iter().cycle().take(50).enumerate() {
            run.wait_protected().await?;
            // Towards east, towards west, or both ways.
            let cut = run.links.iter().enumerate().filter(|(to, _)| *to != flap % 3);
            cut.flat_map(|(_, proxies)| proxies)
                .for_each(|proxy| proxy.set_cut(true));
            tokio::time::sleep(Duration::from_millis(ms)).await;
            heal(run, paths).await?;
        }
        expect_calm(run, "50 flaps of the link").await?;

        paths.iter().for_each(|path| path.set_cut(true));
        tokio::time::sleep(RESUME_LIMIT).await;
        let protection = run.cluster.dr_status(0).await?.protection.unwrap_or_default();
        ensure!(protection.cause.contains("cannot use the witness"), "{protection:?}");
        heal(run, paths).await?;
        expect_calm(run, "loss of the witness").await?;

        run.cluster.world.regions[1].kill_all()?;
        tokio::time::sleep(2 * PAUSE_LIMIT).await;
        heal(run, paths).await?;
        expect_calm(run, "loss of the standby").await?;

        for node in 0..6 {
            run.cluster.world.regions[node / 3].nodes[node % 3].stop(TIMEOUT)?;
            heal(run, paths).await?;
            run.wait_protected().await?;
        }
        expect_calm(run, "rolling restart").await
    })
    .await
}

async fn expect_calm(run: &Protected, what: &str) -> Result<()> {
    run.wait_protected().await?;
    let (pause, failovers) = (run.wait_writes().await?, run.cluster.dr_status(1).await?.failovers);
    report(&format!("  {what}: the slowest write took {pause:.1?}"))?;
    ensure!(pause <= PAUSE_LIMIT && failovers.is_empty(), "{what}: {failovers:?}");
    Ok(())
}
