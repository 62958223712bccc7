//! `DoGet` of an aggregate: the groups of `Data.Aggregate` as record batches.

mod values;

use crate::columns::{families, named, whole_families};
use crate::command::{Aggregate, Command, Condition, Key, Op, Operand, invalid};
use crate::selector::wire_attribute;
use crate::stream::{arrow_error, respond};
use arrow_array::{ArrayRef, BinaryArray, RecordBatch, StringArray, TimestampMicrosecondArray};
use arrow_flight::FlightData;
use arrow_schema::{DataType, Field, Schema, SchemaRef, TimeUnit};
use bytes::Bytes;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_arrow::layout::{Families, RowType, TIME_ZONE, row_field, row_text, timestamp_field};
use tidemark_base::aggregate::{GroupKey, Stats, unpack_groups};
use tidemark_base::value::excerpt;
use tidemark_base::{Error, Reason, Result, ValueType};
use tidemark_proto::v1;
use tidemark_proto::v1::aggregate_request::Interval;
use tidemark_services::context::TableView;
use tidemark_services::convert;
use tidemark_services::data::query::{Responses, truncated};
use tidemark_services::rpc::call::Call;
use tidemark_services::rpc::errors::from_status;
use tidemark_services::{Failure, ServiceContext};

/// The groups of an aggregation that this node coordinates. Dropping it cancels the work.
pub(crate) struct Groups {
    /// `None` after the last message.
    messages: Option<Responses<v1::AggregateResponse>>,
}

/// Consecutive groups.
pub(crate) struct Page {
    pub(crate) groups: Vec<(GroupKey, Stats)>,
    /// `None` if no groups follow.
    next: Option<v1::GroupPosition>,
}

impl Groups {
    /// A request for one group per column, over the command's rows.
    pub(crate) fn request(command: &Command) -> Result<v1::AggregateRequest> {
        Ok(v1::AggregateRequest {
            table: command.table.clone(),
            ranges: command.ranges()?,
            consistency: v1::Consistency::from(command.consistency).into(),
            packed: true,
            ..v1::AggregateRequest::default()
        })
    }

    pub(crate) async fn start(
        context: &ServiceContext,
        call: &Call,
        request: v1::AggregateRequest,
    ) -> std::result::Result<Groups, Failure> {
        let messages = Some(tidemark_services::data::aggregate::aggregate(context, call, request).await?);
        Ok(Groups { messages })
    }

    /// The next page; `None` only once all groups have been returned.
    pub(crate) async fn next(&mut self) -> std::result::Result<Option<Page>, Failure> {
        while let Some(messages) = &mut self.messages {
            let message = messages.next().await.unwrap_or_else(|| Err(truncated()));
            let message = message.map_err(|status| from_status(&status))?;
            if message.complete {
                self.messages = None;
            } else if message.resume_at.is_none() {
                // A keepalive.
                continue;
            }
            let mut groups = Vec::new();
            unpack_groups(&message.packed, |key, stats| groups.push((key, stats)))
                .map_err(|e| Error::internal(format!("the aggregation returned {e}")))?;
            let next = message.resume_at.filter(|_| !message.complete);
            return Ok(Some(Page { groups, next }));
        }
        Ok(None)
    }
}

/// Where an aggregate resumes.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum Position {
    /// The first group that has not been sent.
    Group {
        row: Key,
        bucket: i64,
        family: String,
        qualifier: Key,
    },
    End,
}

impl Position {
    fn of(next: Option<v1::GroupPosition>) -> Position {
        next.map_or(Position::End, |next| Position::Group {
            row: Key(next.row),
            bucket: next.bucket,
            family: next.family,
            qualifier: Key(next.qualifier),
        })
    }

    /// The rest of a request; `None` if nothing is left.
    fn resume(self, request: v1::AggregateRequest) -> Option<v1::AggregateRequest> {
        let Position::Group {
            row,
            bucket,
            family,
            qualifier,
        } = self
        else {
            return None;
        };
        let (row, qualifier) = (row.0, qualifier.0);
        Some(v1::AggregateRequest {
            start_at: Some(v1::GroupPosition {
                row,
                bucket,
                family,
                qualifier,
            }),
            ..request
        })
    }
}

/// A validated aggregate.
pub(crate) struct Plan {
    pub(crate) schema: SchemaRef,
    /// `None` if no column is selected.
    request: Option<v1::AggregateRequest>,
    aggregate: Aggregate,
    row_type: RowType,
    families: Families,
    /// The names under which columns were requested.
    names: BTreeMap<(Arc<str>, Bytes), String>,
}

impl Plan {
    pub(crate) fn new(table: &TableView, command: &Command, aggregate: &Aggregate) -> Result<Plan> {
        let families = families(table, command)?;
        let columns = named(&families, command)?;
        if let Some(other) = columns.iter().find(|column| column.is_other()) {
            let error = invalid(format!(
                "an aggregate cannot select the field {}",
                excerpt(other.name.as_bytes())
            ));
            return Err(error.action("select its column; the function non_numeric counts such values"));
        }
        let wire_columns = columns.iter().map(|column| v1::Column {
            family: column.family.clone(),
            qualifier: column.qualifier.clone(),
        });
        let whole = whole_families(&families, command);
        let mut conditions = command.conditions.clone();
        // A condition on the only column applies to every cell.
        if let ([condition], [only], []) = (&mut conditions[..], &columns[..], &whole[..])
            && let Some(name) = &condition.column
            && families.resolve(name, None)?.key() == only.key()
        {
            condition.column = None;
        }
        let filter = v1::Filter {
            families: whole,
            columns: wire_columns.collect(),
            value: value_filter(&conditions)?,
            ..command.base_filter()?
        };
        convert::read_filter(Some(&filter), &table.schema, &table.name)?;
        let mut types: Vec<ValueType> = columns.iter().map(|column| column.value_type).collect();
        // A float counts in a column of integers.
        let others = families
            .with_others(&columns)?
            .into_iter()
            .map(|column| column.value_type);
        if types.contains(&ValueType::Int64) {
            types.extend(others.filter(|other| other.is_numeric()));
        }
        for family in &filter.families {
            types.extend(families.types(family)?.used());
        }
        let selects_columns = !filter.families.is_empty() || !filter.columns.is_empty();
        let request = v1::AggregateRequest {
            filter: Some(filter),
            interval: aggregate.every.as_deref().map(interval).transpose()?,
            timezone: aggregate.timezone.clone().unwrap_or_default(),
            by_row: aggregate.by_row && aggregate.by.is_none(),
            by_attribute: aggregate.by.as_deref().map(wire_attribute).transpose()?,
            ..Groups::request(command)?
        };
        convert::aggregate::spec(&request)?;
        let names = columns
            .into_iter()
            .map(|c| ((Arc::from(c.family), c.qualifier), c.name));
        Ok(Plan {
            schema: schema(aggregate, command.row_type(), &types)?,
            request: selects_columns.then_some(request),
            aggregate: aggregate.clone(),
            row_type: command.row_type(),
            families,
            names: names.collect(),
        })
    }

    fn batch(&self, groups: &[(GroupKey, Stats)]) -> Result<RecordBatch> {
        let keys = || groups.iter().map(|(key, _)| key);
        let mut arrays: Vec<ArrayRef> = Vec::new();
        match (self.aggregate.by_row || self.aggregate.by.is_some(), self.row_type) {
            (false, _) => {}
            (true, RowType::Binary) => arrays.push(Arc::new(BinaryArray::from_iter_values(keys().map(|key| &key.row)))),
            (true, RowType::String) => {
                let rows: Vec<&str> = keys().map(|key| row_text(&key.row)).collect::<Result<_>>()?;
                arrays.push(Arc::new(StringArray::from(rows)));
            }
        }
        if self.aggregate.every.is_some() {
            let starts = TimestampMicrosecondArray::from_iter_values(keys().map(|key| key.bucket));
            arrays.push(Arc::new(starts.with_timezone(zone(&self.aggregate))));
        }
        let names: Vec<String> = keys().map(|key| self.name(key)).collect::<Result<_>>()?;
        arrays.push(Arc::new(StringArray::from(names)));
        for function in &self.aggregate.functions {
            arrays.push(values::array(*function, self.schema.field(arrays.len()), groups)?);
        }
        RecordBatch::try_new(self.schema.clone(), arrays).map_err(arrow_error)
    }

    fn name(&self, key: &GroupKey) -> Result<String> {
        match self.names.get(&(key.family.clone(), key.qualifier.clone())) {
            Some(name) => Ok(name.clone()),
            None => Ok(self.families.column(&key.family, &key.qualifier)?.name),
        }
    }
}

/// Handles `DoGet` for a command with an aggregate.
pub(crate) async fn do_get(
    context: &ServiceContext,
    call: &Call,
    command: &Command,
    aggregate: &Aggregate,
) -> std::result::Result<Responses<FlightData>, Failure> {
    let prepare = |table: &TableView| Ok(Plan::new(table, command, aggregate)?);
    let mut plan = context.with_table(&command.table, prepare).await?;
    let query = command.query(context, call).await?;
    let mut request = plan.request.take();
    if let Some(after) = &command.after {
        let position = Position::deserialize(after).map_err(|_| {
            Error::invalid(Reason::RequestInvalid, "\"after\" is not a position in an aggregate")
                .action("use the app_metadata of the last batch that this ticket returned")
        })?;
        request = request.and_then(|request| position.resume(request));
    }
    let (schema, after) = (plan.schema.clone(), command.after.clone());
    let responses = respond(query, schema, after, move |query, out| async move {
        let Some(request) = request else { return Ok(()) };
        let mut groups = Groups::start(&query.context, &query.call, request).await?;
        while let Some(page) = groups.next().await? {
            let (batch, position) = (plan.batch(&page.groups)?, Position::of(page.next));
            out.send(&batch, &position).await?;
        }
        Ok(())
    });
    Ok(responses.await)
}

/// Buckets are labelled in the zone in which they start. In UTC, February in Tokyo would be 31 January.
fn zone(aggregate: &Aggregate) -> &str {
    aggregate
        .timezone
        .as_deref()
        .filter(|zone| !zone.is_empty())
        .unwrap_or(TIME_ZONE)
}

fn schema(aggregate: &Aggregate, row_type: RowType, types: &[ValueType]) -> Result<SchemaRef> {
    let mut fields = Vec::new();
    match &aggregate.by {
        Some(attribute) => fields.push(row_field(row_type).with_name(attribute)),
        None if aggregate.by_row => fields.push(row_field(row_type)),
        None => {}
    }
    let start = DataType::Timestamp(TimeUnit::Microsecond, Some(zone(aggregate).into()));
    fields.extend(
        aggregate
            .every
            .is_some()
            .then(|| timestamp_field().with_data_type(start)),
    );
    fields.push(Field::new("column", DataType::Utf8, false));
    for (at, function) in aggregate.functions.iter().enumerate() {
        let field = values::field(*function, types);
        if aggregate.functions[..at].contains(function) {
            let name = field.name();
            return Err(invalid(format!("the function {name} is given twice")).action("name each function once"));
        }
        fields.push(field);
    }
    Ok(Arc::new(Schema::new(fields)))
}

pub(crate) fn value_filter(conditions: &[Condition]) -> Result<Option<v1::ValueFilter>> {
    let condition = match conditions {
        [] => return Ok(None),
        [condition] if condition.column.is_none() => condition,
        _ => {
            let message = "an aggregate takes one condition, which applies to every selected cell";
            return Err(Error::invalid(Reason::FilterInvalid, message)
                .action("to select devices, use `attributes`; to select readings, select only the compared column"));
        }
    };
    let compare = wire_comparison(condition.op, &condition.value);
    let filter = Some(v1::value_filter::Filter::Compare(compare));
    Ok(Some(v1::ValueFilter { filter }))
}

pub(crate) fn wire_comparison(op: Op, value: &Operand) -> v1::Compare {
    use v1::compare::{Data, Op as Wire};
    let op = match op {
        Op::Equal => Wire::Equal,
        Op::NotEqual => Wire::NotEqual,
        Op::Less => Wire::Less,
        Op::LessOrEqual => Wire::LessOrEqual,
        Op::Greater => Wire::Greater,
        Op::GreaterOrEqual => Wire::GreaterOrEqual,
    };
    let data = Some(match value.clone() {
        Operand::Bool(flag) => Data::BoolOperand(flag),
        Operand::Integer(number) => Data::Int64Operand(number),
        Operand::Float(number) => Data::Float64Operand(number),
        Operand::Bytes(Key(bytes)) => Data::Operand(bytes),
    });
    v1::Compare { op: op.into(), data }
}

/// Parses a count and a unit. Days and longer units follow the calendar.
fn interval(text: &str) -> Result<Interval> {
    use tidemark_base::aggregate::Interval as Length;
    let interval = Length::parse(text).map(|length| match length {
        Length::Micros(micros) => Interval::BucketMicros(micros),
        Length::Days(days) => Interval::BucketDays(days),
        Length::Weeks(weeks) => Interval::BucketWeeks(weeks),
        Length::Months(months) => Interval::BucketMonths(months),
    });
    interval.ok_or_else(|| {
        let message = format!("\"{}\" is not a bucket length", excerpt(text.as_bytes()));
        Error::invalid(Reason::FilterInvalid, message)
            .action("use a count and one of the units us, ms, s, m, h, d, w, month, quarter and y, as in 15m")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_lengths_are_fixed_up_to_hours_and_then_follow_the_calendar() {
        assert_eq!(interval("15m").unwrap(), Interval::BucketMicros(900_000_000));
        assert_eq!(interval("24h").unwrap(), Interval::BucketMicros(86_400_000_000));
        assert_eq!(interval("1d").unwrap(), Interval::BucketDays(1));
        assert_eq!(interval("2quarters").unwrap(), Interval::BucketMonths(6));
        for text in ["", "h", "60", "-1h", "0s", "1M", "9999999999999h", "400000000y"] {
            assert_eq!(interval(text).unwrap_err().reason(), Reason::FilterInvalid, "{text}");
        }
    }
}
