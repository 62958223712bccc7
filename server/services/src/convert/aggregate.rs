//! Converts aggregation requests and their groups.

use tidemark_base::aggregate::{
    AggregateSpec, Buckets, GroupKey, Interval, Number, NumberForm, Sample, SampleValue, Stats, Sum, Window, time_zone,
};
use tidemark_base::limits::READ_RANGES_MAX;
use tidemark_base::{Error, Reason, Result};
use tidemark_proto::v1;

/// The grouping and number form of a request, apart from its attribute, which depends on the schema.
pub fn spec(request: &v1::AggregateRequest) -> Result<AggregateSpec> {
    use v1::aggregate_request::Interval as Wire;
    let form = match v1::NumberFormat::try_from(request.format) {
        Ok(v1::NumberFormat::Text) => NumberForm::Text,
        Ok(v1::NumberFormat::Float) => NumberForm::Float,
        Ok(v1::NumberFormat::Integer) => NumberForm::Integer,
        Err(_) => {
            let message = format!("unknown number format {}", request.format);
            return Err(Error::invalid(Reason::RequestInvalid, message).action("use text, float or integer"));
        }
    };
    check_combination(request)?;
    let zone = Some(request.timezone.as_str()).filter(|name| !name.is_empty());
    let zone = zone.map(time_zone).transpose()?;
    let interval = request.interval.map(|interval| match interval {
        Wire::BucketMicros(micros) => Interval::Micros(micros),
        Wire::BucketDays(days) => Interval::Days(days),
        Wire::BucketWeeks(weeks) => Interval::Weeks(weeks),
        Wire::BucketMonths(months) => Interval::Months(months),
    });
    Ok(AggregateSpec {
        form,
        buckets: interval.map(|interval| Buckets::new(interval, zone)).transpose()?,
        by_row: request.by_row,
        by_attribute: None,
    })
}

fn check_combination(request: &v1::AggregateRequest) -> Result<()> {
    let invalid = |message: &str| Error::invalid(Reason::RequestInvalid, message);
    if request.by_attribute.is_some() && (request.by_row || request.count_records) {
        let error = invalid("an aggregate that groups by an attribute cannot also group by row or count records");
        return Err(error.action("choose one of them"));
    }
    let qualifiers = &request.with_statistics;
    if qualifiers
        .iter()
        .any(|qualifier| qualifier.is_empty() || !request.count_records)
    {
        let error = invalid("`with_statistics` needs `count_records`, and qualifiers that are not empty");
        return Err(error.action("select the columns with the filter instead"));
    }
    let count = qualifiers.len();
    super::at_most(Reason::RequestTooLarge, "list of qualifiers", count, READ_RANGES_MAX)
}

/// Encodes the length of buckets.
pub fn wire_interval(interval: Interval) -> v1::aggregate_request::Interval {
    use v1::aggregate_request::Interval as Wire;
    match interval {
        Interval::Micros(micros) => Wire::BucketMicros(micros),
        Interval::Days(days) => Wire::BucketDays(days),
        Interval::Weeks(weeks) => Wire::BucketWeeks(weeks),
        Interval::Months(months) => Wire::BucketMonths(months),
    }
}

/// The groups that a request asks for.
pub fn window(request: &v1::AggregateRequest) -> Result<Window> {
    let end = request.single_pass.as_ref().and_then(|pass| pass.end_before.clone());
    let window = Window {
        start: request.start_at.clone().map_or(Window::default().start, position),
        end: end.map(position),
    };
    if !request.by_row && request.by_attribute.is_none() && !window.start.row.is_empty() {
        let message = "`start_at` names a row, but the request does not group by row";
        return Err(Error::invalid(Reason::RequestInvalid, message).action("resume with the original request"));
    }
    Ok(window)
}

/// Converts a position.
pub fn position(position: v1::GroupPosition) -> GroupKey {
    GroupKey {
        row: position.row,
        bucket: position.bucket,
        family: position.family.into(),
        qualifier: position.qualifier,
    }
}

/// The inverse of [`position`].
pub fn wire_position(key: &GroupKey) -> v1::GroupPosition {
    v1::GroupPosition {
        row: key.row.clone(),
        bucket: key.bucket,
        family: key.family.to_string(),
        qualifier: key.qualifier.clone(),
    }
}

/// Converts a group.
pub fn wire_group(key: GroupKey, stats: Stats) -> v1::AggregateGroup {
    let sum = stats.sum.as_ref().map(Sum::parts);
    v1::AggregateGroup {
        row: key.row,
        family: key.family.to_string(),
        qualifier: key.qualifier,
        bucket: key.bucket,
        count: stats.count,
        nan: stats.nan,
        non_numeric: stats.non_numeric,
        sum: sum.map(|(sum, _)| wire_number(sum)),
        sum_error: sum.map_or(0.0, |(_, error)| error),
        min: stats.min.map(wire_number),
        max: stats.max.map(wire_number),
        first: stats.first.map(wire_sample),
        last: stats.last.map(wire_sample),
    }
}

fn wire_number(number: Number) -> v1::Number {
    v1::Number {
        value: number.to_f64(),
        integer: match number {
            Number::Integer(integer) => integer.to_string(),
            Number::Float(_) => String::new(),
        },
    }
}

fn wire_sample(sample: Sample) -> v1::Sample {
    v1::Sample {
        timestamp: sample.timestamp,
        value: Some(match sample.value {
            SampleValue::Number(number) => v1::sample::Value::Number(wire_number(number)),
            SampleValue::String(text) => v1::sample::Value::Text(text),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_requests_are_rejected() {
        let reason = |change: fn(&mut v1::AggregateRequest)| {
            let mut request = v1::AggregateRequest::default();
            change(&mut request);
            spec(&request).unwrap_err().reason()
        };
        assert_eq!(reason(|r| r.format = 9), Reason::RequestInvalid);
        assert_eq!(reason(|r| r.timezone = "Paris".into()), Reason::FilterInvalid);
        let empty = reason(|r| r.interval = Some(v1::aggregate_request::Interval::BucketMicros(0)));
        assert_eq!(empty, Reason::FilterInvalid);
    }
}
