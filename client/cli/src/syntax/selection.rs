//! The row and cell selection flags that `get`, `scan`, `state`, `count`, `aggregate` and `export` share.

use crate::failure::{Failure, Result};
use crate::syntax::bytes::{column, escape, unescape};
use crate::syntax::time::parse_time;
use crate::syntax::value::infer;
use crate::wide::WideScan;
use clap::Args;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_client::{CompareOp, Filter, RowRange, ScanRequest, Timestamp, TimestampRange, Value};

/// Flags that select rows and cells.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Selection")]
pub(crate) struct Selection {
    #[command(flatten)]
    pub(crate) named: NamedRows,
    /// Only rows whose key starts with this prefix
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub(crate) prefix: Option<String>,
    /// Start key (inclusive)
    #[arg(long)]
    pub(crate) start: Option<String>,
    /// End key (exclusive)
    #[arg(long)]
    pub(crate) end: Option<String>,
    /// Only rows whose key fully matches this regular expression
    #[arg(long, value_name = "REGEX")]
    pub(crate) row_regex: Option<String>,
    /// Only rows whose newest value in a column satisfies a comparison, as in meta:site=oslo; repeatable. The operators
    /// are = != < <= > >=. Several = on the same column allow any of their values
    #[arg(long = "attribute", value_name = "FAMILY:QUALIFIER=VALUE")]
    pub(crate) attributes: Vec<String>,
    /// Only rows without a reading at or after this time, including rows that have only attributes
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub(crate) silent_since: Option<String>,
    /// The family that holds the readings, for --silent-since [default: all series families]
    #[arg(long, value_name = "FAMILY", requires = "silent_since")]
    pub(crate) silent_in: Option<String>,
    #[command(flatten)]
    pub(crate) cells: CellSelection,
    /// Maximum number of rows
    #[arg(long, value_name = "ROWS")]
    pub(crate) limit: Option<u64>,
    /// Scan in descending key order
    #[arg(long)]
    pub(crate) reverse: bool,
}

/// The flag that names single rows, for a command that also has `--prefix`, `--start` and `--end`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct NamedRows {
    /// Only the row with exactly this key; repeatable
    #[arg(long = "row", value_name = "KEY", conflicts_with_all = ["prefix", "start", "end"])]
    pub(crate) keys: Vec<String>,
}

/// Flags that select cells within a row.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Selection")]
pub(crate) struct CellSelection {
    /// Only this family or column; repeatable
    #[arg(long = "column", visible_alias = "family", value_name = "FAMILY[:QUALIFIER]")]
    pub(crate) columns: Vec<String>,
    /// Only qualifiers that start with this prefix
    #[arg(long, value_name = "PREFIX", conflicts_with = "qualifier_regex")]
    pub(crate) qualifier_prefix: Option<String>,
    /// Only qualifiers that fully match this regular expression
    #[arg(long, value_name = "REGEX")]
    pub(crate) qualifier_regex: Option<String>,
    /// Only cells with a timestamp at or after this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub(crate) since: Option<String>,
    /// Only cells with a timestamp before this time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub(crate) until: Option<String>,
    /// Read the table as it was at this time; it needs `table alter --history`
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = crate::syntax::time::time_arg)]
    pub(crate) as_of: Option<Timestamp>,
    /// Only the newest N versions of each column
    #[arg(long, value_name = "N")]
    pub(crate) latest: Option<u32>,
    /// Only values that satisfy a comparison: '=x' '!=x' '<x' '<=x' '>x' '>=x'. Numeric if x is a number; columns of
    /// other types do not match. Only = and != accept other values
    #[arg(
        long,
        value_name = "OP VALUE",
        conflicts_with = "value_regex",
        allow_hyphen_values = true
    )]
    pub(crate) value: Option<String>,
    /// Like --value, but always compares text or bytes, in string and untyped columns
    #[arg(long, value_name = "OP TEXT", conflicts_with_all = ["value", "value_regex"])]
    pub(crate) value_text: Option<String>,
    /// Only values of string and untyped columns that fully match this regular expression
    #[arg(long, value_name = "REGEX")]
    pub(crate) value_regex: Option<String>,
}

impl Selection {
    /// The filter for the selected rows and cells.
    pub(crate) fn filter(&self) -> Result<Filter> {
        self.select_rows(self.cells.filter()?)
    }

    /// Adds the conditions on rows to a filter.
    fn select_rows(&self, mut filter: Filter) -> Result<Filter> {
        if let Some(regex) = &self.row_regex {
            filter = filter.row_regex(regex);
        }
        let mut allowed: BTreeMap<_, Vec<Vec<u8>>> = BTreeMap::new();
        for text in &self.attributes {
            let (name, compare) = split_condition(text)?;
            let (family, qualifier) = attribute_column(name)?;
            // The server parses the text by the column's type.
            match comparison(compare)? {
                (CompareOp::Equal, value) => allowed.entry((family, qualifier)).or_default().push(value),
                (op, value) => filter = filter.attribute(family, qualifier, op, value),
            }
        }
        for ((family, qualifier), values) in allowed {
            filter = filter.attribute_in(family, qualifier, values);
        }
        if let Some(text) = &self.silent_since {
            let since = Timestamp::from_micros(parse_time(text, Timestamp::now().as_micros())?);
            filter = filter.silent_since(since, self.silent_in.as_deref());
        }
        Ok(filter)
    }

    /// The family and the qualifier of each column that `--column` or `--attribute` names.
    pub(crate) fn named_columns(&self) -> Result<BTreeSet<(String, Vec<u8>)>> {
        let mut named = BTreeSet::new();
        for text in &self.cells.columns {
            if let (family, Some(qualifier)) = column(text)? {
                named.insert((family, qualifier));
            }
        }
        for text in &self.attributes {
            named.insert(attribute_column(split_condition(text)?.0)?);
        }
        Ok(named)
    }

    /// The scan request for the selection.
    pub(crate) fn request(&self) -> Result<ScanRequest> {
        let request = ScanRequest::ranges(self.ranges()?);
        Ok(request
            .filter(self.filter()?)
            .limit(self.limit.unwrap_or(0))
            .reverse(self.reverse))
    }

    /// The scan of the selection by row and timestamp.
    pub(crate) fn wide_scan(&self) -> Result<WideScan> {
        let mut scan = self.cells.wide_scan(self.ranges()?)?;
        scan.filter = self.select_rows(scan.filter)?;
        scan.limit = self.limit.unwrap_or(0);
        scan.reverse = self.reverse;
        Ok(scan)
    }

    /// The selected key ranges, in order: one for each `--row`, or else the [range](Selection::range).
    pub(crate) fn ranges(&self) -> Result<Vec<RowRange>> {
        if self.named.keys.is_empty() {
            return Ok(vec![self.range()?]);
        }
        let mut keys = BTreeSet::new();
        for key in &self.named.keys {
            // Typically an unset shell variable. It would select nothing, and the command would succeed.
            if key.is_empty() {
                return Err(Failure::usage("--row is empty").hint("give the key of a row"));
            }
            keys.insert(unescape(key)?);
        }
        Ok(keys.iter().map(|key| RowRange::row(key)).collect())
    }

    /// The key range of `--prefix`, `--start` and `--end`. A command with `--row` needs [`Selection::ranges`].
    pub(crate) fn range(&self) -> Result<RowRange> {
        if let Some(prefix) = &self.prefix {
            return Ok(RowRange::prefix(&unescape(prefix)?));
        }
        let start = self.start.as_deref().map(unescape).transpose()?.unwrap_or_default();
        let end = self.end.as_deref().map(unescape).transpose()?;
        // An empty end key means the end of the table.
        let end = end.filter(|end| !end.is_empty());
        let range = RowRange {
            start: start.into(),
            end: end.map(Into::into),
        };
        if range.is_empty() {
            return Err(Failure::usage("the key range is empty: --end must be after --start"));
        }
        Ok(range)
    }
}

impl CellSelection {
    /// The filter for the selected cells.
    pub(crate) fn filter(&self) -> Result<Filter> {
        let mut filter = self.columns_filter()?;
        if let Some(prefix) = &self.qualifier_prefix {
            filter = filter.qualifier_prefix(unescape(prefix)?);
        }
        if let Some(regex) = &self.qualifier_regex {
            filter = filter.qualifier_regex(regex);
        }
        filter = filter.timestamps(self.timestamps()?).as_of(self.as_of);
        if let Some(latest) = self.latest {
            filter = filter.latest(latest);
        }
        if let Some(compare) = &self.value {
            let (op, operand) = typed_comparison(compare)?;
            filter = filter.value(op, operand);
        }
        if let Some(compare) = &self.value_text {
            let (op, operand) = comparison(compare)?;
            filter = filter.value(op, operand);
        }
        if let Some(regex) = &self.value_regex {
            filter = filter.value_regex(regex);
        }
        Ok(filter)
    }

    /// The filter for `--column`.
    fn columns_filter(&self) -> Result<Filter> {
        let (mut families, mut columns) = (BTreeSet::new(), Vec::new());
        for text in &self.columns {
            match column(text)? {
                (family, Some(qualifier)) => columns.push((family, qualifier)),
                (family, None) => _ = families.insert(family),
            }
        }
        if !columns.is_empty() && (self.qualifier_prefix.is_some() || self.qualifier_regex.is_some()) {
            return Err(Failure::usage(
                "--column FAMILY:QUALIFIER cannot be combined with --qualifier-prefix or --qualifier-regex",
            ));
        }
        Ok(Filter::new().families(families).columns(columns))
    }

    /// `FAMILY:QUALIFIER` of each `--column` that names a single column.
    pub(crate) fn column_names(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for text in &self.columns {
            if let (family, Some(qualifier)) = column(text)? {
                names.push(format!("{family}:{}", escape(&qualifier)));
            }
        }
        Ok(names)
    }

    /// True if only single columns are selected, and no whole family.
    pub(crate) fn names_all_columns(&self) -> bool {
        let is_single = |text: &String| column(text).is_ok_and(|(_, qualifier)| qualifier.is_some());
        !self.columns.is_empty() && self.columns.iter().all(is_single)
    }

    /// True if cells of the family may be selected.
    pub(crate) fn selects_family(&self, name: &str) -> bool {
        let is_in_family = |text: &String| column(text).is_ok_and(|(family, _)| family == name);
        self.columns.is_empty() || self.columns.iter().any(is_in_family)
    }

    /// True if cells are selected by their value.
    pub(crate) fn filters_values(&self) -> bool {
        self.value.is_some() || self.value_text.is_some() || self.value_regex.is_some()
    }

    /// The scan of the selected cells in `ranges`, by row and timestamp.
    pub(crate) fn wide_scan(&self, ranges: Vec<RowRange>) -> Result<WideScan> {
        let every_version = CellSelection {
            latest: None,
            ..self.clone()
        };
        Ok(WideScan {
            ranges,
            reverse: false,
            limit: 0,
            filter: every_version.filter()?,
            latest: self.latest,
        })
    }

    /// The selected timestamp range.
    pub(crate) fn timestamps(&self) -> Result<TimestampRange> {
        let now = Timestamp::now().as_micros();
        let at = |text: &Option<String>| text.as_deref().map(|text| parse_time(text, now)).transpose();
        let timestamps = TimestampRange {
            start: at(&self.since)?.map(Timestamp::from_micros),
            end: at(&self.until)?.map(Timestamp::from_micros),
        };
        if timestamps
            .start
            .zip(timestamps.end)
            .is_some_and(|(start, end)| start >= end)
        {
            return Err(Failure::usage("the time range is empty: --until must be after --since")
                .hint("--since is inclusive and --until is exclusive"));
        }
        Ok(timestamps)
    }
}

/// Parses the `FAMILY:QUALIFIER` of an attribute.
pub(crate) fn attribute_column(text: &str) -> Result<(String, Vec<u8>)> {
    match column(text)? {
        (family, Some(qualifier)) => Ok((family, qualifier)),
        (_, None) => Err(
            Failure::usage(format!("the attribute {text:?} needs a family and a qualifier"))
                .hint("for example: meta:site"),
        ),
    }
}

/// Splits `--attribute` before its operator. A mistyped operator must not become a part of the value.
fn split_condition(text: &str) -> Result<(&str, &str)> {
    let is_sign = |c: char| matches!(c, '=' | '!' | '<' | '>');
    let (name, compare) = text.split_at(text.find(is_sign).unwrap_or(text.len()));
    let value = compare.trim_start_matches(is_sign);
    let operator = &compare[..compare.len() - value.len()];
    if ["=", "!=", "<", "<=", ">", ">="].contains(&operator) && !name.ends_with(' ') {
        return Ok((name, compare));
    }
    Err(Failure::usage(format!(
        "--attribute {text:?} needs one of = != < <= > >=, without spaces around it"
    ))
    .hint("for example: --attribute meta:site=oslo"))
}

/// Parses `--value`. A typing mistake in a numeric comparison must not turn it into a comparison of text.
fn typed_comparison(text: &str) -> Result<(CompareOp, Value)> {
    let (op, operand) = comparison(text)?;
    let problem = match infer(operand.clone())? {
        _ if operand.first().is_some_and(|first| b"=<>".contains(first)) => "has an unknown operator",
        value @ (Value::Int64(_) | Value::Float64(_)) => return Ok((op, value)),
        value if matches!(op, CompareOp::Equal | CompareOp::NotEqual) => return Ok((op, value)),
        _ => "needs a number",
    };
    Err(Failure::usage(format!("--value {text:?} {problem}"))
        .hint("use one of = != < <= > >= and a number, such as '>=20', or compare text with --value-text"))
}

fn comparison(text: &str) -> Result<(CompareOp, Vec<u8>)> {
    let ops = [
        ("!=", CompareOp::NotEqual),
        ("<=", CompareOp::LessOrEqual),
        (">=", CompareOp::GreaterOrEqual),
        ("=", CompareOp::Equal),
        ("<", CompareOp::Less),
        (">", CompareOp::Greater),
    ];
    for (sign, op) in ops {
        if let Some(operand) = text.strip_prefix(sign) {
            return Ok((op, unescape(operand)?));
        }
    }
    Err(
        Failure::usage(format!("--value {text:?} must start with one of = != < <= > >="))
            .hint("for example: --value '>=20'"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_rows_are_sorted_and_distinct() {
        let mut selection = Selection::default();
        selection.named.keys = ["b", "\\x61", "a"].map(String::from).to_vec();
        assert_eq!(selection.ranges().unwrap(), [RowRange::row(b"a"), RowRange::row(b"b")]);
        selection.named.keys.push(String::new());
        assert!(selection.ranges().is_err());
    }

    #[test]
    fn comparisons() {
        assert_eq!(comparison("<=20").unwrap(), (CompareOp::LessOrEqual, b"20".to_vec()));
        assert_eq!(comparison("=").unwrap(), (CompareOp::Equal, Vec::new()));
        assert_eq!(comparison("!=\\x00").unwrap(), (CompareOp::NotEqual, vec![0]));
        assert!(comparison("20").is_err());
    }

    #[test]
    fn a_mistyped_numeric_comparison_does_not_compare_text() {
        for text in ["==120", "<>120", "=>100", "=<100", "!==1", ">100C", ">"] {
            assert!(typed_comparison(text).is_err(), "{text}");
        }
        assert_eq!(
            typed_comparison(">100").unwrap(),
            (CompareOp::Greater, Value::Int64(100))
        );
        assert_eq!(typed_comparison("=on").unwrap(), (CompareOp::Equal, "on".into()));
    }

    #[test]
    fn empty_selections_are_rejected_before_they_are_sent() {
        let rows = Selection {
            start: Some("b".into()),
            end: Some("a".into()),
            ..Selection::default()
        };
        assert!(rows.request().is_err());
        let timestamps = CellSelection {
            since: Some("now".into()),
            until: Some("-1h".into()),
            ..CellSelection::default()
        };
        assert!(timestamps.filter().is_err());
        let columns = CellSelection {
            columns: vec!["m:a".into(), "n:b".into()],
            qualifier_prefix: Some("a".into()),
            ..CellSelection::default()
        };
        assert!(columns.filter().is_err());
    }
}
