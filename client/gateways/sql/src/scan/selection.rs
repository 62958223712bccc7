//! [`Selection`]: the part of a statement's filters that the nodes apply.
//!
//! Keys and times are exact. Everything else selects too much at worst, and DataFusion checks it again.

use super::selector::{Attribute, Selector, Silence};
use super::{Column, Form, QUALIFIER, ROW, Relation, Source};
use crate::functions::Call;
use crate::limits::{CONDITIONS_MAX, OPERAND_BYTES_MAX, REQUEST_ROW_BYTES_MAX, REQUEST_ROWS_MAX, SILENCE_MICROS};
use crate::rules::times;
use crate::types;
use bytes::Bytes;
use datafusion::common::ScalarValue;
use datafusion::logical_expr::TableProviderFilterPushDown::{self as Pushdown, Exact, Inexact, Unsupported};
use datafusion::logical_expr::{BinaryExpr, Expr, Like, Operator};
use std::collections::BTreeSet;
use std::fmt;
use tidemark_base::escape::{escape, unescape};
use tidemark_base::limits::ROW_BYTES_MAX;
use tidemark_client::{Filter, RowRange, ScanRequest, Timestamp, TimestampRange, Value, ValueType};

/// A record must satisfy all of it.
#[derive(Clone, Debug)]
pub struct Selection {
    pub(super) range: RowRange,
    pub(super) rows: Option<BTreeSet<Bytes>>,
    /// A text within the row key.
    fragment: String,
    /// The start of the time range, in microseconds. `until` is the exclusive end.
    pub(super) since: Option<i64>,
    pub(super) until: Option<i64>,
    pub conditions: Vec<(Column, Operator, Value)>,
    /// The columns that must have a value.
    pub required: Vec<Column>,
    /// The qualifiers to read. They apply only if the relation has the form `Cells`.
    pub(super) qualifiers: Option<BTreeSet<Bytes>>,
    /// The selector for a relation of the form `Latest`. The selector repeats the `conditions`, and adds lists of
    /// values.
    pub(super) selector: Selector,
}

impl Selection {
    pub fn all() -> Selection {
        Selection {
            range: RowRange::all(),
            rows: None,
            fragment: String::new(),
            since: None,
            until: None,
            conditions: Vec::new(),
            required: Vec::new(),
            qualifiers: None,
            selector: Selector::default(),
        }
    }

    pub fn of(relation: &Relation, filters: &[Expr]) -> Selection {
        let mut selection = Selection::all();
        selection.selector.silence = relation.silence.clone();
        for filter in filters {
            selection.add(relation, filter);
        }
        selection
    }

    /// Narrows the selection by a filter, as far as that is possible.
    pub fn add(&mut self, relation: &Relation, filter: &Expr) -> Pushdown {
        if !relation.pushes_down {
            return Unsupported;
        }
        if let Some(rows) = listed(filter, ROW) {
            self.keep_rows(rows);
            return Exact;
        }
        if let Some(names) = listed(filter, QUALIFIER).filter(|_| relation.form == Form::Cells) {
            let is_short = names.len() <= CONDITIONS_MAX && names.iter().all(|name| name.len() <= OPERAND_BYTES_MAX);
            self.qualifiers = is_short.then(|| {
                names
                    .iter()
                    .filter_map(|name| Some(unescape(std::str::from_utf8(name).ok()?).ok()?.into()))
                    .collect()
            });
            return Inexact;
        }
        if let Some(pushdown) = self.match_list(relation, filter) {
            return pushdown;
        }
        let added = match filter {
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => match (left.as_literal(), right.as_literal()) {
                (_, Some(value)) => self.compare(relation, left, *op, value),
                (Some(value), _) => op.swap().and_then(|op| self.compare(relation, right, op, value)),
                _ => None,
            },
            Expr::Like(like) => self.like(like),
            Expr::IsNotNull(inner) => name_of(inner)
                .and_then(|name| relation.column(name))
                .map(|it| self.require(it)),
            _ => None,
        };
        added.unwrap_or(Unsupported)
    }

    /// The silence of the rows that have no record in this selection. `None` unless it selects only by a first time.
    pub fn as_silence(&self, source: &Source) -> Option<Silence> {
        let has_all_rows = self.rows.is_none() && self.range == RowRange::all() && self.fragment.is_empty();
        let has_all_cells = self.until.is_none() && self.required.is_empty();
        let since_micros = self.since.filter(|since| SILENCE_MICROS.contains(since))?;
        let family = source.family.clone();
        (has_all_rows && has_all_cells).then_some(Silence { family, since_micros })
    }

    /// Drops the selector's conditions on the column `name`, so that the rows that fail those conditions are selected
    /// too.
    pub fn without_attribute(mut self, name: &str) -> Selection {
        self.selector.attributes.retain(|it| it.column.name != name);
        self
    }

    pub fn keep_rows(&mut self, mut rows: BTreeSet<Bytes>) {
        rows.retain(|row| self.rows.as_ref().is_none_or(|earlier| earlier.contains(row)));
        self.rows = Some(rows);
    }

    /// Selections that each fit into a request, in key order. There are none if nothing can match.
    pub fn parts(&self) -> Vec<Selection> {
        let has_no_time = self.until.is_some_and(|until| self.since.unwrap_or(i64::MIN) >= until);
        if has_no_time || self.range.is_empty() {
            return Vec::new();
        }
        let mut template = self.clone();
        let Some(mut rows) = template.rows.take() else {
            return vec![template];
        };
        rows.retain(|row| (1..=ROW_BYTES_MAX).contains(&row.len()) && self.range.contains(row));
        let longest = rows.iter().map(Bytes::len).max().unwrap_or(1);
        let part = |rows: &[Bytes]| Selection {
            rows: Some(rows.iter().cloned().collect()),
            ..template.clone()
        };
        Vec::from_iter(rows)
            .chunks(REQUEST_ROWS_MAX.min(REQUEST_ROW_BYTES_MAX / longest))
            .map(part)
            .collect()
    }

    /// The rows of a part.
    pub fn scan(&self) -> ScanRequest {
        match &self.rows {
            Some(rows) => ScanRequest::ranges(rows.iter().map(|row| RowRange::row(row))),
            None => ScanRequest::range(self.range.clone()),
        }
    }

    /// The family, the times, the pattern of the keys and the selector.
    pub fn filter(&self, source: &Source) -> Filter {
        let [start, end] = [self.since, self.until].map(|micros| micros.map(Timestamp::from_micros));
        let filter = Filter::new().families([&source.family]);
        let filter = filter.timestamps(TimestampRange { start, end });
        let filter = self.selector.narrow(filter, &source.family);
        self.row_regex().into_iter().fold(filter, Filter::row_regex)
    }

    pub(super) fn row_regex(&self) -> Option<String> {
        let bytes = self
            .fragment
            .bytes()
            .take(OPERAND_BYTES_MAX)
            .map(|byte| format!("\\x{byte:02x}"));
        (!self.fragment.is_empty()).then(|| format!("(?s-u).*{}.*", bytes.collect::<String>()))
    }

    fn compare(&mut self, relation: &Relation, left: &Expr, op: Operator, value: &ScalarValue) -> Option<Pushdown> {
        if times::analyze(left).is_some() {
            // The latest values within a time are not the rows whose latest time is within it.
            return (relation.form != Form::Latest).then(|| self.bound_time(left, op, value))?;
        }
        if let (Expr::ScalarFunction(function), Operator::Eq) = (left, op) {
            return self.match_series(function.name(), &function.args, value.try_as_str()??);
        }
        if name_of(left)? == ROW {
            return self.bound_rows(op, bytes_of(value)?);
        }
        use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        let column = relation
            .column(name_of(left)?)
            .filter(|_| matches!(op, Eq | NotEq | Lt | LtEq | Gt | GtEq))?;
        let operand = match (column.value_type, value) {
            // SQL orders NaN and -0.0 differently than the nodes do.
            (ValueType::Float64, ScalarValue::Float64(Some(it))) if it.is_normal() || it.to_bits() == 0 => {
                Value::from(*it)
            }
            (ValueType::Int64, ScalarValue::Int64(Some(it))) => Value::from(*it),
            (ValueType::String, _) => {
                Value::String(value.try_as_str()?.filter(|it| it.len() <= OPERAND_BYTES_MAX)?.into())
            }
            _ => return None,
        };
        if relation.form == Form::Latest {
            self.selector.add(Attribute {
                column: column.clone(),
                op,
                values: vec![operand.clone()],
            });
        }
        self.conditions.push((column.clone(), op, operand));
        Some(self.require(column))
    }

    /// `site IN ('oslo', 'rome')`, for the latest values of a column of text.
    fn match_list(&mut self, relation: &Relation, filter: &Expr) -> Option<Pushdown> {
        let name = filter.column_refs().into_iter().next()?.name();
        let column = relation.column(name).filter(|it| it.value_type == ValueType::String)?;
        let texts = listed(filter, name).filter(|texts| relation.form == Form::Latest && texts.len() > 1)?;
        let text = |bytes: &Bytes| {
            let text = std::str::from_utf8(bytes).ok()?;
            (text.len() <= OPERAND_BYTES_MAX).then(|| Value::String(text.into()))
        };
        self.selector.add(Attribute {
            column: column.clone(),
            op: Operator::Eq,
            values: texts.iter().map(text).collect::<Option<_>>()?,
        });
        Some(self.require(column))
    }

    fn require(&mut self, column: &Column) -> Pushdown {
        if !self.required.contains(column) {
            self.required.push(column.clone());
        }
        Inexact
    }

    fn bound_time(&mut self, left: &Expr, op: Operator, value: &ScalarValue) -> Option<Pushdown> {
        // The first microsecond that is not before the value, and the first that is after it.
        let ([from, after], pushdown) = match (left, value) {
            (Expr::Column(_), ScalarValue::TimestampMicrosecond(Some(micros), _)) => {
                ([Some(*micros), Some(micros.checked_add(1)?)], Exact)
            }
            _ => {
                let of = match value {
                    ScalarValue::Decimal256(_, _, scale) => types::Type::Numeric(*scale),
                    _ => Call::of(left)?.0.result,
                };
                (times::bounds(left, &types::Value::of_scalar(value, of).ok()?)?, Inexact)
            }
        };
        // Where a clock was set back, a time can be above the value before the last one that is not.
        let op = match op {
            Operator::Gt if pushdown == Inexact => Operator::GtEq,
            Operator::Lt if pushdown == Inexact => Operator::LtEq,
            op => op,
        };
        let (since, until) = bounds(op, from, after)?;
        self.since = self.since.max(since.flatten());
        self.until = self.until.into_iter().chain(until.flatten()).min();
        Some(pushdown)
    }

    fn bound_rows(&mut self, op: Operator, key: &[u8]) -> Option<Pushdown> {
        let row = (key.len() < ROW_BYTES_MAX).then(|| RowRange::row(key))?;
        let (start, end) = bounds(op, row.start, row.end?)?;
        let start = start.unwrap_or_default();
        self.range = self.range.intersect(&RowRange { start, end });
        Some(Exact)
    }

    fn like(&mut self, like: &Like) -> Option<Pushdown> {
        let pattern = like.pattern.as_literal()?.try_as_str()??;
        let is_plain = !like.negated && !like.case_insensitive && like.escape_char.is_none();
        if !is_plain || name_of(&like.expr)? != ROW || pattern.len() >= ROW_BYTES_MAX {
            return None;
        }
        // Whatever an escape means, the texts around it are in the key.
        let mut texts = pattern.split(['%', '_', '\\']);
        let prefix = texts.next()?;
        self.range = self.range.intersect(&RowRange::prefix(prefix.as_bytes()));
        texts.for_each(|text| self.search(text));
        Some(if &pattern[prefix.len()..] == "%" {
            Exact
        } else {
            Inexact
        })
    }

    /// `measurement(row) = value` or `tag(row, name) = value`. The key may escape the separators within them.
    fn match_series(&mut self, function: &str, arguments: &[Expr], value: &str) -> Option<Pushdown> {
        const ESCAPED: [char; 3] = [',', '=', ' '];
        let start = value
            .split(ESCAPED)
            .next()
            .filter(|start| start.len() < ROW_BYTES_MAX)?;
        match (function, name_of(arguments.first()?)?, &arguments[1..]) {
            ("measurement", ROW, []) => self.range = self.range.intersect(&RowRange::prefix(start.as_bytes())),
            ("tag", ROW, [name]) => {
                let end = name.as_literal()?.try_as_str()??.rsplit(ESCAPED).next()?;
                self.search(&format!("{end}={start}"));
            }
            _ => return None,
        }
        Some(Inexact)
    }

    fn search(&mut self, text: &str) {
        if text.len() > self.fragment.len() {
            text.clone_into(&mut self.fragment);
        }
    }
}

/// The keys and times, for `EXPLAIN`.
impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = |key: &[u8]| (!key.is_empty()).then(|| format!("'{}'", escape(key)));
        let time = |micros: Option<i64>| Some(format!("{:?}", chrono::DateTime::from_timestamp_micros(micros?)?));
        let parts = [
            ("rows", self.rows.as_ref().map(|rows| rows.len().to_string())),
            ("start", key(&self.range.start)),
            ("end", self.range.end.as_deref().and_then(key)),
            ("key_contains", key(self.fragment.as_bytes())),
            ("since", time(self.since)),
            ("until", time(self.until)),
            (
                "silent_since",
                time(self.selector.silence.as_ref().map(|it| it.since_micros)),
            ),
        ];
        parts
            .into_iter()
            .try_for_each(|(name, value)| value.map_or(Ok(()), |value| write!(f, ", {name}={value}")))
    }
}

fn bytes_of(value: &ScalarValue) -> Option<&[u8]> {
    match value {
        ScalarValue::Binary(bytes) => bytes.as_deref(),
        _ => value.try_as_str()?.map(str::as_bytes),
    }
}

fn name_of(expr: &Expr) -> Option<&str> {
    expr.try_as_col().map(|column| column.name())
}

/// The inclusive start and the exclusive end of the values that compare so with `from..after`.
fn bounds<T>(op: Operator, from: T, after: T) -> Option<(Option<T>, Option<T>)> {
    Some(match op {
        Operator::Eq => (Some(from), Some(after)),
        Operator::GtEq => (Some(from), None),
        Operator::Gt => (Some(after), None),
        Operator::Lt => (None, Some(from)),
        Operator::LtEq => (None, Some(after)),
        _ => return None,
    })
}

/// The texts of `column = 'a' OR column IN ('b', 'c')`.
fn listed(filter: &Expr, column: &str) -> Option<BTreeSet<Bytes>> {
    let (compared, values) = match filter {
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Or,
            right,
        }) => {
            let mut all = listed(left, column)?;
            all.extend(listed(right, column)?);
            return Some(all);
        }
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Eq,
            right,
        }) => (left, std::slice::from_ref(&**right)),
        Expr::InList(list) if !list.negated => (&list.expr, &list.list[..]),
        _ => return None,
    };
    let texts = values
        .iter()
        .map(|value| bytes_of(value.as_literal()?).map(Bytes::copy_from_slice));
    (name_of(compared)? == column).then(|| texts.collect())?
}
