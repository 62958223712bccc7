//! A `SELECT`, in the order of its evaluation: records, filter, groups, windows, sets, outputs, `DISTINCT`, order.

use super::expr::default_name;
use super::subqueries::unnest;
use super::windows::{Window, add_windows};
use super::{Binder, Context, Named, Records, Steps, Typed, families_of, name_parts, normalized, refuse, unnested};
use crate::error::{Error, Result, code};
use crate::scan::{Once, Source};
use crate::types::Type;
use datafusion::functions_window::row_number::row_number_udwf;
use datafusion::logical_expr::{
    Aggregate, Expr, JoinType, LogicalPlan, LogicalPlanBuilder, Sort, SortExpr, ident, lit,
};
use datafusion::sql::sqlparser::ast::{
    self, Distinct, Expr as Sql, OrderByExpr, SelectItem, SelectItemQualifiedWildcardKind,
};
use std::sync::Arc;

pub(super) struct Output {
    pub(super) name: String,
    pub(super) value: Typed,
    is_quoted: bool,
    /// A `*` has taken it from this family.
    family: Option<Arc<Source>>,
}

pub(super) struct SortKey {
    value: Typed,
    direction: Direction,
}

#[derive(Clone, Copy)]
pub(super) struct Direction {
    pub(super) ascends: bool,
    nulls_first: bool,
}

impl Direction {
    pub(super) fn of(options: &ast::OrderByOptions) -> Result<Direction> {
        let ascends = match options.sort {
            None | Some(ast::OrderBySort::Asc) => true,
            Some(ast::OrderBySort::Desc) => false,
            Some(ast::OrderBySort::Using(_)) => return Err(Error::unsupported("ORDER BY with USING")),
        };
        let nulls_first = options.nulls_first.unwrap_or(!ascends);
        Ok(Direction { ascends, nulls_first })
    }
}

impl Output {
    pub(super) fn of(column: &Named) -> Output {
        Output {
            name: column.name.clone(),
            value: column.value(),
            is_quoted: false,
            family: column.family.clone(),
        }
    }
}

impl Binder<'_> {
    pub(super) fn select(&mut self, select: &ast::Select, order: &[OrderByExpr]) -> Result<Records> {
        refuse_extensions(select)?;
        let input = self.from(&select.from)?;
        let input = self.filter(input, select.selection.as_ref())?;
        let mut cx = Context {
            input: &input,
            steps: Some(Steps::default()),
            windows: &select.named_window,
        };
        let mut outputs = self.outputs(&mut cx, &select.projection)?;
        let grouping = self.grouping(&input, &select.group_by, &outputs)?;
        let mut having = select
            .having
            .as_ref()
            .map(|it| self.predicate(&mut cx, it))
            .transpose()?;
        let mut order = self.sort_keys(&mut cx, order, &outputs)?;
        let mut distinct_on = Vec::new();
        if let Some(Distinct::On(keys)) = &select.distinct {
            distinct_on = keys
                .iter()
                .map(|key| self.output_or_expr(&mut cx, key, &outputs))
                .collect::<Result<_>>()?;
        }

        let mut steps = cx.steps.take().unwrap_or_default();
        let (mut plan, mut is_empty) = (input.plan.clone(), input.is_empty);
        if grouping.is_some() || having.is_some() || !steps.aggregates.is_empty() || !steps.groupings.is_empty() {
            let grouping = grouping.unwrap_or_default();
            let values = outputs
                .iter_mut()
                .map(|it| &mut it.value)
                .chain(order.iter_mut().map(|it| &mut it.value))
                .chain(&mut distinct_on);
            let later = steps.windows.iter_mut().chain(&mut steps.sets).map(|(call, _)| call);
            for expr in values.map(|it| &mut it.expr).chain(&mut having).chain(later) {
                grouping.rebase(expr, &input)?;
            }
            is_empty &= !grouping.has_total();
            plan = grouping.plan(plan, &steps)?;
        }
        plan = self.keep(plan, having.into_iter().collect())?;
        plan = add_windows(plan, steps.windows)?;
        if !steps.sets.is_empty() {
            plan = unnest(plan, steps.sets, false)?;
        }
        if !distinct_on.is_empty() {
            if order.len() <= distinct_on.len() {
                input.inherited_order("DISTINCT ON")?;
            }
            plan = self.first_of_each(plan, distinct_on, &order, &input.order)?;
        }
        let records = self.finish(plan, outputs, order, select.distinct == Some(Distinct::Distinct))?;
        Ok(Records { is_empty, ..records })
    }

    fn outputs(&mut self, cx: &mut Context, items: &[SelectItem]) -> Result<Vec<Output>> {
        let mut outputs = Vec::new();
        for item in items {
            let (sql, name) = match item {
                SelectItem::UnnamedExpr(sql) => (sql, default_name(sql)),
                SelectItem::ExprWithAlias { expr, alias } => (expr, normalized(alias)),
                _ => {
                    outputs.extend(self.wildcard(cx.input, item)?);
                    continue;
                }
            };
            let mut value = self.expr(cx, sql)?;
            let is_quoted = value.is_quoted();
            // A NULL stays untyped.
            if is_quoted || matches!(value.expr, Expr::Placeholder(_)) {
                value = self.with_type(value, Type::Text)?;
            }
            outputs.push(Output {
                name,
                value,
                is_quoted,
                family: None,
            });
        }
        Ok(outputs)
    }

    fn wildcard(&mut self, input: &Records, item: &SelectItem) -> Result<Vec<Output>> {
        let relation = match item {
            SelectItem::Wildcard(options) if options.to_string().is_empty() => Vec::new(),
            SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(name), options)
                if options.to_string().is_empty() =>
            {
                name_parts(name)
            }
            _ => return Err(Error::unsupported(item)),
        };
        self.starred.extend(families_of(&input.columns, &relation));
        let outputs = Vec::from_iter(input.columns.iter().filter(|it| it.is_in(&relation)).map(Output::of));
        if outputs.is_empty() {
            return Err(Error::new(code::UNDEFINED_TABLE, format!("{item} has no columns")));
        }
        Ok(outputs)
    }

    /// In `ORDER BY` and `DISTINCT ON`, a bare name or number is an output. Within an expression, a name is an input.
    fn output_or_expr(&mut self, cx: &mut Context, sql: &Sql, outputs: &[Output]) -> Result<Typed> {
        let value = match output(sql, outputs)? {
            Some(value) => value,
            None => self.expr(cx, sql)?,
        };
        if value.of == Type::Unknown && matches!(value.expr, Expr::Placeholder(_)) {
            return self.with_type(value, Type::Text);
        }
        Ok(value)
    }

    pub(super) fn sort_keys(
        &mut self,
        cx: &mut Context,
        order: &[OrderByExpr],
        outputs: &[Output],
    ) -> Result<Vec<SortKey>> {
        let keys = order.iter().map(|it| {
            Ok(SortKey {
                value: self.output_or_expr(cx, &it.expr, outputs)?,
                direction: Direction::of(&it.options)?,
            })
        });
        keys.collect()
    }

    /// The order of a window or an aggregate.
    pub(super) fn sort_exprs(&mut self, cx: &mut Context, order: &[OrderByExpr]) -> Result<Vec<SortExpr>> {
        let sorts = order.iter().map(|it| {
            let value = self.known(cx, &it.expr)?;
            self.sort_expr(SortKey {
                value,
                direction: Direction::of(&it.options)?,
            })
        });
        sorts.collect()
    }

    pub(super) fn sort_expr(&self, SortKey { value, direction }: SortKey) -> Result<SortExpr> {
        Ok(self.key(value)?.sort(direction.ascends, direction.nulls_first))
    }

    /// `DISTINCT ON`, as the first record of each window.
    fn first_of_each(
        &mut self,
        plan: LogicalPlan,
        keys: Vec<Typed>,
        order: &[SortKey],
        input_order: &[SortExpr],
    ) -> Result<LogicalPlan> {
        if order.iter().take(keys.len()).any(|sort| !keys.contains(&sort.value)) {
            return Err(Error::new(
                code::SYNTAX_ERROR,
                "ORDER BY must begin with the expressions of DISTINCT ON",
            ));
        }
        let within = order.iter().skip(keys.len()).map(|sort| {
            self.sort_expr(SortKey {
                value: sort.value.clone(),
                ..*sort
            })
        });
        let is_kept = |sort: &&SortExpr| {
            sort.expr
                .column_refs()
                .iter()
                .all(|column| plan.schema().has_column(column))
        };
        let within = within
            .chain(input_order.iter().filter(is_kept).cloned().map(Ok))
            .collect::<Result<_>>()?;
        let window = Window::running(
            keys.into_iter().map(|key| self.key(key)).collect::<Result<_>>()?,
            within,
        );
        let number = self.fresh("row_number");
        let plan = add_windows(
            plan,
            vec![(window.call(row_number_udwf().into(), Vec::new()).into(), number.clone())],
        )?;
        Ok(LogicalPlanBuilder::from(plan)
            .filter(ident(number).eq(lit(1_u64)))?
            .build()?)
    }

    fn finish(
        &mut self,
        plan: LogicalPlan,
        outputs: Vec<Output>,
        order: Vec<SortKey>,
        is_distinct: bool,
    ) -> Result<Records> {
        let mut exprs = Vec::from_iter(outputs.iter().map(|it| it.value.expr.clone()));
        let mut positions = Vec::new();
        for key in &order {
            let position = exprs.iter().position(|it| *it == key.value.expr);
            if position.is_none() && is_distinct {
                return Err(Error::new(
                    code::SYNTAX_ERROR,
                    "with DISTINCT, ORDER BY can use only the outputs",
                ));
            }
            positions.push(position.unwrap_or(exprs.len()));
            exprs.extend(position.is_none().then(|| key.value.expr.clone()));
        }
        let (mut plan, columns) = self.materialize(plan, &exprs)?;
        if is_distinct {
            let all = plan.schema().columns().into_iter().map(Expr::Column).collect();
            plan = LogicalPlan::Aggregate(Aggregate::try_new(Arc::new(plan), all, Vec::new())?);
        }
        let sorts = order.into_iter().zip(positions).map(|(mut key, at)| {
            key.value.expr = Expr::Column(columns[at].clone());
            self.sort_expr(key)
        });
        let sorts = sorts.collect::<Result<_>>()?;
        let named = |(output, column): (Output, _)| Named {
            is_quoted: output.is_quoted,
            family: output.family,
            ..Named::new(output.name, column, output.value.of)
        };
        Ok(Records::new(plan, outputs.into_iter().zip(columns).map(named).collect()).sorted(sorts))
    }
}

impl Records {
    pub(super) fn sorted(mut self, order: Vec<SortExpr>) -> Records {
        if !order.is_empty() {
            self.plan = LogicalPlan::Sort(Sort {
                expr: order.clone(),
                input: Arc::new(self.plan),
                fetch: None,
            });
            self.order = order;
        }
        self
    }

    /// The order in which `function`, which has no order of its own, gets these records. Fails if the statement has
    /// sorted them further below, because PostgreSQL would keep that order.
    pub(super) fn inherited_order(&self, function: &str) -> Result<Vec<SortExpr>> {
        if self.order.is_empty() {
            self.refuse_if_sorted(function)?;
        }
        Ok(self.order.clone())
    }

    pub(super) fn refuse_if_sorted(&self, function: &str) -> Result<()> {
        if !has_sort(&self.plan) {
            return Ok(());
        }
        let error = Error::unsupported(format_args!("{function} that relies on the order of a subquery"));
        Err(error.hint("give it its own ORDER BY, as in array_agg(v ORDER BY timestamp DESC)"))
    }
}

fn has_sort(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Sort(_) => true,
        LogicalPlan::TableScan(scan) => Once::of(scan).is_some_and(|once| has_sort(&once.plan)),
        // Only the left side gives records.
        LogicalPlan::Join(join) if matches!(join.join_type, JoinType::LeftSemi | JoinType::LeftAnti) => {
            has_sort(&join.left)
        }
        _ => plan.inputs().into_iter().any(has_sort),
    }
}

/// The output that a bare name or a position stands for.
pub(super) fn output(sql: &Sql, outputs: &[Output]) -> Result<Option<Typed>> {
    match unnested(sql) {
        Sql::Identifier(name) => {
            let mut found = outputs
                .iter()
                .filter(|it| it.name == normalized(name))
                .map(|it| &it.value);
            let first = found.next();
            if found.any(|other| Some(other) != first) {
                return Err(Error::new(
                    code::AMBIGUOUS_COLUMN,
                    format!("the output {name} is ambiguous"),
                ));
            }
            Ok(first.cloned())
        }
        Sql::Value(value) if matches!(value.value, ast::Value::Number(..)) => {
            let found = value
                .to_string()
                .parse::<usize>()
                .ok()
                .and_then(|number| outputs.get(number.checked_sub(1)?));
            let missing = || Error::new(code::SYNTAX_ERROR, format!("there is no output number {value}"));
            Ok(Some(found.ok_or_else(missing)?.value.clone()))
        }
        _ => Ok(None),
    }
}

fn refuse_extensions(select: &ast::Select) -> Result<()> {
    if select.into.is_some() {
        return Err(Error::new(
            code::READ_ONLY_SQL_TRANSACTION,
            "tidemark-sql runs only queries",
        ));
    }
    let clauses = [
        select.top.is_some(),
        select.exclude.is_some(),
        select.prewhere.is_some(),
        select.qualify.is_some(),
        select.value_table_mode.is_some(),
        !select.lateral_views.is_empty(),
        !select.connect_by.is_empty(),
        !select.cluster_by.is_empty(),
        !select.distribute_by.is_empty(),
        !select.sort_by.is_empty(),
    ];
    refuse(&[(clauses.contains(&true), "a clause of another dialect")])
}
