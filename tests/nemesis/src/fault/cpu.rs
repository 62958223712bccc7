//! A CPU quota for every node of a region, as under a Kubernetes limit. The region must write throughout.

use super::process::served_again;
use super::{FaultContext, Injected};
use crate::cgroup::CpuQuota;
use crate::plan::REGIONS;
use anyhow::{Context, Result, ensure};
use std::time::Duration;
use tokio::time::sleep;

/// Limits each node to `percent` of a core. Fails unless the region acknowledges writes in each half of `duration`.
pub(super) async fn limit(ctx: &FaultContext<'_>, region: usize, percent: u32, duration: Duration) -> Result<Injected> {
    let mut servers = Vec::new();
    for at in ctx.cluster.members(region) {
        servers.push(ctx.cluster.lock(at).await);
    }
    let from = ctx.clients.now();
    let mut quotas = Vec::new();
    for server in &servers {
        let pid = server.process.pid().context("the server is not running")?;
        quotas.push(CpuQuota::impose(pid, percent)?);
    }
    let mut writes = 0;
    for half in ["first", "second"] {
        let before = ctx.clients.acknowledged_by(region);
        sleep(duration / 2).await;
        let written = ctx.clients.acknowledged_by(region) - before;
        ensure!(
            written > 0,
            "{} took no write in the {half} half of its quota",
            REGIONS[region]
        );
        writes += written;
    }
    let mut periods = 0;
    for quota in quotas {
        periods += quota.throttled_periods()?;
    }
    served_again(ctx, region).await;
    Ok(Injected {
        victim: REGIONS[region].to_owned(),
        effect: (periods > 0).then(|| format!("throttled in {periods} periods; {writes} writes acknowledged")),
        gap: Some(ctx.clients.longest_gap(region, from, ctx.clients.now())),
    })
}
