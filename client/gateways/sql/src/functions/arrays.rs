//! Arrays of one dimension. The binder also builds series, percentiles and `ANY` from them.

use super::{Arguments, Call, Entry, casts, invalid};
use crate::error::{Error, Result, code};
use crate::types::text::format;
use crate::types::{Type, Value};
use datafusion::arrow::array::{Array, ArrayRef};
use datafusion::arrow::compute::{SortOptions, concat, partition, sort};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::{Expr, lit};
use std::cmp::Ordering;

const SERIES_MAX: usize = 5_000_000;

pub(super) const ALL: &[Entry] = &[
    ("cardinality(any[]) int4", |a| Ok((a[0].array().len() as i64).into())),
    ("array_length(any[], int4) int4", |a| Ok(upper_bound(a).into())),
    ("array_upper(any[], int4) int4", |a| Ok(upper_bound(a).into())),
    ("array_lower(any[], int4) int4", |a| {
        Ok(upper_bound(a).map(|_| 1).into())
    }),
    ("array_to_string(any[], text) text", |a| {
        let of = a.call.parameters[0];
        casts::check_text(of)?;
        let texts = a
            .elements(0)
            .filter(|it| !it.is_null())
            .map(|it| format(&it, of.element().unwrap_or(of), a.call.zone));
        Ok(texts.collect::<Result<Vec<_>>>()?.join(a[1].text()).into())
    }),
    ("generate_series(int4, int4) int4[]", series),
    ("generate_series(int4, int4, int4) int4[]", series),
    ("generate_series(int8, int8) int8[]", series),
    ("generate_series(int8, int8, int8) int8[]", series),
    ("generate_series(numeric, numeric) numeric[]", series),
    ("generate_series(numeric, numeric, numeric) numeric[]", series),
    ("generate_series(STAMP, STAMP, interval) STAMP[]", series),
];

fn upper_bound(a: &Arguments) -> Option<i64> {
    Some(a[0].array().len() as i64).filter(|length| *length > 0 && a[1].int() == 1)
}

fn series(a: &Arguments) -> Result<Value> {
    let one = if matches!(a[0], Value::Int(_)) {
        Value::Int(1)
    } else {
        Value::Numeric(1.into())
    };
    let step = a.optional(2).unwrap_or(&one);
    let direction = match step {
        Value::Int(step) => step.cmp(&0),
        Value::Interval(step) => step.length().cmp(&0),
        step => step.numeric().cmp(&0.into()),
    };
    if direction == Ordering::Equal {
        return Err(invalid("the step of a series cannot be zero"));
    }
    let (mut values, mut next) = (Vec::new(), a[0].clone());
    while next.compare(&a[1]).is_some_and(|order| order != direction) {
        if values.len() == SERIES_MAX {
            return Err(Error::new(
                code::PROGRAM_LIMIT_EXCEEDED,
                format!("a series has more than {SERIES_MAX} values"),
            ));
        }
        let following = match step {
            Value::Int(step) => next.int().checked_add(*step).into(),
            Value::Interval(step) => a.zone_of(0).add(next.int(), *step)?.into(),
            step => (next.numeric() + step.numeric()).into(),
        };
        values.push(std::mem::replace(&mut next, following));
    }
    Ok(Value::collect(&values, a.call.result.element().unwrap_or(a.call.result))?.into())
}

/// `ARRAY[…]`.
pub fn build(a: &Arguments) -> Result<Value> {
    Ok(Value::collect(a.values, a.call.result.element().unwrap_or(a.call.result))?.into())
}

/// `array[position]`.
pub fn element(a: &Arguments) -> Result<Value> {
    let at = usize::try_from(a[1].int() - 1)
        .ok()
        .filter(|at| *at < a[0].array().len());
    Ok(at.map_or(Value::Null, |at| {
        Value::at(
            a[0].array(),
            a.call.parameters[0].element().unwrap_or(a.call.result),
            at,
        )
    }))
}

/// `value operator ANY (array)`, with the operator as the third argument. It takes NULLs.
pub fn any(a: &Arguments) -> Result<Value> {
    if a[1].is_null() {
        return Ok(Value::Null);
    }
    let mut result = Value::Bool(false);
    for element in a.elements(1) {
        let symbol = match a[0].compare(&element) {
            Some(Ordering::Less) => '<',
            Some(Ordering::Equal) => '=',
            Some(Ordering::Greater) => '>',
            None => {
                result = Value::Null;
                continue;
            }
        };
        if a[2].text().contains(symbol) {
            return Ok(true.into());
        }
    }
    Ok(result)
}

/// `= ANY` of a constant array is an `IN`, which DataFusion hashes and the nodes can apply.
pub(super) fn as_list(call: &Call, arguments: &[Expr]) -> Result<Option<Expr>> {
    let ("any", [value, Expr::Literal(ScalarValue::List(array), _), operator]) = (call.name, arguments) else {
        return Ok(None);
    };
    if *operator != lit("=") || array.is_null(0) || call.parameters[0] == Type::Interval {
        return Ok(None);
    }
    let elements = array.value(0);
    let list = (0..elements.len()).map(|at| Ok(lit(ScalarValue::try_from_array(&elements, at)?)));
    let list: Vec<Expr> = list.collect::<Result<_>>()?;
    Ok(Some(if list.is_empty() {
        lit(false)
    } else {
        value.clone().in_list(list, false)
    }))
}

/// The values of an ordered-set aggregate. Its arguments are the array, whether it descends, and any fractions.
fn sorted(a: &Arguments) -> Result<ArrayRef> {
    let options = SortOptions::new(a[1].bool(), false);
    Ok(sort(a[0].array(), Some(options))?)
}

/// Sorts the elements of an array. The arguments are the array, whether the order is descending, and whether NULLs come
/// first.
pub fn sort_elements(a: &Arguments) -> Result<Value> {
    Ok(sort(a[0].array(), Some(SortOptions::new(a[1].bool(), a[2].bool())))?.into())
}

fn percentiles(a: &Arguments, at: impl Fn(&ArrayRef, f64) -> Value) -> Result<Value> {
    let values = sorted(a)?;
    let one = |fraction: &Value| match fraction {
        Value::Null => Ok(Value::Null),
        Value::Float(fraction @ 0.0..=1.0) => Ok(at(&values, *fraction)),
        _ => Err(invalid("a percentile must be between 0 and 1")),
    };
    let Some(element) = a.call.result.element() else {
        return one(&a[2]);
    };
    Ok(Value::collect(&a.elements(2).map(|it| one(&it)).collect::<Result<Vec<_>>>()?, element)?.into())
}

pub fn percentile_cont(a: &Arguments) -> Result<Value> {
    percentiles(a, |values, fraction| {
        let position = fraction * (values.len() - 1) as f64;
        let [low, high] =
            [position.floor(), position.ceil()].map(|at| Value::at(values, Type::Float8, at as usize).float());
        if low == high {
            low
        } else {
            low + position.fract() * (high - low)
        }
        .into()
    })
}

pub fn percentile_disc(a: &Arguments) -> Result<Value> {
    let of = a.call.result.element().unwrap_or(a.call.result);
    percentiles(a, |values, fraction| {
        Value::at(
            values,
            of,
            ((fraction * values.len() as f64).ceil() as usize).max(1) - 1,
        )
    })
}

/// The first of the most frequent values.
pub fn mode(a: &Arguments) -> Result<Value> {
    let values = sorted(a)?;
    let longest = partition(std::slice::from_ref(&values))?
        .ranges()
        .into_iter()
        .rev()
        .max_by_key(|run| run.len());
    Ok(longest.map_or(Value::Null, |run| Value::at(&values, a.call.result, run.start)))
}

/// `array || array`. It takes NULLs.
pub fn join(a: &Arguments) -> Result<Value> {
    let arrays = Vec::from_iter(a.values.iter().filter(|it| !it.is_null()).map(|it| &**it.array()));
    Ok(if arrays.is_empty() {
        Value::Null
    } else {
        concat(&arrays)?.into()
    })
}
