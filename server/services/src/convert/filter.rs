//! Converts and validates read filters: resolves family names, checks limits and test-compiles regular expressions
//! before a read starts on any tablet.

use super::selector::selector;
use super::time::read_timestamps;
use super::value::check_value_filter;
use super::{at_most, family_not_found};
use crate::data::history::last_hlc_before;
use bytes::Bytes;
use prost::Message;
use tidemark_base::range::checked_end;
use tidemark_base::read::{CompareOp, QualifierFilter, ValueFilter};
use tidemark_base::value::Number;
use tidemark_base::{Error, FamilyId, ReadFilter, Reason, Result, TableSchema, limits};
use tidemark_proto::v1;
use tidemark_tablet::check_pattern;

/// Converts a filter like [`filter`], and limits its size, because a read may be forwarded to many tablets at once.
pub fn read_filter(wire: Option<&v1::Filter>, schema: &TableSchema, table: &str) -> Result<ReadFilter> {
    let converted = convert(wire, schema, table)?;
    let bytes = wire.map_or(0, Message::encoded_len);
    at_most(Reason::FilterInvalid, "filter", bytes, limits::READ_FILTER_BYTES_MAX).map(|()| converted)
}

/// Converts the predicate of a conditional write. An absent one matches every cell.
pub fn filter(wire: Option<&v1::Filter>, schema: &TableSchema, table: &str) -> Result<ReadFilter> {
    if wire.is_some_and(|filter| filter.as_of_micros.is_some()) {
        return Err(invalid("a condition cannot be evaluated as of a time").action("omit as_of_micros"));
    }
    let predicate = convert(wire, schema, table)?;
    if !predicate.selector.selects_all() {
        let error = invalid("a condition cannot have a row selector");
        return Err(error.action("compare the column with `columns`, `latest` and `value` instead"));
    }
    Ok(predicate)
}

fn convert(filter: Option<&v1::Filter>, schema: &TableSchema, table: &str) -> Result<ReadFilter> {
    let Some(filter) = filter else {
        return Ok(ReadFilter::default());
    };
    at_most(
        Reason::LimitReached,
        "list of families",
        filter.families.len(),
        limits::FAMILIES_MAX,
    )?;
    let mut families = Vec::with_capacity(filter.families.len());
    for name in &filter.families {
        let family = schema.family_named(name);
        families.push(family.ok_or_else(|| family_not_found(schema, table, name))?.id);
    }
    let qualifier = if filter.columns.is_empty() {
        qualifier(filter.qualifier.as_ref())?
    } else {
        columns(filter, &mut families, schema, table)?
    };
    if !filter.row_regex.is_empty() {
        regex("row", &filter.row_regex)?;
    }
    let sample = filter.row_sample_per_million;
    if sample.is_some_and(|n| n > 1_000_000) {
        return Err(invalid("row_sample_per_million exceeds 1,000,000"));
    }
    if filter.latest == Some(0) || filter.cells_per_row == Some(0) {
        return Err(invalid("a limit of zero matches nothing").action("specify at least 1, or omit the limit"));
    }
    let timestamps = read_timestamps(filter.timestamps)?;
    let filter = ReadFilter {
        families: (!families.is_empty()).then_some(families),
        qualifier,
        timestamps,
        latest: filter.latest,
        value: value(filter.value.as_ref())?,
        row_regex: (!filter.row_regex.is_empty()).then(|| filter.row_regex.clone()),
        row_sample_per_million: sample,
        selector: selector(filter, schema, table)?,
        cells_per_row: filter.cells_per_row,
        strip_values: filter.strip_values,
        as_of: filter.as_of_micros.map(last_hlc_before),
    };
    check_value_filter(&filter, schema)?;
    Ok(filter)
}

/// Converts `filter.columns` and adds their families to `families`. A family that is already there stays whole.
fn columns(
    filter: &v1::Filter,
    families: &mut Vec<FamilyId>,
    schema: &TableSchema,
    table: &str,
) -> Result<QualifierFilter> {
    let count = filter.columns.len();
    at_most(Reason::FilterInvalid, "list of columns", count, limits::READ_RANGES_MAX)?;
    if qualifier(filter.qualifier.as_ref())? != QualifierFilter::Any {
        return Err(invalid("a list of columns cannot be combined with a qualifier filter").action("use one of them"));
    }
    let whole = families.clone();
    let mut columns = Vec::with_capacity(count);
    for column in &filter.columns {
        let family = schema.family_named(&column.family);
        let family = family
            .ok_or_else(|| family_not_found(schema, table, &column.family))?
            .id;
        if !whole.contains(&family) {
            columns.push((family, qualifier_bytes(&column.qualifier)?));
        }
        if !families.contains(&family) {
            families.push(family);
        }
    }
    Ok(QualifierFilter::Columns(columns))
}

fn qualifier(filter: Option<&v1::QualifierFilter>) -> Result<QualifierFilter> {
    use v1::qualifier_filter::Filter;
    Ok(match filter.and_then(|f| f.filter.as_ref()) {
        None => QualifierFilter::Any,
        Some(Filter::Exact(list)) => {
            let list = &list.qualifiers;
            at_most(
                Reason::FilterInvalid,
                "list of qualifiers",
                list.len(),
                limits::READ_RANGES_MAX,
            )?;
            if list.is_empty() {
                return Err(invalid("an empty list of qualifiers matches nothing"));
            }
            QualifierFilter::Exact(list.iter().map(qualifier_bytes).collect::<Result<_>>()?)
        }
        Some(Filter::Prefix(prefix)) => QualifierFilter::Prefix(qualifier_bytes(prefix)?),
        Some(Filter::Range(range)) => {
            let end = checked_end("qualifier", &range.start, range.end.as_ref())?;
            QualifierFilter::Range {
                start: qualifier_bytes(&range.start)?,
                end: end.as_ref().map(qualifier_bytes).transpose()?,
            }
        }
        Some(Filter::Regex(source)) => QualifierFilter::Regex(regex("qualifier", source)?),
    })
}

pub(super) fn qualifier_bytes(bytes: &Bytes) -> Result<Bytes> {
    at_most(
        Reason::RowTooLarge,
        "qualifier",
        bytes.len(),
        limits::QUALIFIER_BYTES_MAX,
    )?;
    Ok(bytes.clone())
}

fn value(filter: Option<&v1::ValueFilter>) -> Result<ValueFilter> {
    use v1::value_filter::Filter;
    Ok(match filter.and_then(|f| f.filter.as_ref()) {
        None => ValueFilter::Any,
        Some(Filter::Compare(compare)) => comparison(compare)?,
        Some(Filter::Both(both)) => ValueFilter::Both([numeric(&both.first)?, numeric(&both.second)?]),
        Some(Filter::Regex(source)) => ValueFilter::Regex(regex("value", source)?),
    })
}

fn numeric(compare: &Option<v1::Compare>) -> Result<(CompareOp, Number)> {
    match compare.as_ref().map(comparison).transpose()? {
        Some(ValueFilter::Number(op, operand)) => Ok((op, operand)),
        _ => Err(invalid("`both` needs two comparisons with numbers")),
    }
}

pub(super) fn comparison(compare: &v1::Compare) -> Result<ValueFilter> {
    use v1::compare::Data;
    let op = compare_op(compare.op)?;
    let operand = match compare.data.clone() {
        Some(Data::Float64Operand(number)) => return Ok(ValueFilter::Number(op, Number::Float(number))),
        Some(Data::Int64Operand(number)) => return Ok(ValueFilter::Number(op, Number::from(number))),
        Some(Data::BoolOperand(flag)) => return Ok(ValueFilter::Bool(op, flag)),
        Some(Data::StringOperand(text)) => text.into(),
        Some(Data::Operand(bytes)) => bytes,
        None => Bytes::new(),
    };
    at_most(Reason::RowTooLarge, "operand", operand.len(), limits::VALUE_BYTES_MAX)?;
    Ok(ValueFilter::Compare(op, operand))
}

fn compare_op(code: i32) -> Result<CompareOp> {
    use v1::compare::Op;
    let op = Op::try_from(code).map_err(|_| invalid(format!("unknown comparison operator {code}")))?;
    Ok(match op {
        Op::Equal => CompareOp::Equal,
        Op::NotEqual => CompareOp::NotEqual,
        Op::Less => CompareOp::Less,
        Op::LessOrEqual => CompareOp::LessOrEqual,
        Op::Greater => CompareOp::Greater,
        Op::GreaterOrEqual => CompareOp::GreaterOrEqual,
    })
}

/// Checks that the expression compiles, which takes about a millisecond at most.
fn regex(what: &str, source: &str) -> Result<String> {
    at_most(
        Reason::FilterInvalid,
        "regular expression",
        source.len(),
        limits::REGEX_BYTES_MAX,
    )?;
    check_pattern(source).map_err(|error| error.object(format!("{what} filter")))?;
    Ok(source.to_owned())
}

pub(super) fn invalid(message: impl Into<String>) -> Error {
    Error::invalid(Reason::FilterInvalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{FamilySettings, RegionId};

    fn schema() -> TableSchema {
        TableSchema {
            families: vec![FamilySettings::new("m", 0), FamilySettings::new("s", 0)],
            ..TableSchema::new(RegionId(1))
        }
    }

    fn check(f: v1::Filter) -> Result<ReadFilter> {
        filter(Some(&f), &schema(), "telemetry")
    }

    fn reason(f: v1::Filter) -> Reason {
        check(f).unwrap_err().reason()
    }

    #[test]
    fn every_field_is_converted() {
        use v1::{compare, qualifier_filter, value_filter};
        let wire = v1::Filter {
            families: vec!["s".into()],
            qualifier: Some(v1::QualifierFilter {
                filter: Some(qualifier_filter::Filter::Range(v1::QualifierRange {
                    start: "a".into(),
                    end: Some("b".into()),
                })),
            }),
            timestamps: Some(v1::TimestampRange {
                start: Some(1),
                end: None,
                any_year: true,
            }),
            latest: Some(3),
            value: Some(v1::ValueFilter {
                filter: Some(value_filter::Filter::Compare(v1::Compare {
                    op: compare::Op::Less as i32,
                    data: Some(compare::Data::Operand("x".into())),
                })),
            }),
            row_regex: "d.*".into(),
            row_sample_per_million: Some(5),
            cells_per_row: Some(9),
            strip_values: true,
            columns: Vec::new(),
            ..v1::Filter::default()
        };
        let expected = ReadFilter {
            families: Some(vec![schema().families[1].id]),
            qualifier: QualifierFilter::Range {
                start: "a".into(),
                end: Some("b".into()),
            },
            timestamps: tidemark_base::TimestampRange { from: 1, to: i64::MAX },
            latest: Some(3),
            value: ValueFilter::Compare(CompareOp::Less, "x".into()),
            row_regex: Some("d.*".into()),
            row_sample_per_million: Some(5),
            cells_per_row: Some(9),
            strip_values: true,
            ..ReadFilter::default()
        };
        assert_eq!(check(wire).unwrap(), expected);
        assert_eq!(filter(None, &schema(), "t").unwrap(), ReadFilter::default());
        assert_eq!(check(v1::Filter::default()).unwrap(), ReadFilter::default());
    }

    #[test]
    fn bad_filters_are_rejected_with_their_reason() {
        let base = v1::Filter::default;
        let unknown = check(v1::Filter {
            families: vec!["zz".into()],
            ..base()
        })
        .unwrap_err();
        assert_eq!(unknown.reason(), Reason::FamilyNotFound);
        assert!(unknown.next_action().contains("FAMILY:QUALIFIER"));
        for (source, ok) in [
            ("a.*", true),
            ("a)|(b", false),
            ("(", false),
            (r"\xFF", true),
            (r"\pL{1000}{1000}", false),
        ] {
            let f = v1::Filter {
                row_regex: source.into(),
                ..base()
            };
            assert_eq!(check(f).is_ok(), ok, "{source}");
        }
        assert_eq!(
            reason(v1::Filter {
                row_regex: "a".repeat(limits::REGEX_BYTES_MAX + 1),
                ..base()
            }),
            Reason::FilterInvalid
        );
        assert_eq!(
            reason(v1::Filter {
                latest: Some(0),
                ..base()
            }),
            Reason::FilterInvalid
        );
        assert_eq!(
            reason(v1::Filter {
                row_sample_per_million: Some(1_000_001),
                ..base()
            }),
            Reason::FilterInvalid
        );
        assert_eq!(
            reason(v1::Filter {
                families: vec!["m".into(); limits::FAMILIES_MAX + 1],
                ..base()
            }),
            Reason::LimitReached
        );
    }
}
