//! A subquery as a function from the outer columns that it uses to its value, or to an array of its records.
//!
//! It is planned and run for each distinct set of arguments, with those as constants. So `row = d.row ORDER BY
//! timestamp DESC LIMIT 1` reads one record, and no rewrite into a join can change its meaning. Without arguments, the
//! optimizer replaces it by its result, which the nodes can then compare with.

use crate::error::{Error, Result, code};
use crate::watchdog::WATCHDOG;
use datafusion::arrow::array::{Array, ArrayRef, ListArray, StructArray, new_empty_array, new_null_array};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::concat;
use datafusion::arrow::datatypes::{DataType, Field};
use datafusion::common::ScalarValue;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::error::DataFusionError;
use datafusion::execution::SessionState;
use datafusion::logical_expr::{
    ColumnarValue, Expr, LogicalPlan, ScalarFunctionArgs, ScalarUDFImpl, Signature, TypeSignature, Volatility, lit,
};
use datafusion::physical_plan::execute_stream;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The records of one run, and of all that are kept for later calls.
const RECORDS_MAX: usize = 1_000_000;
const KEPT_RESULTS_MAX: usize = 10_000;

pub struct Subquery {
    plan: LogicalPlan,
    /// The placeholder for each argument.
    placeholders: Vec<String>,
    /// The type of the plan's only column, or a struct of all columns.
    element: DataType,
    is_scalar: bool,
    state: SessionState,
    signature: Signature,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    by_arguments: HashMap<Vec<ScalarValue>, ArrayRef>,
    records: usize,
}

impl Subquery {
    pub fn new(
        plan: LogicalPlan,
        placeholders: Vec<String>,
        element: DataType,
        is_scalar: bool,
        state: SessionState,
    ) -> Subquery {
        Subquery {
            plan,
            placeholders,
            element,
            is_scalar,
            state,
            signature: Signature::one_of(
                vec![TypeSignature::Nullary, TypeSignature::VariadicAny],
                Volatility::Immutable,
            ),
            results: Mutex::default(),
        }
    }

    fn result(&self, arguments: Vec<ScalarValue>) -> Result<ArrayRef> {
        if let Some(kept) = self.results.lock().by_arguments.get(&arguments) {
            return Ok(kept.clone());
        }
        let running = WATCHDOG.interruptible(self.run(&arguments));
        let result = tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(running))?;
        let mut results = self.results.lock();
        if results.by_arguments.len() == KEPT_RESULTS_MAX || results.records > RECORDS_MAX {
            *results = Results::default();
        }
        results.records += result.len();
        results.by_arguments.insert(arguments, result.clone());
        Ok(result)
    }

    async fn run(&self, arguments: &[ScalarValue]) -> Result<ArrayRef> {
        let fill = |expr: Expr| {
            let Expr::Placeholder(placeholder) = &expr else {
                return Ok(Transformed::no(expr));
            };
            let at = self.placeholders.iter().position(|it| *it == placeholder.id);
            Ok(at.map_or(Transformed::no(expr), |at| Transformed::yes(lit(arguments[at].clone()))))
        };
        let plan = self
            .plan
            .clone()
            .transform_up(|node| node.map_expressions(|expr| expr.transform_up(fill)))?;
        let state = &self.state;
        let mut batches = execute_stream(state.create_physical_plan(&plan.data).await?, state.task_ctx())?;
        let (mut arrays, mut records) = (vec![new_empty_array(&self.element)], 0);
        while let Some(batch) = batches.try_next().await? {
            records += batch.num_rows();
            if records > RECORDS_MAX {
                let error = Error::new(
                    code::PROGRAM_LIMIT_EXCEEDED,
                    format!("a subquery has more than {RECORDS_MAX} records"),
                );
                return Err(error.hint("use a join, or NOT EXISTS in place of NOT IN"));
            }
            arrays.push(match &self.element {
                DataType::Struct(fields) => {
                    Arc::new(StructArray::try_new(fields.clone(), batch.columns().to_vec(), None)?)
                }
                _ => batch.column(0).clone(),
            });
        }
        match (self.is_scalar, records) {
            (true, 0) => return Ok(new_null_array(&self.element, 1)),
            (true, 2..) => {
                return Err(Error::new(
                    code::CARDINALITY_VIOLATION,
                    "a subquery has more than one record",
                ));
            }
            _ => {}
        }
        Ok(concat(&Vec::from_iter(arrays.iter().map(|array| &**array)))?)
    }
}

impl ScalarUDFImpl for Subquery {
    fn name(&self) -> &str {
        "subquery"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType, DataFusionError> {
        let element = self.element.clone();
        Ok(if self.is_scalar {
            element
        } else {
            DataType::new_list(element, true)
        })
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue, DataFusionError> {
        let mut results = vec![new_empty_array(&self.element)];
        for record in 0..call.number_rows {
            let arguments = call.args.iter().map(|argument| match argument {
                ColumnarValue::Array(array) => ScalarValue::try_from_array(array, record),
                ColumnarValue::Scalar(scalar) => Ok(scalar.clone()),
            });
            results.push(self.result(arguments.collect::<Result<_, _>>()?)?);
        }
        let lengths = OffsetBuffer::from_lengths(results[1..].iter().map(Array::len));
        let elements = concat(&Vec::from_iter(results.iter().map(|array| &**array)))?;
        if self.is_scalar {
            return Ok(ColumnarValue::Array(elements));
        }
        let field = Arc::new(Field::new_list_field(self.element.clone(), true));
        Ok(ColumnarValue::Array(Arc::new(ListArray::try_new(
            field, lengths, elements, None,
        )?)))
    }
}

impl fmt::Debug for Subquery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.plan.fmt(f)
    }
}

impl PartialEq for Subquery {
    fn eq(&self, other: &Subquery) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Subquery {}

impl Hash for Subquery {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::ptr::hash(self, state);
    }
}
