//! [`Call`]: a function with the types of its arguments, which DataFusion applies to arrays.

use crate::error::Result;
use crate::types::{Type, Value, Zone};
use crate::watchdog::WATCHDOG;
use datafusion::arrow::datatypes::DataType;
use datafusion::error::DataFusionError;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, lit,
};
use std::hash::{Hash, Hasher};
use std::ops::Index;

pub type Body = fn(&Arguments) -> Result<Value>;

static SIGNATURE: std::sync::LazyLock<Signature> =
    std::sync::LazyLock::new(|| Signature::variadic_any(Volatility::Immutable));

#[derive(Clone, Debug)]
pub struct Call {
    /// The name and the types identify the body.
    pub name: &'static str,
    pub parameters: Vec<Type>,
    pub result: Type,
    /// The connection's time zone.
    pub zone: Zone,
    /// Whether the function takes NULL arguments. If not, the result is NULL whenever an argument is NULL.
    pub takes_null: bool,
    pub body: Body,
}

pub struct Arguments<'a> {
    pub values: &'a [Value],
    pub call: &'a Call,
}

impl Call {
    /// The function and the arguments of an expression, if it is a call.
    pub fn of(expr: &Expr) -> Option<(&Call, &[Expr])> {
        let Expr::ScalarFunction(function) = expr else {
            return None;
        };
        Some((function.func.inner().downcast_ref()?, &function.args))
    }

    /// The call as an expression, or its result if the arguments are constant. An error waits until the value is
    /// needed, because a `CASE` may avoid it.
    pub fn with(self, arguments: Vec<Expr>) -> Expr {
        let constant = |(argument, of): (&Expr, &Type)| Value::of_scalar(argument.as_literal()?, *of).ok();
        let values: Option<Vec<Value>> = arguments.iter().zip(&self.parameters).map(constant).collect();
        let result = values.and_then(|values| self.evaluate(&values).and_then(|it| it.into_scalar(self.result)).ok());
        result.map_or_else(|| ScalarUDF::from(self).call(arguments), lit)
    }

    pub fn evaluate(&self, values: &[Value]) -> Result<Value> {
        if !self.takes_null && values.iter().any(Value::is_null) {
            return Ok(Value::Null);
        }
        (self.body)(&Arguments { values, call: self })
    }

    fn identity(&self) -> (&str, &[Type], Type, Zone) {
        (self.name, &self.parameters, self.result, self.zone)
    }
}

impl Arguments<'_> {
    /// The zone in which an argument has its days and hours. A time without a zone is computed like one in UTC.
    pub fn zone_of(&self, at: usize) -> Zone {
        if self.call.parameters[at] == Type::Timestamptz {
            self.call.zone
        } else {
            Zone::UTC
        }
    }

    pub fn optional(&self, at: usize) -> Option<&Value> {
        self.values.get(at)
    }

    pub fn elements(&self, at: usize) -> impl Iterator<Item = Value> {
        self.values[at].elements(self.call.parameters[at])
    }
}

impl Index<usize> for Arguments<'_> {
    type Output = Value;

    fn index(&self, at: usize) -> &Value {
        &self.values[at]
    }
}

impl PartialEq for Call {
    fn eq(&self, other: &Call) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for Call {}

impl Hash for Call {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl ScalarUDFImpl for Call {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &SIGNATURE
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType, DataFusionError> {
        Ok(self.result.data_type())
    }

    fn simplify(&self, arguments: Vec<Expr>, _: &SimplifyContext) -> Result<ExprSimplifyResult, DataFusionError> {
        Ok(match super::arrays::as_list(self, &arguments)? {
            Some(list) => ExprSimplifyResult::Simplified(list),
            None => ExprSimplifyResult::Original(arguments),
        })
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue, DataFusionError> {
        WATCHDOG.check()?;
        let (mut values, mut arrays) = (vec![Value::Null; call.args.len()], Vec::new());
        for (at, (argument, of)) in call.args.iter().zip(&self.parameters).enumerate() {
            match argument {
                ColumnarValue::Scalar(scalar) => values[at] = Value::of_scalar(scalar, *of)?,
                ColumnarValue::Array(array) => arrays.push((at, array, *of)),
            }
        }
        let mut results = Vec::with_capacity(call.number_rows);
        for record in 0..call.number_rows {
            for (at, array, of) in &arrays {
                values[*at] = Value::at(array.as_ref(), *of, record);
            }
            results.push(self.evaluate(&values)?);
        }
        Ok(ColumnarValue::Array(Value::collect(&results, self.result)?))
    }
}
