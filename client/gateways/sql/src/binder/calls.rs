//! Calls of scalar functions, and of those that return sets.

use super::{Binder, Context, Typed, name_parts, normalized, refuse};
use crate::error::{Error, Result, code};
use crate::functions::{self, arrays, casts};
use crate::query::DATABASE;
use crate::types::text::format;
use crate::types::time::unit;
use crate::types::{ANY_SCALE, Type, Value};
use datafusion::functions::core::expr_fn::coalesce;
use datafusion::functions::math::expr_fn::random;
use datafusion::logical_expr::{Operator, ident, when};
use datafusion::sql::sqlparser::ast::{self, Expr as Sql, FunctionArg, FunctionArgExpr, FunctionArguments};
use std::cmp::Ordering;

const ALIASES: [(&str, &str); 7] = [
    ("ceiling", "ceil"),
    ("pow", "power"),
    ("log10", "log"),
    ("char_length", "length"),
    ("character_length", "length"),
    ("substr", "substring"),
    ("trim", "btrim"),
];
const INTERVAL_PARTS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];

impl Binder<'_> {
    pub(super) fn function(&mut self, cx: &mut Context, function: &ast::Function) -> Result<Typed> {
        let name = function_name(&function.name)?;
        if let FunctionArguments::Subquery(query) = &function.args
            && name == "array"
        {
            return self.array_subquery(cx.input, query);
        }
        if let Some(result) = self.aggregate(cx, &name, function)? {
            return Ok(result);
        }
        let list = match &function.args {
            FunctionArguments::List(list) if list.clauses.is_empty() && list.duplicate_treatment.is_none() => {
                &list.args[..]
            }
            FunctionArguments::None => &[],
            _ => return Err(Error::unsupported(format_args!("the aggregate {name}"))),
        };
        let is_plain = function.over.is_none() && function.filter.is_none() && function.within_group.is_empty();
        refuse(&[(!is_plain, &format!("the aggregate {name}"))])?;
        if name == "make_interval" {
            return self.make_interval(cx, list);
        }
        let arguments = self.exprs(cx, positional(list)?)?;
        if let Some(array) = self.set_function(&name, &arguments)? {
            let (column, element) = (self.fresh(&name), array.of.element().unwrap_or(array.of));
            cx.steps(&name)?.sets.push((array.expr, column.clone()));
            return Ok(Typed::new(ident(column), element));
        }
        match self.special(&name, &arguments)? {
            Some(result) => Ok(result),
            None => self.call(&name, arguments),
        }
    }

    /// The array whose elements a function returns as records, if it is such a function.
    pub(super) fn set_function(&mut self, name: &str, arguments: &[Typed]) -> Result<Option<Typed>> {
        Ok(Some(match (name, arguments) {
            ("generate_series", _) => self.call(name, arguments.to_vec())?,
            ("unnest", [array]) if array.of.element().is_some() => array.clone(),
            ("generate_subscripts", [_, _]) => {
                let bounds = vec![
                    Typed::constant(1, Type::Int4)?,
                    self.call("array_upper", arguments.to_vec())?,
                ];
                self.call("generate_series", bounds)?
            }
            _ => return Ok(None),
        }))
    }

    /// Calls a function or an operator of the table.
    pub(super) fn call(&mut self, name: &str, mut arguments: Vec<Typed>) -> Result<Typed> {
        let name = ALIASES
            .iter()
            .find(|(alias, _)| *alias == name)
            .map_or(name, |(_, own)| own);
        if name == "||" {
            if arguments.iter().all(|it| it.of.element().is_some()) {
                let (exprs, of) = self.unify(arguments)?;
                return Ok(self.apply_with(
                    "||",
                    true,
                    exprs.into_iter().map(|it| Typed::new(it, of)).collect(),
                    of,
                    arrays::join,
                ));
            }
            let is_text = |it: &Typed| matches!(it.of, Type::Text | Type::Unknown);
            if arguments.iter().any(is_text) && arguments.iter().all(|it| it.of.element().is_none()) {
                arguments = arguments
                    .into_iter()
                    .map(|it| self.convert(it, Type::Text))
                    .collect::<Result<_>>()?;
            }
        }
        let given = Vec::from_iter(arguments.iter().map(|it| it.of));
        let function = functions::resolve(name, &given)?;
        let (parameters, mut result) = function.instantiate(&given).expect("the function has been resolved");
        let mut converted = Vec::new();
        for (argument, of) in arguments.into_iter().zip(parameters) {
            let argument = self.with_type(argument, of)?;
            let of = if of == Type::NUMERIC {
                Type::Numeric(argument.of.scale())
            } else {
                of
            };
            converted.push(self.convert(argument, of)?);
        }
        if result == Type::NUMERIC {
            result = Type::Numeric(scale_of_result(name, &converted));
        }
        Ok(self.apply_with(function.name, function.takes_null, converted, result, function.body))
    }

    /// The functions that depend on the connection, or have no fixed signature.
    fn special(&mut self, name: &str, arguments: &[Typed]) -> Result<Option<Typed>> {
        let now = Typed::constant(self.now_micros, Type::Timestamptz)?;
        let text = |text: &str| Typed::constant(text, Type::Text);
        Ok(Some(match (name, arguments) {
            ("now" | "current_timestamp" | "transaction_timestamp" | "statement_timestamp", []) => now,
            ("current_date", []) => self.convert(now, Type::Date)?,
            ("localtimestamp", []) => self.convert(now, Type::Timestamp)?,
            ("date", [value]) => self.convert(value.clone(), Type::Date)?,
            ("age", [time]) => {
                let today = self.convert(now, Type::Date)?;
                self.call(name, vec![today, time.clone()])?
            }
            ("random", []) => {
                self.unrepeatable_steps += 1;
                Typed::new(random(), Type::Float8)
            }
            ("coalesce", [_, ..]) => {
                let (exprs, of) = self.unify(arguments.to_vec())?;
                Typed::new(coalesce(exprs), of)
            }
            ("nullif", [value, other]) => {
                let value = &self.with_type(value.clone(), Type::unified([other.of])?)?;
                let is_equal = self.compare_records(vec![value.clone()], Operator::Eq, vec![other.clone()])?;
                // Integers of different sizes are compared without a conversion.
                let common = Type::unified([value.of, other.of])?;
                let is_kept =
                    value.of.is_integer() && common.is_integer() || value.of.without_scale() == common.without_scale();
                let value = if is_kept {
                    value.clone()
                } else {
                    self.convert(value.clone(), common)?
                };
                Typed::new(when(is_equal.is_not_true(), value.expr).end()?, value.of)
            }
            ("greatest" | "least", [_, ..]) => self.extreme(name, arguments)?,
            ("concat", _) => self.concat(text("")?, arguments)?,
            ("concat_ws", [separator, rest @ ..]) => self.concat(separator.clone(), rest)?,
            ("format", [_, ..]) => {
                let texts = self.outputs_as_text(arguments)?;
                self.apply_with("format", true, texts, Type::Text, functions::format_template)
            }
            ("pg_typeof", [value]) => text(&value.of.to_string())?,
            ("current_setting", [setting]) => match setting.as_constant() {
                Some(Value::Text(setting)) => text(self.settings.get(&setting)?)?,
                _ => return Ok(None),
            },
            ("current_schema", []) => text(self.settings.default_table())?,
            ("current_schemas", [with_system]) => {
                let mut names = vec![text(self.settings.default_table())?];
                if matches!(with_system.as_constant(), Some(Value::Bool(true))) {
                    names.insert(0, text("pg_catalog")?);
                }
                self.array(names)?
            }
            ("current_database" | "current_catalog", []) => text(DATABASE)?,
            ("current_user" | "session_user" | "user", []) => text(&self.settings.user)?,
            ("version", []) => {
                let (theirs, ours) = (self.settings.get("server_version")?, env!("CARGO_PKG_VERSION"));
                text(&format!("PostgreSQL {theirs} (tidemark-sql {ours})"))?
            }
            ("pg_backend_pid", []) => Typed::constant(i64::from(std::process::id()), Type::Int4)?,
            ("to_regclass", [name]) => self.convert(name.clone(), Type::RegClass)?,
            _ => return Ok(None),
        }))
    }

    fn extreme(&mut self, name: &str, arguments: &[Typed]) -> Result<Typed> {
        fn first<const IS_GREATEST: bool>(a: &functions::Arguments) -> Result<Value> {
            let better = if IS_GREATEST { Ordering::Greater } else { Ordering::Less };
            let choose = |best: &'_ Value, next: &'_ Value| best.is_null() || next.compare(best) == Some(better);
            Ok(a.values
                .iter()
                .fold(&Value::Null, |best, next| if choose(best, next) { next } else { best })
                .clone())
        }
        let (exprs, of) = self.unify(arguments.to_vec())?;
        let values = Vec::from_iter(exprs.into_iter().map(|it| Typed::new(it, of)));
        self.key(values[0].clone())?;
        Ok(match name {
            "greatest" => self.apply_with("greatest", true, values, of, first::<true>),
            _ => self.apply_with("least", true, values, of, first::<false>),
        })
    }

    fn concat(&mut self, separator: Typed, values: &[Typed]) -> Result<Typed> {
        let texts = self.outputs_as_text(values)?;
        let texts = self.array(texts)?;
        self.call("array_to_string", vec![texts, separator])
    }

    /// Unlike a cast, this writes true as `t`.
    fn outputs_as_text(&mut self, values: &[Typed]) -> Result<Vec<Typed>> {
        let mut texts = Vec::new();
        for value in values {
            let value = self.with_type(value.clone(), Type::Text)?;
            casts::check_text(value.of)?;
            texts.push(self.apply("output", vec![value], Type::Text, |a| {
                Ok(format(&a[0], a.call.parameters[0], a.call.zone)?.into())
            }));
        }
        Ok(texts)
    }

    fn make_interval(&mut self, cx: &mut Context, list: &[FunctionArg]) -> Result<Typed> {
        let mut parts = vec![Typed::constant(0, Type::Int4)?; INTERVAL_PARTS.len()];
        for (position, argument) in list.iter().enumerate() {
            let (at, value) = match argument {
                FunctionArg::Unnamed(value) => (Some(position), value),
                FunctionArg::Named { name, arg, .. }
                | FunctionArg::ExprNamed {
                    name: Sql::Identifier(name),
                    arg,
                    ..
                } => (INTERVAL_PARTS.iter().position(|it| *it == normalized(name)), arg),
                FunctionArg::ExprNamed { arg, .. } => (None, arg),
            };
            let (Some(part), FunctionArgExpr::Expr(value)) = (at.and_then(|at| parts.get_mut(at)), value) else {
                return Err(Error::new(
                    code::UNDEFINED_FUNCTION,
                    format!("make_interval takes {}", INTERVAL_PARTS.join(", ")),
                ));
            };
            *part = self.expr(cx, value)?;
        }
        self.call("make_interval", parts)
    }
}

pub(super) fn function_name(name: &ast::ObjectName) -> Result<String> {
    match &name_parts(name)[..] {
        [own] => Ok(own.clone()),
        [schema, own] if schema == "pg_catalog" || schema == "public" => Ok(own.clone()),
        _ => Err(Error::unsupported(format_args!("the function {name}"))),
    }
}

pub(super) fn positional(list: &[FunctionArg]) -> Result<Vec<&Sql>> {
    let exprs = list.iter().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Ok(expr),
        _ => Err(Error::unsupported(format_args!("the argument {argument}"))),
    });
    exprs.collect()
}

/// The decimal places of a `numeric` result.
fn scale_of_result(name: &str, arguments: &[Typed]) -> i8 {
    let scales = arguments.iter().map(|it| it.of.scale());
    let constants = Vec::from_iter(arguments.iter().map(Typed::as_constant));
    match (name, &constants[..]) {
        ("+" | "-" | "%" | "mod" | "abs", _) => scales.max().unwrap_or(ANY_SCALE),
        ("*", _) => scales.sum::<i8>().min(ANY_SCALE),
        ("floor" | "ceil" | "sign" | "div", _) | ("round" | "trunc", [_]) => 0,
        ("round" | "trunc", [_, Some(Value::Int(places))]) => (*places).clamp(0, ANY_SCALE.into()) as i8,
        ("extract", [Some(Value::Text(word)), _]) => match unit(word) {
            Some("epoch" | "second") if arguments[1].of != Type::Date => 6,
            Some("millisecond") => 3,
            _ => 0,
        },
        _ => ANY_SCALE,
    }
}
