//! The `AlterTable` command: atomically drops, changes and adds families, in that order.

use super::{columns, family};
use crate::command::{Command, CommandOutput};
use crate::families::record::FamilyRecord;
use crate::families::spec::{FamilyChange, FamilySpec};
use crate::families::stamp::Stamp;
use crate::families::{MaxRpoChange, TableFamilies};
use crate::record::TableRecord;
use crate::state::{CatalogState, Outcome, table_mut};
use crate::view::{CatalogView, truncate_name};
use tidemark_base::column_types::default_family;
use tidemark_base::rollup::Rollup;
use tidemark_base::{ClusterVersion, CopyUse, Error, ErrorKind, Precision, Reason, Result};

/// The fields of `Command::AlterTable`.
pub(crate) struct Request<'a> {
    pub(crate) name: &'a str,
    pub(crate) add: &'a [FamilySpec],
    pub(crate) set: &'a [FamilyChange],
    pub(crate) drop: &'a [String],
    pub(crate) max_future_micros: Option<i64>,
    pub(crate) max_rpo: MaxRpoChange,
    pub(crate) precision: Option<Precision>,
    pub(crate) history_micros: Option<i64>,
    pub(crate) changes_micros: Option<i64>,
    pub(crate) is_local: Option<bool>,
    pub(crate) restore: Option<crate::RestoreChange>,
    pub(crate) rollup: Option<&'a crate::RollupChange>,
    pub(crate) now: Stamp,
}

/// Applies a `Command::AlterTable`.
pub(super) fn run(state: &mut CatalogState, command: &Command, now: Stamp) -> Result<Outcome> {
    let Command::AlterTable {
        name,
        add,
        set,
        drop,
        max_future_micros,
        precision,
        max_rpo,
        history_micros,
        changes_micros,
        is_local,
        restore,
        rollup,
        ..
    } = command
    else {
        return Err(Error::internal("the command does not alter a table"));
    };
    let request = Request {
        name,
        add,
        set,
        drop,
        max_future_micros: *max_future_micros,
        precision: *precision,
        max_rpo: *max_rpo,
        history_micros: *history_micros,
        changes_micros: *changes_micros,
        is_local: *is_local,
        restore: *restore,
        rollup: rollup.as_deref(),
        now,
    };
    apply(state, &request)
}

/// Changes the table's families.
pub(crate) fn apply(state: &mut CatalogState, request: &Request<'_>) -> Result<Outcome> {
    // An operator must be able to stop the throttling in any state.
    if !(request.add.is_empty() && request.set.is_empty() && request.drop.is_empty()) {
        let (view, table) = (&state.view, state.view.table_or_error(request.name)?);
        table.check((view.region, &view.region_name), CopyUse::ChangeSchema)?;
        table.check_keeps_history(request.set, request.drop)?;
    }
    if request.changes_micros.is_some() {
        state.view.check_supports_changes(request.name)?;
    }
    let rollup = match request.rollup.map(|change| change.definition.clone()) {
        Some(Some(definition)) => Some(Some(complete_rollup(&state.view, request, definition)?)),
        unchanged_or_ended => unchanged_or_ended,
    };
    let table = table_mut(state, request.name)?;
    if !request.drop.is_empty() {
        table.check_not_restoring()?;
    }
    if request.is_local == Some(true) {
        check_unlinked(table)?;
    }
    let restore = table.restore_after(request.restore)?;
    let mut families = altered(TableFamilies::of(table), request)?;
    request.assign(rollup, &mut families.rollup, &mut families.rollup_stamp);
    let mut changed = families.store(table);
    if restore != table.restore {
        table.restore = restore;
        table.revision += 1;
        changed = true;
    }
    if let Some(is_local) = request.is_local {
        changed |= table.is_local != is_local;
        table.is_local = is_local;
    }
    if request.max_rpo != MaxRpoChange::default() {
        crate::failback::forget_throttle(table);
    }
    let output = CommandOutput::Table(table.id);
    Ok(Outcome { changed, output })
}

/// A restored rollup keeps the source that it had. If that table is gone, the rollup is blocked until an operator
/// accepts another one, as it would be without the restore.
fn complete_rollup(view: &CatalogView, request: &Request<'_>, rollup: Rollup) -> Result<Rollup> {
    let table = view.table_or_error(request.name)?;
    let ends_restore = request
        .restore
        .is_some_and(|change| change.loaded_from_micros.is_none());
    if ends_restore && rollup.source_id.is_some() && view.version >= ClusterVersion::SAFE_DEFAULTS {
        rollup.check()?;
        return Ok(rollup);
    }
    view.define_rollup(table, rollup)
}

fn check_unlinked(table: &TableRecord) -> Result<()> {
    let Some(peer) = table.links.keys().next() else {
        return Ok(());
    };
    let name = &table.name;
    let message = format!("table {name} is replicated with {peer}, so it cannot be marked as local");
    Err(Error::new(ErrorKind::FailedPrecondition, Reason::InUse, message)
        .object(format!("table {name}"))
        .action(format!(
            "disable replication first: tidemark replication disable {name} --peer {peer}"
        )))
}

/// The families after the request.
pub(crate) fn altered(mut families: TableFamilies, request: &Request<'_>) -> Result<TableFamilies> {
    check(request)?;
    for name in request.drop {
        families.drop_at(position(&families, request.name, name)?);
    }
    for change in request.set {
        let at = position(&families, request.name, &change.name)?;
        let FamilyRecord { settings, stamps, .. } = &mut families.live[at];
        if let (Some(old), Some(new)) = (settings.ttl_micros, change.ttl_micros)
            && new.is_none_or(|new| new > old)
        {
            stamps.expired_until_ms = stamps.expired_until_ms.max(expired_until_ms(request.now, old));
        }
        if settings.max_versions.is_some() && change.max_versions == Some(None) {
            stamps.expired_until_ms = stamps.expired_until_ms.max(request.now.ms);
        }
        request.assign(change.ttl_micros, &mut settings.ttl_micros, &mut stamps.ttl);
        request.assign(
            change.max_versions,
            &mut settings.max_versions,
            &mut stamps.max_versions,
        );
        request.assign(change.compression, &mut settings.compression, &mut stamps.compression);
        let types = &mut settings.types;
        request.assign(change.auto_types, &mut types.is_automatic, &mut stamps.auto_types);
        request.assign(change.is_default, &mut types.is_default_family, &mut stamps.is_default);
        family::check_added(&settings.name, types)?;
        columns::forget(&mut families.live[at], &change.forget_types, request.now)?;
        columns::set(&mut families, at, &change.column_types)?;
    }
    let default = request.default_family(&families);
    for spec in request.add {
        family::add(&mut families, request.name, spec)?;
    }
    for FamilyRecord { settings, stamps, .. } in families.live.iter_mut().filter(|_| default.is_some()) {
        let is_default = default.as_ref() == Some(&settings.name);
        let changed = (is_default != settings.types.is_default_family).then_some(is_default);
        request.assign(changed, &mut settings.types.is_default_family, &mut stamps.is_default);
    }
    let (micros, stamp) = (&mut families.max_future_micros, &mut families.max_future_stamp);
    request.assign(request.max_future_micros, micros, stamp);
    let max_rpo = request.max_rpo.resolve(families.max_rpo)?;
    request.assign(max_rpo, &mut families.max_rpo, &mut families.max_rpo_stamp);
    let (precision, stamp) = (&mut families.precision, &mut families.precision_stamp);
    request.assign(request.precision, precision, stamp);
    request.assign(
        request.history_micros,
        &mut families.history_micros,
        &mut families.history_stamp,
    );
    let (micros, stamp) = (&mut families.changes_micros, &mut families.changes_stamp);
    request.assign(request.changes_micros, micros, stamp);
    Ok(families)
}

/// How far cells may expire under a TTL that is raised now. Tablets apply the change a little later, or much later if
/// they lack a leader, so it allows a tenth of the TTL, up to an hour.
fn expired_until_ms(now: Stamp, ttl_micros: i64) -> u64 {
    let ttl_ms = ttl_micros.unsigned_abs() / 1_000;
    (now.ms + (ttl_ms / 10).min(3_600_000)).saturating_sub(ttl_ms)
}

impl Request<'_> {
    /// The family to mark as the default: the one that the request names, or else the one that writers use now, if
    /// another family would end that.
    fn default_family(&self, families: &TableFamilies) -> Option<String> {
        let is_marked = |spec: &&FamilySpec| spec.types.as_ref().is_some_and(|types| types.is_default_family);
        let added = self.add.iter().find(is_marked).map(|spec| &spec.name);
        let set = self.set.iter().find(|change| change.is_default == Some(true));
        let live = families
            .live
            .iter()
            .map(|it| (&it.settings.name[..], &it.settings.types));
        let current = default_family(live).filter(|_| self.add.iter().any(|spec| !spec.name.starts_with('_')));
        let named = added.or(set.map(|change| &change.name));
        named.cloned().or(current.map(str::to_owned))
    }

    /// An equal value gets a new stamp too, because it must beat an earlier change that has not arrived yet (INV-53).
    fn assign<T>(&self, given: Option<T>, value: &mut T, stamp: &mut Stamp) {
        if let Some(given) = given {
            (*value, *stamp) = (given, self.now.above(*stamp));
        }
    }
}

fn check(request: &Request<'_>) -> Result<()> {
    let is_empty = |change: &FamilyChange| *change == FamilyChange::new(&change.name);
    if request.add.is_empty()
        && request.drop.is_empty()
        && request.set.iter().all(is_empty)
        && request.max_future_micros.is_none()
        && request.precision.is_none()
        && request.history_micros.is_none()
        && request.changes_micros.is_none()
        && request.is_local.is_none()
        && request.restore.is_none()
        && request.rollup.is_none()
        && request.max_rpo == MaxRpoChange::default()
    {
        return Err(Error::invalid(Reason::RequestInvalid, "the request changes nothing")
            .object(format!("table {}", request.name))
            .action("specify a change: tidemark table alter --help"));
    }
    let values = |change: &FamilyChange| FamilySpec {
        ttl_micros: change.ttl_micros.flatten(),
        max_versions: change.max_versions.flatten(),
        ..FamilySpec::new(&change.name)
    };
    crate::families::history::check_length(request.history_micros.unwrap_or(0))?;
    crate::families::changes::check_length(request.changes_micros.unwrap_or(0))?;
    family::check_specs(request.add)?;
    family::check_specs(&request.set.iter().map(values).collect::<Vec<_>>())?;
    family::check_distinct(request.drop.iter().map(String::as_str))?;
    request.max_future_micros.map_or(Ok(()), family::check_max_future)
}

fn position(families: &TableFamilies, table: &str, name: &str) -> Result<usize> {
    let names = || families.live.iter().map(|family| family.settings.name.as_str());
    names().position(|known| known == name).ok_or_else(|| {
        let (name, known) = (truncate_name(name), names().collect::<Vec<_>>().join(", "));
        let message = format!("table {table} has no family {name}; it has: {known}");
        Error::new(ErrorKind::NotFound, Reason::FamilyNotFound, message)
            .object(format!("family {name}"))
            .action(format!("list its families: tidemark table describe {table}"))
    })
}
