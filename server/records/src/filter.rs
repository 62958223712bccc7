//! The encoding of the filter of a conditional write (read.proto). It is only hashed, so it has no decoder.

use crate::generated::Predicate;
use crate::generated::predicate::{Both, Columns, Families, Operand, Qualifier, QualifierRange};
use tidemark_base::ReadFilter;
use tidemark_base::read::{QualifierFilter, ValueFilter};
use tidemark_base::value::Number;

/// Bytes that no other filter has.
pub fn encode(filter: &ReadFilter) -> Vec<u8> {
    let (op, operand) = match filter.value.clone() {
        ValueFilter::Any => (None, None),
        ValueFilter::Compare(op, value) => (Some(op), Some(Operand::BytesValue(value))),
        ValueFilter::Number(op, Number::Integer(value)) => (
            Some(op),
            Some(Operand::IntegerValue(value.to_le_bytes().to_vec().into())),
        ),
        ValueFilter::Number(op, Number::Float(value)) => (Some(op), Some(Operand::FloatValue(value))),
        ValueFilter::Both(tests) => {
            let part = |(op, operand)| ReadFilter {
                value: ValueFilter::Number(op, operand),
                ..ReadFilter::default()
            };
            let [first, second] = tests.map(|test| encode(&part(test)).into());
            (None, Some(Operand::Both(Both { first, second })))
        }
        ValueFilter::Bool(op, value) => (Some(op), Some(Operand::BoolValue(value))),
        ValueFilter::Regex(source) => (None, Some(Operand::ValueRegex(source))),
    };
    crate::encode(&Predicate {
        families: filter.families.as_ref().map(|families| Families {
            ids: families.iter().map(|id| id.0).collect(),
        }),
        qualifier: qualifier(filter.qualifier.clone()),
        from_micros: filter.timestamps.from,
        to_micros: filter.timestamps.to,
        latest: filter.latest,
        op: op.map_or(0, |op| op as i32),
        operand,
        row_regex: filter.row_regex.clone(),
        row_sample_per_million: filter.row_sample_per_million,
        cells_per_row: filter.cells_per_row,
        strip_values: filter.strip_values,
    })
}

fn qualifier(filter: QualifierFilter) -> Option<Qualifier> {
    Some(match filter {
        QualifierFilter::Any => return None,
        QualifierFilter::Exact(qualifiers) => Qualifier::Exact(Columns {
            qualifiers,
            families: Vec::new(),
        }),
        QualifierFilter::Prefix(prefix) => Qualifier::Prefix(prefix),
        QualifierFilter::Range { start, end } => Qualifier::Range(QualifierRange { start, end }),
        QualifierFilter::Regex(source) => Qualifier::QualifierRegex(source),
        QualifierFilter::Columns(columns) => {
            let (families, qualifiers) = columns.into_iter().map(|(family, name)| (family.0, name)).unzip();
            Qualifier::Columns(Columns { qualifiers, families })
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use std::collections::BTreeSet;
    use tidemark_base::read::CompareOp::{Equal, Less};

    /// Protobuf omits default values, which must not make an empty or zero setting look like an absent one.
    #[test]
    fn different_filters_have_different_bytes() {
        let changes: [fn(&mut ReadFilter); 12] = [
            |_| {},
            |filter| filter.families = Some(Vec::new()),
            |filter| filter.qualifier = QualifierFilter::Exact(Vec::new()),
            |filter| filter.qualifier = QualifierFilter::Exact(vec![Bytes::new()]),
            |filter| filter.qualifier = QualifierFilter::Columns(Vec::new()),
            |filter| filter.qualifier = QualifierFilter::Prefix(Bytes::new()),
            |filter| filter.latest = Some(0),
            |filter| filter.value = ValueFilter::Compare(Equal, Bytes::new()),
            |filter| filter.value = ValueFilter::Compare(Less, Bytes::new()),
            |filter| filter.value = ValueFilter::Number(Equal, Number::Integer(0)),
            |filter| filter.value = ValueFilter::Number(Equal, Number::Float(0.0)),
            |filter| filter.row_regex = Some(String::new()),
        ];
        let encoded = changes.map(|change| {
            let mut filter = ReadFilter::default();
            change(&mut filter);
            encode(&filter)
        });
        assert_eq!(BTreeSet::from(encoded).len(), changes.len());
    }
}
