//! Times and intervals. A time without a zone, and a date, are local to the connection.

use datafusion::arrow::datatypes::DataType::{self, Timestamp};
use datafusion::arrow::datatypes::TimeUnit;
use datafusion::common::{DFSchema, not_impl_err, plan_err};
use datafusion::error::Result;
use datafusion::functions::core::expr_fn::greatest;
use datafusion::functions::datetime::expr_fn::{date_part, to_local_time};
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, Operator, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility, binary_expr, cast, lit,
};

const LOCAL: DataType = Timestamp(TimeUnit::Microsecond, None);

/// `timezone(zone, time)`, which `AT TIME ZONE` stands for. It only has a type: [`convert`] replaces it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Timezone {
    /// A time in the connection's zone.
    zoned: DataType,
    signature: Signature,
}

pub fn timezone_function(zone: &str) -> ScalarUDF {
    let (zoned, signature) = (zoned(zone), Signature::any(2, Volatility::Immutable));
    Timezone { zoned, signature }.into()
}

/// A date and an interval make a time; DataFusion would drop the hours. And it would subtract local times as UTC.
pub(super) fn add(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::BinaryExpr(
        sum @ BinaryExpr {
            op: Operator::Plus | Operator::Minus,
            ..
        },
    ) = expr
    else {
        return None;
    };
    let convert = |own: &Expr, other: &Expr| match (own.get_type(schema).ok()?, other.get_type(schema).ok()?) {
        (DataType::Date32, DataType::Interval(_) | DataType::Duration(_)) => Some(cast(own.clone(), LOCAL)),
        (DataType::Date32 | Timestamp(_, None), zoned @ Timestamp(_, Some(_))) => {
            Some(cast(cast(own.clone(), LOCAL), zoned))
        }
        _ => None,
    };
    match convert(&sum.left, &sum.right) {
        Some(left) => Some(binary_expr(left, sum.op, *sum.right.clone())),
        None => Some(binary_expr(*sum.left.clone(), sum.op, convert(&sum.right, &sum.left)?)),
    }
}

/// Seconds have their fraction, and the parts of a difference are not its totals.
pub(super) fn extract(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::ScalarFunction(function) = expr else {
        return None;
    };
    let ("date_part", [unit, value]) = (function.name(), &function.args[..]) else {
        return None;
    };
    let is_difference = matches!(value.get_type(schema).ok()?, DataType::Duration(_));
    Some(
        match (text(unit)?.to_lowercase().trim_end_matches('s'), is_difference) {
            ("hour", true) => expr.clone() % lit(24),
            ("minute", true) => expr.clone() % lit(60),
            ("second", true) => date_part(lit("epoch"), value.clone()) % lit(60.0),
            ("second", false) => date_part(lit("microsecond"), value.clone()) / lit(1e6),
            _ => return None,
        },
    )
}

/// Converts the date to a time, and not the time to a local one, which could not be pushed down.
pub(super) fn compare_with_date(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    map_comparison(expr, schema, |operand, own, all| {
        let zoned = all.iter().find(|it| matches!(it, Timestamp(_, Some(_))))?;
        match own {
            DataType::Date32 => Some(cast(cast(operand.clone(), LOCAL), zoned.clone())),
            // DataFusion would choose nanoseconds, which end in 2262.
            _ => text(operand).map(|_| cast(operand.clone(), zoned.clone())),
        }
    })
}

/// Arrow compares months, then days, then the rest, so that 1,000 hours would be less than a day.
pub(super) fn compare_intervals(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    map_comparison(expr, schema, |operand, own, _| {
        matches!(own, DataType::Interval(_)).then(|| date_part(lit("epoch"), operand.clone()))
    })
}

/// Conversions in which DataFusion would ignore a time zone, or apply one to a Unix time.
pub(super) fn convert(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let type_of = |expr: &Expr| expr.get_type(schema).ok();
    let converted = match expr {
        Expr::Cast(it) => match (type_of(&it.expr)?, it.field.data_type()) {
            (Timestamp(_, Some(_)), Timestamp(_, None)) => to_local_time(vec![*it.expr.clone()]),
            // The function keeps the optimizer from removing the cast in a comparison.
            (Timestamp(_, None), Timestamp(_, Some(_))) if it.expr.any_column_refs() => greatest(vec![expr.clone()]),
            // Arrow needs the time of day and its seconds.
            (_, Timestamp(..)) => match text(&it.expr)?.split_once([' ', 'T'])? {
                (date, offset) if offset.starts_with(['+', '-']) => lit(format!("{date} 00:00:00{offset}")),
                (date, time) if time.len() == "12:00".len() => lit(format!("{date} {time}:00")),
                _ => return None,
            },
            _ => return None,
        },
        Expr::ScalarFunction(function) => match (function.name(), &function.args[..]) {
            ("timezone", [zone, time]) => {
                let there = cast(
                    time.clone(),
                    zoned(text(zone).filter(|zone| !zone.starts_with(['+', '-']))?),
                );
                if type_of(expr)? == LOCAL {
                    to_local_time(vec![there])
                } else {
                    there
                }
            }
            (name, [number]) if name.starts_with("to_timestamp") && type_of(number)?.is_integer() => {
                let Timestamp(unit, _) = type_of(expr)? else {
                    return None;
                };
                let unit = if name == "to_timestamp" { TimeUnit::Second } else { unit };
                cast(
                    cast(number.clone(), DataType::Int64),
                    Timestamp(unit, Some("UTC".into())),
                )
            }
            _ => return None,
        },
        _ => return None,
    };
    Some(cast(converted, type_of(expr)?))
}

/// Replaces operands of a comparison. `replace` gets one, its type, and the types of all.
fn map_comparison(
    expr: &Expr,
    schema: &DFSchema,
    replace: fn(&Expr, &DataType, &[DataType]) -> Option<Expr>,
) -> Option<Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    let mut changed = match expr {
        Expr::BinaryExpr(it)
            if matches!(
                it.op,
                Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom
            ) =>
        {
            expr.clone()
        }
        Expr::Between(_) | Expr::InList(_) => expr.clone(),
        _ => return None,
    };
    let operands: Vec<&mut Expr> = match &mut changed {
        Expr::BinaryExpr(it) => vec![&mut it.left, &mut it.right],
        Expr::Between(it) => vec![&mut it.expr, &mut it.low, &mut it.high],
        Expr::InList(it) => it.list.iter_mut().chain([&mut *it.expr]).collect(),
        _ => return None,
    };
    let mut types: Vec<DataType> = operands
        .iter()
        .map(|it| it.get_type(schema).ok())
        .collect::<Option<_>>()?;
    types.dedup();
    for operand in operands {
        if let Some(replacement) = replace(operand, &operand.get_type(schema).ok()?, &types) {
            *operand = replacement;
        }
    }
    (changed != *expr).then_some(changed)
}

fn zoned(zone: &str) -> DataType {
    Timestamp(TimeUnit::Microsecond, Some(zone.into()))
}

pub(super) fn text(expr: &Expr) -> Option<&str> {
    expr.as_literal()?.try_as_str()?
}

impl ScalarUDFImpl for Timezone {
    fn name(&self) -> &str {
        "timezone"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        match arguments[1] {
            Timestamp(_, Some(_)) => Ok(LOCAL),
            Timestamp(_, None) => Ok(self.zoned.clone()),
            _ => plan_err!("AT TIME ZONE needs a time; cast the value to timestamp or timestamptz"),
        }
    }

    fn invoke_with_args(&self, _: ScalarFunctionArgs) -> Result<ColumnarValue> {
        not_impl_err!("AT TIME ZONE needs a constant name such as 'Europe/Oslo'")
    }
}
