//! Comparisons of values, of records, and with lists.

use super::expr::symbol;
use super::{Binder, Context, Typed, unnested};
use crate::error::{Error, Result, code};
use crate::functions::arrays;
use crate::functions::opaque::opaque;
use crate::types::{Type, Value};
use datafusion::logical_expr::{Expr, Operator, binary_expr, lit, not};
use datafusion::sql::sqlparser::ast::{self, BinaryOperator, Expr as Sql};

impl Binder<'_> {
    /// `None` if the expression is not a comparison.
    pub(super) fn comparison(&mut self, cx: &mut Context, sql: &Sql) -> Result<Option<Expr>> {
        let needed = |op| operator(op).ok_or_else(|| Error::unsupported(format_args!("{op} with ANY or ALL")));
        let (condition, is_negated) = match sql {
            Sql::BinaryOp { left, op, right } => match operator(op) {
                Some(op) => (self.compare_sql(cx, left, op, right)?, false),
                None => return Ok(None),
            },
            Sql::IsDistinctFrom(left, right) | Sql::IsNotDistinctFrom(left, right) => (
                self.compare_sql(cx, left, Operator::IsNotDistinctFrom, right)?,
                matches!(sql, Sql::IsDistinctFrom(..)),
            ),
            Sql::Between {
                expr,
                negated,
                low,
                high,
            } => {
                let from = self.compare_sql(cx, expr, Operator::GtEq, low)?;
                (from.and(self.compare_sql(cx, expr, Operator::LtEq, high)?), *negated)
            }
            Sql::InList { expr, list, negated } => (self.in_list(cx, expr, list)?, *negated),
            Sql::InSubquery {
                expr,
                subquery,
                negated,
            } => (self.any_of_subquery(cx, expr, Operator::Eq, subquery)?, *negated),
            Sql::AnyOp {
                left,
                compare_op,
                right,
                ..
            } => (self.any_sql(cx, left, needed(compare_op)?, right)?, false),
            Sql::AllOp {
                left,
                compare_op,
                right,
            } => {
                let opposite = needed(compare_op)?.negate().expect("a comparison has an opposite");
                (self.any_sql(cx, left, opposite, right)?, true)
            }
            _ => return Ok(None),
        };
        Ok(Some(if is_negated { not(opaque(condition)) } else { condition }))
    }

    pub(super) fn compare_sql(&mut self, cx: &mut Context, left: &Sql, op: Operator, right: &Sql) -> Result<Expr> {
        let (left, right) = (self.exprs(cx, fields(left))?, self.exprs(cx, fields(right))?);
        self.compare_records(left, op, right)
    }

    /// `(a, b) < (c, d)` is `a < c OR (a = c AND b < d)`.
    pub(super) fn compare_records(&mut self, left: Vec<Typed>, op: Operator, right: Vec<Typed>) -> Result<Expr> {
        if left.len() != right.len() {
            return Err(Error::new(
                code::SYNTAX_ERROR,
                "the two sides of a comparison have different numbers of columns",
            ));
        }
        let mut rest: Option<Expr> = None;
        for (left, right) in left.into_iter().zip(right).rev() {
            let [left, right] = self
                .comparable([left, right].into())?
                .try_into()
                .expect("there are two operands");
            let compared = |op| compare(left.clone(), op, right.clone());
            rest = Some(match (rest, op) {
                (None, _) => compared(op),
                (Some(rest), Operator::Eq | Operator::IsNotDistinctFrom) => compared(op).and(rest),
                (Some(rest), Operator::NotEq) => compared(op).or(rest),
                (Some(rest), Operator::Lt | Operator::LtEq) => {
                    compared(Operator::Lt).or(compared(Operator::Eq).and(rest))
                }
                (Some(rest), _) => compared(Operator::Gt).or(compared(Operator::Eq).and(rest)),
            });
        }
        rest.ok_or_else(|| Error::unsupported("a record without columns"))
    }

    /// What DataFusion can compare, sort or hash in place of a value.
    pub(super) fn key(&self, value: Typed) -> Result<Expr> {
        match value.of {
            Type::Interval => Ok(self
                .apply("length", vec![value], Type::Int8, |a| {
                    Ok(a[0].interval().length().into())
                })
                .expr),
            Type::Json | Type::Array(_) => Err(Error::unsupported(format_args!("comparing or sorting {}", value.of))),
            _ => Ok(value.expr),
        }
    }

    fn comparable(&mut self, values: Vec<Typed>) -> Result<Vec<Expr>> {
        let (exprs, of) = self.unify(values)?;
        exprs.into_iter().map(|expr| self.key(Typed::new(expr, of))).collect()
    }

    fn in_list(&mut self, cx: &mut Context, value: &Sql, list: &[Sql]) -> Result<Expr> {
        if fields(value).len() == 1 {
            let values = self.exprs(cx, [value].into_iter().chain(list))?;
            let mut list = self.comparable(values)?;
            if list[1..]
                .iter()
                .all(|it| it.as_literal().is_some_and(|it| !it.is_null()))
            {
                return Ok(list.remove(0).in_list(list, false));
            }
            let value = list.remove(0);
            return Ok(list
                .into_iter()
                .fold(lit(false), |any, it| any.or(value.clone().eq(it))));
        }
        list.iter().try_fold(lit(false), |any, it| {
            Ok(any.or(self.compare_sql(cx, value, Operator::Eq, it)?))
        })
    }

    fn any_sql(&mut self, cx: &mut Context, value: &Sql, op: Operator, array: &Sql) -> Result<Expr> {
        if let Sql::Subquery(query) = array {
            return self.any_of_subquery(cx, value, op, query);
        }
        let (value, array) = (self.expr(cx, value)?, self.expr(cx, array)?);
        self.any(value, op, array)
    }

    fn any_of_subquery(&mut self, cx: &mut Context, value: &Sql, op: Operator, query: &ast::Query) -> Result<Expr> {
        if fields(value).len() > 1 {
            return Err(
                Error::unsupported("a comparison of several columns with a subquery, in this place,")
                    .hint("use EXISTS"),
            );
        }
        let (value, array) = (self.expr(cx, value)?, self.array_subquery(cx.input, query)?);
        self.any(value, op, array)
    }

    fn any(&mut self, value: Typed, op: Operator, array: Typed) -> Result<Expr> {
        let of = Type::unified([value.of, array.of.element().unwrap_or(Type::Unknown)])?.without_scale();
        self.key(Typed::constant(Value::Null, of)?)?;
        let outcomes = Typed::constant(op.to_string().replace("!=", "<>"), Type::Text)?;
        let arguments = vec![self.convert(value, of)?, self.coerce(array, of.array()?)?, outcomes];
        Ok(self.apply_with("any", true, arguments, Type::Bool, arrays::any).expr)
    }
}

/// DataFusion's joins confuse `IS NOT DISTINCT FROM` and `=` if they have both.
fn compare(left: Expr, op: Operator, right: Expr) -> Expr {
    let compared = binary_expr(left, op, right);
    if op == Operator::IsNotDistinctFrom {
        opaque(compared)
    } else {
        compared
    }
}

fn operator(op: &BinaryOperator) -> Option<Operator> {
    Some(match &*symbol(op) {
        "=" => Operator::Eq,
        "<>" | "!=" => Operator::NotEq,
        "<" => Operator::Lt,
        "<=" => Operator::LtEq,
        ">" => Operator::Gt,
        ">=" => Operator::GtEq,
        _ => return None,
    })
}

/// The fields of `(a, b)`, or the only one.
pub(super) fn fields(sql: &Sql) -> &[Sql] {
    match unnested(sql) {
        Sql::Tuple(fields) => fields,
        other => std::slice::from_ref(other),
    }
}
