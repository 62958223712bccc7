//! Partial aggregates, which the nodes compute and DataFusion merges.
//!
//! They come from `Data.Aggregate`. Flight's aggregates have one type for all columns, and lack the times of the first
//! and the last value.

use super::exec::{Batches, Read};
use super::{Column, ROW, Selection, TIMESTAMP, data_type, key_array};
use crate::error::external;
use crate::limits::BATCH_GROUPS;
use datafusion::arrow::array::{
    ArrayRef, BinaryArray, Decimal128Array, Float64Array, Int64Array, RecordBatch, RecordBatchOptions,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, SchemaRef};
use datafusion::common::{exec_datafusion_err, internal_datafusion_err};
use datafusion::error::Result;
use datafusion::logical_expr::Operator;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use tidemark_base::column_types::TypeSet;
use tidemark_base::duration::format_duration;
use tidemark_client::{
    AggregateGroup, AggregateRequest, CompareOp, Interval, Number, Sample, SampleValue, Stats, Value, ValueType,
};

/// The name of a field. No statistic of a column has it.
pub const RECORDS: &str = "records";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Statistic {
    Count,
    Sum,
    Min,
    Max,
    First,
    Last,
    FirstTime,
    LastTime,
}

/// How cells are grouped, and what is needed of each group. The columns are numeric.
#[derive(Clone, Debug)]
pub struct Groups {
    pub by_row: bool,
    pub bucket_micros: Option<i64>,
    pub statistics: Vec<(Column, Statistic)>,
    /// At most one required column, with at most two conditions. All statistics are then of that column.
    pub values: Selection,
    /// Whether a cell of any other column makes a group too, whose statistics are NULL.
    pub needs_family: bool,
    /// Whether the groups have the number of records, in the field [`RECORDS`].
    pub counts_records: bool,
}

impl Statistic {
    /// The name of its field.
    pub fn of(self, column: &Column) -> String {
        format!("{}({})", format!("{self:?}").to_lowercase(), column.name)
    }

    fn value(self, stats: &Stats) -> Option<Number> {
        let time = |sample: &Sample| Number::Integer(sample.timestamp.into());
        let number = |sample: &Sample| match sample.value {
            SampleValue::Number(number) => Some(number),
            SampleValue::String(_) => None,
        };
        match self {
            Statistic::Count => Some(Number::Integer(stats.count.into())),
            Statistic::Sum => stats.sum.map(|sum| sum.value()),
            Statistic::Min => stats.min,
            Statistic::Max => stats.max,
            Statistic::First => stats.first.as_ref().and_then(number),
            Statistic::Last => stats.last.as_ref().and_then(number),
            Statistic::FirstTime => stats.first.as_ref().map(time),
            Statistic::LastTime => stats.last.as_ref().map(time),
        }
    }
}

impl Groups {
    pub(super) fn fields(&self, time: &DataType) -> impl Iterator<Item = Field> {
        let records = self.counts_records.then(|| Field::new(RECORDS, DataType::Int64, true));
        let statistics = self.statistics.iter().map(|(column, statistic)| {
            let data_type = match (statistic, column.value_type) {
                (Statistic::Count, _) => DataType::Int64,
                (Statistic::Sum, ValueType::Int64) => DataType::Decimal128(38, 0),
                (Statistic::FirstTime | Statistic::LastTime, _) => time.clone(),
                (_, value_type) => data_type(value_type),
            };
            Field::new(statistic.of(column), data_type, true)
        });
        statistics.chain(records)
    }

    /// False for the one case that would take two reads: the number of records comes under the empty qualifier.
    pub fn fits_one_request(&self) -> bool {
        !self.counts_records || self.statistics.iter().all(|(column, _)| !column.qualifier.is_empty())
    }

    pub(super) fn read(&self, read: &Read, part: &Selection) -> Batches {
        let source = &read.relation.source;
        let mut filter = part.filter(source);
        let columns = self.statistics.iter().map(|(column, _)| column);
        let qualifiers = BTreeSet::from_iter(columns.chain(&self.values.required).map(|it| it.qualifier.clone()));
        if !self.needs_family && !self.counts_records {
            filter = filter.qualifiers(&qualifiers);
        }
        let test = |(_, op, operand): &(Column, Operator, Value)| (compare_op(*op), operand.clone());
        filter = match &self.values.conditions[..] {
            [] => filter,
            [only] => filter.value(test(only).0, test(only).1),
            [first, second, ..] => filter.value_both(test(first), test(second)),
        };
        let mut request = AggregateRequest::of(part.scan().filter(filter));
        if let Some(micros) = self.bucket_micros {
            request = request.interval(Interval::Micros(micros));
        }
        if self.counts_records {
            request = request.count_records_with(qualifiers);
        }
        let groups = source
            .table
            .aggregate(if self.by_row { request.by_row() } else { request });
        let (this, schema) = (self.clone(), read.schema.clone());
        // A bucket that two batches share becomes two records, which are merged like any others.
        let chunks = groups.try_chunks(BATCH_GROUPS);
        chunks
            .map(move |chunk| this.batch(chunk.map_err(|error| external(error.1))?, &schema))
            .boxed()
    }

    fn batch(&self, mut groups: Vec<AggregateGroup>, schema: &SchemaRef) -> Result<RecordBatch> {
        let columns = self.statistics.iter().map(|(column, _)| column);
        for column in columns
            .chain(&self.values.required)
            .filter(|it| it.others != TypeSet::default())
        {
            // Those values are in other columns, and NULL in this one.
            let of_column = groups.iter_mut().filter(|group| group.qualifier == column.qualifier);
            of_column.for_each(|group| group.stats.non_numeric = 0);
        }
        // NaN is NULL.
        groups.retain(|group| self.needs_family || group.stats.count + group.stats.non_numeric > 0);
        let records: Vec<_> = groups.chunk_by(|a, b| a.bucket == b.bucket && a.row == b.row).collect();
        let array = |field: &Arc<Field>| -> Result<ArrayRef> {
            let keys = records.iter().map(|record| &record[0]);
            Ok(match field.name().as_str() {
                ROW => key_array(BinaryArray::from_iter_values(keys.map(|it| &it.row)), field.data_type())?,
                TIMESTAMP => cast(
                    &Int64Array::from_iter_values(keys.map(|it| it.bucket.as_micros())),
                    field.data_type(),
                )?,
                RECORDS => {
                    let count = |group: &AggregateGroup| group.qualifier.is_empty().then_some(group.stats.count as i64);
                    Arc::new(Int64Array::from_iter(keys.map(count)))
                }
                _ => self.statistic(field, &records)?,
            })
        };
        let columns = schema.fields().iter().map(array).collect::<Result<_>>()?;
        let count = RecordBatchOptions::new().with_row_count(Some(records.len()));
        Ok(RecordBatch::try_new_with_options(schema.clone(), columns, &count)?)
    }

    fn statistic(&self, field: &Field, records: &[&[AggregateGroup]]) -> Result<ArrayRef> {
        let found = self
            .statistics
            .iter()
            .find(|(column, statistic)| statistic.of(column) == *field.name());
        let (column, statistic) = found.ok_or_else(|| internal_datafusion_err!("no statistic {field}"))?;
        let of_other_type = || {
            let Column { name, value_type, .. } = column;
            exec_datafusion_err!(
                "column {name} has values that are not {value_type}; select the column itself to see what to do"
            )
        };
        let numbers = records.iter().map(
            |record| match record.iter().find(|it| it.qualifier == column.qualifier) {
                Some(group) if group.stats.non_numeric > 0 => Err(of_other_type()),
                group => Ok(group.and_then(|group| statistic.value(&group.stats))),
            },
        );
        if *field.data_type() == DataType::Float64 {
            let floats = numbers.map(|number| Ok(number?.map(|number| number.to_f64() + 0.0)));
            return Ok(Arc::new(floats.collect::<Result<Float64Array>>()?));
        }
        let integers = numbers.map(|number| match number? {
            Some(Number::Integer(integer)) => Ok(Some(integer)),
            Some(Number::Float(_)) => Err(of_other_type()),
            None => Ok(None),
        });
        if *statistic == Statistic::Sum {
            return Ok(Arc::new(
                integers
                    .collect::<Result<Decimal128Array>>()?
                    .with_data_type(field.data_type().clone()),
            ));
        }
        let integers = integers.map(|integer| Ok(integer?.map(|integer| integer as i64)));
        Ok(cast(&integers.collect::<Result<Int64Array>>()?, field.data_type())?)
    }
}

impl fmt::Display for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self
            .statistics
            .iter()
            .map(|(column, statistic)| statistic.of(column))
            .chain(self.counts_records.then(|| RECORDS.to_owned()))
            .collect();
        write!(f, ", aggregate=[{}]", names.join(", "))?;
        if let Some(micros) = self.bucket_micros {
            write!(f, ", every={}", format_duration(micros))?;
        }
        for (column, op, operand) in &self.values.conditions {
            write!(f, ", where={} {op} {operand}", column.name)?;
        }
        f.write_str(if self.by_row { ", by_row" } else { "" })?;
        f.write_str(if self.needs_family { ", whole_family" } else { "" })
    }
}

pub(super) fn compare_op(op: Operator) -> CompareOp {
    match op {
        Operator::Eq => CompareOp::Equal,
        Operator::NotEq => CompareOp::NotEqual,
        Operator::Lt => CompareOp::Less,
        Operator::LtEq => CompareOp::LessOrEqual,
        Operator::Gt => CompareOp::Greater,
        Operator::GtEq => CompareOp::GreaterOrEqual,
        _ => unreachable!("a selection has only comparisons"),
    }
}
