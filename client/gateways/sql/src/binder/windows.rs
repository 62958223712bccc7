//! Windows, their frames, and the functions that exist only over one.

use super::aggregates::Clauses;
use super::{Binder, Context, Typed, normalized, refuse};
use crate::error::{Error, Result, code};
use crate::functions::moving::Moving;
use crate::types::{Type, Value, Zone};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::ScalarValue;
use datafusion::execution::FunctionRegistry;
use datafusion::logical_expr::expr::{NullTreatment, WindowFunction, WindowFunctionParams};
use datafusion::logical_expr::{
    AggregateUDF, Expr, LogicalPlan, SortExpr, WindowFrame, WindowFrameBound, WindowFrameUnits,
    WindowFunctionDefinition, cast,
};
use datafusion::sql::sqlparser::ast::{self, NamedWindowExpr, WindowSpec, WindowType};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Window {
    pub(super) partition: Vec<Expr>,
    pub(super) order: Vec<SortExpr>,
    pub(super) frame: WindowFrame,
}

impl Binder<'_> {
    pub(super) fn window(&mut self, cx: &mut Context, over: &WindowType) -> Result<Window> {
        let spec = match over {
            WindowType::WindowSpec(spec) => inherit(spec.clone(), cx.windows)?,
            WindowType::NamedWindow(name) => named(name, cx.windows)?,
        };
        let mut window = Window {
            partition: Vec::new(),
            order: self.sort_exprs(cx, &spec.order_by)?,
            frame: WindowFrame::new((!spec.order_by.is_empty()).then_some(false)),
        };
        for key in &spec.partition_by {
            let key = self.known(cx, key)?;
            window.partition.push(self.key(key)?);
        }
        window.partition.retain(|key| key.as_literal().is_none());
        let Some(frame) = &spec.window_frame else {
            return Ok(window);
        };
        let mut bounds = Vec::new();
        for bound in [
            &frame.start_bound,
            frame.end_bound.as_ref().unwrap_or(&ast::WindowFrameBound::CurrentRow),
        ] {
            let mut offset = |offset: &Option<Box<ast::Expr>>| match (offset, frame.units, &spec.order_by[..]) {
                (None, ..) => Ok(ScalarValue::UInt64(None)),
                (Some(offset), ast::WindowFrameUnits::Range, [key]) => {
                    self.distance(cx, &key.expr, offset, &mut window.order[0])
                }
                (Some(_), ast::WindowFrameUnits::Range, _) => {
                    Err(Error::new(code::SYNTAX_ERROR, "this RANGE needs one ORDER BY column"))
                }
                (Some(offset), ..) => Ok(ScalarValue::UInt64(Some(self.count(offset)?.unwrap_or(0) as u64))),
            };
            bounds.push(match bound {
                ast::WindowFrameBound::CurrentRow => WindowFrameBound::CurrentRow,
                ast::WindowFrameBound::Preceding(it) => WindowFrameBound::Preceding(offset(it)?),
                ast::WindowFrameBound::Following(it) => WindowFrameBound::Following(offset(it)?),
            });
        }
        window.frame = WindowFrame::new_bounds(frame.units.into(), bounds[0].clone(), bounds[1].clone());
        window.frame.regularize_order_bys(&mut window.order)?;
        Ok(window)
    }

    /// The offset of a `RANGE`. It makes the window's key a number of the same type.
    fn distance(
        &mut self,
        cx: &mut Context,
        key: &ast::Expr,
        offset: &ast::Expr,
        sort: &mut SortExpr,
    ) -> Result<ScalarValue> {
        let mut key = self.known(cx, key)?;
        let offset = self.expr(cx, offset)?;
        let unsupported = Error::unsupported(format_args!("this RANGE over {}", key.of));
        if key.of == Type::Date {
            key = self.convert(key, Type::Timestamp)?;
        }
        let distance = match key.of {
            Type::Timestamp | Type::Timestamptz => {
                let has_even_days = key.of == Type::Timestamp || self.settings.zone() == Zone::UTC;
                sort.expr = cast(key.expr, DataType::Int64);
                match self.coerce(offset, Type::Interval)?.as_constant() {
                    Some(Value::Interval(span)) if span.months == 0 && (span.days == 0 || has_even_days) => {
                        span.length().into()
                    }
                    Some(Value::Null) => 0_i64.into(),
                    _ => return Err(unsupported.hint("give a fixed length, such as '24 hours'")),
                }
            }
            of if of.is_integer() || of == Type::Float8 => {
                let of = if of == Type::Float8 { of } else { Type::Int8 };
                sort.expr = self.convert(key, of)?.expr;
                self.coerce(offset, of)?
                    .expr
                    .as_literal()
                    .ok_or(unsupported.clone())?
                    .clone()
            }
            _ => return Err(unsupported),
        };
        if !distance.is_null() && distance < ScalarValue::new_zero(&distance.data_type())? {
            return Err(unsupported);
        }
        Ok(distance)
    }

    /// `None` if it is an aggregate.
    pub(super) fn window_function(
        &mut self,
        cx: &mut Context,
        name: &str,
        nulls: Option<ast::NullTreatment>,
        arguments: &[Typed],
        clauses: &Clauses,
    ) -> Result<Option<Typed>> {
        let constant = |binder: &mut Self, value: &Typed, of: Type| {
            let converted = binder.coerce(value.clone(), of)?.expr;
            refuse(&[(
                converted.as_literal().is_none(),
                &format!("{name} with a further argument that is not constant"),
            )])?;
            Ok::<_, Error>(converted)
        };
        let (exprs, of) = match (name, arguments) {
            ("row_number" | "rank" | "dense_rank", []) => (Vec::new(), Type::Int8),
            ("percent_rank" | "cume_dist", []) => (Vec::new(), Type::Float8),
            ("ntile", [count]) => (vec![constant(self, count, Type::Int8)?], Type::Int4),
            ("first_value" | "last_value", [value])
            | ("nth_value", [value, _])
            | ("lag" | "lead", [value] | [value, _] | [value, _, _]) => {
                let (_, of) = self.unify([value].into_iter().chain(arguments.get(2)).cloned().collect())?;
                let mut exprs = vec![self.convert(value.clone(), of)?.expr];
                for (argument, of) in arguments[1..].iter().zip([Type::Int8, of]) {
                    exprs.push(constant(self, argument, of)?);
                }
                let position = exprs.get(1).and_then(Expr::as_literal);
                refuse(&[(
                    name == "nth_value" && matches!(position, Some(ScalarValue::Int64(Some(..1)))),
                    "a position below 1",
                )])?;
                (exprs, of)
            }
            _ => return Ok(None),
        };
        let (Some(window), None) = (&clauses.window, &clauses.filter) else {
            return Err(Error::unsupported(format_args!("FILTER with {name}")));
        };
        let mut call = window.call(self.state.udwf(name)?.into(), exprs);
        if call.params.order_by.is_empty() && ["row_number", "ntile", "lag", "lead"].contains(&name) {
            call.params.order_by = cx.input.inherited_order(name)?;
        }
        call.params.null_treatment = nulls.map(NullTreatment::from);
        let column = self.step(&mut cx.steps(name)?.windows, name, call.into());
        Ok(Some(Typed::new(cast(column, of.data_type()), of)))
    }
}

impl Window {
    /// True if the window has no order, although the result of `function` over its frame depends on the order.
    pub(super) fn has_undefined_order(&self, function: &str) -> bool {
        const BY_POSITION: [&str; 5] = ["first_value", "last_value", "nth_value", "array_agg", "string_agg"];
        let is_whole = self.frame.start_bound.is_unbounded() && self.frame.end_bound.is_unbounded();
        let counts_rows = self.frame.units == WindowFrameUnits::Rows && !is_whole;
        let has_order = self.order.iter().any(|key| key.expr.as_literal().is_none());
        !has_order && (counts_rows || BY_POSITION.contains(&function))
    }

    pub(super) fn call(&self, fun: WindowFunctionDefinition, args: Vec<Expr>) -> WindowFunction {
        let params = WindowFunctionParams {
            args,
            partition_by: self.partition.clone(),
            order_by: self.order.clone(),
            window_frame: self.frame.clone(),
            filter: None,
            null_treatment: None,
            distinct: false,
        };
        WindowFunction { fun, params }
    }

    pub(super) fn aggregate(
        &self,
        mut function: Arc<AggregateUDF>,
        arguments: Vec<Expr>,
        filter: Option<Expr>,
    ) -> Expr {
        // DataFusion would also reverse the order of an array, to save a sort.
        if (!self.frame.is_ever_expanding() && function.name() != "count") || function.name() == "array_agg" {
            function = Arc::new(Moving(function).into());
        }
        let mut call = self.call(function.into(), arguments);
        call.params.filter = filter.map(Box::new);
        call.into()
    }

    /// One in which a record's frame ends with it.
    pub(super) fn running(partition: Vec<Expr>, order: Vec<SortExpr>) -> Window {
        let frame = WindowFrame::new_bounds(
            WindowFrameUnits::Rows,
            WindowFrameBound::Preceding(ScalarValue::UInt64(None)),
            WindowFrameBound::CurrentRow,
        );
        Window {
            partition,
            order,
            frame,
        }
    }
}

/// Adds a node for each order that the calls need.
pub(super) fn add_windows(mut plan: LogicalPlan, mut calls: Vec<(Expr, String)>) -> Result<LogicalPlan> {
    let keys = |call: &Expr| match call {
        Expr::WindowFunction(it) => Some((it.params.partition_by.clone(), it.params.order_by.clone())),
        _ => None,
    };
    while let Some(first) = calls.first().map(|(call, _)| keys(call)) {
        let alike = calls
            .extract_if(.., |(call, _)| keys(call) == first)
            .map(|(call, name)| call.alias(name));
        plan = LogicalPlan::Window(datafusion::logical_expr::Window::try_new(
            alike.collect(),
            Arc::new(plan),
        )?);
    }
    Ok(plan)
}

/// A definition can use only earlier ones.
fn named(name: &ast::Ident, definitions: &[ast::NamedWindowDefinition]) -> Result<WindowSpec> {
    let at = definitions.iter().position(|it| normalized(&it.0) == normalized(name));
    let at = at.ok_or_else(|| Error::new(code::UNDEFINED_OBJECT, format!("there is no window {name}")))?;
    match &definitions[at].1 {
        NamedWindowExpr::WindowSpec(spec) => inherit(spec.clone(), &definitions[..at]),
        NamedWindowExpr::NamedWindow(other) => named(other, &definitions[..at]),
    }
}

fn inherit(mut spec: WindowSpec, definitions: &[ast::NamedWindowDefinition]) -> Result<WindowSpec> {
    if let Some(name) = spec.window_name.take() {
        let base = named(&name, definitions)?;
        let has_two_orders = !spec.order_by.is_empty() && !base.order_by.is_empty();
        refuse(&[(
            !spec.partition_by.is_empty() || has_two_orders || base.window_frame.is_some(),
            "overriding a clause of a window",
        )])?;
        spec.partition_by = base.partition_by;
        spec.order_by.extend(base.order_by);
    }
    Ok(spec)
}
