//! Expressions, apart from comparisons and calls.

use super::convert::{number, type_name};
use super::{Binder, Context, Typed, name_parts, normalized};
use crate::error::{Error, Result, code};
use crate::functions::{arrays, opaque};
use crate::types::{Type, Value};
use datafusion::logical_expr::{Expr, Like, lit, not};
use datafusion::sql::sqlparser::ast::{
    self, AccessExpr, BinaryOperator, CastKind, CeilFloorKind, DateTimeField, Expr as Sql, Subscript, TrimWhereField,
    UnaryOperator,
};

const NO_FIELD: CeilFloorKind = CeilFloorKind::DateTimeField(DateTimeField::NoDateTime);

impl Binder<'_> {
    /// Tools ask about indexes and constraints with functions that we lack. Over a relation without records, such an
    /// expression is never evaluated, so it may as well be NULL.
    pub(super) fn expr(&mut self, cx: &mut Context, sql: &Sql) -> Result<Typed> {
        let aggregates = |cx: &Context| cx.steps.as_ref().map_or(0, |steps| steps.aggregates.len());
        let before = aggregates(cx);
        match self.any_expr(cx, sql) {
            Err(error) if cx.input.is_empty && aggregates(cx) == before && is_lacking(&error) => {
                Typed::constant(Value::Null, Type::Unknown)
            }
            bound => bound,
        }
    }

    pub(super) fn exprs<'s>(&mut self, cx: &mut Context, all: impl IntoIterator<Item = &'s Sql>) -> Result<Vec<Typed>> {
        all.into_iter().map(|sql| self.expr(cx, sql)).collect()
    }

    pub(super) fn typed(&mut self, cx: &mut Context, sql: &Sql, of: Type) -> Result<Expr> {
        let value = self.expr(cx, sql)?;
        Ok(self.coerce(value, of)?.expr)
    }

    fn any_expr(&mut self, cx: &mut Context, sql: &Sql) -> Result<Typed> {
        check_precedence(sql)?;
        if let Some(condition) = self.condition(cx, sql)? {
            return Ok(Typed::new(condition, Type::Bool));
        }
        if let Some((name, arguments)) = as_call(sql) {
            let arguments = self.exprs(cx, arguments)?;
            return self.call(&name, arguments);
        }
        match sql {
            Sql::Identifier(name) if name.quote_style.is_none() && normalized(name) == "current_schema" => {
                Typed::constant(self.settings.default_table(), Type::Text)
            }
            Sql::Identifier(name) => self.column(cx.input, std::slice::from_ref(name)),
            Sql::CompoundIdentifier(parts) => self.column(cx.input, parts),
            Sql::Value(value) => self.literal(&value.value),
            Sql::Nested(inner) => self.expr(cx, inner),
            Sql::UnaryOp { op, expr } => match (op, &**expr) {
                (UnaryOperator::Minus, Sql::Value(it)) if matches!(it.value, ast::Value::Number(..)) => {
                    number(&format!("-{it}"))
                }
                (UnaryOperator::Plus, _) => self.expr(cx, expr),
                _ => {
                    let operand = self.expr(cx, expr)?;
                    self.call(&op.to_string(), vec![operand])
                }
            },
            // Text sorts by its bytes in any case.
            Sql::Collate { expr, collation }
                if ["C", "default"].contains(&&*name_parts(collation).pop().unwrap_or_default()) =>
            {
                self.expr(cx, expr)
            }
            Sql::Cast {
                kind: CastKind::Cast | CastKind::DoubleColon,
                expr,
                data_type,
                format: None,
            } => {
                let value = self.expr(cx, expr)?;
                self.cast(value, data_type)
            }
            Sql::TypedString(typed) => {
                let value = self.literal(&typed.value.value)?;
                self.cast(value, &typed.data_type)
            }
            Sql::Interval(interval) => self.interval(cx, interval),
            Sql::Extract { field, expr, .. } => {
                let unit = Typed::constant(field.to_string().to_lowercase().trim_matches('\''), Type::Text)?;
                let value = self.expr(cx, expr)?;
                self.call("extract", vec![unit, value])
            }
            Sql::Case {
                operand,
                conditions,
                else_result,
                ..
            } => self.case(cx, operand.as_deref(), conditions, else_result.as_deref()),
            Sql::Array(array) => {
                let elements = self.exprs(cx, &array.elem)?;
                self.array(elements)
            }
            Sql::CompoundFieldAccess { root, access_chain } => self.subscript(cx, root, access_chain),
            Sql::Function(function) => self.function(cx, function),
            Sql::Subquery(query) => self.scalar_subquery(cx.input, query),
            _ => Err(Error::unsupported(format_args!("the expression {sql}"))),
        }
    }

    /// `None` unless the expression always has the type `bool`.
    fn condition(&mut self, cx: &mut Context, sql: &Sql) -> Result<Option<Expr>> {
        if let Some(like) = self.like(cx, sql)? {
            return Ok(Some(like));
        }
        if let Some(logic) = self.logic(cx, sql)? {
            return Ok(Some(logic));
        }
        Ok(Some(match sql {
            Sql::IsTrue(it) => self.typed(cx, it, Type::Bool)?.is_true(),
            Sql::IsNotTrue(it) => self.typed(cx, it, Type::Bool)?.is_not_true(),
            Sql::IsFalse(it) => self.typed(cx, it, Type::Bool)?.is_false(),
            Sql::IsNotFalse(it) => self.typed(cx, it, Type::Bool)?.is_not_false(),
            Sql::IsUnknown(it) => self.typed(cx, it, Type::Bool)?.is_null(),
            Sql::IsNotUnknown(it) => self.typed(cx, it, Type::Bool)?.is_not_null(),
            Sql::IsNull(it) => self.known(cx, it)?.expr.is_null(),
            Sql::IsNotNull(it) => self.known(cx, it)?.expr.is_not_null(),
            Sql::Exists { subquery, negated } => {
                let exists = self.exists(cx.input, subquery)?;
                if *negated { not(exists) } else { exists }
            }
            _ => return self.comparison(cx, sql),
        }))
    }

    /// `None` unless it is a form of `LIKE`.
    fn like(&mut self, cx: &mut Context, sql: &Sql) -> Result<Option<Expr>> {
        Ok(Some(match sql {
            Sql::Like {
                negated,
                any: true,
                expr,
                pattern,
                escape_char: None,
            }
            | Sql::ILike {
                negated,
                any: true,
                expr,
                pattern,
                escape_char: None,
            } => {
                let Sql::Array(patterns) = super::unnested(pattern) else {
                    return Err(Error::unsupported(sql).hint("list the patterns in ARRAY[…]"));
                };
                let (text, mut any) = (self.typed(cx, expr, Type::Text)?, lit(false));
                for pattern in &patterns.elem {
                    let pattern = self.typed(cx, pattern, Type::Text)?.into();
                    any = any.or(Expr::Like(Like::new(
                        *negated,
                        text.clone().into(),
                        pattern,
                        None,
                        matches!(sql, Sql::ILike { .. }),
                    )));
                }
                any
            }
            Sql::Like {
                negated,
                any: false,
                expr,
                pattern,
                escape_char,
            }
            | Sql::ILike {
                negated,
                any: false,
                expr,
                pattern,
                escape_char,
            } => {
                let (text, mut pattern) = (self.typed(cx, expr, Type::Text)?, self.typed(cx, pattern, Type::Text)?);
                if let Some(escape) = escape_char {
                    let escape = self.expr(cx, escape)?;
                    let arguments = vec![Typed::new(pattern, Type::Text), self.coerce(escape, Type::Text)?];
                    pattern = self
                        .apply("like_escape", arguments, Type::Text, |a| {
                            Ok(with_backslash(a[0].text(), a[1].text())?.into())
                        })
                        .expr;
                }
                Expr::Like(Like::new(
                    *negated,
                    text.into(),
                    pattern.into(),
                    None,
                    matches!(sql, Sql::ILike { .. }),
                ))
            }
            Sql::BinaryOp { left, op, right } if symbol(op).contains("~~") => {
                let (text, pattern) = (self.typed(cx, left, Type::Text)?, self.typed(cx, right, Type::Text)?);
                Expr::Like(Like::new(
                    symbol(op).starts_with('!'),
                    text.into(),
                    pattern.into(),
                    None,
                    symbol(op).ends_with('*'),
                ))
            }
            _ => return Ok(None),
        }))
    }

    /// An expression whose type is text if nothing else decides it.
    pub(super) fn known(&mut self, cx: &mut Context, sql: &Sql) -> Result<Typed> {
        let value = self.expr(cx, sql)?;
        self.with_type(value, Type::Text)
    }

    /// `ARRAY[…]`.
    pub(super) fn array(&mut self, elements: Vec<Typed>) -> Result<Typed> {
        let element = Type::unified(elements.iter().map(|it| it.of))?.without_scale();
        let elements = elements
            .into_iter()
            .map(|it| self.convert(it, element))
            .collect::<Result<_>>()?;
        Ok(self.apply_with("array", true, elements, element.array()?, arrays::build))
    }

    /// `interval '1 day'`, or `interval '1' day`.
    fn interval(&mut self, cx: &mut Context, interval: &ast::Interval) -> Result<Typed> {
        let mut value = self.expr(cx, &interval.value)?;
        let is_plain = interval.last_field.is_none()
            && interval.leading_precision.is_none()
            && interval.fractional_seconds_precision.is_none();
        match (&interval.leading_field, value.as_constant()) {
            (None, _) if is_plain && value.of == Type::Unknown => {}
            (Some(unit), Some(Value::Text(count))) if is_plain && count.parse::<i64>().is_ok() => {
                value = Typed::constant(format!("{count} {unit}"), Type::Unknown)?;
            }
            _ => return Err(Error::unsupported(interval).hint("write an interval as '1 day 2 hours'")),
        }
        self.convert(value, Type::Interval)
    }

    fn case(
        &mut self,
        cx: &mut Context,
        operand: Option<&Sql>,
        whens: &[ast::CaseWhen],
        otherwise: Option<&Sql>,
    ) -> Result<Typed> {
        let mut conditions = Vec::new();
        for when in whens {
            conditions.push(match operand {
                Some(operand) => {
                    self.compare_sql(cx, operand, datafusion::logical_expr::Operator::Eq, &when.condition)?
                }
                None => self.predicate(cx, &when.condition)?,
            });
        }
        let results = self.exprs(cx, whens.iter().map(|when| &when.result).chain(otherwise))?;
        let (results, of) = self.unify(results)?;
        let mut results = results.into_iter();
        let branches = conditions.into_iter().zip(results.by_ref()).collect();
        Ok(Typed::new(opaque::case(branches, results.next(), of), of))
    }

    /// `array[position]`. The parser leaves the dots of a column's name in the chain.
    fn subscript(&mut self, cx: &mut Context, root: &Sql, chain: &[AccessExpr]) -> Result<Typed> {
        let (array, index) = match (root, chain) {
            (_, [AccessExpr::Subscript(Subscript::Index { index })]) => (self.expr(cx, root)?, index),
            (
                Sql::Identifier(relation),
                [
                    AccessExpr::Dot(Sql::Identifier(name)),
                    AccessExpr::Subscript(Subscript::Index { index }),
                ],
            ) => (self.column(cx.input, &[relation.clone(), name.clone()])?, index),
            _ => return Err(Error::unsupported("a slice of an array, or a field of a record,")),
        };
        let element = array
            .of
            .element()
            .ok_or_else(|| Error::unsupported(format_args!("a subscript of {}", array.of)))?;
        let index = Typed::new(self.typed(cx, index, Type::Int8)?, Type::Int8);
        Ok(self.apply("element", vec![array, index], element, arrays::element))
    }
}

/// The parser groups `-a ^ b` and `a ~ b || c` from the right, and PostgreSQL from the left.
fn check_precedence(sql: &Sql) -> Result<()> {
    let is_unclear = match sql {
        Sql::UnaryOp {
            op: UnaryOperator::Minus,
            expr,
        } => matches!(**expr, Sql::BinaryOp { .. }),
        Sql::BinaryOp { op, right, .. } => symbol(op).contains('~') && matches!(**right, Sql::BinaryOp { .. }),
        _ => false,
    };
    if is_unclear {
        return Err(Error::unsupported(sql).hint("add parentheses"));
    }
    Ok(())
}

fn is_lacking(error: &Error) -> bool {
    [
        code::FEATURE_NOT_SUPPORTED,
        code::UNDEFINED_FUNCTION,
        code::DATATYPE_MISMATCH,
    ]
    .contains(&&*error.code)
}

/// The operator, also if it is written `OPERATOR(pg_catalog.=)`.
pub(super) fn symbol(op: &BinaryOperator) -> String {
    match op {
        BinaryOperator::PGCustomBinaryOperator(parts) => parts.last().cloned().unwrap_or_default(),
        other => other.to_string(),
    }
}

/// The function and the arguments for which a special syntax stands.
fn as_call(sql: &Sql) -> Option<(String, Vec<&Sql>)> {
    let (name, arguments): (&str, Vec<&Sql>) = match sql {
        Sql::BinaryOp { left, op, right } => return Some((symbol(op), vec![left, right])),
        Sql::AtTimeZone { timestamp, time_zone } => ("timezone", vec![time_zone, timestamp]),
        Sql::Ceil { expr, field } if *field == NO_FIELD => ("ceil", vec![expr]),
        Sql::Floor { expr, field } if *field == NO_FIELD => ("floor", vec![expr]),
        Sql::Position { expr, r#in } => ("strpos", vec![r#in, expr]),
        Sql::Substring {
            expr,
            substring_from: Some(from),
            substring_for,
            shorthand,
            ..
        } => {
            let name = if *shorthand { "substr" } else { "substring" };
            (
                name,
                [&**expr, from].into_iter().chain(substring_for.as_deref()).collect(),
            )
        }
        Sql::Trim {
            trim_where,
            trim_what,
            expr,
            trim_characters,
        } => {
            let name = match trim_where {
                Some(TrimWhereField::Leading) => "ltrim",
                Some(TrimWhereField::Trailing) => "rtrim",
                _ => "btrim",
            };
            (
                name,
                [&**expr]
                    .into_iter()
                    .chain(trim_what.as_deref())
                    .chain(trim_characters.iter().flatten())
                    .collect(),
            )
        }
        _ => return None,
    };
    Some((name.to_owned(), arguments))
}

/// The name that PostgreSQL gives a column without an alias.
pub(super) fn default_name(sql: &Sql) -> String {
    /// A weak name, that of a type or `case`, gives way to one further out.
    fn name(sql: &Sql) -> Option<(String, bool)> {
        let strong = |name: &str| Some((name.to_owned(), true));
        let or_weak = |inner: Option<&Sql>, weak: &str| {
            inner
                .and_then(name)
                .filter(|it| it.1)
                .or(Some((weak.to_owned(), false)))
        };
        match sql {
            Sql::Identifier(it) => strong(&normalized(it)),
            Sql::CompoundIdentifier(parts) => strong(&normalized(parts.last()?)),
            Sql::Nested(inner) | Sql::Collate { expr: inner, .. } => name(inner),
            Sql::CompoundFieldAccess { root, access_chain } => {
                let field = access_chain.iter().rev().find_map(|it| {
                    if let AccessExpr::Dot(field) = it {
                        Some(field)
                    } else {
                        None
                    }
                });
                name(field.unwrap_or(root))
            }
            Sql::Cast { expr, data_type, .. } => or_weak(Some(expr), type_name(data_type).0.trim_end_matches("[]")),
            Sql::TypedString(typed) => or_weak(None, &type_name(&typed.data_type).0),
            Sql::Interval(_) => or_weak(None, "interval"),
            Sql::Case { else_result, .. } => or_weak(else_result.as_deref(), "case"),
            Sql::Function(function) => strong(&name_parts(&function.name).pop()?),
            Sql::Extract { .. } => strong("extract"),
            Sql::Position { .. } => strong("position"),
            Sql::Array(_) => strong("array"),
            Sql::Exists { negated: false, .. } => strong("exists"),
            Sql::Subquery(query) => match query.body.as_select()?.projection.first()? {
                ast::SelectItem::UnnamedExpr(first) => strong(&default_name(first)),
                ast::SelectItem::ExprWithAlias { alias, .. } => strong(&normalized(alias)),
                _ => None,
            },
            Sql::BinaryOp { .. } => None,
            _ => strong(&as_call(sql)?.0),
        }
    }
    name(sql).map_or("?column?".to_owned(), |(name, _)| name)
}

/// The pattern of a `LIKE … ESCAPE`, with the default escape character.
fn with_backslash(pattern: &str, escape: &str) -> Result<String> {
    if escape.chars().count() > 1 {
        let message = "the ESCAPE of a LIKE must be empty or one character";
        return Err(Error::new(code::INVALID_ESCAPE_SEQUENCE, message));
    }
    let (mut converted, mut is_escaped) = (String::new(), false);
    for c in pattern.chars() {
        let escapes = !is_escaped && escape.starts_with(c);
        if escapes || (c == '\\' && !is_escaped) {
            converted.push('\\');
        }
        if !escapes {
            converted.push(c);
        }
        is_escaped = escapes;
    }
    Ok(converted)
}
