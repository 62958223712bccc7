//! Parses statements, and rewrites the parts of PostgreSQL's dialect that DataFusion lacks.

use super::{DATABASE, Settings, system};
use crate::error::{Error, Result, code};
use datafusion::sql::sqlparser::ast::{
    Array, BinaryOperator, CastKind, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Query, Select,
    SelectItem, SetExpr, SetOperator, SetQuantifier, Statement, Value, Visit, Visitor, visit_expressions_mut,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use pgwire::api::Type;
use pgwire::types::FromSqlText;
use std::ops::ControlFlow;

pub fn statements(text: &str) -> Result<Vec<Statement>> {
    tracing::debug!(text, "a statement");
    let statements = Parser::parse_sql(&PostgreSqlDialect {}, text)?;
    let adapt = |statement| {
        if system::is_catalog_query(&statement) {
            system::adapt(text, statement)
        } else {
            Ok(statement)
        }
    };
    statements.into_iter().map(adapt).collect()
}

/// The query for `SHOW` and these words.
pub fn show(words: &[Ident]) -> Result<Option<Statement>> {
    let name = words
        .iter()
        .map(|word| word.value.to_lowercase())
        .collect::<Vec<_>>()
        .join(".");
    let name = match &*name {
        "time.zone" => "timezone",
        "transaction.isolation.level" => "transaction_isolation",
        name => name,
    };
    let text = format!(
        "SELECT current_setting({}) AS {}",
        string(name),
        Ident::with_quote('"', name)
    );
    Ok(statements(&text)?.pop())
}

/// Calls `change` for each expression, after those within it.
pub fn rewrite(statement: &mut Statement, mut change: impl FnMut(&mut Expr) -> Result<()>) -> Result<()> {
    let flow = visit_expressions_mut(statement, |expr| {
        change(expr).map_or_else(ControlFlow::Break, ControlFlow::Continue)
    });
    flow.break_value().map_or(Ok(()), Err)
}

/// Replaces the functions that read settings, and `= ANY` of constants, which only `IN` can push down.
pub(super) fn simplify(statement: &mut Statement, settings: &Settings) -> Result<()> {
    rewrite(statement, |expr| {
        if let Expr::AnyOp {
            left,
            compare_op: BinaryOperator::Eq,
            right,
            ..
        } = expr
            && let Some(list) = elements(right)?
        {
            *expr = match list.len() {
                0 => Expr::value(Value::Boolean(false)),
                _ => Expr::InList {
                    expr: left.clone(),
                    list,
                    negated: false,
                },
            };
        }
        if let Expr::AtTimeZone { timestamp, time_zone } = expr {
            *expr = fill("timezone($1, $2)", &[time_zone, timestamp])?;
        }
        let Some((name, arguments)) = call(expr) else {
            return Ok(());
        };
        match (&*name, arguments.first().and_then(|first| text_of(first))) {
            ("current_setting", Some(name)) => *expr = string(settings.get(name)?),
            ("current_schema", None) => *expr = string(settings.default_table()),
            ("to_regtype", _) if arguments.len() == 1 => {
                *expr = fill("(SELECT oid FROM pg_catalog.pg_type WHERE typname = $1)", &arguments)?;
            }
            ("current_catalog", None) => *expr = string(DATABASE),
            ("version", None) => {
                let (theirs, ours) = (settings.get("server_version")?, env!("CARGO_PKG_VERSION"));
                *expr = string(format!("PostgreSQL {theirs} (tidemark-sql {ours})"));
            }
            _ => {}
        }
        Ok(())
    })
}

/// DataFusion ignores the `ALL` of `EXCEPT ALL` and `INTERSECT ALL`.
pub(super) fn refuse_multisets(statement: &Statement) -> Result<()> {
    fn has_one(body: &SetExpr) -> bool {
        let SetExpr::SetOperation {
            op,
            set_quantifier,
            left,
            right,
        } = body
        else {
            return false;
        };
        (*op != SetOperator::Union && *set_quantifier == SetQuantifier::All) || has_one(left) || has_one(right)
    }
    struct Search;
    impl Visitor for Search {
        type Break = Error;

        fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
            if !has_one(&query.body) {
                return ControlFlow::Continue(());
            }
            let error = Error::new(
                code::FEATURE_NOT_SUPPORTED,
                "EXCEPT ALL and INTERSECT ALL are not supported",
            );
            ControlFlow::Break(error.hint("leave out ALL, or number the duplicates with row_number()"))
        }
    }
    statement.visit(&mut Search).break_value().map_or(Ok(()), Err)
}

/// The names that PostgreSQL would give the columns of the result, if it has no `*`.
pub(super) fn column_names(statement: &Statement) -> Option<Vec<String>> {
    fn name(expr: &Expr) -> Option<String> {
        match expr {
            Expr::Identifier(name) => Some(normalized(name)),
            Expr::CompoundIdentifier(names) => names.last().map(normalized),
            Expr::Cast { expr, .. } | Expr::Nested(expr) => name(expr),
            _ => Some(call(expr)?.0),
        }
    }
    let Statement::Query(query) = statement else {
        return None;
    };
    let mut body = &*query.body;
    while let SetExpr::SetOperation { left, .. } = body {
        body = left;
    }
    let names = body.as_select()?.projection.iter().map(|item| match item {
        SelectItem::UnnamedExpr(expr) => Some(name(expr).unwrap_or_else(|| "?column?".to_owned())),
        SelectItem::ExprWithAlias { alias, .. } => Some(normalized(alias)),
        _ => None,
    });
    names.collect()
}

/// Whether any `SELECT` has a `*`.
pub(super) fn has_wildcard(statement: &Statement) -> bool {
    struct Search;
    impl Visitor for Search {
        type Break = ();

        fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
            select.projection.iter().try_for_each(|item| match item {
                SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..) => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            })
        }
    }
    statement.visit(&mut Search).is_break()
}

/// The name, without its schema, and the arguments of a function call.
pub(super) fn call(expr: &Expr) -> Option<(String, Vec<&Expr>)> {
    let Expr::Function(function) = expr else { return None };
    let arguments = match &function.args {
        FunctionArguments::List(list) => &list.args[..],
        _ => &[],
    };
    let arguments = arguments.iter().filter_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
        _ => None,
    });
    Some((normalized(function.name.0.last()?.as_ident()?), arguments.collect()))
}

pub fn string(text: impl Into<String>) -> Expr {
    Expr::value(Value::SingleQuotedString(text.into()))
}

pub fn array(elem: Vec<Expr>) -> Expr {
    Expr::Array(Array { elem, named: true })
}

pub fn cast(expr: Expr, type_name: &str) -> Expr {
    let parser = Parser::new(&PostgreSqlDialect {}).try_with_sql(type_name);
    Expr::Cast {
        kind: CastKind::Cast,
        expr: expr.into(),
        data_type: parser
            .and_then(|mut parser| parser.parse_data_type())
            .expect("callers name built-in types"),
        array: false,
        format: None,
    }
}

/// The expression `template`, with these for `$1` and so on.
fn fill(template: &str, arguments: &[&Expr]) -> Result<Expr> {
    let mut filled = Parser::new(&PostgreSqlDialect {})
        .try_with_sql(template)?
        .parse_expr()?;
    let _ = visit_expressions_mut(&mut filled, |expr| {
        if let Some(at) = placeholder(expr) {
            *expr = arguments[at].clone();
        }
        ControlFlow::<()>::Continue(())
    });
    Ok(filled)
}

/// The index of the parameter, if it is `$N`.
pub fn placeholder(expr: &Expr) -> Option<usize> {
    match expr {
        Expr::Value(value) => match &value.value {
            Value::Placeholder(name) => parameter_index(name),
            _ => None,
        },
        _ => None,
    }
}

pub fn parameter_index(name: &str) -> Option<usize> {
    usize::from(name.strip_prefix('$')?.parse::<u16>().ok()?).checked_sub(1)
}

fn normalized(name: &Ident) -> String {
    if name.quote_style.is_some() {
        name.value.clone()
    } else {
        name.value.to_ascii_lowercase()
    }
}

fn text_of(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Value(value) => match &value.value {
            Value::SingleQuotedString(text) => Some(text),
            _ => None,
        },
        _ => None,
    }
}

/// The elements of `ARRAY['a', 'b']` or `'{a,b}'`.
fn elements(expr: &Expr) -> Result<Option<Vec<Expr>>> {
    if let Expr::Array(array) = expr {
        return Ok(Some(array.elem.clone()));
    }
    let Some(text) = text_of(expr) else { return Ok(None) };
    let texts = Vec::<Option<String>>::from_sql_text(&Type::TEXT_ARRAY, text.as_bytes(), &Default::default());
    let texts = texts.map_err(|error| Error::new(code::DATA_EXCEPTION, error))?;
    Ok(Some(
        texts
            .into_iter()
            .map(|text| text.map_or(Expr::value(Value::Null), string))
            .collect(),
    ))
}
