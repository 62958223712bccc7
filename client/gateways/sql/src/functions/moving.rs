//! Computes an aggregate anew for each moving frame, as PostgreSQL does for floats.
//!
//! DataFusion subtracts the values that leave a frame. A sum then keeps their rounding errors, and is not 0 when all of
//! its values are.

use crate::watchdog::WATCHDOG;
use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::compute::concat;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::{ScalarValue, internal_err};
use datafusion::error::Result;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Signature};
use datafusion::physical_expr::PhysicalExpr;
use std::sync::Arc;

#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Moving(pub Arc<AggregateUDF>);

#[derive(Debug)]
struct Frame {
    function: Arc<AggregateUDF>,
    result: FieldRef,
    schema: Schema,
    arguments: Vec<Arc<dyn PhysicalExpr>>,
    fields: Vec<FieldRef>,
    /// The frame's values, in one array for each argument. The list is empty at first.
    values: Vec<ArrayRef>,
}

impl AggregateUDFImpl for Moving {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.0.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn accumulator(&self, call: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(Frame {
            function: self.0.clone(),
            result: call.return_field,
            schema: call.schema.clone(),
            arguments: call.exprs.to_vec(),
            fields: call.expr_fields.to_vec(),
            values: Vec::new(),
        }))
    }
}

impl Accumulator for Frame {
    fn update_batch(&mut self, added: &[ArrayRef]) -> Result<()> {
        if self.values.is_empty() {
            self.values = added.to_vec();
            return Ok(());
        }
        for (values, added) in self.values.iter_mut().zip(added) {
            *values = concat(&[values, added])?;
        }
        Ok(())
    }

    fn retract_batch(&mut self, removed: &[ArrayRef]) -> Result<()> {
        for (values, removed) in self.values.iter_mut().zip(removed) {
            *values = values.slice(removed.len(), values.len() - removed.len());
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        WATCHDOG.check()?;
        let mut fresh = self.function.accumulator(AccumulatorArgs {
            return_field: self.result.clone(),
            schema: &self.schema,
            ignore_nulls: false,
            order_bys: &[],
            is_reversed: false,
            name: self.function.name(),
            is_distinct: false,
            exprs: &self.arguments,
            expr_fields: &self.fields,
        })?;
        if !self.values.is_empty() {
            fresh.update_batch(&self.values)?;
        }
        fresh.evaluate()
    }

    fn size(&self) -> usize {
        self.values.iter().map(|values| values.get_array_memory_size()).sum()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a frame is not computed in parts")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a frame is not computed in parts")
    }
}
