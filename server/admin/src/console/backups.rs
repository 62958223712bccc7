//! Answers "am I backed up?" from the catalogs of this region and its peers.

use super::loss::{Level, duration};
use futures::StreamExt;
use std::time::Duration;
use tidemark_catalog::{BackupRecord, TableRecord};
use tidemark_proto::v1;
use tidemark_services::context::ServiceContext;
use tokio::time::timeout;

/// A daily backup has been missed, as for the alert `TidemarkJobOverdue`.
const AGE_MAX_MS: u64 = 36 * 3_600_000;
/// The timeout of one survey of the backups, for all regions and tables together.
const TIMEOUT: Duration = Duration::from_secs(4);
const TABLES_AT_ONCE: usize = 32;

/// The best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Recent,
    Unknown,
    Overdue,
    Lost,
    Never,
}

/// What the regions say about one table.
#[derive(Default)]
struct Evidence {
    /// The table's backups, each with the region that took it.
    backups: Vec<(String, BackupRecord)>,
    unknown_regions: Vec<String>,
}

pub(crate) async fn survey(context: &ServiceContext) -> v1::RegionBackups {
    let barrier = timeout(TIMEOUT / 2, context.catalog.read_barrier()).await;
    let is_stale = !matches!(barrier, Ok(Ok(())));
    let (view, deadline) = (context.catalog.view(), context.clock.monotonic() + TIMEOUT);
    let assessments: Vec<_> = (view.tables.values())
        .map(|table| async move {
            let evidence = collect(context, table, is_stale, deadline).await;
            assess(&table.name, evidence, context.clock.now_ms())
        })
        .collect();
    let tables = futures::stream::iter(assessments).buffered(TABLES_AT_ONCE);
    summarize(tables.collect().await, is_stale)
}

/// Turns the alarm into a note if its only cause is that some tables have never been backed up.
pub(super) fn excuse_missing_backups(answer: &mut v1::RegionBackups) {
    let is_normal = |table: &v1::TableBackup| table.state == "never" || table.state == "recent";
    if answer.level == Level::Danger.name() && answer.tables.iter().all(is_normal) {
        answer.level = Level::Excused.name().to_owned();
        answer.summary.push_str(super::NORMAL_IN_DEVELOPMENT);
    }
}

async fn collect(context: &ServiceContext, table: &TableRecord, is_stale: bool, deadline: Duration) -> Evidence {
    let (mut evidence, here) = (Evidence::default(), &context.identity.region_name);
    let own = table.last_backup().map(|backup| (here.clone(), backup.clone()));
    evidence.backups.extend(own);
    evidence.unknown_regions.extend(is_stale.then(|| here.clone()));
    let remaining = deadline.saturating_sub(context.clock.monotonic());
    let ask = |peer| timeout(remaining, context.replicator.table_in_peer(peer, &table.name));
    let peers: Vec<&str> = table.links.keys().map(String::as_str).collect();
    let answers = futures::future::join_all(peers.iter().copied().map(ask)).await;
    for (peer, answer) in peers.into_iter().zip(answers) {
        let Ok(Ok(theirs)) = answer else {
            evidence.unknown_regions.push(peer.to_owned());
            continue;
        };
        // INV-145: the peer may have another table of this name.
        let theirs = theirs.filter(|theirs| theirs.history == table.history);
        let backup = theirs.and_then(|theirs| theirs.last_backup().cloned());
        evidence.backups.extend(backup.map(|backup| (peer.to_owned(), backup)));
    }
    evidence
}

fn assess(table: &str, evidence: Evidence, now_ms: u64) -> (State, v1::TableBackup) {
    // Beyond the offset between two clocks, a time in the future would keep a backup recent for too long.
    let is_past = |backup: &BackupRecord| backup.data_ms <= now_ms + 60_000;
    let past = evidence.backups.into_iter().filter(|(_, backup)| is_past(backup));
    let newest = past.max_by_key(|(_, backup)| (!backup.is_lost, backup.data_ms));
    let is_lost = newest.as_ref().is_some_and(|(_, backup)| backup.is_lost);
    let age_ms = newest.as_ref().map(|(_, backup)| now_ms.saturating_sub(backup.data_ms));
    let state = match age_ms {
        Some(..=AGE_MAX_MS) if !is_lost => State::Recent,
        _ if !evidence.unknown_regions.is_empty() => State::Unknown,
        Some(_) if is_lost => State::Lost,
        Some(_) => State::Overdue,
        None => State::Never,
    };
    let (region, backup) = newest.unwrap_or_default();
    let shown = v1::TableBackup {
        table: table.to_owned(),
        state: format!("{state:?}").to_lowercase(),
        age_ms,
        backup: backup.id,
        location: without_secret(backup.location),
        region,
        unknown_regions: evidence.unknown_regions,
    };
    (state, shown)
}

fn summarize(mut tables: Vec<(State, v1::TableBackup)>, is_stale: bool) -> v1::RegionBackups {
    tables.sort_by_key(|(state, table)| std::cmp::Reverse((*state, table.age_ms)));
    let (level, summary) = match tables.first() {
        _ if is_stale => (Level::Unknown, "Unknown: the catalog has no quorum.".to_owned()),
        None => (Level::Ok, "There is no table to back up.".to_owned()),
        Some((state, worst)) => {
            let (name, age) = (&worst.table, duration(worst.age_ms.unwrap_or(0)));
            let more = match tables.iter().filter(|(state, _)| *state != State::Recent).count() {
                ..=1 => String::new(),
                count => format!(" {count} of {} tables have no recent backup.", tables.len()),
            };
            match state {
                State::Recent => (Level::Ok, format!("Every table was backed up at most {age} ago.")),
                State::Unknown => {
                    let peers = worst.unknown_regions.join(" and ");
                    let cause = format!("{name} has no recent backup here, and {peers} cannot be asked");
                    (Level::Unknown, format!("Unknown: {cause}.{more}"))
                }
                State::Overdue => (
                    Level::Danger,
                    format!("No: the last backup of {name} is {age} old.{more}"),
                ),
                State::Lost => (
                    Level::Danger,
                    format!("No: the last backup of {name} was removed or is damaged.{more}"),
                ),
                State::Never => (Level::Danger, format!("No: {name} has never been backed up.{more}")),
            }
        }
    };
    v1::RegionBackups {
        level: level.name().to_owned(),
        summary,
        tables: tables.into_iter().map(|(_, table)| table).collect(),
    }
}

/// A client of release 0.2.0 can report a connection string as its location.
fn without_secret(location: String) -> String {
    if tidemark_location::may_hold_secret(&location) {
        return "(hidden, because it may contain a secret)".to_owned();
    }
    location
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// At hour 100, with backups of the given hours.
    fn table(name: &str, backups: &[(&str, u64)], silent: &[&str]) -> (State, v1::TableBackup) {
        let backup = |(region, hour): &(&str, u64)| {
            let record = BackupRecord {
                data_ms: hour * HOUR,
                ..BackupRecord::default()
            };
            ((*region).to_owned(), record)
        };
        let evidence = Evidence {
            backups: backups.iter().map(backup).collect(),
            unknown_regions: silent.iter().map(|region| (*region).to_owned()).collect(),
        };
        assess(name, evidence, 100 * HOUR)
    }

    #[test]
    fn the_newest_backup_of_any_region_counts_and_silence_is_not_absence() {
        let (state, newest) = table("t", &[("east", 10), ("west", 97)], &["north"]);
        assert_eq!(
            (state, &newest.region[..], newest.age_ms),
            (State::Recent, "west", Some(3 * HOUR))
        );
        assert_eq!(table("t", &[("east", 63)], &[]).0, State::Overdue);
        assert_eq!(table("t", &[("east", 63)], &["west"]).0, State::Unknown);
        assert_eq!(table("t", &[], &["west"]).0, State::Unknown);
        assert_eq!(table("t", &[("east", 500)], &[]).0, State::Never);
    }

    #[test]
    fn the_answer_is_that_of_the_worst_table() {
        let mut tables = vec![table("a", &[("east", 99)], &[]), table("b", &[("east", 95)], &[])];
        let answer = |tables: &[_], is_stale| {
            let all = summarize(tables.to_vec(), is_stale);
            format!("{} {}", all.level, all.summary)
        };
        assert_eq!(answer(&tables, false), "ok Every table was backed up at most 5 h ago.");
        assert_eq!(answer(&tables, true), "unknown Unknown: the catalog has no quorum.");
        tables.push(table("c", &[("east", 60)], &[]));
        assert_eq!(answer(&tables, false), "danger No: the last backup of c is 40 h old.");
        tables.push(table("d", &[], &[]));
        let never = "danger No: d has never been backed up. 2 of 4 tables have no recent backup.";
        assert_eq!(answer(&tables, false), never);
    }
}
