//! Finds the columns of a selection, and checks that a ticket's columns still have their types.
//!
//! The wide form needs its columns before the first record, but a table declares only families. An aggregate over the
//! selection finds exactly the columns that have cells, mostly from the summaries of blocks.

use crate::aggregate::Groups;
use crate::command::{Command, Function, KeyType};
use crate::selector::{check_silence, move_conditions};
use tidemark_arrow::layout::{COLUMNS_MAX, Column, Families, Form, too_many_columns};
use tidemark_base::aggregate::{GroupKey, Stats};
use tidemark_base::column_types::ColumnType;
use tidemark_base::value::{column_name, excerpt};
use tidemark_base::{Error, ErrorKind, Reason, Result, ValueType};
use tidemark_proto::v1;
use tidemark_services::context::TableView;
use tidemark_services::rpc::call::Call;
use tidemark_services::{Failure, ServiceContext};

/// Makes a wide scan name all its columns and their types. Replaces the limit of any scan, and gives any command its
/// row type.
pub(crate) async fn resolve(
    context: &ServiceContext,
    call: &Call,
    mut command: Command,
) -> std::result::Result<Command, Failure> {
    // The conditions of a ticket were checked when it was issued. SQL writes its own tickets, and has its own rules.
    if command.types.is_none() && (!command.conditions.is_empty() || command.silent_since.is_some()) {
        let moved = |table: &TableView| {
            check_silence(table, &command)?;
            Ok(move_conditions(table, &command)?)
        };
        command = context.with_table(&command.table, moved).await?;
    }
    let mut command = crate::keys::apply_limit(context, call, command).await?;
    if command.row_type.is_none() {
        command.row_type = Some(KeyType(crate::keys::row_type(context, call, &command).await));
    }
    if command.form == Form::Long && command.aggregate.is_none() {
        return Ok(command);
    }
    let prepare = |table: &TableView| {
        let families = families(table, &command)?;
        let named = named(&families, &command)?;
        Ok((families, named))
    };
    let (families, mut columns) = context.with_table(&command.table, prepare).await?;
    let whole = whole_families(&families, &command);
    if let Some(aggregate) = &mut command.aggregate {
        let is_planned = command.types.replace(String::new()).is_some();
        if !is_planned && !aggregate.functions.contains(&Function::NonNumeric) && may_omit(&families, &columns, &whole)?
        {
            aggregate.functions.push(Function::NonNumeric);
        }
        return Ok(command);
    }
    if !whole.is_empty() {
        let mut found = discover(context, call, &command, whole).await?;
        found.retain(|(family, qualifier)| {
            !columns
                .iter()
                .any(|c| !c.is_other() && c.family == *family && c.qualifier == *qualifier)
        });
        for (family, qualifier) in found {
            columns.push(families.column(&family, &qualifier)?);
        }
    }
    if command.types.is_none() {
        columns = families.with_others(&columns)?;
    }
    let types: String = columns.iter().map(|column| letter(column.value_type)).collect();
    if command.types.as_ref().is_some_and(|issued| *issued != types) {
        let message = format!(
            "the column types of table {} differ from those in the ticket",
            command.table
        );
        let error = Error::new(ErrorKind::FailedPrecondition, Reason::TypeMismatch, message);
        return Err(error.action("request a new ticket with GetFlightInfo").into());
    }
    command.columns = Some(columns.into_iter().map(|column| column.name).collect());
    (command.families, command.types) = (None, Some(types));
    Ok(command)
}

/// True if a selected column may hold values that an aggregate leaves out.
fn may_omit(families: &Families, named: &[Column], whole: &[String]) -> Result<bool> {
    let has_odd_values = |column: ColumnType| column.initial == ValueType::Bytes || column.other_types().count() > 0;
    let mut found = false;
    for column in named {
        found |= has_odd_values(families.types(&column.family)?.column(&column.qualifier));
    }
    for family in whole {
        let types = families.types(family)?;
        found |= types.default == ValueType::Bytes;
        found |= types.declared().keys().any(|name| has_odd_values(types.column(name)));
    }
    Ok(found)
}

/// The table's families, with the command's default.
pub(crate) fn families(table: &TableView, command: &Command) -> Result<Families> {
    let families = Families::of(&table.schema);
    match &command.family {
        Some(family) => families.choose(family),
        None => Ok(families),
    }
}

/// The columns that a command names.
pub(crate) fn named(families: &Families, command: &Command) -> Result<Vec<Column>> {
    let names = command.columns.as_deref().unwrap_or_default();
    if names.len() > COLUMNS_MAX {
        return Err(too_many_columns());
    }
    names.iter().map(|name| families.resolve(name, None)).collect()
}

/// The families of which a command selects every column.
pub(crate) fn whole_families(families: &Families, command: &Command) -> Vec<String> {
    match (&command.families, &command.columns) {
        (Some(named), _) => named.clone(),
        (None, Some(_)) => Vec::new(),
        (None, None) if command.form == Form::State => families.unhidden().map(str::to_owned).collect(),
        (None, None) => families.visible().map(str::to_owned).collect(),
    }
}

/// The columns of `families` that have a cell in the selected rows and time range, in order.
async fn discover(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    families: Vec<String>,
) -> std::result::Result<Vec<(String, bytes::Bytes)>, Failure> {
    let request = v1::AggregateRequest {
        filter: Some(v1::Filter {
            families,
            latest: command.latest.and(Some(1)),
            ..command.base_filter()?
        }),
        ..Groups::request(command)?
    };
    let mut groups = Groups::start(context, call, request).await?;
    let mut found = Vec::new();
    while let Some(page) = groups.next().await? {
        found.extend(page.groups);
        if found.len() > COLUMNS_MAX {
            drop(groups);
            return Err(explain_too_many(context, call, command, &found).await.into());
        }
    }
    let name = |(key, _): (GroupKey, Stats)| (key.family.to_string(), key.qualifier);
    Ok(found.into_iter().map(name).collect())
}

/// Names a row with the rarest column, because one device that invents names is the usual cause.
async fn explain_too_many(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    found: &[(GroupKey, Stats)],
) -> Error {
    let error = too_many_columns();
    let cells = |stats: &Stats| stats.count + stats.nan + stats.non_numeric;
    let Some((rarest, _)) = found.iter().min_by_key(|(_, stats)| cells(stats)) else {
        return error;
    };
    let filter = v1::Filter {
        columns: vec![v1::Column {
            family: rarest.family.to_string(),
            qualifier: rarest.qualifier.clone(),
        }],
        latest: Some(1),
        ..command.base_filter().unwrap_or_default()
    };
    let mut row = None;
    // Without the row, the error is still right.
    let _ = crate::keys::scan_keys(context, call, command, filter, 1, |key| row = Some(key)).await;
    let Some(row) = row else { return error };
    let column = column_name(&rarest.family, &rarest.qualifier);
    let message = format!(
        "{}; the rarest is {column}, in row \"{}\"",
        error.message(),
        excerpt(&row)
    );
    Error::invalid(error.reason(), message).action(error.next_action())
}

fn letter(value_type: ValueType) -> char {
    match value_type {
        ValueType::Float64 => 'f',
        ValueType::Int64 => 'i',
        ValueType::Bool => 'b',
        ValueType::String => 's',
        ValueType::Bytes => 'x',
    }
}
