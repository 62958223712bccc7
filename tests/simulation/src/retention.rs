//! An operator who changes the TTLs and version limits of the shared table, in any region and whatever the faults
//! (R10, R11). The changes race with each other, and faults refuse or interrupt them, so each is repeated until it
//! succeeds (INV-97). The last ones are made in one region only.
//!
//! ```text
//! versions    the limit is lowered, raised and removed
//! expiring    so are the TTL and the limit
//! backfill    the TTL is raised or removed once, so every acknowledged cell must survive
//! ```
//!
//! TTLs are even numbers of days and the ages of cells are odd ones. So nothing expires merely because the run goes on,
//! and a clock that is off by less than a day does not change what has expired.

use crate::audit::{PAUSE, connect_all};
use crate::control::{Control, Stage};
use crate::site::Site;
use crate::workload::{SHARED, Worker};
use crate::{rng, time};
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::History;
use tidemark_checkers::history::{
    Action, CommitTs, Family as FamilyRecord, Mutation, Operation, Outcome, Retention, RetentionChange,
};
use tidemark_client::{Client, ClientError, ErrorKind, Family, FamilyChange, Reason, TableChange};

/// The family whose limit changes. The regional tables have it too, with the constant limit [`FIRST_LIMIT`].
pub const VERSIONS: &str = "versions";
/// The family whose TTL and limit change in both directions.
pub const EXPIRING: &str = "expiring";
/// The family whose TTL is only raised.
pub const BACKFILL: &str = "backfill";

/// The limit of [`VERSIONS`] in a new table.
pub const FIRST_LIMIT: u32 = 2;
/// The age of cells that [`BACKFILL`] accepts only after the raise.
pub const BACKFILL_DAYS: u32 = 3;

const LIMITS: [Option<u32>; 4] = [Some(1), Some(2), Some(3), None];
const TTL_DAYS: [Option<u32>; 4] = [Some(2), Some(4), Some(6), None];
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// How often the operator changes [`VERSIONS`], and how often [`EXPIRING`], before the heal.
const CHANGES: usize = 3;
/// The first client ID; the other workloads use smaller ones.
const CLIENT: u64 = 200;

const EXPIRED_REJECTED: &str = "expired cell rejected";
const BACKFILL_REJECTED: &str = "backfill rejected until the peers knew";
const BACKFILL_ACCEPTED: &str = "backfill accepted";
const NEWEST_DELETED: &str = "newest version deleted under a limit";

/// The coverage marks that [`marks`] counts.
pub const MARKS: [&str; 4] = [EXPIRED_REJECTED, BACKFILL_REJECTED, BACKFILL_ACCEPTED, NEWEST_DELETED];

/// The timestamp of a cell that is this many days old when the run starts.
pub fn days_ago(days: u32) -> i64 {
    time::EPOCH_SECONDS as i64 * 1_000_000 - (DAY * days).as_micros() as i64
}

fn family(name: &str, ttl_days: Option<u32>, max_versions: Option<u32>) -> Family {
    Family::new(name)
        .ttl(ttl_days.map(|days| DAY * days))
        .max_versions(max_versions)
}

fn micros(ttl: Duration) -> i64 {
    ttl.as_micros() as i64
}

/// The families of a new shared table.
pub fn first_families() -> [Family; 3] {
    [
        family(VERSIONS, None, Some(FIRST_LIMIT)),
        family(EXPIRING, Some(4), None),
        family(BACKFILL, Some(2), None),
    ]
}

/// The limit entry of a new shared table. It precedes the links, so a copy carries it and no feed shows it.
pub fn first_limit() -> Retention {
    let (epoch, hlc, region) = (0, 1, 1);
    Retention {
        table: SHARED.to_owned(),
        family: VERSIONS.to_owned(),
        start: "".into(),
        end: None,
        commit_ts: CommitTs { epoch, hlc, region },
        change: RetentionChange::MaxVersions(Some(FIRST_LIMIT)),
    }
}

/// What the operator does, derived from the seed.
pub struct Schedule {
    /// For each region, the changes in order, with their earliest times from the start of the workload.
    changes: Vec<Vec<(Duration, Family)>>,
    /// The settings that every region has in the end.
    last: [Family; 3],
}

impl Schedule {
    /// The schedule of a seed.
    pub fn of(seed: u64, regions: usize) -> Schedule {
        let mut rng = rng::stream(seed, "retention");
        let mut settings = Vec::new();
        for _ in 0..CHANGES {
            settings.push(family(VERSIONS, None, LIMITS[rng.random_range(0..LIMITS.len())]));
            let ttl_days = TTL_DAYS[rng.random_range(0..TTL_DAYS.len())];
            settings.push(family(EXPIRING, ttl_days, LIMITS[rng.random_range(1..LIMITS.len())]));
        }
        // Strict final settings would hide the effects of the earlier ones from the audit.
        let last = [
            family(VERSIONS, None, LIMITS[rng.random_range(1..LIMITS.len())]),
            family(EXPIRING, TTL_DAYS[rng.random_range(2..TTL_DAYS.len())], None),
            family(BACKFILL, rng.random_bool(0.5).then_some(BACKFILL_DAYS + 1), None),
        ];
        settings.push(last[2].clone());

        let mut changes = vec![Vec::new(); regions];
        for family in settings {
            let (first, at_ms) = (rng.random_range(0..regions), rng.random_range(200..6_000));
            for (region, changes) in changes.iter_mut().enumerate() {
                let delay_ms = if region == first {
                    0
                } else {
                    rng.random_range(100..3_000)
                };
                // Repeating a change elsewhere makes concurrent changes likely.
                if region == first || rng.random_ratio(1, 2) {
                    changes.push((Duration::from_millis(at_ms + delay_ms), family.clone()));
                }
            }
        }
        changes
            .iter_mut()
            .for_each(|changes| changes.sort_by_key(|(at, _)| *at));
        Schedule { changes, last }
    }

    /// The families, for the history.
    pub fn records(&self) -> Vec<FamilyRecord> {
        let first = first_families();
        let record = |last: &Family| {
            let changes = self.changes.iter().flatten().map(|(_, family)| family);
            let all = changes
                .chain(&first)
                .chain([last])
                .filter(|family| family.name == last.name);
            let shortest = all.clone().filter_map(|family| family.ttl).min();
            FamilyRecord {
                name: last.name.clone(),
                ttl_micros: last.ttl.map(micros),
                max_versions: last.max_versions,
                ttl_micros_min: shortest.filter(|_| last.name != BACKFILL).map(micros),
                had_ttl: shortest.is_some(),
                max_versions_min: all.filter_map(|family| family.max_versions).min(),
            }
        };
        self.last.iter().map(record).collect()
    }

    /// Whether every region's catalog has the final settings.
    async fn is_everywhere(&self, clients: &[Client]) -> bool {
        for client in clients {
            for family in &self.last {
                if !has(client, family).await {
                    return false;
                }
            }
        }
        true
    }

    /// Whether every running replica of the shared table has applied the final settings.
    pub fn is_applied(&self, sites: &[Arc<Site>]) -> bool {
        let tablets = sites.iter().flat_map(|site| site.tablets());
        let mut shared = tablets.filter(|tablet| tablet.descriptor().table_name == SHARED);
        shared.all(|tablet| {
            let Some(schema) = tablet.schema() else { return false };
            self.last.iter().all(|last| {
                let wanted = (last.ttl.map(micros), last.max_versions);
                let mut named = schema.families.iter().filter(|family| *family.name == *last.name);
                named.any(|family| (family.ttl_micros, family.max_versions) == wanted)
            })
        })
    }
}

/// Runs the operator in every region.
pub async fn run(seed: u64, regions: usize, control: Control) -> turmoil::Result {
    control.join();
    let (schedule, began) = (Schedule::of(seed, regions), time::elapsed());
    let clients = connect_all("retention", regions).await;
    let operate = async |(region, client): (usize, &Client)| {
        for (at, family) in &schedule.changes[region] {
            tokio::time::sleep((began + *at).saturating_sub(time::elapsed())).await;
            let change = set(client, &clients, family, &control);
            if family.name == BACKFILL {
                let worker = Worker::new(seed, region, CLIENT + (regions + region) as u64, control.clone());
                futures::future::join(change, backfill_early(worker)).await;
            } else {
                change.await;
            }
        }
    };
    futures::future::join_all(clients.iter().enumerate().map(operate)).await;
    control.reached(Stage::Healed).await;
    let last = &clients[seed as usize % regions];
    for family in &schedule.last {
        set(last, &clients, family, &control).await;
    }
    control.reached(Stage::Quiet).await;
    // A change that was still under way, or whose abandoned request arrived late, may have replaced them.
    while !schedule.is_everywhere(&clients).await {
        for family in &schedule.last {
            set(last, &clients, family, &control).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
    let backfill = async |region: usize| {
        // O14: backfill must open once every region has raised the TTL. The audit waits for this.
        let mut worker = Worker::new(seed, region, CLIENT + region as u64, control.clone());
        while !(worker.is_connected().await && worker.backfill(BACKFILL_DAYS).await) {
            tokio::time::sleep(PAUSE).await;
        }
    };
    futures::future::join_all((0..regions).map(backfill)).await;
    control.leave();
    Ok(())
}

/// Tries to backfill while the TTL is being raised, so that some attempts come before the peers know of that.
async fn backfill_early(mut worker: Worker) {
    let end = time::elapsed() + Duration::from_secs(3);
    while time::elapsed() < end && !(worker.is_connected().await && worker.backfill(BACKFILL_DAYS).await) {
        tokio::time::sleep(PAUSE / 20).await;
    }
}

async fn has(client: &Client, wanted: &Family) -> bool {
    let is_set = |family: &Family| {
        (&family.name, family.ttl, family.max_versions) == (&wanted.name, wanted.ttl, wanted.max_versions)
    };
    let table = client.admin().get_table(SHARED).await;
    table.is_ok_and(|table| table.families.iter().any(is_set))
}

/// Gives a family these settings in all regions.
async fn set(client: &Client, all: &[Client], wanted: &Family, control: &Control) {
    let _changing = control.retention.read().await;
    while let Err(error) = alter(client, wanted).await {
        tracing::debug!(%error, "retrying");
        // An interrupted command has left one region stricter. As the error advises, the others follow it first.
        if (error.kind(), error.reason()) == (ErrorKind::FailedPrecondition, Reason::TableMismatch)
            && let Ok(strictest) = strictest(all, &wanted.name).await
        {
            let _ = alter(client, &strictest).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn alter(client: &Client, wanted: &Family) -> Result<(), ClientError> {
    let change = TableChange::default().set_families([FamilyChange::new(&wanted.name)
        .ttl(wanted.ttl)
        .max_versions(wanted.max_versions)]);
    client.admin().alter_table(SHARED, change).await.map(drop)
}

/// The lowest TTL and the lowest limit that any region has for the family.
async fn strictest(all: &[Client], name: &str) -> Result<Family, ClientError> {
    let mut found = Vec::new();
    for client in all {
        let families = client.admin().get_table(SHARED).await?.families;
        found.extend(families.into_iter().filter(|family| family.name == name));
    }
    Ok(Family::new(name)
        .ttl(found.iter().filter_map(|family| family.ttl).min())
        .max_versions(found.iter().filter_map(|family| family.max_versions).min()))
}

/// Counts the situations of [`MARKS`] in a history.
pub fn marks(history: &History) -> [(&'static str, u64); 4] {
    let rejected = |reason: Reason| {
        let errors = history
            .operations
            .iter()
            .filter_map(|operation| operation.error.as_ref());
        errors.filter(|error| error.contains(&reason.to_string())).count()
    };
    let acknowledged = |is_wanted: fn(&Mutation) -> bool| {
        let is_counted = |operation: &&Operation| match &operation.action {
            Action::Write { mutations } => operation.outcome == Outcome::Ok && mutations.iter().any(is_wanted),
            _ => false,
        };
        history.operations.iter().filter(is_counted).count()
    };
    let is_backfill = |mutation: &Mutation| match mutation {
        Mutation::Put { family, timestamp, .. } => family == BACKFILL && *timestamp == days_ago(BACKFILL_DAYS),
        _ => false,
    };
    let deletes_newest = |mutation: &Mutation| match mutation {
        Mutation::DeleteColumn { family, timestamps, .. } => family == VERSIONS && timestamps.from == timestamps.to,
        _ => false,
    };
    [
        (EXPIRED_REJECTED, rejected(Reason::CellExpired)),
        (BACKFILL_REJECTED, rejected(Reason::BackfillPending)),
        (BACKFILL_ACCEPTED, acknowledged(is_backfill)),
        (NEWEST_DELETED, acknowledged(deletes_newest)),
    ]
    .map(|(name, count)| (name, count as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checkers are told that the TTL of this family is never lowered, even by a request that arrives late.
    #[test]
    fn the_backfill_family_has_one_change_which_is_a_raise() {
        for seed in 0..50 {
            let schedule = Schedule::of(seed, 3);
            let changes = schedule.changes.iter().flatten().map(|(_, family)| family);
            let changes: Vec<&Family> = changes.filter(|family| family.name == BACKFILL).collect();
            assert!(!changes.is_empty() && changes.iter().all(|family| **family == schedule.last[2]));
            assert!(first_families()[2].ttl.is_some_and(|ttl| ttl < DAY * BACKFILL_DAYS));
            assert!(schedule.last[2].ttl.is_none_or(|ttl| ttl > DAY * BACKFILL_DAYS));
            assert_eq!(schedule.records()[2].ttl_micros_min, None);
        }
    }
}
