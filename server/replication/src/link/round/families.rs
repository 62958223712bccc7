//! Decides how the families of two regions are combined when a round gives them a new link.
//!
//! `enable` only adds families: any other difference could delete cells, so it is left to the operator. In a resync the
//! coordinator's settings and drops win, but they delete cells only in a member that cannot have newer ones (INV-97).

use crate::link::schema_actions::{alter_alone_action, rebuild_action};
use tidemark_base::duration::format_duration;
use tidemark_base::{Error, ErrorKind, Reason, Result};
use tidemark_catalog::{Merged, SchemaChange, Stamp, TableFamilies};

/// The outcome for both regions.
#[derive(Debug)]
pub(crate) struct Reconciled {
    pub(crate) coordinator: Merged,
    pub(crate) member: Merged,
}

impl Reconciled {
    /// True if the member must raise a TTL or a version limit. The member's entries then record that the old setting
    /// was in force until now (R10, R11), which would also delete cells that the coordinator has rightly kept.
    pub(crate) fn raises_retention(&self) -> bool {
        self.member.changes.iter().any(|change| match change {
            SchemaChange::Ttl { from, to, .. } => to.unwrap_or(i64::MAX) > from.unwrap_or(i64::MAX),
            SchemaChange::MaxVersions { from, to, .. } => to.unwrap_or(u32::MAX) > from.unwrap_or(u32::MAX),
            _ => false,
        })
    }
}

/// The names of the families that a merge adds.
pub(crate) fn added(merged: &Merged) -> impl Iterator<Item = String> {
    merged.changes.iter().filter_map(|change| match change {
        SchemaChange::Add(family) => Some(family.clone()),
        _ => None,
    })
}

/// Combines the families, or rejects them with the operator's next step. `resync` is the time of a resync, else `None`.
pub(crate) fn reconcile(
    table: &str,
    here: &str,
    ours: &TableFamilies,
    peer: &str,
    theirs: &TableFamilies,
    resync: Option<Stamp>,
) -> Result<Reconciled> {
    let ours = resync.map_or_else(|| ours.clone(), |now| ours.overriding(theirs, now));
    let coordinator = ours.merge(theirs);
    let member = theirs.merge(&ours);
    for (merged, at, from) in [(&coordinator, here, peer), (&member, peer, here)] {
        if let Some(conflict) = merged.conflicts.first() {
            let (why, action) = conflict.describe(table, at, from);
            return Err(rejection(table, why, action));
        }
    }
    check_harmless(table, &coordinator, here, peer)?;
    if resync.is_none() {
        check_harmless(table, &member, peer, here)?;
    }
    Ok(Reconciled { coordinator, member })
}

/// True if the regions differ in a drop, a TTL or a version limit.
pub(crate) fn retention_differs(one: &TableFamilies, other: &TableFamilies) -> bool {
    !one.retention_lacking_in(other).is_empty() || !other.retention_lacking_in(one).is_empty()
}

/// Rejects a resync from region `here` that would delete cells of `member`, which may be newer than the change.
pub(crate) fn check_keeps_cells(table: &str, merged: &Merged, member: &str, here: &str) -> Result<()> {
    let Some(change) = merged.changes.iter().find(|change| change.deletes_cells()) else {
        return Ok(());
    };
    let why = format!("a resync from {here} would delete cells that {member} may have written since: {change}");
    let keep = match change {
        SchemaChange::Drop(_) => rebuild_action(table, member, here),
        _ => format!("run in region {member}: tidemark replication resync {table} --peer {here} --yes"),
    };
    let action = format!(
        "to keep them, {keep}; to delete them, {}, and repeat this command",
        alter_alone_action(table, change, member, here)
    );
    Err(rejection(table, why, action))
}

/// Rejects a merge in region `at` that could delete cells.
fn check_harmless(table: &str, merged: &Merged, at: &str, other: &str) -> Result<()> {
    let differs = |family: &str, what: &str, values: [Option<String>; 2]| {
        let [ours, theirs] = values.map(|value| value.unwrap_or_else(|| "none".to_owned()));
        let why = format!("family {family}: {what} is {ours} in region {at} and {theirs} in region {other}");
        let action =
            format!("use one value in both regions: tidemark table alter {table} --set-family {family}:{what}=…");
        Err(rejection(table, why, action))
    };
    merged.changes.iter().try_for_each(|change| match change {
        SchemaChange::Ttl { family, from, to } => {
            differs(family, "ttl", [from, to].map(|ttl| ttl.map(format_duration)))
        }
        SchemaChange::MaxVersions { family, from, to } => differs(
            family,
            "max-versions",
            [from, to].map(|max| max.map(|max| max.to_string())),
        ),
        SchemaChange::Drop(family) => {
            let why = format!("region {other} has dropped family {family}, which region {at} still has");
            let action = format!(
                "in region {at}: export the cells that you need (tidemark export {table}), run tidemark table alter \
                 {table} --drop-family {family}, and repeat this command; or, to keep the family, {}",
                rebuild_action(table, at, other)
            );
            Err(rejection(table, why, action))
        }
        SchemaChange::Add(_)
        | SchemaChange::Compression(..)
        | SchemaChange::Columns(..)
        | SchemaChange::MaxFuture(_)
        | SchemaChange::MaxRpo(_)
        | SchemaChange::Rollup(_)
        | SchemaChange::History(_)
        | SchemaChange::Changes(_)
        | SchemaChange::Precision(_) => Ok(()),
    })
}

fn rejection(table: &str, why: String, action: String) -> Error {
    Error::new(ErrorKind::FailedPrecondition, Reason::TableMismatch, why)
        .object(format!("table {table}"))
        .action(action)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::FamilySettings;
    use tidemark_catalog::{FamilyRecord, Stamps};

    const RESYNC: Option<Stamp> = Some(Stamp { ms: 5, region: 1 });

    /// Families by name and generation, with a TTL in seconds that was set at that time.
    fn families(live: &[(&str, u32, Option<i64>)]) -> TableFamilies {
        let mut all = TableFamilies::default();
        for &(name, generation, seconds) in live {
            let mut stamps = Stamps::default();
            stamps.ttl.ms = seconds.unwrap_or(0) as u64;
            let settings = FamilySettings {
                ttl_micros: seconds.map(|seconds| seconds * 1_000_000),
                ..FamilySettings::new(name, generation)
            };
            all.live.push(FamilyRecord {
                settings,
                generation,
                stamps,
            });
            all.next_generations.insert(name.to_owned(), generation + 1);
        }
        all
    }

    fn run(east: &TableFamilies, west: &TableFamilies, resync: Option<Stamp>) -> Result<Reconciled> {
        reconcile("t", "east", east, "west", west, resync)
    }

    #[test]
    fn each_region_gets_the_families_that_it_lacks() {
        let (east, west) = (families(&[("a", 1, None)]), families(&[("b", 0, None)]));
        for resync in [None, RESYNC] {
            let both = run(&east, &west, resync).unwrap();
            assert!(added(&both.coordinator).eq(["b"]) && added(&both.member).eq(["a"]));
        }
    }

    #[test]
    fn other_limits_are_an_error_for_enable_and_lose_in_a_resync() {
        let (short, long) = (families(&[("m", 0, Some(7))]), families(&[("m", 0, Some(9))]));
        for (east, west, raises) in [(&short, &long, false), (&long, &short, true)] {
            let error = run(east, west, None).unwrap_err();
            assert_eq!(error.reason(), Reason::TableMismatch);
            let is_named = |value| error.message().contains(value);
            assert!(is_named("7s") && is_named("9s"), "{error}");
            let both = run(east, west, RESYNC).unwrap();
            assert_eq!(both.coordinator.changes, []);
            assert_eq!(both.member.families.live[0].settings, east.live[0].settings);
            assert_eq!(both.raises_retention(), raises);
        }
    }

    #[test]
    fn only_the_member_of_a_resync_may_lose_a_family() {
        let (old, new) = (families(&[("m", 0, None)]), families(&[("m", 1, None)]));
        let action = |east, west, resync| run(east, west, resync).unwrap_err().next_action().to_owned();
        assert!(action(&old, &new, None).starts_with("in region east:"));
        assert!(action(&new, &old, None).starts_with("in region west:"));
        assert!(action(&old, &new, RESYNC).starts_with("in region east:"));
        let changes = run(&new, &old, RESYNC).unwrap().member.changes;
        assert_eq!(changes, [SchemaChange::Drop("m".into()), SchemaChange::Add("m".into())]);
    }
}
