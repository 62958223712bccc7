//! `AND`, `OR` and `NOT`, and the filters that are built from them.
//!
//! DataFusion simplifies `x IN (1, 2) AND x IN (3, 4)` to false, although it is NULL if `x` is. A filter drops both, so
//! it may see its terms. Anywhere else they are opaque.

use super::{Binder, Context, Records, extend, unnested};
use crate::error::Result;
use crate::functions::opaque::{guarded, opaque};
use crate::types::Type;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, ident, not};
use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr as Sql, UnaryOperator};

impl Binder<'_> {
    /// `WHERE`.
    pub(super) fn filter(&mut self, mut input: Records, condition: Option<&Sql>) -> Result<Records> {
        let (mut terms, mut joins) = (Vec::<Expr>::new(), Vec::new());
        for term in condition.into_iter().flat_map(conjuncts) {
            if let Some(join) = self.semi_join(&input, term)? {
                joins.push(join);
                continue;
            }
            // Terms on other columns would keep this one from reaching its relation.
            let term = self.predicate(&mut Context::of(&input), term)?;
            let related = terms
                .iter()
                .filter(|it| !it.column_refs().is_disjoint(&term.column_refs()));
            terms.push(guarded(conjunction(related.cloned()), term, Type::Bool));
        }
        input.plan = self.keep(input.plan, terms)?;
        input.plan = joins.into_iter().try_fold(input.plan, |plan, join| join.apply(plan))?;
        Ok(input)
    }

    /// Keeps the records for which all terms are true. One with `random()` becomes a column, because a filter would be
    /// moved below groups and windows.
    pub(super) fn keep(&mut self, mut plan: LogicalPlan, terms: Vec<Expr>) -> Result<LogicalPlan> {
        let (volatile, stable): (Vec<_>, Vec<_>) = terms.into_iter().partition(Expr::is_volatile);
        if let Some(all) = conjunction(stable) {
            plan = LogicalPlanBuilder::from(plan).filter(all)?.build()?;
        }
        if let Some(all) = conjunction(volatile) {
            let name = self.fresh("is_kept");
            plan = LogicalPlanBuilder::from(extend(plan, [all.alias(&name)])?)
                .filter(ident(name))?
                .build()?;
        }
        Ok(plan)
    }

    /// A condition for which NULL is as good as false.
    pub(super) fn predicate(&mut self, cx: &mut Context, sql: &Sql) -> Result<Expr> {
        match unnested(sql) {
            Sql::BinaryOp {
                left,
                op: op @ (BinaryOperator::And | BinaryOperator::Or),
                right,
            } => {
                let operands = [self.predicate(cx, left)?, self.predicate(cx, right)?];
                Ok(connect(op, operands))
            }
            _ => self.typed(cx, sql, Type::Bool),
        }
    }

    /// `None` unless it is `AND`, `OR` or `NOT`.
    pub(super) fn logic(&mut self, cx: &mut Context, sql: &Sql) -> Result<Option<Expr>> {
        let mut operand = |sql| self.typed(cx, sql, Type::Bool).map(opaque);
        Ok(Some(match sql {
            Sql::BinaryOp {
                left,
                op: op @ (BinaryOperator::And | BinaryOperator::Or),
                right,
            } => connect(op, [operand(left)?, operand(right)?]),
            Sql::UnaryOp {
                op: UnaryOperator::Not,
                expr,
            } => not(operand(expr)?),
            _ => return Ok(None),
        }))
    }
}

/// The right side cannot fail where the left one decides: `x = 0 OR 1 / x > 2`.
fn connect(op: &BinaryOperator, [left, right]: [Expr; 2]) -> Expr {
    if *op == BinaryOperator::And {
        left.clone()
            .and(guarded(Some(opaque(left).is_not_false()), right, Type::Bool))
    } else {
        left.clone().or(guarded(Some(left.is_not_true()), right, Type::Bool))
    }
}

fn conjuncts(sql: &Sql) -> Vec<&Sql> {
    match unnested(sql) {
        Sql::BinaryOp {
            left,
            op: BinaryOperator::And,
            right,
        } => [conjuncts(left), conjuncts(right)].concat(),
        other => vec![other],
    }
}
