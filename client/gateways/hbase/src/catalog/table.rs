//! A Tidemark table as the data path needs it, and the conversion of its cells and values.

use super::bounds::Bounds;
use crate::cell::Cell;
use crate::exception::{Class, Exception, Result};
use crate::names::{TableName, family_from_tidemark};
use crate::pb;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::value::excerpt;
use tidemark_client::{ColumnTypes, Family, Row, StaleResponses, Table, TableInfo, Value, ValueType};

/// What `Bytes.toBytes(true)` returns.
const TRUE: Bytes = Bytes::from_static(&[0xff]);

/// What a request addresses.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    Meta,
    Region(Region),
}

/// The rows of a table that a client takes for one region. They may span several tablets by now.
#[derive(Clone, Debug)]
pub(crate) struct Region {
    pub(crate) table: Arc<MappedTable>,
    /// The region's start key, which is empty for the first region.
    pub(crate) start: Bytes,
    /// The region's exclusive end key, which is empty for the last region.
    pub(crate) end: Bytes,
}

impl Target {
    /// Changes with each response from a Tidemark region that may lack writes. If it changes during a read, HBase
    /// clients see `Result.isStale()`.
    pub(crate) fn stale_responses(&self) -> StaleResponses {
        match self {
            Target::Meta => StaleResponses::default(),
            Target::Region(region) => region.table.table.stale_responses(),
        }
    }
}

/// A table at one moment.
#[derive(Debug)]
pub(crate) struct MappedTable {
    pub(crate) name: TableName,
    pub(crate) table: Table,
    /// The table's families, sorted by their names in HBase.
    pub(crate) families: Vec<MappedFamily>,
    /// One for each tablet.
    pub(crate) regions: Vec<Bounds>,
    pub(crate) is_disabled: bool,
    /// See [`identity`].
    pub(super) identity: String,
}

/// A column family.
#[derive(Clone, Debug)]
pub(crate) struct MappedFamily {
    pub(crate) hbase_name: Bytes,
    /// The name in Tidemark.
    pub(crate) name: String,
    pub(crate) max_versions: Option<u32>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) types: ColumnTypes,
}

/// Tells a table from an earlier one of the same name. It is the same in all Tidemark regions that replicate it.
pub(super) fn identity(info: &TableInfo) -> String {
    if info.history.is_empty() {
        info.id.to_string()
    } else {
        info.history.clone()
    }
}

/// A table's state in the protocol's form.
pub(crate) fn table_state(is_disabled: bool) -> pb::TableState {
    use pb::table_state::State;
    let state = if is_disabled { State::Disabled } else { State::Enabled };
    pb::TableState { state: state.into() }
}

impl Region {
    pub(crate) fn contains(&self, row: &[u8]) -> bool {
        *self.start <= *row && (self.end.is_empty() || *row < *self.end)
    }
}

impl MappedTable {
    pub(super) fn new(table: Table, name: TableName, info: &TableInfo, is_disabled: bool) -> MappedTable {
        MappedTable {
            name,
            table,
            families: mapped_families(&info.families),
            regions: Bounds::of_table(&info.split_at),
            is_disabled,
            identity: identity(info),
        }
    }

    pub(crate) fn family(&self, hbase_name: &[u8]) -> Result<&MappedFamily> {
        let family = self.families.iter().find(|family| family.hbase_name == hbase_name);
        family.ok_or_else(|| {
            let message = format!(
                "Column family {} does not exist in table {}",
                excerpt(hbase_name),
                self.name
            );
            Exception::new(Class::NoSuchColumnFamily, message)
        })
    }

    /// The cells with HBase's names, order, timestamps and values. Of several versions in one millisecond, only the
    /// newest remains. Fails with `NoSuchColumnFamily` if the table has got a family since it was loaded.
    pub(crate) fn to_cells(&self, row: Row) -> Result<Vec<Cell>> {
        to_cells(&self.families, row)
    }
}

impl MappedFamily {
    /// The value of a cell of this column, as an HBase client sees it.
    #[inline]
    pub(crate) fn to_bytes(&self, qualifier: &[u8], cell: tidemark_client::Cell) -> Bytes {
        // Numbers and text are stored as Java encodes them, and an untyped column keeps its bytes whatever they mean.
        let is_true = cell.value_type == ValueType::Bool && cell.value[..] == [1];
        if is_true && self.types.initial(qualifier).initial != ValueType::Bytes {
            TRUE
        } else {
            cell.into_stored()
        }
    }

    /// The value for a column, given as `Bytes.toBytes` encodes the column's type.
    pub(crate) fn to_value(&self, qualifier: &[u8], value: Bytes) -> Result<Value> {
        let column = self.types.column(qualifier);
        // The type of an untyped column is for other readers.
        let value_type = if column.is_encoded() {
            ValueType::Bytes
        } else {
            column.current
        };
        let (typed, expected) = match (value_type, &value[..]) {
            (ValueType::Bytes, _) => return Ok(Value::Bytes(value)),
            (ValueType::Bool, [byte]) => return Ok(Value::Bool(*byte != 0)),
            (ValueType::Bool, _) => (None, "one byte"),
            (ValueType::Float64 | ValueType::Int64, _) => (value_type.decode(&value), "8 bytes"),
            (ValueType::String, _) => (value_type.decode(&value), "UTF-8"),
        };
        typed.ok_or_else(|| {
            let column = format!("{}:{}", excerpt(&self.hbase_name), excerpt(qualifier));
            Exception::invalid(format!(
                "column {column} has the type {value_type}, so a value must be {expected}"
            ))
        })
    }
}

fn mapped_families(families: &[Family]) -> Vec<MappedFamily> {
    let mapped = |family: &Family| MappedFamily {
        hbase_name: family_from_tidemark(&family.name),
        name: family.name.clone(),
        max_versions: family.max_versions,
        ttl: family.ttl,
        types: family.types.clone(),
    };
    let mut families: Vec<MappedFamily> = families.iter().map(mapped).collect();
    families.sort_by(|a, b| a.hbase_name.cmp(&b.hbase_name));
    families
}

fn to_cells(families: &[MappedFamily], row: Row) -> Result<Vec<Cell>> {
    let mut cells: Vec<Cell> = Vec::with_capacity(row.cells.len());
    let mut current: Option<&MappedFamily> = None;
    let mut is_sorted = true;
    for mut cell in row.cells {
        let timestamp_ms = cell.timestamp.as_micros().div_euclid(1_000);
        let repeats = |last: &Cell| last.timestamp_ms == timestamp_ms && last.qualifier == cell.qualifier;
        let family = match current.filter(|family| *family.name == *cell.family) {
            Some(_) if cells.last().is_some_and(repeats) => continue,
            Some(family) => family,
            None => {
                let Some(family) = families.iter().find(|family| *family.name == *cell.family) else {
                    let message = format!("family {} was added while the table was read", cell.family);
                    return Err(Exception::new(Class::NoSuchColumnFamily, message));
                };
                // Escaping changes the order of names.
                is_sorted &= current.is_none_or(|previous| previous.hbase_name < family.hbase_name);
                *current.insert(family)
            }
        };
        let qualifier = std::mem::take(&mut cell.qualifier);
        let (name, value) = (family.hbase_name.clone(), family.to_bytes(&qualifier, cell));
        cells.push(Cell::put(row.key.clone(), name, qualifier, timestamp_ms, value));
    }
    if !is_sorted {
        cells.sort_by(|a, b| a.family.cmp(&b.family));
    }
    Ok(cells)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_client::Timestamp;

    fn cell(family: &str, qualifier: &'static str, micros: i64, value: impl Into<Value>) -> tidemark_client::Cell {
        tidemark_client::Cell::new(family, qualifier, Timestamp::from_micros(micros), value)
    }

    #[test]
    fn cells_get_the_names_order_and_encoding_of_hbase() {
        let families = mapped_families(&[Family::typed("a", ValueType::Bool), Family::new("hb.0")]);
        let stored = vec![
            cell("a", "p", 2_900, true),
            cell("a", "p", 2_100, false),
            cell("a", "p", 1_999, false),
            cell("a", "q", 1_000, 1.5),
            cell("hb.0", "q", 1_000, -2_i64),
        ];
        let cells = to_cells(&families, Row::new("r", stored)).unwrap();
        let expected = [
            ("0", "q", 1, (-2_i64).to_be_bytes().to_vec()),
            ("a", "p", 2, vec![0xff]),
            ("a", "p", 1, vec![0]),
            ("a", "q", 1, 1.5_f64.to_be_bytes().to_vec()),
        ];
        let put = |(family, qualifier, ms, value): (&'static str, &'static str, i64, Vec<u8>)| {
            Cell::put("r".into(), family.into(), qualifier.into(), ms, value.into())
        };
        assert_eq!(cells, expected.map(put));
        let unknown = to_cells(&families, Row::new("r", vec![cell("b", "q", 0, true)]));
        assert_eq!(unknown.unwrap_err().class, Class::NoSuchColumnFamily);
    }

    #[test]
    fn a_type_that_was_given_later_changes_no_bytes() {
        let mut family = Family::new("d");
        family.types.added.insert("q".into(), ValueType::Bool.into());
        let family = &mapped_families(&[family])[0];
        // The result of an append arrives as a bool if it is the byte 1.
        assert_eq!(family.to_bytes(b"q", cell("d", "q", 0, true)), [1][..]);
        assert_eq!(family.to_value(b"q", "on".into()), Ok(Value::Bytes("on".into())));
    }

    #[test]
    fn a_value_must_have_the_width_of_its_type() {
        let value = |value_type, bytes: &'static [u8]| {
            let families = mapped_families(&[Family::typed("m", value_type)]);
            families[0].to_value(b"q", bytes.into()).ok()
        };
        assert_eq!(value(ValueType::Bool, &[0xff]), Some(Value::Bool(true)));
        assert_eq!(value(ValueType::Int64, &[0xff; 8]), Some(Value::Int64(-1)));
        assert_eq!(value(ValueType::Bytes, &[]), Some(Value::Bytes(Bytes::new())));
        assert_eq!(value(ValueType::Bool, &[]), None);
        assert_eq!(value(ValueType::Float64, &[0; 4]), None);
        assert_eq!(value(ValueType::String, &[0xff]), None);
    }
}
