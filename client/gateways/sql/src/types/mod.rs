//! PostgreSQL's types, as far as queries on Tidemark need them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `value` | One value, and its place in an Arrow array |
//! | `text`, `binary` | The two forms of a value in the protocol |
//! | `time`, `interval` | Calendars and zones |

pub mod binary;
pub mod interval;
pub mod text;
pub mod time;
mod value;

pub use interval::Interval;
pub use time::Zone;
pub use value::Value;

use crate::error::{Error, Result, code};
use datafusion::arrow::datatypes::{DataType, IntervalUnit, TimeUnit};
use std::fmt;

/// The decimal places of a `numeric` whose scale differs between its values, such as a quotient.
pub const ANY_SCALE: i8 = 36;
const NUMERIC_DIGITS: u8 = 76;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::enum_variant_names, reason = "PostgreSQL names it regtype")]
pub enum Type {
    /// A quoted constant, a NULL or a parameter, which takes the type that its context needs.
    Unknown,
    Bool,
    Int2,
    Int4,
    Int8,
    /// A `numeric` with this number of decimal places.
    Numeric(i8),
    Float8,
    Text,
    Json,
    Bytea,
    Date,
    Time,
    Timestamp,
    Timestamptz,
    Interval,
    Oid,
    /// Numbers that the catalogs show as names.
    RegClass,
    RegNamespace,
    RegProc,
    RegType,
    Array(&'static Type),
}

/// A row of `pg_type`.
pub struct Definition {
    pub of: Type,
    pub name: &'static str,
    pub sql_name: &'static str,
    pub oid: u32,
    pub array_oid: u32,
    /// -1 if it varies.
    pub bytes: i16,
    pub category: char,
}

const fn define(of: Type, names: [&'static str; 2], oids: [u32; 2], bytes: i16, category: char) -> Definition {
    Definition {
        of,
        name: names[0],
        sql_name: names[1],
        oid: oids[0],
        array_oid: oids[1],
        bytes,
        category,
    }
}

/// The first definition of a type is its own. Later ones are only accepted from clients.
#[rustfmt::skip]
pub static DEFINITIONS: [Definition; 24] = [
    define(Type::Bool, ["bool", "boolean"], [16, 1000], 1, 'B'),
    define(Type::Int2, ["int2", "smallint"], [21, 1005], 2, 'N'),
    define(Type::Int4, ["int4", "integer"], [23, 1007], 4, 'N'),
    define(Type::Int8, ["int8", "bigint"], [20, 1016], 8, 'N'),
    define(Type::NUMERIC, ["numeric", "numeric"], [1700, 1231], -1, 'N'),
    define(Type::Float8, ["float8", "double precision"], [701, 1022], 8, 'N'),
    define(Type::Text, ["text", "text"], [25, 1009], -1, 'S'),
    define(Type::Json, ["jsonb", "jsonb"], [3802, 3807], -1, 'U'),
    define(Type::Bytea, ["bytea", "bytea"], [17, 1001], -1, 'U'),
    define(Type::Date, ["date", "date"], [1082, 1182], 4, 'D'),
    define(Type::Time, ["time", "time without time zone"], [1083, 1183], 8, 'D'),
    define(Type::Timestamp, ["timestamp", "timestamp without time zone"], [1114, 1115], 8, 'D'),
    define(Type::Timestamptz, ["timestamptz", "timestamp with time zone"], [1184, 1185], 8, 'D'),
    define(Type::Interval, ["interval", "interval"], [1186, 1187], 16, 'T'),
    define(Type::Oid, ["oid", "oid"], [26, 1028], 4, 'N'),
    define(Type::RegClass, ["regclass", "regclass"], [2205, 2210], 4, 'N'),
    define(Type::RegNamespace, ["regnamespace", "regnamespace"], [4089, 4090], 4, 'N'),
    define(Type::RegProc, ["regproc", "regproc"], [24, 1008], 4, 'N'),
    define(Type::RegType, ["regtype", "regtype"], [2206, 2211], 4, 'N'),
    define(Type::Float8, ["float4", "real"], [700, 1021], 4, 'N'),
    define(Type::Text, ["varchar", "character varying"], [1043, 1015], -1, 'S'),
    define(Type::Text, ["bpchar", "character"], [1042, 1014], -1, 'S'),
    define(Type::Text, ["name", "name"], [19, 1003], 64, 'S'),
    define(Type::Json, ["json", "json"], [114, 199], -1, 'U'),
];

impl Type {
    pub const NUMERIC: Type = Type::Numeric(ANY_SCALE);

    /// The type with one of its two names, or an array of it: `float8[]`.
    pub fn named(name: &str) -> Option<Type> {
        if let Some(element) = name.strip_suffix("[]") {
            return Type::named(element)?.array().ok();
        }
        let found = DEFINITIONS.iter().find(|it| it.name == name || it.sql_name == name);
        found.map(|it| it.of)
    }

    pub fn with_oid(oid: u32) -> Option<Type> {
        let found = DEFINITIONS.iter().find(|it| it.oid == oid || it.array_oid == oid)?;
        if found.oid == oid {
            Some(found.of)
        } else {
            found.of.array().ok()
        }
    }

    pub fn of(data_type: &DataType) -> Type {
        let found = DEFINITIONS.iter().find(|it| it.of.data_type() == *data_type);
        found.map_or(Type::Unknown, |it| it.of)
    }

    /// For an array, that of its elements. An unknown type is shown as text.
    pub fn definition(self) -> &'static Definition {
        match self {
            Type::Unknown => Type::Text.definition(),
            Type::Array(element) => element.definition(),
            _ => (DEFINITIONS.iter().find(|it| it.of == self.without_scale())).expect("every type is defined"),
        }
    }

    pub fn oid(self) -> u32 {
        match self {
            Type::Array(element) => element.definition().array_oid,
            _ => self.definition().oid,
        }
    }

    pub fn array(self) -> Result<Type> {
        match self {
            Type::Array(_) => Err(Error::unsupported("an array of arrays")),
            _ => Ok(Type::Array(&self.definition().of)),
        }
    }

    pub fn element(self) -> Option<Type> {
        match self {
            Type::Array(element) => Some(*element),
            _ => None,
        }
    }

    pub fn without_scale(self) -> Type {
        match self {
            Type::Numeric(_) => Type::NUMERIC,
            other => other,
        }
    }

    /// The decimal places of an exact number.
    pub fn scale(self) -> i8 {
        match self {
            Type::Numeric(scale) => scale,
            Type::Int2 | Type::Int4 | Type::Int8 => 0,
            _ => ANY_SCALE,
        }
    }

    pub fn is_integer(self) -> bool {
        matches!(self, Type::Int2 | Type::Int4 | Type::Int8)
    }

    pub fn is_oid(self) -> bool {
        matches!(
            self,
            Type::Oid | Type::RegClass | Type::RegNamespace | Type::RegProc | Type::RegType
        )
    }

    /// Whether PostgreSQL converts it without a cast.
    pub fn widens_to(self, to: Type) -> bool {
        const NUMBERS: [Type; 5] = [Type::Int2, Type::Int4, Type::Int8, Type::NUMERIC, Type::Float8];
        const TIMES: [Type; 3] = [Type::Date, Type::Timestamp, Type::Timestamptz];
        let (from, to) = (self.without_scale(), to.without_scale());
        let ascends = |order: &[Type]| order.iter().skip_while(|it| **it != from).any(|it| *it == to);
        match (from, to) {
            (Type::Array(from), Type::Array(to)) => from.widens_to(*to),
            _ if to.is_oid() && (from.is_integer() || from.is_oid()) => true,
            _ => from == to || from == Type::Unknown || ascends(&NUMBERS) || ascends(&TIMES),
        }
    }

    /// The type to which the branches of a `CASE` or a `UNION`, or the operands of a comparison, are converted.
    pub fn unified(types: impl IntoIterator<Item = Type>) -> Result<Type> {
        let mut common = Type::Unknown;
        for next in types {
            let wider = match () {
                () if next.widens_to(common) && common != Type::Unknown => common,
                () if common.widens_to(next) => next,
                () => {
                    let error = Error::new(
                        code::DATATYPE_MISMATCH,
                        format!("{common} and {next} cannot be matched"),
                    );
                    return Err(error.hint("add a cast, as in value::float8"));
                }
            };
            let scales_differ = ![common, next].contains(&Type::Unknown) && common.scale() != next.scale();
            common = if scales_differ { wider.without_scale() } else { wider };
        }
        Ok(if common == Type::Unknown { Type::Text } else { common })
    }

    pub fn data_type(self) -> DataType {
        match self {
            Type::Bool => DataType::Boolean,
            Type::Int2 => DataType::Int16,
            Type::Int4 => DataType::Int32,
            Type::Int8 | Type::Oid | Type::RegClass | Type::RegNamespace | Type::RegProc | Type::RegType => {
                DataType::Int64
            }
            Type::Numeric(scale) => DataType::Decimal256(NUMERIC_DIGITS, scale),
            Type::Float8 => DataType::Float64,
            Type::Unknown | Type::Text | Type::Json => DataType::Utf8,
            Type::Bytea => DataType::Binary,
            Type::Date => DataType::Date32,
            Type::Time => DataType::Time64(TimeUnit::Microsecond),
            Type::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, None),
            // Functions get the connection's zone from the binder, so that DataFusion never applies one.
            Type::Timestamptz => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
            Type::Interval => DataType::Interval(IntervalUnit::MonthDayNano),
            Type::Array(element) => DataType::new_list(element.data_type(), true),
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Unknown => f.write_str("unknown"),
            Type::Array(element) => write!(f, "{element}[]"),
            _ => f.write_str(self.definition().sql_name),
        }
    }
}
