//! The part of a [`Selection`](super::Selection) that becomes the nodes' row selector.

use super::Column;
use super::groups::compare_op;
use datafusion::logical_expr::Operator;
use std::fmt;
use tidemark_base::limits::{SELECTOR_COMPARISONS_MAX, SELECTOR_CONDITIONS_MAX};
use tidemark_client::{Filter, Timestamp, Value};

/// Selects rows by their present state.
#[derive(Clone, Debug, Default)]
pub(super) struct Selector {
    pub(super) attributes: Vec<Attribute>,
    pub(super) silence: Option<Silence>,
}

/// The newest value of the column must compare so with one of the values. Only `=` has more than one value.
#[derive(Clone, Debug)]
pub(super) struct Attribute {
    pub(super) column: Column,
    pub(super) op: Operator,
    pub(super) values: Vec<Value>,
}

/// The row must have no cell in the family at or after this time.
#[derive(Clone, Debug)]
pub struct Silence {
    pub(super) family: String,
    pub(super) since_micros: i64,
}

impl Selector {
    /// Adds the condition if the nodes can evaluate it. DataFusion checks it again in either case.
    pub(super) fn add(&mut self, attribute: Attribute) {
        let all = self.attributes.iter().chain([&attribute]);
        let comparisons: usize = all.map(|it| it.values.len()).sum();
        let has_room = self.attributes.len() < SELECTOR_CONDITIONS_MAX && comparisons <= SELECTOR_COMPARISONS_MAX;
        if has_room && !attribute.column.is_other && !attribute.values.is_empty() {
            self.attributes.push(attribute);
        }
    }

    /// Adds the selector to a filter. `family` is that of the attributes.
    pub(super) fn narrow(&self, mut filter: Filter, family: &str) -> Filter {
        for Attribute { column, op, values } in &self.attributes {
            filter = match &values[..] {
                [only] => filter.attribute(family, &column.qualifier, compare_op(*op), only.clone()),
                _ => filter.attribute_in(family, &column.qualifier, values.clone()),
            };
        }
        if let Some(silence) = &self.silence {
            filter = filter.silent_since(Timestamp::from_micros(silence.since_micros), Some(&silence.family));
        }
        filter
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.values[..] {
            [only] => write!(f, "{} {} {only}", self.column.name, self.op),
            all => write!(f, "{} in {} values", self.column.name, all.len()),
        }
    }
}
