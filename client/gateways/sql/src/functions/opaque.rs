//! Hides expressions from DataFusion's optimizer, where its conclusions would change an answer or cause an error.

use super::Call;
use crate::types::Type;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNode;
use datafusion::error::Result;
use datafusion::logical_expr::{
    Case, ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, cast,
};

#[derive(Debug, PartialEq, Eq, Hash)]
struct Opaque(Signature);

/// Returns an expression with the same value, about which the optimizer knows nothing.
pub fn opaque(expr: Expr) -> Expr {
    if matches!(expr, Expr::Literal(..)) {
        return expr;
    }
    ScalarUDF::from(Opaque(Signature::any(1, Volatility::Immutable))).call(vec![expr])
}

/// A `CASE`, which evaluates a branch only for its own records. The optimizer would turn one of conditions into `AND`
/// and
/// `OR`, which evaluate everything.
pub fn case(branches: Vec<(Expr, Expr)>, otherwise: Option<Expr>, of: Type) -> Expr {
    let result = |expr| {
        Box::new(if of == Type::Bool {
            cast(expr, DataType::Int8)
        } else {
            expr
        })
    };
    let branches = branches
        .into_iter()
        .map(|(when, then)| (when.into(), result(then)))
        .collect();
    let case = Expr::Case(Case::new(None, branches, otherwise.map(result)));
    if of == Type::Bool {
        cast(case, DataType::Boolean)
    } else {
        case
    }
}

/// The value where the guard is true. Elsewhere it is not evaluated if that could fail, and is then NULL.
pub fn guarded(guard: Option<Expr>, value: Expr, of: Type) -> Expr {
    let can_fail = |expr: &Expr| {
        Ok(Call::of(expr).is_some_and(|(call, arguments)| match call.name {
            "/" | "%" | "mod" => arguments[1].as_literal().is_none(),
            "cast" => call.parameters[0] == Type::Text,
            name => ["ln", "log", "sqrt"].contains(&name),
        }))
    };
    match guard {
        Some(guard) if !guard.is_volatile() && matches!(value.exists(can_fail), Ok(true)) => {
            case(vec![(guard, value)], None, of)
        }
        _ => value,
    }
}

impl ScalarUDFImpl for Opaque {
    fn name(&self) -> &str {
        "opaque"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        Ok(arguments[0].clone())
    }

    fn invoke_with_args(&self, mut call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(call.args.remove(0))
    }
}
