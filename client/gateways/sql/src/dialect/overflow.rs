//! Makes integer arithmetic and sums fail if they overflow, as in PostgreSQL. DataFusion's would wrap around.

use crate::rules::in_place_of;
use datafusion::arrow::array::{ArrayRef, Datum};
use datafusion::arrow::compute::kernels::numeric;
use datafusion::arrow::datatypes::DataType;
use datafusion::arrow::error::ArrowError;
use datafusion::common::DFSchema;
use datafusion::error::Result;
use datafusion::logical_expr::{
    Aggregate, BinaryExpr, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility, Window, cast,
};

#[derive(Debug, PartialEq, Eq, Hash)]
struct Checked(Operator, Signature);

type Kernel = fn(&dyn Datum, &dyn Datum) -> std::result::Result<ArrayRef, ArrowError>;

/// Adds integers as decimals, and casts the sum back.
pub fn check_sums(plan: &LogicalPlan) -> Result<Option<LogicalPlan>> {
    let (input, functions) = match plan {
        LogicalPlan::Aggregate(aggregate) => (&aggregate.input, &aggregate.aggr_expr),
        LogicalPlan::Window(window) => (&window.input, &window.window_expr),
        _ => return Ok(None),
    };
    let widen = |function: &Expr| {
        let mut wide = function.clone().unalias();
        let arguments = match &mut wide {
            Expr::AggregateFunction(sum) if sum.func.name() == "sum" => &mut sum.params.args[..],
            Expr::WindowFunction(sum) if sum.fun.name() == "sum" => &mut sum.params.args[..],
            _ => &mut [],
        };
        match arguments {
            [only] if only.get_type(input.schema())? == DataType::Int64 => {
                *only = cast(only.clone(), DataType::Decimal128(28, 0));
                Ok(wide.alias(function.schema_name().to_string()))
            }
            _ => Ok(function.clone()),
        }
    };
    let wide: Vec<Expr> = functions.iter().map(widen).collect::<Result<_>>()?;
    let exact = match plan {
        _ if wide == *functions => return Ok(None),
        LogicalPlan::Aggregate(old) => {
            LogicalPlan::Aggregate(Aggregate::try_new(input.clone(), old.group_expr.clone(), wide)?)
        }
        _ => LogicalPlan::Window(Window::try_new(wide, input.clone())?),
    };
    let columns = exact.schema().columns().into_iter().map(Expr::Column).collect();
    in_place_of(plan, exact, columns).map(Some)
}

/// Replaces `+`, `-` and `*` of integers.
pub(super) fn check_arithmetic(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = expr else {
        return None;
    };
    let can_overflow = matches!(op, Operator::Plus | Operator::Minus | Operator::Multiply);
    let is_integer = |operand: &Expr| operand.get_type(schema).is_ok_and(|it| it.is_integer());
    let checked = || ScalarUDF::from(Checked(*op, Signature::any(2, Volatility::Immutable)));
    (can_overflow && is_integer(left) && is_integer(right)).then(|| checked().call(vec![*left.clone(), *right.clone()]))
}

impl Checked {
    fn operation(&self) -> (&'static str, Kernel) {
        match self.0 {
            Operator::Plus => ("add", numeric::add),
            Operator::Minus => ("subtract", numeric::sub),
            _ => ("multiply", numeric::mul),
        }
    }
}

impl ScalarUDFImpl for Checked {
    fn name(&self) -> &str {
        self.operation().0
    }

    fn signature(&self) -> &Signature {
        &self.1
    }

    fn return_type(&self, operands: &[DataType]) -> Result<DataType> {
        Ok(operands[0].clone())
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let operands = ColumnarValue::values_to_arrays(&call.args)?;
        Ok(ColumnarValue::Array(self.operation().1(&operands[0], &operands[1])?))
    }
}
