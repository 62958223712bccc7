//! The `AlterTable` command: atomically drops, changes and adds families, in that order.

use super::family::{self, Generations};
use crate::command::{CommandOutput, FamilySpec};
use crate::record::TableRecord;
use crate::state::{CatalogState, Outcome, table_mut};
use crate::view::truncate_name;
use tidemark_base::limits::FAMILIES_EVER_MAX;
use tidemark_base::{ColumnTypes, Error, ErrorKind, FamilyId, Reason, Result};

/// The fields of `Command::AlterTable`.
pub(crate) struct Request<'a> {
    pub(crate) name: &'a str,
    pub(crate) add: &'a [FamilySpec],
    pub(crate) set: &'a [FamilySpec],
    pub(crate) drop: &'a [String],
    pub(crate) max_future_micros: Option<i64>,
    pub(crate) generations: Option<&'a Generations>,
    pub(crate) used: &'a Generations,
    pub(crate) dropped_typed: &'a [FamilyId],
}

/// Changes the table's families, and increments the schema revision if anything changed.
pub(crate) fn apply(state: &mut CatalogState, request: &Request<'_>) -> Result<Outcome> {
    let table = table_mut(state, request.name)?;
    check(request)?;
    let mut changed = table.clone();
    for name in request.drop {
        drop_family(&mut changed, name)?;
    }
    for spec in request.set {
        set_family(&mut changed, spec)?;
    }
    for spec in request.add {
        let given = request.generations.and_then(|all| all.get(&spec.name).copied());
        family::add(&mut changed, spec, given)?;
    }
    for (name, next) in request.used {
        family::mark_used(&mut changed, name, *next)?;
    }
    for id in request.dropped_typed {
        // The limit leaves room for this region's own drops. Rows of an id beyond it stay in quarantine.
        let is_live = changed.families.iter().any(|family| family.settings.id == *id);
        if !is_live && changed.dropped_typed.len() < FAMILIES_EVER_MAX && !changed.dropped_typed.contains(id) {
            changed.dropped_typed.push(*id);
        }
    }
    if let Some(micros) = request.max_future_micros {
        changed.max_future_micros = micros;
    }
    if changed == *table {
        return Ok(Outcome::unchanged(CommandOutput::Table(table.id)));
    }
    changed.revision += 1;
    let id = changed.id;
    *table = changed;
    Ok(Outcome::changed(CommandOutput::Table(id)))
}

fn check(request: &Request<'_>) -> Result<()> {
    let families = request.add.len() + request.set.len() + request.drop.len() + request.used.len();
    if families == 0 && request.dropped_typed.is_empty() && request.max_future_micros.is_none() {
        return Err(Error::invalid(Reason::NothingToChange, "the request changes nothing")
            .object(format!("table {}", request.name))
            .action("specify a change: tidemark table alter --help"));
    }
    family::check_specs(request.add)?;
    family::check_specs(request.set)?;
    family::check_distinct(request.drop.iter().map(String::as_str))?;
    request.max_future_micros.map_or(Ok(()), family::check_max_future)
}

fn drop_family(table: &mut TableRecord, name: &str) -> Result<()> {
    let at = position(table, name)?;
    // The generation stays in `next_generations`, so a later family with this name gets a new id.
    let dropped = table.families.remove(at).settings;
    if dropped.types != ColumnTypes::default() && !table.dropped_typed.contains(&dropped.id) {
        table.dropped_typed.push(dropped.id);
    }
    Ok(())
}

fn set_family(table: &mut TableRecord, spec: &FamilySpec) -> Result<()> {
    let at = position(table, &spec.name)?;
    let settings = &mut table.families[at].settings;
    let is_unchanged = |given: &ColumnTypes| {
        let mut overrides = given.overrides.iter();
        given.default == settings.types.default && overrides.all(|(name, of)| settings.types.of(name) == *of)
    };
    if !spec.types.as_ref().is_none_or(is_unchanged) {
        let message = format!(
            "the types of family {} are fixed at creation: {}",
            spec.name, settings.types
        );
        return Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::TypeImmutable, message)
                .object(format!("family {}", spec.name))
                .action("omit the types, or add another family and write to it"),
        );
    }
    if spec.layout.is_some_and(|layout| layout != settings.layout) {
        let message = format!("the layout of family {} is fixed at creation", spec.name);
        return Err(
            Error::new(ErrorKind::FailedPrecondition, Reason::LayoutImmutable, message)
                .object(format!("family {}", spec.name))
                .action("omit layout and block, or add another family and write to it"),
        );
    }
    settings.ttl_micros = spec.ttl_micros;
    settings.max_versions = spec.max_versions;
    settings.compression = spec.compression;
    Ok(())
}

fn position(table: &TableRecord, name: &str) -> Result<usize> {
    table
        .families
        .iter()
        .position(|family| family.settings.name == name)
        .ok_or_else(|| {
            let known: Vec<&str> = table
                .families
                .iter()
                .map(|family| family.settings.name.as_str())
                .collect();
            let message = format!(
                "table {} has no family {}; it has: {}",
                table.name,
                truncate_name(name),
                known.join(", ")
            );
            Error::new(ErrorKind::NotFound, Reason::FamilyNotFound, message)
                .object(format!("family {}", truncate_name(name)))
                .action(format!("list its families: tidemark table describe {}", table.name))
        })
}
