//! Server-side read filters.

use crate::model::timestamp_range::TimestampRange;
use crate::model::value::wire_operand;
use bytes::Bytes;
use tidemark_base::Value;
use tidemark_proto::v1::{self, compare, qualifier_filter, value_filter};

/// A comparison between a cell's value and an operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompareOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
}

/// A server-side filter for reads and scans. The default matches everything.
///
/// The server first selects rows by range, row regex, sample, attributes and silence. It then applies the other
/// conditions in a fixed order: families, qualifiers, visibility (deletes, TTL and version limit), timestamps,
/// `latest`, value, `cells_per_row` and `strip_values`. Regular expressions operate on raw bytes and must match the
/// entire input.
///
/// ```
/// use tidemark_client::{CompareOp, Filter};
/// let filter = Filter::new().families(["m"]).qualifier_prefix("temp").latest(1).value(CompareOp::Greater, 20.5);
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filter {
    wire: v1::Filter,
}

impl Filter {
    /// A filter that matches everything.
    pub fn new() -> Filter {
        Filter::default()
    }

    /// Selects these families.
    pub fn families<S: Into<String>>(mut self, families: impl IntoIterator<Item = S>) -> Filter {
        self.wire.families = families.into_iter().map(Into::into).collect();
        self
    }

    /// Selects single columns of any families, in addition to the whole [families](Filter::families). Cannot be
    /// combined with a qualifier filter.
    pub fn columns<S: Into<String>, B: AsRef<[u8]>>(mut self, columns: impl IntoIterator<Item = (S, B)>) -> Filter {
        let column = |(family, qualifier): (S, B)| wire_column(family, qualifier);
        self.wire.columns = columns.into_iter().map(column).collect();
        self
    }

    /// Selects exactly these qualifiers.
    pub fn qualifiers<B: AsRef<[u8]>>(self, qualifiers: impl IntoIterator<Item = B>) -> Filter {
        let qualifiers = qualifiers
            .into_iter()
            .map(|q| Bytes::copy_from_slice(q.as_ref()))
            .collect();
        self.qualifier(qualifier_filter::Filter::Exact(v1::Qualifiers { qualifiers }))
    }

    /// Selects qualifiers with this prefix.
    pub fn qualifier_prefix(self, prefix: impl AsRef<[u8]>) -> Filter {
        self.qualifier(qualifier_filter::Filter::Prefix(Bytes::copy_from_slice(
            prefix.as_ref(),
        )))
    }

    /// Selects qualifiers from `start` (inclusive) to `end` (exclusive; unbounded if `None`).
    pub fn qualifier_range(self, start: impl AsRef<[u8]>, end: Option<&[u8]>) -> Filter {
        self.qualifier(qualifier_filter::Filter::Range(v1::QualifierRange {
            start: Bytes::copy_from_slice(start.as_ref()),
            end: end.map(Bytes::copy_from_slice),
        }))
    }

    /// Selects qualifiers that fully match the regular expression.
    pub fn qualifier_regex(self, regex: impl Into<String>) -> Filter {
        self.qualifier(qualifier_filter::Filter::Regex(regex.into()))
    }

    /// Selects cells whose timestamp is in this range, such as `start..end`, in microseconds since the Unix epoch.
    pub fn timestamps(mut self, timestamps: impl Into<TimestampRange>) -> Filter {
        self.wire.timestamps = timestamps.into().to_wire();
        self
    }

    /// Selects the newest `n` versions of each column.
    pub fn latest(mut self, n: u32) -> Filter {
        self.wire.latest = Some(n);
        self
    }

    /// Selects cells for which `value op operand` holds. The operand's type decides which columns can match:
    ///
    /// | operand | columns |
    /// |---|---|
    /// | a number | `float64` and `int64`, exactly; untyped ones if they hold decimal text, else `TYPE_MISMATCH` |
    /// | text or bytes | `string` and untyped, bytewise |
    /// | a bool | `bool`; `string` and untyped as the text `true` or `false` |
    ///
    /// NaN matches only [`CompareOp::NotEqual`]. The read fails with `TYPE_MISMATCH` if no selected column can match.
    pub fn value(mut self, op: CompareOp, operand: impl Into<Value>) -> Filter {
        let filter = Some(value_filter::Filter::Compare(comparison(op, operand)));
        self.wire.value = Some(v1::ValueFilter { filter });
        self
    }

    /// Filters like [`Filter::value`], but selects the numbers that pass two comparisons, such as the bounds of a
    /// range.
    pub fn value_both(mut self, first: (CompareOp, impl Into<Value>), second: (CompareOp, impl Into<Value>)) -> Filter {
        let filter = Some(value_filter::Filter::Both(v1::Both {
            first: Some(comparison(first.0, first.1)),
            second: Some(comparison(second.0, second.1)),
        }));
        self.wire.value = Some(v1::ValueFilter { filter });
        self
    }

    /// Selects cells of string and untyped columns whose value fully matches the regular expression.
    pub fn value_regex(mut self, regex: impl Into<String>) -> Filter {
        self.wire.value = Some(v1::ValueFilter {
            filter: Some(value_filter::Filter::Regex(regex.into())),
        });
        self
    }

    /// Selects rows whose key fully matches the regular expression.
    pub fn row_regex(mut self, regex: impl Into<String>) -> Filter {
        self.wire.row_regex = regex.into();
        self
    }

    /// Selects the rows in which the newest cell of a column satisfies `value op operand`. A row without that column is
    /// not selected. Further calls add conditions, up to 16, and a row must satisfy all of them.
    ///
    /// The condition ignores [`Filter::timestamps`], so a device that has moved is selected by its present site, with
    /// all of its readings. Text is parsed if the column has numbers or bools. Any other operand that does not fit the
    /// column fails the read with `TYPE_MISMATCH`.
    ///
    /// ```
    /// use tidemark_client::{CompareOp, Filter};
    /// let pumps = Filter::new().attribute("meta", "model", CompareOp::Equal, "pump");
    /// let state = pumps.attribute_in("meta", "site", ["oslo", "rome"]).latest(1);
    /// ```
    pub fn attribute(
        self,
        family: impl Into<String>,
        qualifier: impl AsRef<[u8]>,
        op: CompareOp,
        operand: impl Into<Value>,
    ) -> Filter {
        self.any_of(wire_column(family, qualifier), vec![comparison(op, operand)])
    }

    /// Filters like [`Filter::attribute`], but the column must equal one of these values. A filter takes 1 to 1,000
    /// values.
    pub fn attribute_in<V: Into<Value>>(
        self,
        family: impl Into<String>,
        qualifier: impl AsRef<[u8]>,
        values: impl IntoIterator<Item = V>,
    ) -> Filter {
        let comparisons = values.into_iter().map(|value| comparison(CompareOp::Equal, value));
        self.any_of(wire_column(family, qualifier), comparisons.collect())
    }

    /// Selects the rows that have no reading at or after `since`, including the rows that have only attributes. The
    /// readings are the cells of `family`, or by default those of all families with the series layout.
    pub fn silent_since(mut self, since: crate::Timestamp, family: Option<&str>) -> Filter {
        self.wire.silent = Some(v1::Silence {
            since_micros: since.as_micros(),
            family: family.unwrap_or_default().to_owned(),
        });
        self
    }

    /// Selects a deterministic sample of about `rows` out of every million rows.
    pub fn row_sample_per_million(mut self, rows: u32) -> Filter {
        self.wire.row_sample_per_million = Some(rows);
        self
    }

    /// Limits the number of cells returned per row.
    pub fn cells_per_row(mut self, cells: u32) -> Filter {
        self.wire.cells_per_row = Some(cells);
        self
    }

    /// Returns cells with empty values, for counting or listing keys.
    pub fn strip_values(mut self) -> Filter {
        self.wire.strip_values = true;
        self
    }

    /// Reads the table as it was at this time: with the puts and deletes that were committed before it, to the
    /// millisecond. Cells that have expired since stay hidden. It needs [history](crate::TableChange::history()).
    ///
    /// The read is exact, or it fails: with `HISTORY_UNAVAILABLE`, or with `LINK_NOT_READY` or `COPY_INCOMPLETE` if
    /// writes of another region may be missing. [`Consistency::Local`](crate::Consistency::Local) accepts the latter.
    pub fn as_of(mut self, time: impl Into<Option<crate::Timestamp>>) -> Filter {
        self.wire.as_of_micros = time.into().map(|time| time.as_micros());
        self
    }

    pub(crate) fn to_wire(&self) -> v1::Filter {
        self.wire.clone()
    }

    fn any_of(mut self, column: v1::Column, any_of: Vec<v1::Compare>) -> Filter {
        let column = Some(column);
        self.wire.attributes.push(v1::AttributeCondition { column, any_of });
        self
    }

    fn qualifier(mut self, filter: qualifier_filter::Filter) -> Filter {
        self.wire.qualifier = Some(v1::QualifierFilter { filter: Some(filter) });
        self
    }
}

pub(crate) fn wire_column(family: impl Into<String>, qualifier: impl AsRef<[u8]>) -> v1::Column {
    v1::Column {
        family: family.into(),
        qualifier: Bytes::copy_from_slice(qualifier.as_ref()),
    }
}

fn comparison(op: CompareOp, operand: impl Into<Value>) -> v1::Compare {
    let op = match op {
        CompareOp::Equal => compare::Op::Equal,
        CompareOp::NotEqual => compare::Op::NotEqual,
        CompareOp::Less => compare::Op::Less,
        CompareOp::LessOrEqual => compare::Op::LessOrEqual,
        CompareOp::Greater => compare::Op::Greater,
        CompareOp::GreaterOrEqual => compare::Op::GreaterOrEqual,
    };
    v1::Compare {
        op: op.into(),
        data: Some(wire_operand(operand.into())),
    }
}

/// Converts a row range to protobuf.
pub(crate) fn wire_range(range: &tidemark_base::RowRange) -> v1::RowRange {
    v1::RowRange {
        start: range.start.clone(),
        end: range.end.clone(),
    }
}
