//! The row selector of a command: its `attributes` and `silent_since`, and the conditions that act as attributes.

use crate::aggregate::wire_comparison;
use crate::columns::{families, named, whole_families};
use crate::command::{Command, Op, Operand, invalid};
use serde::{Deserialize, Serialize};
use tidemark_arrow::layout::{Column, Form, unescape};
use tidemark_base::value::excerpt;
use tidemark_base::{Error, Reason, Result, TableSchema, ValueType};
use tidemark_proto::v1;
use tidemark_services::context::TableView;

/// Selects the rows whose newest value in a column satisfies a comparison with at least one of some values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttributeCondition {
    /// `FAMILY:QUALIFIER`.
    pub column: String,
    /// The operator.
    pub op: Op,
    /// The right-hand sides.
    pub values: Vec<Operand>,
}

impl AttributeCondition {
    pub(crate) fn to_wire(&self) -> Result<v1::AttributeCondition> {
        if self.op != Op::Equal && self.values.len() > 1 {
            return Err(invalid("only = takes a list of values").action("give each other comparison its own condition"));
        }
        Ok(v1::AttributeCondition {
            column: Some(wire_attribute(&self.column)?),
            any_of: self
                .values
                .iter()
                .map(|value| wire_comparison(self.op, value))
                .collect(),
        })
    }
}

/// Parses `FAMILY:QUALIFIER`.
pub(crate) fn wire_attribute(name: &str) -> Result<v1::Column> {
    let Some((family, qualifier)) = name.split_once(':') else {
        let name = excerpt(name.as_bytes());
        let error = invalid(format!("the attribute {name:?} does not name its family"));
        return Err(error.action(format!("write FAMILY:{name}")));
    };
    Ok(v1::Column {
        family: family.to_owned(),
        qualifier: unescape(qualifier)?.into(),
    })
}

/// True if the column is likely to describe its row, and to be written at times of its own.
fn is_attribute(column: &Column, schema: &TableSchema) -> bool {
    schema.family_named(&column.family).is_some_and(|family| {
        let is_series = family.layout.block_micros().is_some();
        let is_metadata = family.max_versions.is_some() || family.types.default == ValueType::String;
        !is_series && !column.is_other() && (is_metadata || !column.value_type.is_numeric())
    })
}

/// Refuses the state of silent devices if only readings are selected. A device that has never reported has no reading,
/// so it gets a record only through another column.
pub(crate) fn check_silence(table: &TableView, command: &Command) -> Result<()> {
    if command.form != Form::State || command.silent_since.is_none() {
        return Ok(());
    }
    let holds_readings = |name: &str| match (&command.silent_in, table.schema.family_named(name)) {
        (Some(silent_in), _) => name == silent_in,
        (None, family) => family.is_some_and(|family| family.layout.block_micros().is_some()),
    };
    let families = families(table, command)?;
    let mut selected = whole_families(&families, command);
    selected.extend(named(&families, command)?.into_iter().map(|column| column.family));
    if selected.iter().all(|name| holds_readings(name)) && !families.unhidden().all(holds_readings) {
        let error = invalid("with only readings selected, the devices that never reported would be missing");
        return Err(error.action("also select an attribute that every device has, such as meta:site"));
    }
    Ok(())
}

/// Turns each `where` on an attribute into a condition of the selector, if the command asks for the latest values.
///
/// Otherwise a `where` compares the cells of one timestamp. Beside a second column, that would silently omit each
/// device whose attributes were written at different times, so the command is refused.
pub(crate) fn move_conditions(table: &TableView, command: &Command) -> Result<Command> {
    let families = families(table, command)?;
    let mut moved = command.clone();
    moved.conditions.clear();
    let mut columns = named(&families, command)?;
    let mut kept_attribute = None;
    for condition in &command.conditions {
        let Some(name) = &condition.column else {
            moved.conditions.push(condition.clone());
            continue;
        };
        let column = families.resolve(name, None)?;
        if is_attribute(&column, &table.schema) {
            if command.latest == Some(1) {
                moved.attributes.push(AttributeCondition {
                    column: column.full_name(),
                    op: condition.op,
                    values: vec![condition.value.clone()],
                });
                continue;
            }
            kept_attribute = Some(column.clone());
        }
        moved.conditions.push(condition.clone());
        columns.push(column);
    }
    let Some(attribute) = kept_attribute else {
        return Ok(moved);
    };
    let is_alone = columns.iter().all(|column| column.key() == attribute.key());
    if is_alone && whole_families(&families, command).is_empty() {
        return Ok(moved);
    }
    let name = attribute.full_name();
    let message = format!("a condition on {name} would keep only the cells that have the same timestamp as its cell");
    let action = format!(
        "to select the rows whose newest {name} matches, pass the condition as `attributes`, or add latest=1; to \
         compare cells of one timestamp, filter the records in the client"
    );
    Err(Error::invalid(Reason::FilterInvalid, message).action(action))
}
