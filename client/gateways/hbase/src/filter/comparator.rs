//! HBase's comparators, and the tests that filters and conditions make with them.

use super::budget::Budget;
use super::decimal::Decimal;
use super::regex::{Regex, utf8_text};
use crate::cell::Cell;
use crate::exception::{Exception, Result};
use crate::pb::bit_comparator::BitwiseOp;
use crate::pb::{self, CompareType};
use bytes::Bytes;
use prost::Message;
use std::cmp::Ordering;

/// The Java package of the standard filters and comparators.
pub(super) const PACKAGE: &str = "org.apache.hadoop.hbase.filter.";
/// The work per byte of converting a value to text and searching it.
const TEXT_WORK: usize = 4;

/// An operand, and a way to compare it with a value.
pub(super) enum Comparator {
    Binary(Bytes),
    Prefix(Bytes),
    Component {
        operand: Bytes,
        offset: usize,
    },
    Long(i64),
    Decimal(Decimal),
    Bits(Bytes, BitwiseOp),
    Null,
    /// Searches the value for this substring, which is stored in lower case.
    Substring(String),
    Regex(Box<Regex>),
}

/// A filter's comparison.
pub(super) struct Test {
    pub(super) op: CompareType,
    pub(super) comparator: Comparator,
}

/// The value test of a check-and-mutate, on the newest version of its column.
pub(crate) fn condition_holds(op: CompareType, comparator: &pb::Comparator, newest: Option<&Cell>) -> Result<bool> {
    let mut comparator = Comparator::new(comparator)?;
    // An empty operand asks whether the column is absent or empty, with every operator but one.
    if comparator.is_empty() {
        return Ok(newest.is_none_or(|cell| cell.value.is_empty()) != (op == CompareType::NotEqual));
    }
    let Some(cell) = newest else { return Ok(false) };
    if op == CompareType::NoOp {
        return Err(Exception::invalid("a condition cannot compare with NO_OP"));
    }
    // The operand is on the left here, and on the right in a filter.
    Ok(holds(op, comparator.compare(&cell.value, &mut Budget::default())?))
}

impl Test {
    /// Whether `value op operand` holds.
    pub(super) fn passes(&mut self, value: &[u8], budget: &mut Budget) -> Result<bool> {
        Ok(self.op != CompareType::NoOp && holds(self.op, self.comparator.compare(value, budget)?.reverse()))
    }
}

impl Comparator {
    pub(super) fn new(wire: &pb::Comparator) -> Result<Comparator> {
        let body = wire.serialized_comparator.clone().unwrap_or_default();
        let operand = |comparable: pb::ByteArrayComparable| comparable.value.unwrap_or_default();
        Ok(match wire.name.strip_prefix(PACKAGE).unwrap_or_default() {
            "BinaryComparator" => Comparator::Binary(operand(pb::BinaryComparator::decode(body)?.comparable)),
            "BinaryPrefixComparator" => {
                Comparator::Prefix(operand(pb::BinaryPrefixComparator::decode(body)?.comparable))
            }
            "BinaryComponentComparator" => {
                let component = pb::BinaryComponentComparator::decode(body)?;
                let (operand, offset) = (component.value, component.offset as usize);
                Comparator::Component { operand, offset }
            }
            "LongComparator" => Comparator::Long(long(&operand(pb::LongComparator::decode(body)?.comparable))?),
            "BigDecimalComparator" => {
                let bytes = operand(pb::BigDecimalComparator::decode(body)?.comparable);
                Comparator::Decimal(Decimal::new(&bytes)?)
            }
            "BitComparator" => {
                let bits = pb::BitComparator::decode(body)?;
                Comparator::Bits(operand(bits.comparable), known(bits.bitwise_op)?)
            }
            "NullComparator" => Comparator::Null,
            "SubstringComparator" => {
                Comparator::Substring(pb::SubstringComparator::decode(body)?.substr.to_lowercase())
            }
            "RegexStringComparator" => {
                Comparator::Regex(Box::new(Regex::new(&pb::RegexStringComparator::decode(body)?)?))
            }
            _ => return Err(Exception::unsupported(format!("the comparator {:.200}", wire.name))),
        })
    }

    /// The order of the operand relative to `value`. Comparators that only match answer `Equal` or `Greater`.
    fn compare(&mut self, value: &[u8], budget: &mut Budget) -> Result<Ordering> {
        budget.spend(self.work(value.len()))?;
        let matched = |is_match: bool| if is_match { Ordering::Equal } else { Ordering::Greater };
        let compare_start = |operand: &[u8], value: &[u8]| operand.cmp(&value[..operand.len().min(value.len())]);
        Ok(match self {
            Comparator::Binary(operand) => operand[..].cmp(value),
            Comparator::Prefix(operand) => compare_start(operand, value),
            Comparator::Component { operand, offset } => {
                compare_start(operand, value.get(*offset..).unwrap_or_default())
            }
            Comparator::Long(operand) => (*operand).cmp(&long(value)?),
            Comparator::Decimal(operand) => operand.compare(&Decimal::new(value)?),
            Comparator::Bits(operand, op) => {
                let combine = |(a, b): (&u8, &u8)| match op {
                    BitwiseOp::And => a & b,
                    BitwiseOp::Or => a | b,
                    BitwiseOp::Xor => a ^ b,
                };
                matched(operand.len() == value.len() && operand.iter().zip(value).map(combine).any(|bits| bits != 0))
            }
            Comparator::Null => matched(false),
            Comparator::Substring(operand) => matched(utf8_text(value).to_lowercase().contains(operand.as_str())),
            Comparator::Regex(regex) => matched(regex.is_found(value)?),
        })
    }

    fn work(&self, value_bytes: usize) -> usize {
        match self {
            Comparator::Long(_) | Comparator::Null => 0,
            Comparator::Binary(operand)
            | Comparator::Prefix(operand)
            | Comparator::Component { operand, .. }
            | Comparator::Bits(operand, _) => operand.len().min(value_bytes),
            Comparator::Decimal(_) => value_bytes.saturating_mul(value_bytes).min(4 << 20),
            Comparator::Substring(_) | Comparator::Regex(_) => TEXT_WORK * value_bytes,
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Comparator::Null => true,
            Comparator::Long(_) | Comparator::Decimal(_) => false,
            Comparator::Binary(operand)
            | Comparator::Prefix(operand)
            | Comparator::Component { operand, .. }
            | Comparator::Bits(operand, _) => operand.is_empty(),
            Comparator::Substring(operand) => operand.is_empty(),
            Comparator::Regex(regex) => regex.is_empty,
        }
    }
}

/// An enum field. Its generated getter would turn an unknown value into the default.
pub(super) fn known<E: TryFrom<i32>>(code: i32) -> Result<E> {
    E::try_from(code).map_err(|_| Exception::unsupported(format!("the operator {code} in a filter")))
}

fn holds(op: CompareType, order: Ordering) -> bool {
    match op {
        CompareType::Less => order.is_lt(),
        CompareType::LessOrEqual => order.is_le(),
        CompareType::Equal => order.is_eq(),
        CompareType::NotEqual => order.is_ne(),
        CompareType::GreaterOrEqual => order.is_ge(),
        CompareType::Greater => order.is_gt(),
        CompareType::NoOp => false,
    }
}

fn long(bytes: &[u8]) -> Result<i64> {
    let wrong = |_| Exception::invalid(format!("LongComparator needs 8 bytes, but a value has {}", bytes.len()));
    bytes.try_into().map(i64::from_be_bytes).map_err(wrong)
}
