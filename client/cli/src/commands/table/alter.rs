//! `tidemark table alter`: changes a table's families, after confirming a change that deletes cells.

use super::{FAMILY, Limit, families, limit_arg, precision_arg};
use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::live_region::Need;
use crate::syntax::family;
use crate::syntax::time::{duration_arg, format_duration};
use clap::{Args, ValueEnum};
use std::time::Duration;
use tidemark_client::{Family, Filter, Precision, ScanRequest, Table, TableChange, TableInfo, Timestamp};

/// How long the command counts the cells that a change would delete.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(10);
/// The rows that it counts instead, if the table is too large for that time.
const SAMPLE_ROWS: u64 = 200;
/// From this `max-future` on, the nodes accept future timestamps in a family with a version limit (INV-176).
const FUTURE_EXPECTED_FROM: Duration = Duration::from_secs(86_400);

/// Add, change or drop column families, or change the table's settings
#[derive(Debug, Args)]
#[command(
    before_help = "\
Examples:
  tidemark table alter telemetry --add-family events:ttl=7d
  tidemark table alter telemetry --set-family m:ttl=365d,max-versions=none
  tidemark table alter telemetry --drop-family events --yes
  tidemark table alter telemetry --history 24h
  tidemark table alter telemetry --changes 6h
  tidemark table alter scratch --local
  tidemark table alter telemetry --max-rpo 30s --on-max-rpo throttle",
    after_help = "\
Run it in one region: the change also reaches the regions that the table is replicated with. Dropping a family, and \
setting or lowering ttl or max-versions, deletes cells permanently and needs confirmation. Dropping a family, and any \
change of ttl or max-versions, is refused unless all those regions respond."
)]
pub(crate) struct Alter {
    /// Table name
    table: String,
    /// Add a family, with settings as in `table create`; repeatable
    #[arg(long, value_name = FAMILY)]
    add_family: Vec<String>,
    /// Change ttl, max-versions or compression, and keep the settings that are omitted; ttl=none and max-versions=none
    /// remove a limit; repeatable
    #[arg(long, value_name = "NAME:SETTINGS")]
    set_family: Vec<String>,
    /// Drop a family and all its cells; repeatable
    #[arg(long, value_name = "NAME")]
    drop_family: Vec<String>,
    /// How far a cell's timestamp may be ahead of the server's clock. Below 1d, a family with max-versions takes at
    /// most 1s, because such a cell would evict later writes
    #[arg(long, value_name = "DURATION", value_parser = duration_arg)]
    max_future: Option<Duration>,
    /// Precision of the timestamps that the server assigns: us or ms
    #[arg(long, value_name = "UNIT", value_parser = precision_arg)]
    precision: Option<Precision>,
    /// Keep deleted and overwritten cells for this long, for --as-of and undo: 1s to 30d, or none
    #[arg(long, value_name = "DURATION", value_parser = limit_arg)]
    history: Option<Limit>,
    /// Keep a log of puts and deletes for this long, for tidemark changes and other readers: 1s to 7d, or none
    #[arg(long, value_name = "DURATION", value_parser = limit_arg)]
    changes: Option<Limit>,
    /// The longest replication lag that the table tolerates, from 1s to 30d; none removes the limit
    #[arg(long, value_name = "DURATION", value_parser = limit_arg)]
    max_rpo: Option<Limit>,
    /// What happens beyond max-rpo; a new limit alerts
    #[arg(long, value_name = "ACTION")]
    on_max_rpo: Option<RpoAction>,
    /// Mark the table as meant for this region only, so that cluster health does not ask you to replicate it;
    /// --local=false removes the mark
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    local: Option<bool>,
    /// Give up an unfinished restore: reads of the times that it has not loaded then return what there is
    #[arg(long)]
    end_restore: bool,
    /// Confirm a change that deletes cells
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RpoAction {
    /// Report it in health, replication status and metrics
    Alert,
    /// Also slow writers down as the lag approaches the limit, and reject writes beyond it
    Throttle,
}

/// Returns the changed table.
pub(super) async fn run(alter: Alter, context: &Context) -> Result<TableInfo> {
    let mut change = TableChange::default()
        .add_families(families(&alter.add_family)?)
        .drop_families(alter.drop_family)
        .max_future(alter.max_future)
        .precision(alter.precision)
        .rpo_throttle(alter.on_max_rpo.map(|action| action == RpoAction::Throttle));
    change.max_rpo = alter.max_rpo.map(|limit| limit.0);
    change.history = alter.history.map(|length| length.0);
    change.changes = alter.changes.map(|length| length.0);
    change.end_restore = alter.end_restore;
    change.is_local = alter.local;
    let mut named = Vec::new();
    for text in &alter.set_family {
        named.push(family::name_of_change(text)?);
    }
    if named.is_empty() && change == TableChange::default() {
        return Err(Failure::usage("nothing to change").hint("tidemark table alter --help"));
    }
    let admin = context.live_admin(Need::Schema(&alter.table)).await?;
    let before = admin.get_table(&alter.table).await?;
    change.restored_table_id = before.id;
    for (text, name) in alter.set_family.iter().zip(&named) {
        let current = find(&before, name)?;
        let set = family::parse_change(text, current)?;
        if set.auto_types == Some(true) && !current.types.is_automatic {
            eprintln!("finding the columns of family {name}, which keep their types");
        }
        change.set_families.push(set);
    }
    let mut losses = losses(&before, &change)?;
    if !losses.is_empty() {
        if !alter.yes {
            losses.extend(estimate(&context.table(&alter.table).await?, &before, &change).await);
        }
        if before.history_window.is_some() {
            losses.push("this cannot be undone, although the table has a history window".to_owned());
        }
    }
    losses.extend(evictions_by_future_cells(&before, &change));
    if let Some(length) = change.history.filter(|length| loses_history(&before, *length)) {
        let age = length.map(|length| format!(" that are older than {}", format_duration(length)));
        losses.push(format!("deletes{} can no longer be undone", age.unwrap_or_default()));
    }
    if let Some(length) = change.changes
        && length < before.changes_window
    {
        losses.push(match length.map(format_duration) {
            Some(length) => format!("readers of the change stream that are more than {length} behind get a gap"),
            None => "the change log is deleted, and its readers and archivers fail".to_owned(),
        });
    }
    if change.end_restore && before.restore.is_some() {
        losses.push("the restore cannot be continued, and the table stays incomplete".to_owned());
    }
    if !losses.is_empty() {
        confirm(&format!("altering {}", alter.table), &losses, alter.yes)?;
    }
    let after = admin.alter_table(&alter.table, change).await?;
    if !after.peers.is_empty() {
        let (peers, table) = (after.peers.join(", "), &after.name);
        eprintln!("the change also goes to {peers}; to wait until it has arrived: tidemark replication wait {table}");
    }
    Ok(after)
}

/// Names the families in which the change lets a cell from the future evict later writes.
fn evictions_by_future_cells(table: &TableInfo, change: &TableChange) -> Vec<String> {
    let ends_check = table.max_future < FUTURE_EXPECTED_FROM && change.max_future >= Some(FUTURE_EXPECTED_FROM);
    let mut lines = Vec::new();
    for family in &table.families {
        let name = &family.name;
        let set = change.set_families.iter().find(|set| set.name == *name);
        let limit = set.and_then(|set| set.max_versions).unwrap_or(family.max_versions);
        if limit.is_none() || change.drop_families.contains(name) {
            continue;
        }
        if ends_check {
            lines.push(format!(
                "family {name} then accepts timestamps from the future; until the time of such a cell has come, later \
                 writes of its column can be acknowledged and discarded"
            ));
        } else if family.max_versions.is_none() {
            lines.push(format!(
                "family {name} may have cells that are up to {} ahead; until the time of such a cell has come, later \
                 writes of its column can be acknowledged and discarded",
                format_duration(table.max_future)
            ));
        }
    }
    lines
}

/// True if a window of this length could lack deletes that the table's present window has.
fn loses_history(table: &TableInfo, length: Option<Duration>) -> bool {
    // A script that sets up a table may shorten the default window right away.
    let is_younger = match (table.created_at, length) {
        (Some(created_at), Some(length)) => Timestamp::now() - length < created_at,
        _ => false,
    };
    length < table.history_window && !is_younger
}

fn find<'a>(table: &'a TableInfo, name: &str) -> Result<&'a Family> {
    let found = table.families.iter().find(|family| family.name == name);
    found.ok_or_else(|| {
        Failure::new(
            ExitStatus::Rejected,
            format!("table {} has no family {name}", table.name),
        )
        .hint(format!("list its families: tidemark table describe {}", table.name))
    })
}

/// Says which cells the change deletes, and where.
fn losses(table: &TableInfo, change: &TableChange) -> Result<Vec<String>> {
    let mut losses = Vec::new();
    for name in &change.drop_families {
        losses.push(format!("all cells of family {}", find(table, name)?.name));
    }
    for set in &change.set_families {
        let (name, current) = (&set.name, find(table, &set.name)?);
        if let Some(ttl) = lowered(current.ttl, set.ttl) {
            let ttl = spelled_out(ttl);
            losses.push(format!("the cells of family {name} that are older than {ttl}"));
        }
        if let Some(max) = lowered(current.max_versions, set.max_versions) {
            losses.push(format!(
                "each column's versions beyond the newest {max} in family {name}"
            ));
        }
    }
    let regions = if table.peers.is_empty() {
        String::new()
    } else {
        format!(", in this region and in {}", table.peers.join(", "))
    };
    Ok(losses
        .iter()
        .map(|loss| format!("permanently deletes {loss}{regions}"))
        .collect())
}

/// Says how many cells each family would lose.
async fn estimate(table: &Table, info: &TableInfo, change: &TableChange) -> Vec<String> {
    let mut lines = Vec::new();
    for family in &info.families {
        let name = &family.name;
        let set = change.set_families.iter().find(|set| set.name == *name);
        let ttl = set.and_then(|set| lowered(family.ttl, set.ttl));
        let versions = set.and_then(|set| lowered(family.max_versions, set.max_versions));
        let is_dropped = change.drop_families.contains(name);
        if !is_dropped && ttl.is_none() && versions.is_none() {
            continue;
        }
        let mut kept = Filter::new();
        if let Some(ttl) = ttl {
            kept = kept.timestamps(Timestamp::now() - ttl..);
        }
        if let Some(versions) = versions {
            kept = kept.latest(versions);
        }
        let kept = (!is_dropped).then_some(kept);
        let line = if let Some(loss) = count_loss(table, name, ScanRequest::all(), kept.clone()).await {
            format!("family {name} would lose about {} of its {} cells", loss.lost, loss.all)
        } else if let Some(loss) = count_loss(table, name, ScanRequest::all().limit(SAMPLE_ROWS), kept).await {
            let percent = (100 * loss.lost).div_ceil(loss.all.max(1));
            format!("family {name} would lose about {percent} % of its cells, judging by {SAMPLE_ROWS} rows")
        } else {
            format!("the cells of family {name} could not be counted")
        };
        lines.push(line);
    }
    lines
}

struct Loss {
    lost: u64,
    all: u64,
}

/// Counts the cells of a family that `kept` does not select. Returns `None` if that fails or takes too long.
async fn count_loss(table: &Table, family: &str, rows: ScanRequest, kept: Option<Filter>) -> Option<Loss> {
    let count = |filter: Filter| table.count(rows.clone().filter(filter.families([family])));
    let counting = async {
        let all = count(Filter::new()).await.ok()?.cells;
        let mut lost = all;
        if let Some(kept) = kept {
            lost = all.saturating_sub(count(kept).await.ok()?.cells);
        }
        Some(Loss { lost, all })
    };
    tokio::time::timeout(ESTIMATE_TIMEOUT, counting).await.ok()?
}

/// Such as `6 minutes`, because `6m` is easily meant as six months.
fn spelled_out(duration: Duration) -> String {
    let units = [
        ("day", 86_400_000),
        ("hour", 3_600_000),
        ("minute", 60_000),
        ("second", 1_000),
    ];
    let millis = duration.as_millis();
    let whole = units.into_iter().find(|(_, length)| millis.is_multiple_of(*length));
    let (unit, length) = whole.unwrap_or(("millisecond", 1));
    let count = millis / length;
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}

/// The new limit, if it is stricter than the current one.
fn lowered<T: Copy + Ord>(current: Option<T>, change: Option<Option<T>>) -> Option<T> {
    change
        .flatten()
        .filter(|new| current.is_none_or(|current| *new < current))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_drops_and_stricter_limits_are_losses() {
        let table = TableInfo {
            rollup: None,
            name: "t".into(),
            id: 1,
            history: String::new(),
            state: Default::default(),
            families: families(&["m:ttl=30d".into(), "v:max-versions=3".into()]).unwrap(),
            max_future: Duration::ZERO,
            precision: Default::default(),
            max_rpo: None,
            rpo_throttle: false,
            tablets: 1,
            split_at: Vec::new(),
            revision: 1,
            peers: vec!["west".into(), "north".into()],
            ownership: None,
            history_window: None,
            changes_window: None,
            is_local: false,
            is_benchmark: false,
            created_at: None,
            cluster_version: Default::default(),
            ttl_changes: Vec::new(),
            rollups: Vec::new(),
            restore: None,
        };
        let loss = |text: &str| {
            let change =
                TableChange::default()
                    .set_families([family::parse_change(text, find(&table, &text[..1]).unwrap()).unwrap()]);
            losses(&table, &change).unwrap().pop()
        };
        for safe in [
            "m:ttl=30d",
            "m:ttl=31d",
            "m:ttl=none",
            "m:compression=zstd",
            "v:max-versions=4",
        ] {
            assert_eq!(loss(safe), None, "{safe}");
        }
        for lossy in ["v:ttl=999d", "m:max-versions=9", "v:max-versions=2"] {
            assert!(loss(lossy).is_some(), "{lossy}");
        }
        assert_eq!(
            loss("m:ttl=7d").unwrap(),
            "permanently deletes the cells of family m that are older than 7 days, in this region and in west, north"
        );
    }
}
