//! Reads records with a Flight command. docs/reference/flight.md describes its keys.

use super::exec::{Batches, Read};
use super::selector::Attribute;
use super::{Column, Form, ROW, Selection, TIMESTAMP, fields, key_array};
use crate::error::external;
use crate::limits::CONDITIONS_MAX;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch, RecordBatchOptions, UInt32Array};
use datafusion::arrow::compute::{cast, concat_batches, partition, take};
use datafusion::arrow::datatypes::{Field, Float64Type, Schema, SchemaRef};
use datafusion::arrow::ipc::{reader::read_record_batch, root_as_message};
use datafusion::common::exec_datafusion_err;
use datafusion::error::Result;
use datafusion::logical_expr::Operator;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, json};
use std::fmt;
use std::sync::Arc;
use tidemark_base::escape::escape_if;
use tidemark_client::{FlightBatch, Value, ValueType};

/// The command for a read, apart from its rows.
pub(super) struct Records<'a> {
    read: &'a Read,
    columns: Vec<Column>,
    /// Whether the cells of other columns matter: they make records, and the time of the latest values.
    needs_family: bool,
    conditions: &'a [(Column, Operator, Value)],
    attributes: &'a [Attribute],
    latest: Option<usize>,
}

impl<'a> Records<'a> {
    pub(super) fn new(read: &'a Read) -> Records<'a> {
        let Read {
            relation,
            selection,
            schema,
            ..
        } = read;
        let (is_latest, has) = (relation.form == Form::Latest, |name: &str| {
            schema.fields().find(name).is_some()
        });
        let is_read =
            |column: &&Column| has(&column.name) || selection.required.contains(column) || !relation.pushes_down;
        let mut columns: Vec<Column> = relation.columns.iter().filter(is_read).cloned().collect();
        let mut needs_family = selection.required.is_empty() || (is_latest && has(TIMESTAMP));
        if let Some(qualifiers) = &selection.qualifiers {
            columns = qualifiers
                .iter()
                .map(|it| Column::new(&relation.source, it.clone()))
                .collect();
            needs_family = false;
        }
        // A condition keeps the cells of one time, and the latest values of a row can have several. The selector has no
        // such limit, but takes a second read.
        let attributes = &selection.selector.attributes[..];
        let has_list = attributes.iter().any(|it| it.values.len() > 1);
        let may_compare = !is_latest || (columns.len() == 1 && !needs_family && !has_list);
        let conditions = if may_compare {
            selection.conditions.len().min(CONDITIONS_MAX)
        } else {
            0
        };
        Records {
            read,
            columns,
            needs_family,
            conditions: &selection.conditions[..conditions],
            attributes: if may_compare { &[] } else { attributes },
            latest: if is_latest { Some(1) } else { relation.newest },
        }
    }

    pub(super) fn read(&self, part: &Selection) -> Batches {
        let (relation, projected) = (&self.read.relation, self.read.schema.clone());
        let sent = Arc::new(Schema::new(fields(relation.form, &self.columns, true)));
        let first_row = part.rows.as_ref().and_then(|rows| rows.first().cloned());
        let batches = relation
            .source
            .table
            .flight(self.command(part), first_row.unwrap_or(part.range.start.clone()));
        let mut batches = batches
            .map(move |batch| to_arrow(batch.map_err(external)?, &sent))
            .boxed();
        if relation.form == Form::Latest {
            batches = one_per_row(batches);
        }
        batches.map(move |batch| project(&batch?, &projected)).boxed()
    }

    fn command(&self, part: &Selection) -> Map<String, serde_json::Value> {
        let (family, is_long) = (
            &self.read.relation.source.family,
            self.read.relation.form == Form::Cells,
        );
        // Flight rejects two names that differ only in case.
        let name = |column: &Column| {
            let name = format!("{family}:{}", escape_if(&column.qualifier, |c| !c.is_ascii_lowercase()));
            if column.is_other {
                format!("{name}#{}", column.value_type)
            } else {
                name
            }
        };
        let condition = |(column, op, operand): &(Column, Operator, Value)| json!({"column": name(column), "op": op.to_string(), "value": operand_json(operand)});
        let attribute = |Attribute { column, op, values }: &Attribute| {
            let values = Vec::from_iter(values.iter().map(operand_json));
            json!({"column": name(column), "op": op.to_string(), "values": values})
        };
        let (key, time) = (
            |key: &[u8]| json!({"hex": hex::encode(key)}),
            |micros| json!({"micros": micros}),
        );
        let mut command = json!({
            "form": if is_long { "long" } else { "wide" },
            "row_type": "binary",
            "rows": part.rows.as_ref().map(|rows| Vec::from_iter(rows.iter().map(|row| key(row)))),
            "start": key(&part.range.start),
            "end": part.range.end.as_deref().map(key),
            "row_regex": part.row_regex(),
            "since": part.since.map(time),
            "until": part.until.map(time),
            "columns": self.columns.iter().map(name).collect::<Vec<_>>(),
            "types": self.columns.iter().map(|column| letter(column.value_type)).collect::<String>(),
            "families": (self.needs_family && is_long).then_some([family]),
            "records_of": (self.needs_family && !is_long).then_some(family),
            "where": self.conditions.iter().map(condition).collect::<Vec<_>>(),
            "latest": self.latest,
            // This many rows have at least this many records.
            "limit": self.read.limit.filter(|limit| part.rows.as_ref().is_none_or(|rows| rows.len() > *limit)),
        });
        // A node of 0.2.0 refuses these keys, even without a value.
        if !self.attributes.is_empty() {
            command["attributes"] = self.attributes.iter().map(attribute).collect();
        }
        if let Some(silence) = &part.selector.silence {
            command["silent_since"] = time(silence.since_micros);
            command["silent_in"] = json!(silence.family);
        }
        command.as_object().cloned().unwrap_or_default()
    }
}

impl fmt::Display for Records<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.columns.iter().map(|column| &*column.name).collect();
        write!(f, ", columns=[{}]", names.join(", "))?;
        for (column, op, operand) in self.conditions {
            write!(f, ", where={} {op} {operand}", column.name)?;
        }
        for attribute in self.attributes {
            write!(f, ", attribute={attribute}")?;
        }
        self.latest.map_or(Ok(()), |latest| write!(f, ", latest={latest}"))?;
        self.read.limit.map_or(Ok(()), |limit| write!(f, ", limit={limit}"))?;
        f.write_str(if self.needs_family { ", whole_family" } else { "" })
    }
}

fn operand_json(operand: &Value) -> serde_json::Value {
    match operand {
        Value::Float64(number) => json!({"float": format!("{number:?}")}),
        Value::Int64(number) => json!(number),
        Value::String(text) => json!(text),
        _ => unreachable!("a selection has no other operands"),
    }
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

fn to_arrow(batch: FlightBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let malformed = || exec_datafusion_err!("a node sent a malformed record batch");
    let message = root_as_message(&batch.header).map_err(|_| malformed())?;
    let header = message.header_as_record_batch().ok_or_else(malformed)?;
    Ok(read_record_batch(
        &batch.body.into(),
        header,
        schema.clone(),
        &Default::default(),
        None,
        &message.version(),
    )?)
}

/// Selects the fields by name. NaN becomes NULL and -0.0 becomes 0.0, so that SQL compares and counts as the nodes do.
fn project(batch: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let column = |field: &Arc<Field>| -> Result<ArrayRef> {
        let array = batch.column(batch.schema_ref().index_of(field.name())?);
        Ok(match array.as_primitive_opt::<Float64Type>() {
            Some(floats) => Arc::new(floats.unary_opt::<_, Float64Type>(|it| (!it.is_nan()).then_some(it + 0.0))),
            None if field.name() == ROW => key_array(array.as_binary().clone(), field.data_type())?,
            None => cast(array, field.data_type())?,
        })
    };
    let columns = schema.fields().iter().map(column).collect::<Result<_>>()?;
    let count = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
    Ok(RecordBatch::try_new_with_options(schema.clone(), columns, &count)?)
}

/// Merges the records of each row. The last row of a batch waits, because the next batch may continue it.
fn one_per_row(batches: Batches) -> Batches {
    let merged = stream::try_unfold((batches.fuse(), None), |(mut batches, open)| async move {
        let Some(batch) = batches.try_next().await? else {
            return Ok(open.map(|last| (last, (batches, None))));
        };
        let rows = last_values(&concat_batches(batch.schema_ref(), open.iter().chain([&batch]))?)?;
        let complete = rows.num_rows().saturating_sub(1);
        let open = rows.slice(complete, rows.num_rows() - complete);
        Ok(Some((rows.slice(0, complete), (batches, Some(open)))))
    });
    merged.boxed()
}

/// A record per row, with the last value of each field.
fn last_values(batch: &RecordBatch) -> Result<RecordBatch> {
    let rows = partition(&batch.columns()[..1])?.ranges();
    let last = |array: &ArrayRef| {
        let positions = rows
            .iter()
            .map(|row| row.clone().rfind(|at| array.is_valid(*at)).map(|at| at as u32));
        Ok(take(array, &positions.collect::<UInt32Array>(), None)?)
    };
    Ok(RecordBatch::try_new(
        batch.schema(),
        batch.columns().iter().map(last).collect::<Result<_>>()?,
    )?)
}
