//! `GROUP BY`. Grouping sets are a union of plain aggregates, each of which the nodes may compute.

use super::comparisons::fields;
use super::select::{Output, output};
use super::{Binder, Context, Records, Steps, Typed, families_of, normalized, project, refuse, unnested};
use crate::error::{Error, Result, code};
use crate::types::{Type, Value};
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::functions_aggregate::expr_fn::count;
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, LogicalPlanBuilder, ident, lit};
use datafusion::sql::sqlparser::ast::{Expr as Sql, GroupByExpr};
use std::sync::Arc;

const SETS_MAX: usize = 64;

pub(super) struct Grouping {
    /// The grouping keys, each with the name of its column.
    keys: Vec<(Typed, String)>,
    /// The positions of the keys of each set.
    sets: Vec<Vec<usize>>,
}

/// One group of all records.
impl Default for Grouping {
    fn default() -> Grouping {
        Grouping {
            keys: Vec::new(),
            sets: vec![Vec::new()],
        }
    }
}

/// A key as the statement has written it, and its position among the distinct keys.
struct WrittenKey<'a> {
    sql: &'a Sql,
    at: usize,
}

impl Binder<'_> {
    pub(super) fn grouping(
        &mut self,
        input: &Records,
        clause: &GroupByExpr,
        outputs: &[Output],
    ) -> Result<Option<Grouping>> {
        let items = match clause {
            GroupByExpr::Expressions(items, modifiers) if modifiers.is_empty() => items,
            _ => return Err(Error::unsupported(clause)),
        };
        let mut grouping = Grouping::default();
        let mut written = Vec::new();
        for item in items {
            let mut alternatives = Vec::new();
            for set in sets_of(item)? {
                let mut keys = Vec::new();
                for sql in set {
                    let at = self.group_key(&mut grouping, input, sql, outputs)?;
                    written.push(WrittenKey { sql, at });
                    keys.push(at);
                }
                alternatives.push(keys);
            }
            let sets = grouping
                .sets
                .iter()
                .flat_map(|set| alternatives.iter().map(|more| [&set[..], more].concat()));
            grouping.sets = sets.collect();
            refuse(&[(grouping.sets.len() > SETS_MAX, "so many grouping sets")])?;
        }
        grouping.check_aliases(&written, input)?;
        let has_constant = grouping.keys.iter().any(|(key, _)| key.expr.as_literal().is_some());
        refuse(&[(has_constant && grouping.sets.len() > 1, "a constant in grouping sets")])?;
        Ok((!items.is_empty()).then_some(grouping))
    }

    /// Unlike in `ORDER BY`, a bare name is an output only if no input has it.
    fn group_key(&mut self, grouping: &mut Grouping, input: &Records, sql: &Sql, outputs: &[Output]) -> Result<usize> {
        let is_input = match unnested(sql) {
            Sql::Identifier(name) => input.columns.iter().any(|it| it.name == normalized(name)),
            _ => false,
        };
        let found = if is_input { None } else { output(sql, outputs)? };
        let key = match found {
            Some(key) => key,
            None => self.known(&mut Context::of(input), sql)?,
        };
        if !key
            .expr
            .column_refs()
            .iter()
            .all(|it| input.plan.schema().has_column(it))
        {
            return Err(Error::new(
                code::GROUPING_ERROR,
                "GROUP BY cannot use an aggregate, a window or a set",
            ));
        }
        refuse(&[(key.of == Type::Json, "grouping by JSON")])?;
        if let Some(at) = grouping.keys.iter().position(|(earlier, _)| *earlier == key) {
            return Ok(at);
        }
        grouping.keys.push((key, self.fresh("key")));
        Ok(grouping.keys.len() - 1)
    }
}

impl Grouping {
    /// A key that names an output would mean a family's column instead, if the family had one of that name. That makes
    /// the statement invalid, unless the other keys determine the output. Such a statement has two meanings.
    fn check_aliases(&self, written: &[WrittenKey], input: &Records) -> Result<()> {
        if families_of(&input.columns, &[]).is_empty() {
            return Ok(());
        }
        for key in written {
            let Sql::Identifier(name) = unnested(key.sql) else {
                continue;
            };
            let others = written.iter().filter(|other| other.sql != key.sql);
            let others = Grouping {
                keys: others.map(|other| self.keys[other.at].clone()).collect(),
                ..Grouping::default()
            };
            let is_output = input.columns.iter().all(|it| it.name != normalized(name));
            if is_output && others.rebase(&mut self.keys[key.at].0.expr.clone(), input).is_ok() {
                let message = format!("in GROUP BY, {name} could be an output or a column of a family");
                return Err(Error::new(code::AMBIGUOUS_COLUMN, message).hint("write the output's number instead"));
            }
        }
        Ok(())
    }

    /// Whether there is a group even without records.
    pub(super) fn has_total(&self) -> bool {
        self.sets.iter().any(Vec::is_empty)
    }

    /// Makes an expression use the keys in place of the input.
    pub(super) fn rebase(&self, expr: &mut Expr, input: &Records) -> Result<()> {
        let rebased = std::mem::take(expr).transform_down(|expr| {
            if let Some((_, name)) = self
                .keys
                .iter()
                .find(|(key, _)| key.expr == expr && expr.as_literal().is_none())
            {
                return Ok(Transformed::new(ident(name), true, TreeNodeRecursion::Jump));
            }
            match input.columns.iter().find(|it| expr.try_as_col() == Some(&it.column)) {
                Some(column) => Err(Error::new(
                    code::GROUPING_ERROR,
                    format!("{} must be in GROUP BY or in an aggregate", column.name),
                )
                .into()),
                None => Ok(Transformed::no(expr)),
            }
        });
        *expr = rebased?.data;
        Ok(())
    }

    pub(super) fn plan(&self, input: LogicalPlan, steps: &Steps) -> Result<LogicalPlan> {
        let input = Arc::new(input);
        let mut all = self.one_set(&input, &self.sets[0], steps)?;
        for set in &self.sets[1..] {
            all = LogicalPlanBuilder::from(all)
                .union(self.one_set(&input, set, steps)?)?
                .build()?;
        }
        Ok(all)
    }

    fn one_set(&self, input: &Arc<LogicalPlan>, set: &[usize], steps: &Steps) -> Result<LogicalPlan> {
        let (mut keys, mut columns) = (Vec::new(), Vec::new());
        for (at, (key, name)) in self.keys.iter().enumerate() {
            if set.contains(&at) {
                keys.push(key.expr.clone().alias(name));
                columns.push(ident(name));
            } else {
                columns.push(Typed::constant(Value::Null, key.of)?.expr.alias(name));
            }
        }
        let mut aggregates = Vec::from_iter(steps.aggregates.iter().map(|(call, name)| call.clone().alias(name)));
        columns.extend(steps.aggregates.iter().map(|(_, name)| ident(name)));
        if keys.is_empty() && aggregates.is_empty() {
            aggregates.push(count(lit(1_i64)));
        }
        for (arguments, name) in &steps.groupings {
            let mut bits = 0;
            for argument in arguments {
                let at = self.keys.iter().position(|(key, _)| key.expr == *argument);
                let at = at.ok_or_else(|| Error::new(code::GROUPING_ERROR, "grouping() takes the keys of GROUP BY"))?;
                bits = bits << 1 | i32::from(!set.contains(&at));
            }
            columns.push(lit(bits).alias(name));
        }
        project(
            LogicalPlan::Aggregate(Aggregate::try_new(input.clone(), keys, aggregates)?),
            columns,
        )
    }
}

/// The sets of keys for which an item of `GROUP BY` stands.
fn sets_of(item: &Sql) -> Result<Vec<Vec<&Sql>>> {
    Ok(match item {
        Sql::GroupingSets(sets) => sets.iter().map(|set| set.iter().collect()).collect(),
        Sql::Rollup(levels) => (0..=levels.len())
            .rev()
            .map(|count| levels[..count].iter().flatten().collect())
            .collect(),
        Sql::Cube(sides) => {
            refuse(&[(sides.len() > SETS_MAX.ilog2() as usize, "so many grouping sets")])?;
            let chosen = |bits: usize| {
                sides
                    .iter()
                    .enumerate()
                    .filter(move |(at, _)| bits >> at & 1 == 0)
                    .flat_map(|(_, keys)| keys)
            };
            (0..1 << sides.len()).map(|bits| chosen(bits).collect()).collect()
        }
        _ => vec![fields(item).iter().collect()],
    })
}
