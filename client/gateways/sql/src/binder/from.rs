//! The `FROM` clause: relations, functions and joins.

use super::calls::{function_name, positional};
use super::subqueries::{is_correlated, unnest};
use super::{
    Binder, Context, Missing, Named, Records, Typed, extend, families_of, name_parts, normalized, refuse, unnested,
};
use crate::error::{Error, LIST_RELATIONS, Result, code};
use crate::query::DATABASE;
use crate::scan::{Form, Relation};
use crate::types::Type;
use datafusion::catalog::TableProvider;
use datafusion::common::{Column, TableReference};
use datafusion::datasource::provider_as_source;
use datafusion::functions::core::expr_fn::coalesce;
use datafusion::logical_expr::{Expr, JoinType, LogicalPlanBuilder, Operator, lit};
use datafusion::sql::sqlparser::ast::{self, JoinConstraint, JoinOperator, SetExpr, TableAlias, TableFactor};
use std::sync::Arc;

/// A function or a `VALUES` list: an array for each column.
pub(super) struct Arrays {
    /// With the name of the column, and the type that the elements get.
    columns: Vec<(String, Typed, Type)>,
    alias: Option<TableAlias>,
    /// Whether `columns` holds the values of one record instead of arrays.
    are_values: bool,
}

impl Binder<'_> {
    pub(super) fn from(&mut self, items: &[ast::TableWithJoins]) -> Result<Records> {
        let Some((first, others)) = items.split_first() else {
            return Records::unit();
        };
        let mut left = self.joined(first)?;
        for item in others {
            let nested = TableFactor::NestedJoin {
                table_with_joins: item.clone().into(),
                alias: None,
            };
            let factor = if item.joins.is_empty() { &item.relation } else { &nested };
            left = self.join(left, factor, JoinType::Inner, &JoinConstraint::None)?;
        }
        Ok(left)
    }

    fn joined(&mut self, item: &ast::TableWithJoins) -> Result<Records> {
        let mut left = self.factor(&item.relation)?;
        for join in &item.joins {
            let (kind, constraint) = match &join.join_operator {
                JoinOperator::Join(it) | JoinOperator::Inner(it) | JoinOperator::CrossJoin(it) => (JoinType::Inner, it),
                JoinOperator::Left(it) | JoinOperator::LeftOuter(it) => (JoinType::Left, it),
                JoinOperator::Right(it) | JoinOperator::RightOuter(it) => (JoinType::Right, it),
                JoinOperator::FullOuter(it) => (JoinType::Full, it),
                _ => return Err(Error::unsupported("this kind of join")),
            };
            if *constraint == JoinConstraint::None && !matches!(join.join_operator, JoinOperator::CrossJoin(_)) {
                return Err(Error::new(code::SYNTAX_ERROR, "a join needs ON or USING"));
            }
            left = self.join(left, &join.relation, kind, constraint)?;
        }
        Ok(left)
    }

    fn factor(&mut self, factor: &TableFactor) -> Result<Records> {
        let unit = Records::unit()?;
        if let Some(arrays) = self.arrays(&unit, factor)? {
            return self.expand(&unit, arrays, false);
        }
        match factor {
            TableFactor::Table { sample: Some(_), .. } | TableFactor::Derived { sample: Some(_), .. } => {
                Err(Error::unsupported("TABLESAMPLE").hint("use WHERE random() < 0.01"))
            }
            TableFactor::Table {
                name,
                alias,
                with_hints,
                version: None,
                ..
            } if with_hints.is_empty() => self.relation(&name_parts(name))?.aliased(alias.as_ref()),
            TableFactor::Derived { subquery, alias, .. } => self.query(subquery)?.aliased(alias.as_ref()),
            TableFactor::NestedJoin {
                table_with_joins,
                alias,
            } => self.joined(table_with_joins)?.aliased(alias.as_ref()),
            _ => Err(Error::unsupported(factor)),
        }
    }

    fn relation(&mut self, parts: &[String]) -> Result<Records> {
        let missing = || {
            Error::new(
                code::UNDEFINED_TABLE,
                format!("there is no relation {}", parts.join(".")),
            )
            .hint(LIST_RELATIONS)
        };
        let (table, name) = match parts {
            [name] => match self.cte(name)? {
                Some(records) => return Ok(records),
                None if name.starts_with("pg_") => ("pg_catalog", name),
                None if self.settings.default_table() == "public" => return Err(missing()),
                None => (self.settings.default_table(), name),
            },
            [table, name] => (&**table, name),
            [database, table, name] if database == DATABASE => (&**table, name),
            _ => return Err(missing()),
        };
        let mut records = if super::system::SCHEMAS.contains(&table) {
            self.system_relation(table, name)?.ok_or_else(missing)?
        } else if let Some(relation) = self.known.relations.get(&(table.to_owned(), name.clone())) {
            self.family(name, relation)?
        } else {
            self.missing = Some(Missing::Relation(table.to_owned(), name.clone()));
            return Err(missing());
        };
        for column in &mut records.columns {
            column.relation = vec![table.to_owned(), name.clone()];
        }
        Ok(records)
    }

    fn family(&mut self, name: &str, relation: &Relation) -> Result<Records> {
        self.unrepeatable_steps += 1;
        let mut records = self.scan(name, Arc::new(relation.clone()))?;
        if relation.form != Form::Cells {
            for column in &mut records.columns {
                column.family = Some(relation.source.clone());
            }
        }
        Ok(records)
    }

    pub(super) fn scan(&mut self, name: &str, provider: Arc<dyn TableProvider>) -> Result<Records> {
        let reference = TableReference::bare(self.fresh(name));
        let plan = LogicalPlanBuilder::scan(reference, provider_as_source(provider), None)?.build()?;
        let columns = plan
            .schema()
            .iter()
            .map(|it| Named::new(it.1.name(), Column::from(it), Type::of(it.1.data_type())));
        let columns = columns.collect();
        Ok(Records::new(plan, columns))
    }

    /// `None` unless it is a function or a `VALUES` list. Its arguments may use the columns of `left`.
    fn arrays(&mut self, left: &Records, factor: &TableFactor) -> Result<Option<Arrays>> {
        let (name, arguments, has_ordinality, alias) = match factor {
            TableFactor::Table {
                name,
                args: Some(ast::TableFunctionArgs { args, .. }),
                with_ordinality,
                alias,
                ..
            }
            | TableFactor::Function {
                name,
                args,
                with_ordinality,
                alias,
                ..
            } => (function_name(name)?, positional(args)?, with_ordinality, alias),
            TableFactor::UNNEST {
                array_exprs,
                with_offset: false,
                with_ordinality,
                alias,
                ..
            } if array_exprs.len() == 1 => ("unnest".to_owned(), vec![&array_exprs[0]], with_ordinality, alias),
            TableFactor::Derived {
                lateral: true,
                subquery,
                alias,
                sample: None,
            } => match &*subquery.body {
                SetExpr::Values(values) if subquery.to_string() == values.to_string() => {
                    return Ok(Some(Arrays {
                        alias: alias.clone(),
                        ..self.values(left, values)?
                    }));
                }
                _ => return Ok(None),
            },
            _ => return Ok(None),
        };
        let arguments = self.exprs(&mut Context::of(left), arguments)?;
        self.function_arrays(name, arguments, *has_ordinality, alias.as_ref())
            .map(Some)
    }

    fn function_arrays(
        &mut self,
        name: String,
        arguments: Vec<Typed>,
        has_ordinality: bool,
        alias: Option<&TableAlias>,
    ) -> Result<Arrays> {
        let Some(array) = self.set_function(&name, &arguments)? else {
            refuse(&[(has_ordinality, "WITH ORDINALITY of one value")])?;
            let value = self.call(&name, arguments)?;
            return Ok(Arrays {
                columns: vec![(
                    alias.map_or(name, |alias| normalized(&alias.name)),
                    value.clone(),
                    value.of,
                )],
                alias: alias.cloned(),
                are_values: true,
            });
        };
        let name = alias.map_or(name, |alias| normalized(&alias.name));
        let mut columns = vec![(name.clone(), array.clone(), array.of.element().unwrap_or(array.of))];
        if has_ordinality {
            let bounds = vec![Typed::constant(1, Type::Int8)?, self.call("cardinality", vec![array])?];
            columns.push((
                "ordinality".to_owned(),
                self.call("generate_series", bounds)?,
                Type::Int8,
            ));
        }
        let unnamed = TableAlias {
            explicit: false,
            name: ast::Ident::with_quote('"', name),
            columns: Vec::new(),
            at: None,
        };
        Ok(Arrays {
            columns,
            alias: Some(alias.cloned().unwrap_or(unnamed)),
            are_values: false,
        })
    }

    pub(super) fn values(&mut self, left: &Records, values: &ast::Values) -> Result<Arrays> {
        let mut columns = vec![Vec::new(); values.rows.first().map_or(0, |row| row.content.len())];
        for row in &values.rows {
            refuse(&[(
                row.content.len() != columns.len(),
                "VALUES with records of different lengths",
            )])?;
            for (column, value) in columns.iter_mut().zip(&row.content) {
                column.push(self.expr(&mut Context::of(left), value)?);
            }
        }
        let mut arrays = Vec::new();
        for (at, column) in columns.into_iter().enumerate() {
            let (exprs, of) = self.unify(column)?;
            arrays.push((
                format!("column{}", at + 1),
                self.array(exprs.into_iter().map(|it| Typed::new(it, of)).collect())?,
                of,
            ));
        }
        Ok(Arrays {
            columns: arrays,
            alias: None,
            are_values: false,
        })
    }

    /// The columns of `left`, and a record for each position of the arrays.
    pub(super) fn expand(&mut self, left: &Records, arrays: Arrays, keeps_unmatched: bool) -> Result<Records> {
        let (mut unnested, mut scaled, mut columns) = (Vec::new(), Vec::new(), Vec::new());
        for (name, array, of) in arrays.columns {
            let [element, own] = [(); 2].map(|()| self.fresh(&name));
            let mut value = array;
            if !arrays.are_values {
                unnested.push((value.expr, element.clone()));
                value = Named::new("", Column::from_name(element), of.without_scale()).value();
            }
            scaled.push(self.convert(value, of)?.expr.alias(&own));
            columns.push(Named::new(name, Column::from_name(own), of));
        }
        let plan = extend(unnest(left.plan.clone(), unnested, keeps_unmatched)?, scaled)?;
        let mut records = Records::new(plan, columns).aliased(arrays.alias.as_ref())?;
        records.columns.splice(..0, left.columns.clone());
        records.is_empty = left.is_empty;
        Ok(records)
    }

    fn join(
        &mut self,
        left: Records,
        factor: &TableFactor,
        kind: JoinType,
        constraint: &JoinConstraint,
    ) -> Result<Records> {
        let may_be_lateral = !matches!(
            factor,
            TableFactor::Table { args: None, .. } | TableFactor::Derived { lateral: false, .. }
        );
        let right = if may_be_lateral {
            self.within(&left, |binder| binder.factor(factor))?
        } else {
            self.factor(factor)?
        };
        if may_be_lateral && is_correlated(&right.plan, &left)? {
            return self.join_lateral(&left, factor, right, kind, constraint);
        }
        let is_empty = match kind {
            JoinType::Inner => left.is_empty || right.is_empty,
            JoinType::Left => left.is_empty,
            JoinType::Right => right.is_empty,
            _ => left.is_empty && right.is_empty,
        };
        let shared = shared_columns(&left, &right, constraint).map_err(|(name, error)| {
            let lacks_name = |side: &&Records| side.columns.iter().all(|column| column.name != name);
            let side = [&left, &right].into_iter().find(lacks_name);
            let families = side.map_or(Vec::new(), |side| families_of(&side.columns, &[]));
            self.missing = Some(Missing::Column { name, families });
            error
        })?;
        let product = LogicalPlanBuilder::from(left.plan.clone())
            .cross_join(right.plan.clone())?
            .build()?;
        let mut pairs = Records::new(product, [&left.columns[..], &right.columns].concat());
        pairs.is_empty = left.is_empty || right.is_empty;
        let mut conditions = Vec::new();
        if let JoinConstraint::On(condition) = constraint {
            conditions.push(self.predicate(&mut Context::of(&pairs), condition)?);
        }
        for [a, b] in &shared {
            conditions.push(self.compare_records(
                vec![pairs.columns[*a].value()],
                Operator::Eq,
                vec![pairs.columns[*b].value()],
            )?);
        }
        if !conditions.is_empty() || kind != JoinType::Inner {
            conditions.push(lit(true));
            pairs.plan = LogicalPlanBuilder::from(left.plan)
                .join_on(right.plan, kind, conditions)?
                .build()?;
        }
        pairs.is_empty = is_empty;
        self.merge(pairs, &shared, kind)
    }

    /// Puts one column in front for each pair of a `USING`.
    fn merge(&mut self, mut joined: Records, shared: &[[usize; 2]], kind: JoinType) -> Result<Records> {
        let mut merged = Vec::new();
        for pair in shared {
            let (exprs, of) = self.unify(pair.map(|at| joined.columns[at].value()).into())?;
            let value = match kind {
                JoinType::Full => coalesce(exprs),
                _ => exprs[usize::from(kind == JoinType::Right)].clone(),
            };
            let column = match value {
                Expr::Column(column) => column,
                computed => {
                    let name = self.fresh("using");
                    joined.plan = extend(joined.plan, [computed.alias(&name)])?;
                    Column::from_name(name)
                }
            };
            merged.push(Named::new(&joined.columns[pair[0]].name, column, of));
            pair.iter().for_each(|at| joined.columns[*at].is_merged = true);
        }
        joined.columns.splice(..0, merged);
        Ok(joined)
    }

    fn join_lateral(
        &mut self,
        left: &Records,
        factor: &TableFactor,
        mut right: Records,
        kind: JoinType,
        constraint: &JoinConstraint,
    ) -> Result<Records> {
        let condition = match (kind, constraint) {
            (JoinType::Inner | JoinType::Left, JoinConstraint::On(on)) if unnested(on).to_string() != "true" => {
                Some(on)
            }
            (JoinType::Inner | JoinType::Left, JoinConstraint::On(_) | JoinConstraint::None) => None,
            _ => return Err(Error::unsupported("this kind of LATERAL join")),
        };
        let keeps_unmatched = kind == JoinType::Left;
        if let Some(arrays) = self.arrays(left, factor)?
            && (!keeps_unmatched || condition.is_none())
        {
            let expanded = self.expand(left, arrays, keeps_unmatched)?;
            return self.filter(expanded, condition);
        }
        right = self.within(left, |binder| binder.filter(right, condition))?;
        let is_empty = left.is_empty || (right.is_empty && !keeps_unmatched);
        Ok(Records {
            is_empty,
            ..self.lateral(left, right, keeps_unmatched)?
        })
    }
}

/// The positions, among the columns of both sides, of the pairs that `USING` or `NATURAL` compares. An error comes with
/// the name of its column.
fn shared_columns(
    left: &Records,
    right: &Records,
    constraint: &JoinConstraint,
) -> Result<Vec<[usize; 2]>, (String, Error)> {
    let names: Vec<String> = match constraint {
        JoinConstraint::Using(names) => names.iter().filter_map(|name| name_parts(name).pop()).collect(),
        // A family's columns are not all known.
        JoinConstraint::Natural => return Err((String::new(), Error::unsupported("NATURAL JOIN").hint("use USING"))),
        _ => Vec::new(),
    };
    let position = |side: &Records, name: &String| {
        let mut found = side
            .columns
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.is_merged && it.name == *name);
        let first = found.next();
        let only = if found.next().is_none() { first } else { None };
        let error = || {
            Error::new(
                code::UNDEFINED_COLUMN,
                format!("each side of the join needs one column {name}"),
            )
        };
        only.map(|(at, _)| at).ok_or_else(|| (name.clone(), error()))
    };
    names
        .iter()
        .map(|name| Ok([position(left, name)?, left.columns.len() + position(right, name)?]))
        .collect()
}
