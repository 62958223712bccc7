//! The condition of a check-and-mutate.

use super::encode::find_family;
use super::mutation::{TimeRange, versions};
use crate::catalog::MappedFamily;
use crate::cell::Cell;
use crate::exception::{Exception, Result};
use crate::filter::{Matcher, condition_holds};
use crate::limits::PREDICATE_OPERAND_BYTES_MAX;
use crate::pb::{self, CompareType};
use bytes::Bytes;
use prost::Message;
use tidemark_client::{CompareOp, Filter};

const BINARY_COMPARATOR: &str = "org.apache.hadoop.hbase.filter.BinaryComparator";

pub(super) struct Condition {
    pub(super) row: Bytes,
    pub(super) time_range: TimeRange,
    pub(super) test: Test,
}

pub(super) enum Test {
    /// Compares an operand with the newest value of a column.
    Value {
        family: Bytes,
        qualifier: Bytes,
        op: CompareType,
        comparator: pb::Comparator,
    },
    /// Holds if this Get, which has the filter, returns a cell.
    Filter { get: Box<pb::Get>, needs_history: bool },
}

/// A condition that the tablet's leader can evaluate.
#[derive(Debug, PartialEq)]
pub(super) struct Predicate {
    pub(super) filter: Filter,
    /// Whether the condition holds if a cell passes the filter, or if none does.
    pub(super) holds_on_match: bool,
}

impl Condition {
    pub(super) fn new(proto: &pb::Condition, families: &[MappedFamily]) -> Result<Condition> {
        if proto.query_metrics_enabled() {
            return Err(Exception::unsupported("query metrics"));
        }
        let time_range = TimeRange::new(proto.time_range.as_ref())?;
        let op = proto.compare_type.and_then(|code| CompareType::try_from(code).ok());
        let test = match (&proto.filter, &proto.family, op, &proto.comparator) {
            (Some(filter), ..) => {
                let get = Box::new(pb::Get {
                    row: proto.row.clone(),
                    filter: Some(filter.clone()),
                    time_range: proto.time_range,
                    ..pb::Get::default()
                });
                let needs_history = Matcher::for_get(&get)?.pushdown().latest != Some(1);
                Test::Filter { get, needs_history }
            }
            (None, Some(family), Some(op), Some(comparator)) => Test::Value {
                family: find_family(families, family)?.hbase_name.clone(),
                qualifier: proto.qualifier.clone().unwrap_or_default(),
                op,
                comparator: comparator.clone(),
            },
            _ => {
                return Err(Exception::invalid(
                    "the condition has neither a filter nor a comparison",
                ));
            }
        };
        let row = proto.row.clone();
        Ok(Condition { row, time_range, test })
    }

    /// `stored` has the row's cells in HBase's order, or at least those that the test needs.
    pub(super) fn holds(&self, stored: &[Cell]) -> Result<bool> {
        match &self.test {
            Test::Value {
                family,
                qualifier,
                op,
                comparator,
            } => condition_holds(
                *op,
                comparator,
                self.time_range.newest(versions(stored, family, qualifier)),
            ),
            Test::Filter { .. } if stored.is_empty() => Ok(false),
            Test::Filter { get, .. } => Ok(!Matcher::for_get(get)?.match_row(stored.to_vec())?.is_empty()),
        }
    }

    /// The equivalent predicate, if there is one. Tidemark compares bytewise only in untyped columns.
    pub(super) fn to_predicate(&self, families: &[MappedFamily]) -> Option<Predicate> {
        let Test::Value {
            family,
            qualifier,
            op,
            comparator,
        } = &self.test
        else {
            return None;
        };
        let family = find_family(families, family).ok()?;
        if family.types.is_typed() || comparator.name != BINARY_COMPARATOR {
            return None;
        }
        let operand = pb::BinaryComparator::decode(comparator.serialized_comparator.clone()?).ok()?;
        let operand = operand.comparable.value.unwrap_or_default();
        // HBase has the operand on the left, and Tidemark on the right.
        let (op, holds_on_match) = match op {
            CompareType::NoOp => return None,
            _ if operand.len() > PREDICATE_OPERAND_BYTES_MAX => return None,
            // An empty operand asks whether the value is absent or empty, and only NOT_EQUAL asks the opposite.
            _ if operand.is_empty() => (CompareOp::NotEqual, *op == CompareType::NotEqual),
            CompareType::Less => (CompareOp::Greater, true),
            CompareType::LessOrEqual => (CompareOp::GreaterOrEqual, true),
            CompareType::Equal => (CompareOp::Equal, true),
            CompareType::NotEqual => (CompareOp::NotEqual, true),
            CompareType::GreaterOrEqual => (CompareOp::LessOrEqual, true),
            CompareType::Greater => (CompareOp::Less, true),
        };
        let filter = Filter::new()
            .columns([(family.name.as_str(), qualifier)])
            .timestamps(self.time_range.to_tidemark())
            .latest(1)
            .value(op, operand);
        Some(Predicate { filter, holds_on_match })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::fixtures::{comparison, families, put};

    #[test]
    fn a_predicate_swaps_the_operands_and_treats_empty_as_absent() {
        let predicate = |column, op, operand| {
            let condition = Condition::new(&comparison(column, op, operand), &families()).unwrap();
            condition.to_predicate(&families())
        };
        let expected = |op, operand: &'static str, holds_on_match| {
            let filter = Filter::new()
                .columns([("f", "a")])
                .latest(1)
                .value(op, Bytes::from(operand));
            Some(Predicate { filter, holds_on_match })
        };
        assert_eq!(
            predicate("f:a", CompareType::Less, "5"),
            expected(CompareOp::Greater, "5", true)
        );
        assert_eq!(
            predicate("f:a", CompareType::Less, ""),
            expected(CompareOp::NotEqual, "", false)
        );
        assert_eq!(
            predicate("f:a", CompareType::NotEqual, ""),
            expected(CompareOp::NotEqual, "", true)
        );
        assert_eq!(predicate("int:a", CompareType::Equal, "12345678"), None);
    }

    #[test]
    fn a_comparison_uses_the_newest_version_in_its_time_range() {
        let stored = [put("f:a", 9, "new"), put("f:a", 5, "old"), put("f:b", 7, "other")];
        let mut proto = comparison("f:a", CompareType::Equal, "old");
        for (to, expected) in [(10, false), (9, true), (5, false)] {
            let (from, to) = (None, Some(to));
            proto.time_range = Some(pb::TimeRange { from, to });
            assert_eq!(
                Condition::new(&proto, &families()).unwrap().holds(&stored),
                Ok(expected)
            );
        }
    }
}
