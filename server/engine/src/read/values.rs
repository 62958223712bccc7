//! Evaluates the value filter of a read by the type of each column (ADR 24).

use crate::api::error::EngineError;
use crate::read::pattern::Pattern;
use bytes::Bytes;
use hashbrown::HashSet;
use tidemark_base::aggregate::Decoding;
use tidemark_base::read::{CompareOp, ValueFilter};
use tidemark_base::value::{Number, column_name, excerpt};
use tidemark_base::{FamilySettings, ValueType};

/// A value filter on a `float64` or `int64` column, which can be applied to whole blocks.
#[derive(Clone, Copy)]
pub(crate) struct Comparison {
    pub(crate) decoding: Decoding,
    first: (CompareOp, Number),
    second: Option<(CompareOp, Number)>,
}

impl Comparison {
    #[inline]
    pub(crate) fn holds(&self, number: Number) -> bool {
        let holds = |(op, operand): (CompareOp, Number)| op.holds(number.compare(operand));
        holds(self.first) && self.second.is_none_or(holds)
    }

    /// The outcome for all numbers from a minimum to a maximum; `None` if it may differ between them.
    pub(crate) fn holds_between(&self, extremes: [Number; 2]) -> Option<bool> {
        let outcome = |(op, operand): (CompareOp, Number)| {
            let [least, greatest] = extremes.map(|number| number.compare(operand));
            (least == greatest).then(|| op.holds(least))
        };
        match (outcome(self.first), self.second.map_or(Some(true), outcome)) {
            (Some(false), _) | (_, Some(false)) => Some(false),
            (Some(true), Some(true)) => Some(true),
            (None, _) | (_, None) => None,
        }
    }
}

/// A compiled [`ValueFilter`].
pub(crate) struct Values {
    filter: ValueFilter,
    /// The compiled pattern, if the filter is a [`ValueFilter::Regex`].
    regex: Option<Pattern>,
}

impl Values {
    pub(crate) fn new(filter: &ValueFilter) -> Result<Values, EngineError> {
        Ok(Values {
            filter: filter.clone(),
            regex: match filter {
                ValueFilter::Regex(source) => Some(Pattern::new(source)?),
                _ => None,
            },
        })
    }

    /// True if every value passes.
    #[inline]
    pub(crate) fn is_any(&self) -> bool {
        matches!(self.filter, ValueFilter::Any)
    }

    /// The filter as a comparison, if it and the column are numeric.
    pub(crate) fn comparison(&self, family: &FamilySettings, qualifier: &[u8]) -> Option<Comparison> {
        let (first, second) = match self.filter {
            ValueFilter::Number(op, operand) => ((op, operand), None),
            ValueFilter::Both([first, second]) => (first, Some(second)),
            _ => return None,
        };
        let column = Some(family.types.column(qualifier)).filter(|column| column.is_plain())?;
        let decoding = match column.current {
            ValueType::Float64 => Decoding::Float,
            ValueType::Int64 => Decoding::Integer,
            ValueType::Bytes | ValueType::Bool | ValueType::String => return None,
        };
        Some(Comparison {
            decoding,
            first,
            second,
        })
    }

    /// True if a value of this column passes the filter. Call it for visible cells only: a hidden cell must not fail
    /// the read, because another replica may have purged it.
    #[inline]
    pub(crate) fn matches(&self, family: &FamilySettings, qualifier: &[u8], value: &[u8]) -> Result<bool, EngineError> {
        if self.is_any() {
            return Ok(true);
        }
        let mut buffer = Vec::new();
        let types = family.types.column(qualifier);
        // The conditions of HBase's clients compare the stored bytes, whatever type those have been given.
        let is_bytewise = matches!(self.filter, ValueFilter::Compare(..) | ValueFilter::Regex(_));
        let (column, value) = if is_bytewise && types.is_encoded() {
            (ValueType::Bytes, value)
        } else {
            types.read(value, &mut buffer)
        };
        let is_misfit = !is_bytewise && types.is_encoded() && column != types.current;
        if is_misfit || !self.filter.applies_to(column) {
            return Ok(false);
        }
        Ok(match &self.filter {
            ValueFilter::Any => true,
            ValueFilter::Compare(op, operand) => op.holds(Some(value.cmp(operand))),
            ValueFilter::Regex(_) => self.regex.as_ref().map_or(Ok(false), |regex| regex.is_match(value))?,
            ValueFilter::Number(op, operand) => {
                let number = Number::read(column, value).ok_or_else(|| not_a_number(family, qualifier, value))?;
                op.holds(number.compare(*operand))
            }
            ValueFilter::Both(tests) => {
                let number = Number::read(column, value).ok_or_else(|| not_a_number(family, qualifier, value))?;
                tests.iter().all(|(op, operand)| op.holds(number.compare(*operand)))
            }
            ValueFilter::Bool(op, operand) => {
                let operand: &[u8] = match (column, operand) {
                    (ValueType::Bool, _) => &[u8::from(*operand)],
                    (_, true) => b"true",
                    (_, false) => b"false",
                };
                op.holds(Some(value.cmp(operand)))
            }
        })
    }
}

/// Several value filters, of which one must pass.
pub(crate) struct AnyOf {
    /// The operands of the comparisons with text for equality. A list can have a thousand of them.
    texts: HashSet<Bytes>,
    others: Vec<Values>,
}

impl AnyOf {
    pub(crate) fn new(filters: &[ValueFilter]) -> Result<AnyOf, EngineError> {
        let mut texts = HashSet::new();
        let mut others = Vec::new();
        for filter in filters {
            match filter {
                ValueFilter::Compare(CompareOp::Equal, text) => _ = texts.insert(text.clone()),
                other => others.push(Values::new(other)?),
            }
        }
        Ok(AnyOf { texts, others })
    }

    /// See [`Values::matches`].
    pub(crate) fn matches(&self, family: &FamilySettings, qualifier: &[u8], value: &[u8]) -> Result<bool, EngineError> {
        let mut buffer = Vec::new();
        let (value_type, plain) = family.types.column(qualifier).read(value, &mut buffer);
        if value_type.is_bytewise() && self.texts.contains(plain) {
            return Ok(true);
        }
        for other in &self.others {
            if other.matches(family, qualifier, value)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cold]
fn not_a_number(family: &FamilySettings, qualifier: &[u8], value: &[u8]) -> EngineError {
    EngineError::NotANumber(format!(
        "the filter compares numbers, but the untyped column {} holds \"{}\", which is not a decimal number",
        column_name(&family.name, qualifier),
        excerpt(value)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::read::CompareOp::{Equal, Greater, Less, NotEqual};
    use tidemark_base::{ColumnTypes, Value};

    /// Evaluates the filter on a column of the value's type. `None` is `TYPE_MISMATCH`.
    fn matches(filter: &ValueFilter, value: impl Into<Value>) -> Option<bool> {
        let value = value.into();
        let family = FamilySettings::typed("m", 0, ColumnTypes::default().with("q", value.value_type()));
        value.with_stored(|stored| Values::new(filter).unwrap().matches(&family, b"q", stored).ok())
    }

    #[test]
    fn a_number_is_compared_with_numbers_and_decimal_text() {
        let above = ValueFilter::Number(Greater, Number::Integer(100));
        for value in [Value::from(104.5), 101.into(), "1e3".into(), f64::INFINITY.into()] {
            assert_eq!(matches(&above, value), Some(true));
        }
        let others = [f64::NAN.into(), true.into(), Value::String("200".into())];
        for value in [Value::from(-120.0), (-1).into(), "9.5".into()]
            .into_iter()
            .chain(others)
        {
            assert_eq!(matches(&above, value), Some(false));
        }
        assert_eq!(matches(&above, 120f64.to_be_bytes()), None);
        assert_eq!(matches(&above, ""), None);
        assert_eq!(
            matches(&ValueFilter::Number(NotEqual, Number::Integer(1)), f64::NAN),
            Some(true)
        );
    }

    #[test]
    fn text_is_never_compared_with_binary_numbers() {
        for filter in [ValueFilter::Compare(Less, "z".into()), ValueFilter::Regex(".*".into())] {
            assert_eq!(matches(&filter, "a"), Some(true));
            assert_eq!(matches(&filter, "a".to_owned()), Some(true));
            for value in [Value::from(1.5), 1.into(), true.into()] {
                assert_eq!(matches(&filter, value), Some(false));
            }
        }
    }

    #[test]
    fn a_bool_is_compared_with_bools_and_their_text() {
        let on = ValueFilter::Bool(Equal, true);
        assert_eq!([matches(&on, true), matches(&on, "true")], [Some(true); 2]);
        assert_eq!(
            [matches(&on, false), matches(&on, [1]), matches(&on, 1)],
            [Some(false); 3]
        );
    }
}
