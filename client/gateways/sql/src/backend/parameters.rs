//! Puts parameters into a statement's syntax tree, as `CAST('text' AS type)`.
//!
//! A parameter without a type becomes a plain string, whose type follows from its context, as in PostgreSQL. The
//! optimizer sees constants, so a prepared statement is pushed down like any other.

use crate::error::{Error, Result, code};
use crate::query::syntax::{array, cast, parameter_index, placeholder, rewrite, string};
use arrow_pg::datatypes::into_pg_type;
use bytes::BytesMut;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::{Expr, Statement, Value};
use pgwire::api::Type;
use pgwire::api::portal::Format;
use pgwire::messages::extendedquery::Bind;
use pgwire::types::format::FormatOptions;
use pgwire::types::{FromSqlText, ToSqlText};
use postgres_types::{FromSql, Kind};

type Decoded<T> = std::result::Result<T, Box<dyn std::error::Error + Sync + Send>>;

/// The text form of a binary value.
struct Text(String);

pub(super) fn format(codes: &[i16]) -> Format {
    match codes {
        [] => Format::UnifiedText,
        [code] => Format::from(*code),
        _ => Format::Individual(codes.to_vec()),
    }
}

/// Replaces each `$N` by its value.
pub(super) fn bind(statement: &mut Statement, types: &[Type], bind: &Bind) -> Result<()> {
    let format = format(&bind.parameter_format_codes);
    rewrite(statement, |expr| {
        let Some(at) = placeholder(expr) else { return Ok(()) };
        let invalid = |cause| Error::new(code::INVALID_PARAMETER_VALUE, format!("parameter ${}: {cause}", at + 1));
        let value = bind
            .parameters
            .get(at)
            .ok_or_else(|| invalid("it has no value".into()))?;
        let of_type = types.get(at).unwrap_or(&Type::UNKNOWN);
        *expr = match value {
            Some(bytes) => value_of(of_type, bytes, format.is_binary(at)).map_err(invalid)?,
            None => typed(Expr::value(Value::Null), of_type),
        };
        Ok(())
    })
}

/// Gives each `$N` the type that the client has declared, for planning without values.
pub(super) fn declare(statement: &mut Statement, types: &[Type]) -> Result<()> {
    rewrite(statement, |expr| {
        if let Some(of_type) = placeholder(expr).and_then(|at| types.get(at)) {
            *expr = typed(expr.clone(), of_type);
        }
        Ok(())
    })
}

/// Adds the types that the client has left to the server.
pub(super) fn infer(plan: &LogicalPlan, types: &mut Vec<Type>) -> Result<()> {
    for (name, data_type) in plan.get_parameter_types()? {
        let Some(at) = parameter_index(&name) else { continue };
        types.resize(types.len().max(at + 1), Type::UNKNOWN);
        if types[at] == Type::UNKNOWN {
            types[at] = data_type.as_ref().map_or(Ok(Type::TEXT), into_pg_type)?;
        }
    }
    Ok(())
}

fn value_of(of_type: &Type, bytes: &[u8], is_binary: bool) -> Decoded<Expr> {
    let Kind::Array(element) = of_type.kind() else {
        let text = if is_binary {
            Text::from_sql(of_type, bytes)?.0
        } else {
            String::from_utf8(bytes.to_vec())?
        };
        return literal(Some(text), of_type);
    };
    let texts: Vec<Option<String>> = if is_binary {
        let texts = Vec::<Option<Text>>::from_sql(of_type, bytes)?;
        texts.into_iter().map(|text| Some(text?.0)).collect()
    } else {
        Vec::from_sql_text(&Type::TEXT_ARRAY, bytes, &FormatOptions::default())?
    };
    Ok(array(
        texts
            .into_iter()
            .map(|text| literal(text, element))
            .collect::<Decoded<_>>()?,
    ))
}

fn literal(text: Option<String>, of_type: &Type) -> Decoded<Expr> {
    Ok(match text {
        None => Expr::value(Value::Null),
        Some(text) if *of_type == Type::BYTEA => {
            let bytes = Vec::<u8>::from_sql_text(of_type, text.as_bytes(), &FormatOptions::default())?;
            Expr::value(Value::HexStringLiteral(hex::encode(bytes)))
        }
        Some(text) if *of_type == Type::INTERVAL && text.contains(':') => {
            let interval = FromSqlText::from_sql_text(of_type, text.as_bytes(), &FormatOptions::default())?;
            typed(string(interval_text(interval)), of_type)
        }
        Some(text) => typed(string(text), of_type),
    })
}

/// Arrow does not read times such as `1:30:00`.
fn interval_text(
    pg_interval::Interval {
        months,
        days,
        microseconds,
    }: pg_interval::Interval,
) -> String {
    format!("{months} months {days} days {microseconds} microseconds")
}

/// Numbers get the widest type, because drivers choose the narrowest one that fits each value.
fn typed(expr: Expr, of_type: &Type) -> Expr {
    match *of_type {
        Type::INT2 | Type::INT4 | Type::INT8 | Type::OID => cast(expr, "bigint"),
        Type::FLOAT4 | Type::FLOAT8 | Type::NUMERIC => cast(expr, "float8"),
        Type::BOOL | Type::DATE | Type::TIME | Type::INTERVAL => cast(expr, of_type.name()),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => cast(expr, &format!("{of_type}(6)")),
        Type::TEXT | Type::VARCHAR => cast(expr, "text"),
        _ => expr,
    }
}

impl<'a> FromSql<'a> for Text {
    fn from_sql(of_type: &Type, raw: &'a [u8]) -> Decoded<Text> {
        fn via<'a, T: FromSql<'a> + ToSqlText>(of_type: &Type, raw: &'a [u8]) -> Decoded<String> {
            let mut text = BytesMut::new();
            T::from_sql(of_type, raw)?.to_sql_text(of_type, &mut text, &FormatOptions::default())?;
            Ok(String::from_utf8(text.into())?)
        }
        Ok(Text(match *of_type {
            Type::BOOL => via::<bool>(of_type, raw)?,
            Type::INT2 => via::<i16>(of_type, raw)?,
            Type::INT4 | Type::OID => via::<i32>(of_type, raw)?,
            Type::INT8 => via::<i64>(of_type, raw)?,
            Type::FLOAT4 => via::<f32>(of_type, raw)?,
            Type::FLOAT8 => via::<f64>(of_type, raw)?,
            Type::NUMERIC => via::<rust_decimal::Decimal>(of_type, raw)?,
            Type::BYTEA => via::<Vec<u8>>(of_type, raw)?,
            Type::DATE => via::<NaiveDate>(of_type, raw)?,
            Type::TIME => via::<NaiveTime>(of_type, raw)?,
            Type::TIMESTAMP => via::<NaiveDateTime>(of_type, raw)?,
            Type::TIMESTAMPTZ => DateTime::<Utc>::from_sql(of_type, raw)?.to_rfc3339(),
            Type::INTERVAL => interval_text(FromSql::from_sql(of_type, raw)?),
            _ if String::accepts(of_type) => String::from_sql(of_type, raw)?,
            _ => return Err(format!("the type {of_type} is not supported in binary form").into()),
        }))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}
