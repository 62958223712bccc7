//! Constants, parameters and casts.

use super::{Binder, Typed};
use crate::error::{Error, Result, code};
use crate::functions::{Body, Call, casts};
use crate::types::text::{parse, parse_numeric};
use crate::types::{ANY_SCALE, Type, Value, binary};
use bytes::Bytes;
use datafusion::logical_expr::{Expr, cast, placeholder};
use datafusion::sql::sqlparser::ast;

/// The most that the protocol can count.
const PARAMETERS_MAX: usize = u16::MAX as usize;

#[derive(Clone)]
pub struct Parameter {
    /// If the client has not declared it, its first use decides.
    pub of: Type,
    /// `None` is NULL, or a value that has yet to be sent.
    pub bytes: Option<Bytes>,
    pub is_binary: bool,
}

impl Parameter {
    pub fn unbound(of: Type) -> Parameter {
        Parameter {
            of,
            bytes: None,
            is_binary: false,
        }
    }
}

impl Binder<'_> {
    pub(super) fn literal(&mut self, value: &ast::Value) -> Result<Typed> {
        use ast::Value::{
            Boolean, DollarQuotedString, EscapedStringLiteral, Null, Number, Placeholder, SingleQuotedString,
        };
        match value {
            Number(digits, false) => number(digits),
            SingleQuotedString(text) | EscapedStringLiteral(text) => Typed::constant(&**text, Type::Unknown),
            DollarQuotedString(text) => Typed::constant(&*text.value, Type::Unknown),
            Boolean(flag) => Typed::constant(*flag, Type::Bool),
            Null => Typed::constant(Value::Null, Type::Unknown),
            Placeholder(name) => {
                let at = parameter_index(name)
                    .ok_or_else(|| Error::new(code::SYNTAX_ERROR, format!("{name} is not a parameter")))?;
                if self.parameters.len() <= at {
                    self.parameters.resize(at + 1, Parameter::unbound(Type::Unknown));
                }
                match self.parameters[at].of {
                    Type::Unknown => Ok(Typed::new(placeholder(name), Type::Unknown)),
                    _ => self.parameter(at),
                }
            }
            other => Err(Error::unsupported(format_args!("the constant {other}"))),
        }
    }

    fn parameter(&mut self, at: usize) -> Result<Typed> {
        let Parameter { of, bytes, is_binary } = &self.parameters[at];
        let invalid = || {
            Error::new(
                code::INVALID_PARAMETER_VALUE,
                format!("parameter ${} is not a valid {of}", at + 1),
            )
        };
        let value = match bytes {
            None => Value::Null,
            Some(bytes) if *is_binary => binary::read(bytes, *of).ok_or_else(invalid)?,
            Some(bytes) => parse(
                std::str::from_utf8(bytes).map_err(|_| invalid())?,
                *of,
                self.settings.zone(),
            )?,
        };
        with_own_scale(value, *of)
    }

    /// Converts as PostgreSQL does without a cast.
    pub(super) fn coerce(&mut self, value: Typed, to: Type) -> Result<Typed> {
        if !value.of.widens_to(to) {
            return Err(Error::new(
                code::DATATYPE_MISMATCH,
                format!("a {} is needed here, not a {}", to, value.of),
            ));
        }
        self.convert(value, to)
    }

    pub(super) fn convert(&mut self, value: Typed, to: Type) -> Result<Typed> {
        let value = self.with_type(value, to)?;
        let from = value.of;
        let is_exact = match (from, to) {
            _ if from == to || (from.is_oid() && to.is_oid()) => return Ok(Typed::new(value.expr, to)),
            (Type::Text, _) if to.is_oid() && to != Type::Oid => return self.oid_of(value, to),
            (_, Type::Text) if from.is_oid() && from != Type::Oid => return self.name_of(value),
            (Type::Numeric(own), Type::Numeric(scale)) => own < scale,
            _ => from.is_integer() && from.widens_to(to),
        };
        if is_exact && value.as_constant().is_none() {
            return Ok(Typed::new(cast(value.expr, to.data_type()), to));
        }
        Ok(self.apply("cast", vec![value], to, casts::body(from, to)?))
    }

    /// Reads a value of unknown type as one of this type. A `numeric` gets its own scale, and a name stays text.
    pub(super) fn with_type(&mut self, value: Typed, of: Type) -> Result<Typed> {
        if value.of != Type::Unknown {
            return Ok(value);
        }
        let of = if of.is_oid() && of != Type::Oid { Type::Text } else { of };
        if let Expr::Placeholder(it) = &value.expr
            && let Some(at) = parameter_index(&it.id)
        {
            if self.parameters[at].of == Type::Unknown {
                self.parameters[at].of = of.without_scale();
            }
            return self.parameter(at);
        }
        // A column of unknown type is NULL.
        match value.as_constant() {
            Some(Value::Text(text)) => with_own_scale(parse(&text, of, self.settings.zone())?, of),
            _ => Typed::constant(Value::Null, of),
        }
    }

    /// Converts the values to the type that they have in common.
    pub(super) fn unify(&mut self, values: Vec<Typed>) -> Result<(Vec<Expr>, Type)> {
        let known = Type::unified(values.iter().map(|it| it.of))?;
        let values: Vec<Typed> = values
            .into_iter()
            .map(|it| self.with_type(it, known))
            .collect::<Result<_>>()?;
        let common = if known.is_oid() {
            known
        } else {
            Type::unified(values.iter().map(|it| it.of))?
        };
        let exprs = values.into_iter().map(|it| Ok(self.convert(it, common)?.expr));
        Ok((exprs.collect::<Result<_>>()?, common))
    }

    /// `value::type`.
    pub(super) fn cast(&mut self, value: Typed, written: &ast::DataType) -> Result<Typed> {
        let (name, modifiers) = type_name(written);
        let unsupported = || Error::unsupported(format_args!("the type {written}"));
        let to = match (&*name, Type::named(&name)) {
            ("float4" | "float4[]", _) => return Err(unsupported().hint("use float8")),
            ("bpchar" | "bpchar[]", _) | (_, None) => return Err(unsupported()),
            (_, Some(to)) => to,
        };
        match (to, &modifiers[..]) {
            (Type::Numeric(_), []) => {
                let value = self.with_type(value, to)?;
                let scale = value.of.scale();
                self.convert(value, Type::Numeric(scale))
            }
            (Type::Numeric(_), [_]) => self.convert(value, Type::Numeric(0)),
            (Type::Numeric(_), [_, scale @ 0..=30]) => self.convert(value, Type::Numeric(*scale as i8)),
            (Type::Text, [length]) => {
                let arguments = vec![self.convert(value, to)?, Typed::constant(*length, Type::Int4)?];
                self.call("left", arguments)
            }
            (Type::Timestamp | Type::Timestamptz, [digits @ 0..6]) => {
                let arguments = vec![
                    self.convert(value, to)?,
                    Typed::constant(10_i64.pow(6 - *digits as u32), Type::Int8)?,
                ];
                Ok(self.apply("round_time", arguments, to, casts::round_time))
            }
            (Type::Time | Type::Timestamp | Type::Timestamptz, [6]) | (Type::Float8, [25..=53]) | (_, []) => {
                self.convert(value, to)
            }
            _ => Err(unsupported()),
        }
    }

    /// Calls a function that has no entry in the table. Its result is NULL if an argument is.
    pub(super) fn apply(&self, name: &'static str, arguments: Vec<Typed>, result: Type, body: Body) -> Typed {
        self.apply_with(name, false, arguments, result, body)
    }

    pub(super) fn apply_with(
        &self,
        name: &'static str,
        takes_null: bool,
        arguments: Vec<Typed>,
        result: Type,
        body: Body,
    ) -> Typed {
        let (exprs, parameters) = arguments
            .into_iter()
            .map(|argument| (argument.expr, argument.of))
            .unzip();
        let call = Call {
            name,
            parameters,
            result,
            zone: self.settings.zone(),
            takes_null,
            body,
        };
        Typed::new(call.with(exprs), result)
    }
}

/// A constant, which is the narrowest of `int4`, `int8` and `numeric`.
pub(super) fn number(digits: &str) -> Result<Typed> {
    match digits.parse::<i64>() {
        Ok(integer) => Typed::constant(
            integer,
            if i32::try_from(integer).is_ok() {
                Type::Int4
            } else {
                Type::Int8
            },
        ),
        Err(_) => {
            let number =
                parse_numeric(digits).ok_or_else(|| Error::unsupported(format_args!("the number {digits}")))?;
            with_own_scale(number.into(), Type::NUMERIC)
        }
    }
}

/// The name that `pg_type` has for a type, and the numbers after it.
pub(super) fn type_name(written: &ast::DataType) -> (String, Vec<i64>) {
    let text = written
        .to_string()
        .to_lowercase()
        .replace("pg_catalog.", "")
        .replace("\"char\"", "text")
        .replace('"', "");
    let (before, rest) = text.split_once('(').unwrap_or((&text, ")"));
    let (modifiers, after) = rest.split_once(')').unwrap_or_default();
    let name = format!("{before}{after}");
    let element = name.trim_end_matches("[]");
    let own = match element {
        "int" => "int4",
        "float" => "float8",
        "decimal" => "numeric",
        "char" => "bpchar",
        _ => crate::types::DEFINITIONS
            .iter()
            .find(|it| it.sql_name == element)
            .map_or(element, |it| it.name),
    };
    let modifiers = modifiers
        .split_terminator(',')
        .map(|it| it.trim().parse().unwrap_or(-1));
    (format!("{own}{}", &name[element.len()..]), modifiers.collect())
}

fn with_own_scale(value: Value, of: Type) -> Result<Typed> {
    let Value::Numeric(number) = &value else {
        return Typed::constant(value, of);
    };
    let scale = number.fractional_digit_count().clamp(0, ANY_SCALE.into());
    Typed::constant(value, Type::Numeric(scale as i8))
}

fn parameter_index(name: &str) -> Option<usize> {
    name.strip_prefix('$')?
        .parse::<usize>()
        .ok()
        .filter(|number| *number <= PARAMETERS_MAX)?
        .checked_sub(1)
}
