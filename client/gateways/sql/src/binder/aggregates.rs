//! Aggregates, with PostgreSQL's result types. Each is built from DataFusion's, so that a mean is a sum and a count
//! that the nodes can compute.

use super::calls::positional;
use super::select::Direction;
use super::windows::Window;
use super::{Binder, Context, Typed, refuse};
use crate::error::{Error, Result, code};
use crate::functions::opaque::guarded;
use crate::functions::{Body, arrays};
use crate::types::{Interval, Type, Value};
use datafusion::arrow::datatypes::DataType;
use datafusion::execution::FunctionRegistry;
use datafusion::functions::core::expr_fn::coalesce;
use datafusion::logical_expr::expr::AggregateFunction;
use datafusion::logical_expr::{Expr, SortExpr, cast, ident, lit, when};
use datafusion::sql::sqlparser::ast::{
    self, DuplicateTreatment, FunctionArg, FunctionArgExpr, FunctionArgumentClause, FunctionArguments,
};

/// PostgreSQL's names, and DataFusion's.
const SPREADS: [(&str, &str); 6] = [
    ("stddev", "stddev"),
    ("stddev_samp", "stddev"),
    ("stddev_pop", "stddev_pop"),
    ("variance", "var"),
    ("var_samp", "var"),
    ("var_pop", "var_pop"),
];
const OF_PAIRS: [&str; 6] = [
    "corr",
    "covar_pop",
    "covar_samp",
    "regr_slope",
    "regr_intercept",
    "regr_r2",
];
const OTHERS: [&str; 19] = [
    "count",
    "sum",
    "avg",
    "min",
    "max",
    "bool_and",
    "every",
    "bool_or",
    "array_agg",
    "string_agg",
    "percentile_cont",
    "percentile_disc",
    "mode",
    "approx_percentile_cont",
    "first_value",
    "last_value",
    "first",
    "last",
    "grouping",
];

/// The clauses of a call, which apply to each aggregate that it is built from.
#[derive(Clone, Default)]
pub(super) struct Clauses {
    pub(super) is_distinct: bool,
    pub(super) filter: Option<Expr>,
    pub(super) order: Vec<SortExpr>,
    pub(super) window: Option<Window>,
}

impl Binder<'_> {
    /// `None` if the function is neither an aggregate nor has a window.
    pub(super) fn aggregate(
        &mut self,
        cx: &mut Context,
        name: &str,
        function: &ast::Function,
    ) -> Result<Option<Typed>> {
        let is_known = OTHERS.contains(&name) || OF_PAIRS.contains(&name) || SPREADS.iter().any(|it| it.0 == name);
        let FunctionArguments::List(list) = &function.args else {
            return Ok(None);
        };
        if !is_known && function.over.is_none() {
            return Ok(None);
        }
        let mut arguments = match &list.args[..] {
            [FunctionArg::Unnamed(FunctionArgExpr::Wildcard)] if name == "count" => {
                vec![Typed::constant(1, Type::Int8)?]
            }
            all => self.exprs(cx, positional(all)?)?,
        };
        let mut clauses = Clauses {
            is_distinct: list.duplicate_treatment == Some(DuplicateTreatment::Distinct),
            filter: function.filter.as_ref().map(|it| self.predicate(cx, it)).transpose()?,
            order: Vec::new(),
            window: function.over.as_ref().map(|it| self.window(cx, it)).transpose()?,
        };
        for argument in &mut arguments {
            argument.expr = guarded(clauses.filter.clone(), argument.expr.clone(), argument.of);
        }
        for clause in &list.clauses {
            let FunctionArgumentClause::OrderBy(order) = clause else {
                return Err(Error::unsupported(clause));
            };
            clauses.order = self.sort_exprs(cx, order)?;
        }
        if let Some(window) = &clauses.window {
            if window.has_undefined_order(name) {
                cx.input.refuse_if_sorted(name)?;
            }
            refuse(&[(
                clauses.is_distinct || !clauses.order.is_empty() || !function.within_group.is_empty(),
                "DISTINCT or ORDER BY before OVER",
            )])?;
            if let Some(result) = self.window_function(cx, name, function.null_treatment, &arguments, &clauses)? {
                return Ok(Some(result));
            }
        }
        refuse(&[(function.null_treatment.is_some(), "IGNORE NULLS with an aggregate")])?;
        let result = match &function.within_group[..] {
            [] => self.plain_aggregate(cx, name, &arguments, clauses)?,
            [order] => self.ordered_set(cx, name, &arguments, order, clauses)?,
            _ => None,
        };
        let types = Vec::from_iter(arguments.iter().map(|it| it.of.to_string())).join(", ");
        let unknown = || {
            Error::new(
                code::UNDEFINED_FUNCTION,
                format!("the aggregate {name}({types}) is not supported"),
            )
        };
        result.map(Some).ok_or_else(unknown)
    }

    fn plain_aggregate(
        &mut self,
        cx: &mut Context,
        name: &str,
        arguments: &[Typed],
        mut clauses: Clauses,
    ) -> Result<Option<Typed>> {
        let is_number = |value: &Typed| value.of != Type::Unknown && value.of.widens_to(Type::Float8);
        let value = match arguments.first() {
            Some(first) => self.with_type(first.clone(), Type::Text)?,
            None => return Ok(None),
        };
        if !["array_agg", "string_agg", "first_value", "last_value"].contains(&name) {
            clauses.order.clear();
        } else if clauses.order.is_empty() && !clauses.is_distinct && clauses.window.is_none() && name.ends_with("agg")
        {
            clauses.order = cx.input.inherited_order(name)?;
        }
        let (of, clauses) = (value.of, &mut clauses);
        Ok(Some(match (name, &arguments[1..]) {
            ("count", []) => {
                let counted = if clauses.is_distinct {
                    self.key(value)?
                } else {
                    value.expr
                };
                Typed::new(self.native(cx, name, vec![counted], clauses)?, Type::Int8)
            }
            ("sum", []) if is_number(&value) || of == Type::Interval => self.sum(cx, value, clauses)?,
            ("avg", []) if is_number(&value) || of == Type::Interval => {
                let count = Typed::new(self.native(cx, "count", vec![value.expr.clone()], clauses)?, Type::Int8);
                let value = if of.is_integer() {
                    self.convert(value, Type::Int8)?
                } else {
                    value
                };
                let sum = self.sum(cx, value, clauses)?;
                self.call("/", vec![sum, count])?
            }
            ("min" | "max", []) if of == Type::Interval => {
                let length = Typed::new(self.native(cx, name, vec![self.key(value)?], clauses)?, Type::Int8);
                self.apply("interval", vec![length], of, |a| {
                    Ok(Interval::of_length(a[0].int()).into())
                })
            }
            ("min" | "max", []) if of != Type::Bool => {
                Typed::new(self.native(cx, name, vec![self.key(value)?], clauses)?, of)
            }
            ("bool_and" | "every" | "bool_or", []) if of == Type::Bool => Typed::new(
                self.native(cx, &name.replace("every", "bool_and"), vec![value.expr], clauses)?,
                of,
            ),
            ("array_agg", []) => self.collect(cx, value, clauses)?,
            ("string_agg", [separator]) if of == Type::Text && separator.expr.column_refs().is_empty() => {
                self.join_texts(cx, value, separator, clauses)?
            }
            ("first_value" | "last_value", []) if !clauses.order.is_empty() => {
                Typed::new(self.native(cx, name, vec![value.expr], clauses)?, of)
            }
            // TimescaleDB's.
            ("first" | "last", [time]) if clauses.window.is_none() => {
                clauses.order = vec![self.key(time.clone())?.sort(true, name == "last")];
                Typed::new(
                    self.native(cx, &format!("{name}_value"), vec![value.expr], clauses)?,
                    of,
                )
            }
            ("grouping", _) => {
                let column = self.fresh(name);
                cx.steps(name)?
                    .groupings
                    .push((arguments.iter().map(|it| it.expr.clone()).collect(), column.clone()));
                Typed::new(ident(column), Type::Int4)
            }
            _ if arguments.iter().all(is_number) => return self.statistic(cx, name, arguments, clauses),
            _ => return Ok(None),
        }))
    }

    fn statistic(
        &mut self,
        cx: &mut Context,
        name: &str,
        arguments: &[Typed],
        clauses: &Clauses,
    ) -> Result<Option<Typed>> {
        refuse(&[(clauses.is_distinct, &format!("{name} of distinct values"))])?;
        let (native, of) = match (SPREADS.iter().find(|it| it.0 == name), arguments) {
            (Some((_, native)), [value]) => (
                *native,
                if value.of == Type::Float8 {
                    value.of
                } else {
                    Type::NUMERIC
                },
            ),
            (None, [_, _]) if OF_PAIRS.contains(&name) => (name, Type::Float8),
            _ => return Ok(None),
        };
        let floats = arguments
            .iter()
            .map(|it| Ok(self.convert(it.clone(), Type::Float8)?.expr));
        let floats: Vec<Expr> = floats.collect::<Result<_>>()?;
        let mut result = self.native(cx, native, floats.clone(), clauses)?;
        // Where a value is constant, DataFusion divides by rounding errors.
        if let [y, x] = &floats[..]
            && !name.starts_with("covar")
        {
            let mut of_pairs = clauses.clone();
            of_pairs.keep(x.clone().is_not_null().and(y.clone().is_not_null()));
            let mut varies = |it: &Expr| {
                let least = self.native(cx, "min", vec![it.clone()], &of_pairs)?;
                Ok::<_, Error>(least.lt(self.native(cx, "max", vec![it.clone()], &of_pairs)?))
            };
            let (x_varies, y_varies) = (varies(x)?, varies(y)?);
            result = match name {
                "corr" => when(y_varies, result).end()?,
                "regr_r2" => when(y_varies, result).otherwise(lit(1.0))?,
                _ => result,
            };
            result = when(x_varies, result).end()?;
        }
        self.convert(Typed::new(result, Type::Float8), of).map(Some)
    }

    /// A sum of `bigint` is a `numeric`, and cannot overflow.
    fn sum(&mut self, cx: &mut Context, value: Typed, clauses: &Clauses) -> Result<Typed> {
        let (summed, of) = match value.of {
            Type::Int2 | Type::Int4 => (cast(value.expr, DataType::Int64), Type::Int8),
            Type::Int8 => (cast(value.expr, DataType::Decimal128(38, 0)), Type::Numeric(0)),
            Type::Interval => return self.sum_of_intervals(cx, &value, clauses),
            of => (value.expr, of),
        };
        Ok(Typed::new(
            cast(self.native(cx, "sum", vec![summed], clauses)?, of.data_type()),
            of,
        ))
    }

    fn sum_of_intervals(&mut self, cx: &mut Context, value: &Typed, clauses: &Clauses) -> Result<Typed> {
        refuse(&[(clauses.is_distinct, "a sum of distinct intervals")])?;
        let parts: [(&str, Body); 3] = [
            ("months", |a| Ok(a[0].interval().months.into())),
            ("days", |a| Ok(a[0].interval().days.into())),
            ("micros", |a| Ok(a[0].interval().micros.into())),
        ];
        let mut sums = Vec::new();
        for (name, body) in parts {
            let sum = self.sum(cx, self.apply(name, vec![value.clone()], Type::Int8, body), clauses)?;
            sums.push(self.convert(sum, Type::Int8)?);
        }
        Ok(self.apply("interval", sums, Type::Interval, |a| {
            Ok(Interval::new(a[0].int(), a[1].int(), a[2].int()).into())
        }))
    }

    /// `string_agg`.
    fn join_texts(
        &mut self,
        cx: &mut Context,
        value: Typed,
        separator: &Typed,
        clauses: &mut Clauses,
    ) -> Result<Typed> {
        clauses.keep(value.expr.clone().is_not_null());
        let texts = self.collect(cx, value, clauses)?;
        let separator = self.coerce(separator.clone(), Type::Text)?;
        let separator = Typed::new(coalesce(vec![separator.expr, lit("")]), Type::Text);
        self.call("array_to_string", vec![texts, separator])
    }

    /// `array_agg`. Distinct values are sorted, as in PostgreSQL.
    fn collect(&mut self, cx: &mut Context, value: Typed, clauses: &mut Clauses) -> Result<Typed> {
        let (of, element) = (value.of.array()?, value.of.without_scale());
        let value = self.convert(value, element)?;
        if !clauses.is_distinct {
            return Ok(Typed::new(self.native(cx, "array_agg", vec![value.expr], clauses)?, of));
        }
        // DataFusion may take the order of another aggregate.
        let order = std::mem::take(&mut clauses.order).pop();
        let (descends, nulls_first) = order.map_or((false, false), |it| (!it.asc, it.nulls_first));
        refuse(&[(element == Type::Interval, "an array of distinct intervals")])?;
        let values = Typed::new(self.native(cx, "array_agg", vec![value.expr], clauses)?, of);
        let arguments = vec![
            values,
            Typed::constant(descends, Type::Bool)?,
            Typed::constant(nulls_first, Type::Bool)?,
        ];
        Ok(self.apply("sorted", arguments, of, arrays::sort_elements))
    }

    /// `name(fraction) WITHIN GROUP (ORDER BY value)`.
    fn ordered_set(
        &mut self,
        cx: &mut Context,
        name: &str,
        arguments: &[Typed],
        order: &ast::OrderByExpr,
        mut clauses: Clauses,
    ) -> Result<Option<Typed>> {
        let (name, body, takes): (&'static str, Body, usize) = match name {
            "percentile_cont" => ("percentile_cont", arrays::percentile_cont, 1),
            "approx_percentile_cont" => ("approx_percentile_cont", arrays::percentile_cont, 1),
            "percentile_disc" => ("percentile_disc", arrays::percentile_disc, 1),
            "mode" => ("mode", arrays::mode, 0),
            _ => return Ok(None),
        };
        if arguments.len() != takes {
            return Ok(None);
        }
        let mut value = self.known(cx, &order.expr)?;
        let of = value.of.without_scale();
        if name.ends_with("cont") && of != Type::Interval {
            value = self.coerce(value, Type::Float8)?;
        }
        // An interval is sorted and interpolated as its length.
        if of == Type::Interval {
            let length = Typed::new(self.key(value)?, Type::Int8);
            value = self.convert(length, Type::Float8)?;
        }
        let descends = !Direction::of(&order.options)?.ascends;
        let mut result = value.of.without_scale();
        let mut fractions = Vec::new();
        for fraction in arguments {
            let is_array = fraction.of.element().is_some();
            refuse(&[(is_array && of == Type::Interval, "several percentiles of intervals")])?;
            result = if is_array { result.array()? } else { result };
            fractions.push(self.coerce(
                fraction.clone(),
                if is_array { Type::Float8.array()? } else { Type::Float8 },
            )?);
        }
        if name.starts_with("approx") {
            clauses.order = vec![value.expr.clone().sort(!descends, false)];
            return Ok(Some(Typed::new(
                self.native(cx, name, vec![value.expr, fractions.remove(0).expr], &clauses)?,
                Type::Float8,
            )));
        }
        clauses.keep(self.key(value.clone())?.is_not_null());
        let values = [
            self.collect(cx, value, &mut clauses)?,
            Typed::constant(descends, Type::Bool)?,
        ];
        let chosen = self.apply(name, values.into_iter().chain(fractions).collect(), result, body);
        if of == Type::Interval {
            return Ok(Some(self.apply("interval", vec![chosen], of, |a| {
                Ok(Value::from(Interval::of_length(a[0].float().round_ties_even() as i64)))
            })));
        }
        Ok(Some(chosen))
    }

    /// The column of one of DataFusion's aggregates.
    fn native(&mut self, cx: &mut Context, name: &str, arguments: Vec<Expr>, clauses: &Clauses) -> Result<Expr> {
        let function = self.state.udaf(name)?;
        if let Some(window) = &clauses.window {
            let call = window.aggregate(function, arguments, clauses.filter.clone());
            return Ok(self.step(&mut cx.steps(name)?.windows, name, call));
        }
        let filter = clauses.filter.clone().map(Box::new);
        let call = AggregateFunction::new_udf(
            function,
            arguments,
            clauses.is_distinct,
            filter,
            clauses.order.clone(),
            None,
        );
        let call = Expr::AggregateFunction(call);
        let columns = call.column_refs();
        if !columns.iter().all(|it| cx.input.plan.schema().has_column(it)) {
            return Err(Error::new(
                code::GROUPING_ERROR,
                format!("{name} cannot contain an aggregate, a window or a set"),
            ));
        }
        // PostgreSQL would compute it in the outer query.
        refuse(&[(
            columns.is_empty() && super::subqueries::has_outer_columns(&call),
            "an aggregate of only outer columns",
        )])?;
        Ok(self.step(&mut cx.steps(name)?.aggregates, name, call))
    }

    /// Adds a call unless it is there, and returns its column.
    pub(super) fn step(&mut self, calls: &mut Vec<(Expr, String)>, name: &str, call: Expr) -> Expr {
        if let Some((_, column)) = calls.iter().find(|(earlier, _)| *earlier == call) {
            return ident(column);
        }
        let column = self.fresh(name);
        calls.push((call, column.clone()));
        ident(column)
    }
}

impl Clauses {
    fn keep(&mut self, condition: Expr) {
        self.filter = Some(self.filter.take().into_iter().fold(condition, Expr::and));
    }
}
