//! Injects the schedule's events one at a time, and watches the health of both regions between them.

use super::schedule::{Event, MIB};
use super::{EAST, Rig, TABLE, WEST};
use crate::cluster::NodeRef;
use crate::fault::{FaultContext, Injected, fall_behind, inject};
use crate::load::FAMILY;
use crate::plan::{REGIONS, Target};
use crate::report::{FaultReport, millis};
use anyhow::{Context, Result, ensure};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::time::{Duration, Instant};
use tidemark_client::{StreamState, Timestamp};
use tidemark_harness::ready::wait_for;

/// The errors that the nodes log when a link expires. Health reveals a link that expires at any other time.
pub(super) const EXPECTED_ERRORS: [&str; 2] = ["expired a link: its backlog exceeds", "the peer has expired the link"];
/// Health must be green this long after a fault has ended, and from then on.
const RECOVERY_MAX: Duration = Duration::from_secs(120);
/// A state of health counts once it has lasted this long. A node needs a few seconds to notice a problem, and a busy
/// machine can cause a brief one at any time.
const STEADY: Duration = Duration::from_secs(10);
const HEALTH_INTERVAL: Duration = Duration::from_secs(3);
/// The table whose Raft log overflows.
const BALLAST: &str = "ballast";
/// The table whose change log overflows, and the pace of its writes.
const BURSTS: &str = "bursts";
const BURST_MIB: u64 = 3;
const BURST_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the schedule to its end. A slow recovery delays the next event, and events that no longer fit are left out.
pub(super) async fn inject_all(rig: &Rig<'_>) -> Result<()> {
    let schedule = rig.schedule;
    let first = schedule.steps.first().context("the schedule has no event")?;
    watch_health(rig, first.at, Duration::ZERO).await?;
    for (index, step) in schedule.steps.iter().enumerate() {
        if rig.began.elapsed() + schedule.partition() > schedule.length {
            break;
        }
        rig.progress
            .log(&format!("{:>3}/{} {}", index + 1, schedule.steps.len(), step.event));
        *rig.calm_since.lock() = None;
        let began = rig.began.elapsed();
        let report = inject_one(rig, index + 1, step.event).await;
        let mut report = report.with_context(|| format!("step {}: {}", index + 1, step.event))?;
        rig.figures.lock().add_fault(report.kind, began..rig.began.elapsed());
        let effect = report.effect.as_deref().unwrap_or("NO EFFECT SEEN");
        rig.progress.log(&format!("        {}: {effect}", report.victim));
        if report.effect.is_none() {
            rig.find("vacuity", format!("no effect was seen: {}", step.event));
        }
        // The level check needs calm samples, also on a machine that recovers slowly.
        let next = schedule.steps.get(index + 1).map_or(schedule.length, |next| next.at);
        let recovery = watch_health(rig, next, 2 * schedule.block).await;
        if let (Some(effect), Ok(recovery)) = (&mut report.effect, &recovery) {
            *effect += &format!("; healthy after {} s", recovery.as_secs());
        }
        rig.faults.lock().push(report);
        recovery.with_context(|| format!("after step {}: {}", index + 1, step.event))?;
    }
    watch_health(rig, schedule.length, Duration::ZERO).await.map(drop)
}

async fn inject_one(rig: &Rig<'_>, number: usize, event: Event) -> Result<FaultReport> {
    let context = FaultContext {
        cluster: &rig.cluster,
        monitor: &rig.monitor,
        clients: &rig.clients,
    };
    let injected = match event {
        Event::LinkExpires => expire_link(rig).await?,
        Event::ChangesOverflow => overflow_changes(rig).await?,
        Event::LogOverflows(at) => overflow_log(rig, &context, at).await?,
        Event::Fault(fault) => inject(&context, &fault).await?,
    };
    let kind = match event {
        Event::LinkExpires => "link-expires",
        Event::ChangesOverflow => "changes-overflow",
        Event::LogOverflows(_) => "log-overflows",
        Event::Fault(fault) => fault.kind(),
    };
    Ok(FaultReport {
        id: number.to_string(),
        kind,
        planned: event.to_string(),
        victim: injected.victim,
        effect: injected.effect,
        gap_ms: injected.gap.map(millis),
        measured_as: kind.to_owned(),
    })
}

/// Pauses east's link until it has exceeded its backlog budget, and then repairs it as the runbook says.
async fn expire_link(rig: &Rig<'_>) -> Result<Injected> {
    let admin = rig.operator.client(EAST).admin();
    let paused = Instant::now();
    admin.pause_replication(TABLE, REGIONS[WEST]).await?;
    wait_for("the link to expire", rig.schedule.ttl(), || async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let links = admin.replication_status(Some(TABLE), false).await?;
        Ok(links
            .iter()
            .any(|link| link.state() == StreamState::Expired)
            .then_some(()))
    })
    .await?;
    let expired_after = paused.elapsed();
    rig.budgets.lock().expired_links += 1;
    rig.require(
        EAST,
        &format!("replication resync {TABLE} --peer {} --yes", REGIONS[WEST]),
    )
    .await?;
    let effect = format!(
        "expired after {} s; the resync took {} s",
        expired_after.as_secs(),
        (paused.elapsed() - expired_after).as_secs()
    );
    Ok(Injected {
        victim: "east->west".to_owned(),
        effect: Some(effect),
        gap: None,
    })
}

/// Writes to a table until the disks cut its change log, which health must have announced. Then drops the table.
async fn overflow_changes(rig: &Rig<'_>) -> Result<Injected> {
    let create = format!("table create {BURSTS} --family {FAMILY}:max-versions=1 --local");
    rig.require(WEST, &create).await?;
    rig.require(WEST, &format!("table alter {BURSTS} --changes 1h")).await?;
    let checkpoint = rig.shell.dir.join("checkpoint");
    let read = format!("changes {BURSTS} --prefix quiet --no-follow --checkpoint checkpoint");
    rig.require(WEST, &read).await?;
    let first_token = std::fs::read(&checkpoint)?;
    let table = rig.operator.client(WEST).table(BURSTS);
    let began = Instant::now();
    let mut warned_at_mib = None;
    let mut written_mib = 0;
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    loop {
        std::fs::write(&checkpoint, &first_token)?;
        if rig.shell.query(WEST, &read).await?.stderr.contains("CHANGES_GAP") {
            break;
        }
        let is_warning = |problem: &String| problem.contains("BUDGET_SHORT") && problem.contains(BURSTS);
        if problems(rig).await.iter().any(is_warning) {
            warned_at_mib.get_or_insert(written_mib);
        }
        ensure!(
            began.elapsed() < RECOVERY_MAX,
            "{written_mib} MiB have not cut the change log"
        );
        for _ in 0..BURST_MIB {
            // The budget counts disk space, so the values must not compress.
            let mut noise = vec![0; MIB as usize];
            rng.fill_bytes(&mut noise);
            table.put("loud", FAMILY, "b", Timestamp::now(), noise).await?;
        }
        written_mib += BURST_MIB;
        tokio::time::sleep(BURST_INTERVAL).await;
    }
    let warned_at_mib = warned_at_mib.context("the change log was cut without a warning")?;
    std::fs::remove_file(&checkpoint)?;
    rig.require(WEST, &format!("table drop {BURSTS} --yes")).await?;
    rig.budgets.lock().cut_change_logs += 1;
    Ok(Injected {
        victim: REGIONS[WEST].to_owned(),
        effect: Some(format!(
            "health warned after {warned_at_mib} MiB; cut after {written_mib} MiB"
        )),
        gap: None,
    })
}

/// Writes to a table until a node that is down needs a snapshot. The amount differs from one time to the next, so the
/// table is dropped afterwards. It would otherwise look like a leak, or hide one.
async fn overflow_log(rig: &Rig<'_>, context: &FaultContext<'_>, at: NodeRef) -> Result<Injected> {
    let create = format!("table create {BALLAST} --family {FAMILY}:max-versions=1 --local");
    rig.require(at.region, &create).await?;
    rig.require(at.region, "cluster health --wait 1m").await?;
    let injected = fall_behind(context, Target::Node(at), BALLAST).await?;
    rig.require(at.region, &format!("table drop {BALLAST} --yes")).await?;
    Ok(injected)
}

/// Watches health from the end of a fault, until the run is at `until` and has been calm for `calm_min`. Returns how
/// long health took to become green.
async fn watch_health(rig: &Rig<'_>, until: Duration, calm_min: Duration) -> Result<Duration> {
    let ended = Instant::now();
    let mut last_green = ended;
    let mut last_red = ended;
    let mut recovery = Duration::ZERO;
    loop {
        for at in rig.cluster.all() {
            rig.cluster.lock(at).await.process.check_alive()?;
        }
        let problems = problems(rig).await;
        let calm_since = *rig.calm_since.lock();
        if !problems.is_empty() {
            last_red = Instant::now();
            let is_lasting = calm_since.is_none() || last_green.elapsed() >= STEADY;
            let is_overdue = is_lasting && ended.elapsed() >= RECOVERY_MAX;
            ensure!(!is_overdue, "health is not green: {}", problems.join("; "));
        } else if let Some(calm_since) = calm_since {
            last_green = Instant::now();
            if rig.began.elapsed() >= until && calm_since.elapsed() >= calm_min {
                return Ok(recovery);
            }
        } else if last_red.elapsed() >= STEADY {
            last_green = Instant::now();
            recovery = last_red - ended;
            *rig.calm_since.lock() = Some(last_green);
        }
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}

/// What `cluster health` reports in both regions. A region that does not respond counts as a problem.
async fn problems(rig: &Rig<'_>) -> Vec<String> {
    let mut problems = Vec::new();
    for (region, name) in REGIONS.iter().enumerate() {
        match rig.operator.client(region).admin().health().await {
            Ok(health) => {
                for problem in health.problems {
                    problems.push(format!(
                        "{name}: {} {}: {}",
                        problem.kind, problem.object, problem.message
                    ));
                }
            }
            Err(error) => problems.push(format!("{name}: {error}")),
        }
    }
    problems
}
