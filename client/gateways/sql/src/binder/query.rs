//! A whole query: `WITH`, set operations, `VALUES` and `LIMIT`.

use super::select::Output;
use super::subqueries::is_correlated;
use super::{Binder, Context, Named, Records, Typed, extend, name_parts, normalized, project, refuse};
use crate::error::{Error, Result, code};
use crate::scan::Once;
use crate::types::{Type, Value};
use datafusion::arrow::datatypes::{Field, Schema};
use datafusion::common::Column;
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::functions_aggregate::expr_fn::{max, min};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, ident, lit};
use datafusion::sql::sqlparser::ast::{
    self, LimitClause, OrderByKind, SetExpr, SetOperator, SetQuantifier, visit_relations,
};
use std::ops::ControlFlow;
use std::sync::Arc;

/// A query of a `WITH`. It is bound anew for each use, so that its columns get other names, unless it is shared.
pub(super) struct Cte {
    definition: ast::Cte,
    is_recursive: bool,
    /// The number of enclosing queries.
    depth: usize,
    uses: usize,
    /// The statement names it more than once, or calls it `MATERIALIZED`.
    is_repeated: bool,
    /// The records of the first use, if a second read could give others.
    shared: Option<Shared>,
    /// While the second half of a recursive query is bound, the records of the previous round.
    previous_round: Option<Records>,
}

#[derive(Clone)]
struct Shared {
    once: Once,
    /// One for each column of the records.
    columns: Vec<Named>,
}

impl Binder<'_> {
    pub(super) fn query(&mut self, query: &ast::Query) -> Result<Records> {
        let visible = self.ctes.len();
        for definition in query.with.iter().flat_map(|with| &with.cte_tables) {
            refuse(&[(
                !matches!(
                    *definition.query.body,
                    SetExpr::Select(_) | SetExpr::Query(_) | SetExpr::Values(_) | SetExpr::SetOperation { .. }
                ),
                "a WITH that is not a query",
            )])?;
            self.ctes.push(Cte {
                definition: definition.clone(),
                is_recursive: query.with.as_ref().is_some_and(|with| with.recursive),
                depth: self.outer.len(),
                uses: 0,
                is_repeated: definition.materialized == Some(ast::CteAsMaterialized::Materialized)
                    || mentions(query, definition) - mentions(&definition.query, definition) > 1,
                shared: None,
                previous_round: None,
            });
        }
        let records = self.ordered(query).and_then(|records| self.limit(records, query));
        self.ctes.truncate(visible);
        records
    }

    fn ordered(&mut self, query: &ast::Query) -> Result<Records> {
        let has_extension = query.for_clause.is_some()
            || query.settings.is_some()
            || query.format_clause.is_some()
            || !query.pipe_operators.is_empty();
        refuse(&[
            (!query.locks.is_empty(), "FOR UPDATE"),
            (has_extension, "a clause of another dialect"),
        ])?;
        let order = match query.order_by.as_ref().map(|it| &it.kind) {
            None => &[][..],
            Some(OrderByKind::Expressions(order)) => order,
            Some(OrderByKind::All(_)) => return Err(Error::unsupported("ORDER BY ALL")),
        };
        if let SetExpr::Select(select) = &*query.body {
            return self.select(select, order);
        }
        let mut records = self.body(&query.body)?;
        if !order.is_empty() {
            let outputs = Vec::from_iter(records.columns.iter().map(Output::of));
            let keys = self.sort_keys(&mut Context::of(&records), order, &outputs)?;
            let sorts: Vec<_> = keys.into_iter().map(|key| self.sort_expr(key)).collect::<Result<_>>()?;
            records = records.sorted(sorts);
        }
        Ok(records)
    }

    fn body(&mut self, body: &SetExpr) -> Result<Records> {
        match body {
            SetExpr::Select(select) => self.select(select, &[]),
            SetExpr::Query(query) => self.query(query),
            SetExpr::Values(values) => {
                let unit = Records::unit()?;
                let arrays = self.values(&unit, values)?;
                self.expand(&unit, arrays, false)
            }
            SetExpr::SetOperation {
                left,
                op,
                set_quantifier,
                right,
            } => {
                let keeps_duplicates = *set_quantifier == SetQuantifier::All;
                refuse(&[
                    (
                        keeps_duplicates && *op != SetOperator::Union,
                        "EXCEPT ALL or INTERSECT ALL",
                    ),
                    (
                        !matches!(
                            set_quantifier,
                            SetQuantifier::All | SetQuantifier::Distinct | SetQuantifier::None
                        ),
                        "BY NAME",
                    ),
                ])?;
                let (left, right) = (self.body(left)?, self.body(right)?);
                self.set_operation([left, right], *op, keeps_duplicates)
            }
            _ => Err(Error::new(
                code::READ_ONLY_SQL_TRANSACTION,
                "tidemark-sql runs only queries",
            )),
        }
    }

    /// `EXCEPT` and `INTERSECT` group the records of both sides, and look at which sides a group has.
    fn set_operation(&mut self, sides: [Records; 2], op: SetOperator, keeps_duplicates: bool) -> Result<Records> {
        let [left, right] = &sides;
        if left.columns.len() != right.columns.len() {
            return Err(Error::new(
                code::SYNTAX_ERROR,
                format!("the sides of a {op} have different numbers of columns"),
            ));
        }
        let mut columns = Vec::new();
        for pair in left.columns.iter().zip(&right.columns) {
            let mut of = Type::unified([pair.0, pair.1].map(|it| if it.is_quoted { Type::Unknown } else { it.of }))?;
            if pair.0.is_quoted || pair.1.is_quoted {
                of = of.without_scale();
            }
            let column = Column::from_name(self.fresh(&pair.0.name));
            columns.push(Named {
                family: pair.0.family.clone(),
                ..Named::new(&pair.0.name, column, of)
            });
        }
        let (side, is_empty) = (self.fresh("side"), left.is_empty && right.is_empty);
        let mut plans = Vec::new();
        for (number, records) in (0..).zip(sides) {
            plans.push(extend(self.conform(records, &columns)?, [lit(number).alias(&side)])?);
        }
        let mut plan = LogicalPlanBuilder::from(plans.remove(0)).union(plans.remove(0))?;
        if !keeps_duplicates {
            let ends = [(); 2].map(|()| self.fresh("side"));
            let (first, last) = (ident(&ends[0]), ident(&ends[1]));
            let aggregates = [min(ident(&side)).alias(&ends[0]), max(ident(&side)).alias(&ends[1])];
            plan = plan
                .aggregate(columns.iter().map(|it| it.value().expr), aggregates)?
                .filter(match op {
                    SetOperator::Union => lit(true),
                    SetOperator::Intersect => first.lt(last),
                    _ => last.eq(lit(0)),
                })?;
        }
        Ok(Records {
            is_empty,
            ..Records::new(plan.build()?, columns)
        })
    }

    /// Gives records the names and types of these columns.
    fn conform(&mut self, records: Records, columns: &[Named]) -> Result<LogicalPlan> {
        let pairs = records.columns.iter().zip(columns);
        let exprs = pairs.map(|(own, to)| Ok(self.convert(own.value(), to.of)?.expr.alias(to.column.name())));
        project(records.plan.clone(), exprs.collect::<Result<_>>()?)
    }

    fn limit(&mut self, mut records: Records, query: &ast::Query) -> Result<Records> {
        let (mut count, mut offset) = (None, 0);
        match &query.limit_clause {
            None => {}
            Some(LimitClause::LimitOffset {
                limit,
                offset: skipped,
                limit_by,
            }) if limit_by.is_empty() => {
                count = limit.as_ref().map(|it| self.count(it)).transpose()?.flatten();
                offset = skipped
                    .as_ref()
                    .map(|it| self.count(&it.value))
                    .transpose()?
                    .flatten()
                    .unwrap_or(0);
            }
            Some(other) => return Err(Error::unsupported(other)),
        }
        if let Some(fetch) = &query.fetch {
            refuse(&[(fetch.with_ties || fetch.percent || count.is_some(), &fetch.to_string())])?;
            count = fetch.quantity.as_ref().map_or(Ok(Some(1)), |it| self.count(it))?;
        }
        if count.is_some() || offset > 0 {
            records.plan = LogicalPlanBuilder::from(records.plan).limit(offset, count)?.build()?;
        }
        Ok(records)
    }

    /// A constant number of records. `None` is NULL.
    pub(super) fn count(&mut self, sql: &ast::Expr) -> Result<Option<usize>> {
        let value = self.expr(&mut Context::of(&Records::unit()?), sql)?;
        match self.convert(value, Type::Int8)?.as_constant() {
            Some(Value::Null) => Ok(None),
            Some(Value::Int(count @ 0..)) => Ok(Some(count as usize)),
            _ => Err(Error::new(
                code::INVALID_PARAMETER_VALUE,
                format!("{sql} must be a constant of at least 0"),
            )),
        }
    }

    pub(super) fn cte(&mut self, name: &str) -> Result<Option<Records>> {
        let Some(at) = self
            .ctes
            .iter()
            .rposition(|it| normalized(&it.definition.alias.name) == name)
        else {
            return Ok(None);
        };
        self.ctes[at].uses += 1;
        if let Some(previous) = self.ctes[at].previous_round.take() {
            return Ok(Some(previous));
        }
        if let Some(shared) = self.ctes[at].shared.clone() {
            return self.shared_records(shared).map(Some);
        }
        // It sees only what was visible where it is defined.
        let later = self.ctes.split_off(at);
        let inner = self.outer.split_off(later[0].depth);
        let earlier_steps = self.unrepeatable_steps;
        let definition = &later[0].definition;
        let records = if later[0].is_recursive {
            self.recursive(definition)
        } else {
            self.query(&definition.query)
        };
        let records = records.and_then(|it| it.aliased(Some(&definition.alias)));
        self.outer.extend(inner);
        self.ctes.extend(later);
        let records = records?;
        if self.unrepeatable_steps == earlier_steps {
            return Ok(Some(records));
        }
        if !self.ctes[at].is_repeated {
            if self.outer.len() > self.ctes[at].depth {
                self.inlined.push(records.plan.clone());
            }
            return Ok(Some(records));
        }
        let shared = self.share(records)?;
        self.ctes[at].shared = Some(shared.clone());
        self.shared_records(shared).map(Some)
    }

    fn share(&mut self, records: Records) -> Result<Shared> {
        for columns in &self.outer {
            let outer = Records::new(records.plan.clone(), columns.clone());
            let refused = "a WITH that is materialized or used twice, and that uses a column of an outer query";
            refuse(&[(is_correlated(&records.plan, &outer)?, refused)])?;
        }
        let values = records.columns.iter();
        let values = Vec::from_iter(values.map(|it| it.value().expr.alias(self.fresh(&it.name))));
        Ok(Shared {
            once: Once::new(project(records.plan, values)?),
            columns: records.columns,
        })
    }

    fn shared_records(&mut self, shared: Shared) -> Result<Records> {
        let mut records = self.scan("with", Arc::new(shared.once))?;
        for (own, like) in records.columns.iter_mut().zip(shared.columns) {
            let column = own.column.clone();
            *own = Named { column, ..like };
        }
        Ok(records)
    }

    fn recursive(&mut self, definition: &ast::Cte) -> Result<Records> {
        let SetExpr::SetOperation {
            left,
            op: SetOperator::Union,
            set_quantifier,
            right,
        } = &*definition.query.body
        else {
            return self.query(&definition.query);
        };
        refuse(&[(
            definition.query.to_string() != definition.query.body.to_string(),
            "this clause of a recursive query",
        )])?;
        let first = self.body(left)?.aliased(Some(&definition.alias))?;
        let mut columns = first.columns.clone();
        for column in &mut columns {
            column.column = Column::from_name(self.fresh(&column.name));
            column.of = if column.of == Type::Unknown {
                Type::Text
            } else {
                column.of.without_scale()
            };
        }
        let fields = Vec::from_iter(
            columns
                .iter()
                .map(|it| Field::new(it.column.name(), it.of.data_type(), true)),
        );
        let table = self.fresh("round");
        let mut previous = self.scan(
            "round",
            Arc::new(CteWorkTable::new(&table, Arc::new(Schema::new(fields)))),
        )?;
        for (own, like) in previous.columns.iter_mut().zip(&columns) {
            *own = Named {
                column: own.column.clone(),
                ..like.clone()
            };
        }
        self.ctes.push(Cte {
            definition: definition.clone(),
            is_recursive: false,
            depth: self.outer.len(),
            uses: 0,
            is_repeated: false,
            shared: None,
            previous_round: Some(previous),
        });
        let next = self.body(right);
        let uses = self.ctes.pop().map_or(0, |cte| cte.uses);
        let next = next?;
        if uses == 0 {
            return self.query(&definition.query);
        }
        refuse(&[(uses > 1 || next.columns.len() != columns.len(), "this recursive query")])?;
        let (first, next) = (self.conform(first, &columns)?, self.conform(next, &columns)?);
        let plan =
            LogicalPlanBuilder::from(first).to_recursive_query(table, next, *set_quantifier != SetQuantifier::All)?;
        Ok(Records::new(plan.build()?, columns))
    }
}

/// How often a query has a relation with the name of a `WITH`.
fn mentions(query: &ast::Query, definition: &ast::Cte) -> usize {
    let name = [normalized(&definition.alias.name)];
    let mut count = 0;
    let _ = visit_relations(query, |relation| {
        count += usize::from(name_parts(relation) == name);
        ControlFlow::<()>::Continue(())
    });
    count
}

impl Typed {
    /// Whether it is a quoted constant that has no type yet.
    pub(super) fn is_quoted(&self) -> bool {
        self.of == Type::Unknown && matches!(&self.expr, Expr::Literal(text, _) if !text.is_null())
    }
}
