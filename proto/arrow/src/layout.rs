//! The two Arrow forms of a table: their field names, types and metadata.
//!
//! ```text
//! wide   row, timestamp, then one nullable field per column           one record per row and timestamp
//! long   row, family, qualifier, timestamp, one value field per type  one record per cell
//! ```
//! Qualifiers are bytes, so names hold them [escaped](escape). A column that also holds values of another type has a
//! further wide field for those, such as `co2#string`.

use arrow_schema::{DataType, Field, Schema, SchemaRef, TimeUnit};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use tidemark_base::column_types::default_family;
pub use tidemark_base::escape::{escape, qualifier_name, split_type, unescape};
use tidemark_base::value::excerpt;
use tidemark_base::{ColumnTypes, Error, Reason, Result, TableSchema, ValueType};

/// The field that holds the row key.
pub const ROW: &str = "row";
/// The field that holds the timestamp.
pub const TIMESTAMP: &str = "timestamp";
/// The field of the long form that holds the family's name.
pub const FAMILY: &str = "family";
/// The field of the long form that holds the [escaped](escape) qualifier.
pub const QUALIFIER: &str = "qualifier";
/// The value fields of the long form, in schema order.
pub const VALUE_FIELDS: [(&str, ValueType); 5] = [
    ("value_float64", ValueType::Float64),
    ("value_int64", ValueType::Int64),
    ("value_bool", ValueType::Bool),
    ("value_string", ValueType::String),
    ("value_bytes", ValueType::Bytes),
];
/// The metadata key of a wide field's family.
pub const FAMILY_KEY: &str = "tidemark.family";
/// The metadata key of a wide field's [escaped](escape) qualifier.
pub const QUALIFIER_KEY: &str = "tidemark.qualifier";
/// The time zone of the timestamp field.
pub const TIME_ZONE: &str = "UTC";
/// The most columns of the wide form.
pub const COLUMNS_MAX: usize = 4_096;
/// The year 1970 in microseconds, without 0, which is right in any unit. A recent time lands there if a number was
/// converted to a timestamp with too small a unit.
pub const WRONG_UNIT_MICROS: Range<i64> = 1..365 * 86_400_000_000;

/// The shape of the records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// One record per row and timestamp.
    #[default]
    Wide,
    /// One record per cell.
    Long,
    /// The fields of the wide form, with one record per row: the newest value of each column. The timestamp is that of
    /// the newest reading, and null for a row without one.
    State,
}

/// The type of the row field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RowType {
    /// UTF-8 text. Any other key is an error.
    #[default]
    String,
    /// Any bytes.
    Binary,
}

impl RowType {
    /// The type for a table that has these keys.
    pub fn of<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> RowType {
        if keys.all(|key| std::str::from_utf8(key).is_ok()) {
            RowType::String
        } else {
            RowType::Binary
        }
    }
}

/// A column of a table, as a field of the wide form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The field's name.
    pub name: String,
    /// The family's name.
    pub family: String,
    /// The qualifier, not escaped.
    pub qualifier: Bytes,
    /// The type of the values.
    pub value_type: ValueType,
}

impl Column {
    /// What tells it from the other fields of a record.
    pub fn key(&self) -> (&str, &[u8], u8) {
        (&self.family, &self.qualifier, self.value_type as u8)
    }

    /// The nullable field, with the family and qualifier in its metadata.
    pub fn field(&self) -> Field {
        let metadata = [
            (FAMILY_KEY.to_owned(), self.family.clone()),
            (QUALIFIER_KEY.to_owned(), escape(&self.qualifier)),
        ];
        Field::new(&self.name, data_type(self.value_type), true).with_metadata(metadata)
    }

    /// `FAMILY:QUALIFIER`, which names this column whatever other families the table has.
    pub fn full_name(&self) -> String {
        let suffix = split_type(&self.name).map_or("", |(name, _)| &self.name[name.len()..]);
        format!("{}:{}{suffix}", self.family, qualifier_name(&self.qualifier))
    }

    /// The field for the column's values of another type.
    pub fn other(&self, value_type: ValueType) -> Column {
        Column {
            name: format!("{}#{value_type}", self.name),
            value_type,
            ..self.clone()
        }
    }

    /// True for a field of [other](Column::other) values.
    pub fn is_other(&self) -> bool {
        split_type(&self.name).is_some()
    }
}

/// The families of a table. Translates between columns and field names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Families {
    all: Vec<(String, ColumnTypes)>,
    chosen: Option<String>,
}

impl Families {
    /// Creates the list from the name and types of every family, including hidden families.
    pub fn new(mut families: Vec<(String, ColumnTypes)>) -> Families {
        families.sort_by(|a, b| a.0.cmp(&b.0));
        Families {
            all: families,
            chosen: None,
        }
    }

    /// The families of a schema.
    pub fn of(schema: &TableSchema) -> Families {
        let families = schema.families.iter();
        Families::new(families.map(|f| (f.name.clone(), f.types.clone())).collect())
    }

    /// Makes `family` the only visible one, and so the default. Fails with `FAMILY_NOT_FOUND`.
    pub fn choose(mut self, family: &str) -> Result<Families> {
        self.types(family)?;
        self.chosen = Some(family.to_owned());
        Ok(self)
    }

    /// The [chosen](Families::choose) family, or else those that are not [hidden](is_hidden), in name order.
    pub fn visible(&self) -> impl Iterator<Item = &str> {
        let names = self.all.iter().map(|(name, _)| &name[..]);
        names.filter(|name| {
            self.chosen
                .as_deref()
                .map_or(!is_hidden(name), |chosen| chosen == *name)
        })
    }

    /// The families that are not [hidden](is_hidden), whichever family was chosen, in name order.
    pub fn unhidden(&self) -> impl Iterator<Item = &str> {
        let names = self.all.iter().map(|(name, _)| &name[..]);
        names.filter(|name| !is_hidden(name))
    }

    /// The family that a bare qualifier belongs to: the chosen one, or else the table's default.
    pub fn default_family(&self) -> Option<&str> {
        let all = self.all.iter().map(|(name, types)| (&name[..], types));
        self.chosen.as_deref().or_else(|| default_family(all))
    }

    /// The types of a family. Fails with `FAMILY_NOT_FOUND`.
    pub fn types(&self, family: &str) -> Result<&ColumnTypes> {
        let found = self.all.iter().find(|(name, _)| name == family);
        found.map(|(_, types)| types).ok_or_else(|| {
            let names: Vec<&str> = self.all.iter().map(|(name, _)| &name[..]).collect();
            let (family, names) = (excerpt(family.as_bytes()), names.join(", "));
            let message = format!("the table has no family {family:?}; its families are: {names}");
            Error::invalid(Reason::FamilyNotFound, message).action("use one of those families")
        })
    }

    /// A column with its default field name. Fails with `FAMILY_NOT_FOUND`.
    pub fn column(&self, family: &str, qualifier: &[u8]) -> Result<Column> {
        let mut column = Column {
            name: qualifier_name(qualifier),
            family: family.to_owned(),
            qualifier: Bytes::copy_from_slice(qualifier),
            value_type: self.types(family)?.of(qualifier),
        };
        let is_ambiguous = matches!(&column.name.to_lowercase()[..], "" | ROW | TIMESTAMP) || column.name.contains(':');
        if is_ambiguous || self.default_family() != Some(family) {
            column.name = column.full_name();
        }
        Ok(column)
    }

    /// The column that `QUALIFIER` or `FAMILY:QUALIFIER` names; it keeps that name. A bare qualifier belongs to
    /// `family`, or else to the [default family](Families::default_family).
    ///
    /// Fails with `FAMILY_NOT_FOUND`, or with `REQUEST_INVALID` if the name is malformed or needs a family.
    pub fn resolve(&self, name: &str, family: Option<&str>) -> Result<Column> {
        let (family, qualifier) = match (name.split_once(':'), family.or(self.default_family())) {
            (Some(parts), _) => parts,
            (None, Some(family)) => (family, name),
            (None, None) => {
                let (name, families) = (excerpt(name.as_bytes()), self.visible().collect::<Vec<_>>().join(", "));
                let message = format!("column {name:?} does not name its family; the table's families are: {families}");
                let action = format!("write FAMILY:{name}, or set a default with `family`");
                return Err(Error::invalid(Reason::RequestInvalid, message).action(action));
            }
        };
        let other = split_type(qualifier);
        let column = self.column(family, &unescape(other.map_or(qualifier, |(qualifier, _)| qualifier))?)?;
        Ok(Column {
            name: name.to_owned(),
            value_type: other.map_or(column.value_type, |(_, value_type)| value_type),
            ..column
        })
    }

    /// The columns, each followed by the fields for its other types that they lack.
    pub fn with_others(&self, columns: &[Column]) -> Result<Vec<Column>> {
        let mut all = Vec::with_capacity(columns.len());
        for column in columns {
            all.push(column.clone());
            let types = self.types(&column.family)?.column(&column.qualifier);
            for other in types.other_types().map(|value_type| column.other(value_type)) {
                if !column.is_other() && columns.iter().all(|named| named.key() != other.key()) {
                    all.push(other);
                }
            }
        }
        Ok(all)
    }
}

/// True for a family that is read only when it is named.
pub fn is_hidden(family: &str) -> bool {
    family.starts_with('_')
}

/// The Arrow type of a column's values.
pub fn data_type(value_type: ValueType) -> DataType {
    match value_type {
        ValueType::Float64 => DataType::Float64,
        ValueType::Int64 => DataType::Int64,
        ValueType::Bool => DataType::Boolean,
        ValueType::String => DataType::Utf8,
        ValueType::Bytes => DataType::Binary,
    }
}

/// The row field.
pub fn row_field(row_type: RowType) -> Field {
    match row_type {
        RowType::String => Field::new(ROW, DataType::Utf8, false),
        RowType::Binary => Field::new(ROW, DataType::Binary, false),
    }
}

/// The timestamp field: microseconds in UTC.
pub fn timestamp_field() -> Field {
    let data_type = DataType::Timestamp(TimeUnit::Microsecond, Some(TIME_ZONE.into()));
    Field::new(TIMESTAMP, data_type, false)
}

/// The schema of the wide form. Fails with `FILTER_INVALID` above [`COLUMNS_MAX`], and with `REQUEST_INVALID` if a
/// column occurs twice, or two field names are equal apart from case: SQL engines would read one field for both.
pub fn wide_schema(row_type: RowType, columns: &[Column]) -> Result<SchemaRef> {
    if columns.len() > COLUMNS_MAX {
        return Err(too_many_columns());
    }
    let mut names = BTreeMap::from([ROW, TIMESTAMP].map(|name| (name.to_owned(), name)));
    let mut seen = BTreeSet::new();
    for column in columns {
        let name = excerpt(column.name.as_bytes());
        if !seen.insert(column.key()) {
            let message = format!("column {name:?} is selected twice");
            return Err(Error::invalid(Reason::RequestInvalid, message).action("name each column once"));
        }
        if let Some(other) = names.insert(column.name.to_lowercase(), column.name.as_str()) {
            let action = match other {
                ROW | TIMESTAMP => "row and timestamp are always returned; name such a column as FAMILY:QUALIFIER",
                _ => "use the long form, or name the columns and leave out one of the two",
            };
            let other = excerpt(other.as_bytes());
            let message = format!("the fields {other:?} and {name:?} have the same name in SQL, which ignores case");
            return Err(Error::invalid(Reason::RequestInvalid, message).action(action));
        }
    }
    let mut fields = vec![row_field(row_type), timestamp_field()];
    fields.extend(columns.iter().map(Column::field));
    Ok(Arc::new(Schema::new(fields)))
}

/// The schema of [`Form::State`]. Fails like [`wide_schema`].
pub fn state_schema(row_type: RowType, columns: &[Column]) -> Result<SchemaRef> {
    let mut fields = wide_schema(row_type, columns)?.fields().to_vec();
    fields[1] = Arc::new(timestamp_field().with_nullable(true));
    Ok(Arc::new(Schema::new(fields)))
}

/// The schema of the long form. Exactly one value field of each record is not null.
pub fn long_schema(row_type: RowType) -> SchemaRef {
    let mut fields = vec![
        row_field(row_type),
        Field::new(FAMILY, DataType::Utf8, false),
        Field::new(QUALIFIER, DataType::Utf8, false),
        timestamp_field(),
    ];
    fields.extend(VALUE_FIELDS.map(|(name, value_type)| Field::new(name, data_type(value_type), true)));
    Arc::new(Schema::new(fields))
}

/// The error for a selection of more than [`COLUMNS_MAX`] columns in the wide form.
pub fn too_many_columns() -> Error {
    let message = format!("the selection has more than {COLUMNS_MAX} columns");
    Error::invalid(Reason::FilterInvalid, message).action("use the long form, or name the columns that you need")
}

/// A row key as a value of a [`RowType::String`] field. Fails with `TYPE_MISMATCH` if it is not UTF-8.
pub fn row_text(row: &[u8]) -> Result<&str> {
    std::str::from_utf8(row).map_err(|_| {
        let message = format!("the row key \"{}\" is not UTF-8", excerpt(row));
        Error::invalid(Reason::TypeMismatch, message).action("read the keys as bytes: set row_type to \"binary\"")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn families(names: &[&str]) -> Families {
        let types = ColumnTypes::all(ValueType::Float64).with("n", ValueType::Int64);
        Families::new(names.iter().map(|name| ((*name).to_owned(), types.clone())).collect())
    }

    #[test]
    fn a_field_name_is_bare_only_if_that_is_unambiguous_and_resolves_to_its_column() {
        let (one, two) = (families(&["m", "_own"]), families(&["m", "x"]));
        let cases: [(&Families, &str, &[u8], &str); 10] = [
            (&one, "m", b"n", "n"),
            (&one, "m", b"a\\\n\xff", r"a\\\x0a\xff"),
            (&one, "m", b"row", "m:row"),
            (&one, "m", b"Row", "m:Row"),
            (&one, "m", b"timestamp", "m:timestamp"),
            (&one, "m", b"a:b", "m:a:b"),
            (&one, "m", b"", "m:"),
            (&one, "m", b"a#bool", r"a\x23bool"),
            (&one, "_own", b"n", "_own:n"),
            (&two, "m", b"n", "m:n"),
        ];
        for (families, family, qualifier, name) in cases {
            let column = families.column(family, qualifier).unwrap();
            assert_eq!(column.name, name);
            assert_eq!(families.resolve(name, None).unwrap(), column);
        }
        assert_eq!(two.resolve("n", Some("x")).unwrap().value_type, ValueType::Int64);
        assert_eq!(two.resolve("n", None).unwrap_err().reason(), Reason::RequestInvalid);
        assert_eq!(one.resolve("y:n", None).unwrap_err().reason(), Reason::FamilyNotFound);
        assert_eq!(one.resolve(r"a\x0", None).unwrap_err().reason(), Reason::RequestInvalid);
    }

    #[test]
    fn a_wide_schema_has_each_name_and_column_once() {
        let schema = |names: &[&str]| {
            let columns = names.iter().map(|name| families(&["m"]).resolve(name, None).unwrap());
            wide_schema(RowType::String, &columns.collect::<Vec<_>>())
        };
        assert_eq!(schema(&["n", "m:row"]).unwrap().field(2).data_type(), &DataType::Int64);
        assert!(schema(&["n", "m:n"]).is_err());
        for names in [&["row"][..], &["Timestamp"], &["t", "T"], &["m:é", "m:É"]] {
            assert!(schema(names).is_err(), "{names:?}");
        }
        assert!(schema(&["t", "m:T", "m:Timestamp"]).is_ok());
    }
}
