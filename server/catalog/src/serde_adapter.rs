//! Serde support for field types from other crates, which do not implement `Serialize` themselves.
//!
//! Annotate such a field with `#[serde(with = "serde_adapter")]`. Ids are JSON numbers and `Bytes` is base64 (standard
//! alphabet, padded); `Option` and `Vec` of supported types work too.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tidemark_base::column_types::AddedType;
use tidemark_base::schema::{Compression, Layout, Precision};
use tidemark_base::{ClusterVersion, TableVersions, VersionRange};
use tidemark_base::{ColumnTypes, FamilyId, NodeId, RegionId, ReplicationMode, TableId, TabletId, ValueType};

/// `Serialize` and `Deserialize` for a foreign type.
pub(crate) trait Adapter: Sized {
    fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error>;
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;
}

pub(crate) fn serialize<T: Adapter, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    value.write(serializer)
}

pub(crate) fn deserialize<'de, T: Adapter, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::read(deserializer)
}

/// Reads an `Option<Option<T>>` field that is present, so that `null` differs from its absence.
pub(crate) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

struct Borrowed<'a, T>(&'a T);

impl<T: Adapter> Serialize for Borrowed<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.write(serializer)
    }
}

#[derive(Deserialize)]
struct Owned<T: Adapter>(#[serde(deserialize_with = "T::read")] T);

impl<T: Adapter> Adapter for Option<T> {
    fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_ref().map(Borrowed).serialize(serializer)
    }
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::<Owned<T>>::deserialize(deserializer)?.map(|item| item.0))
    }
}

impl<T: Adapter> Adapter for Vec<T> {
    fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(Borrowed))
    }
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let items = Vec::<Owned<T>>::deserialize(deserializer)?;
        Ok(items.into_iter().map(|item| item.0).collect())
    }
}

impl Adapter for Bytes {
    fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self))
    }
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let decoded = STANDARD.decode(String::deserialize(deserializer)?);
        decoded.map(Bytes::from).map_err(de::Error::custom)
    }
}

/// A SHA-256 hash, in base64.
impl Adapter for [u8; 32] {
    fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self))
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::try_from(&Bytes::read(deserializer)?[..]).map_err(de::Error::custom)
    }
}

/// Implements [`Adapter`] for an id newtype, or for a type with a `#[serde(remote)]` definition.
macro_rules! adapt {
    (ids: $($id:ident),*) => {
        $(adapt!($id, |id: &$id, serializer| id.0.serialize(serializer), |d| Deserialize::deserialize(d).map($id));)*
    };
    ($type:ty => $remote:ty) => {
        adapt!($type, <$remote>::serialize, <$remote>::deserialize);
    };
    ($type:ty, $write:expr, $read:expr) => {
        impl Adapter for $type {
            fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                $write(self, serializer)
            }
            fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $read(deserializer)
            }
        }
    };
}

adapt!(ids: ClusterVersion, FamilyId, NodeId, RegionId, TableId, TabletId);
adapt!(Compression => CompressionJson);
adapt!(Layout => LayoutJson);
adapt!(Precision => PrecisionJson);
adapt!(ReplicationMode => ModeJson);
adapt!(ValueType => ValueTypeJson);
adapt!(TableVersions => TableVersionsJson);
adapt!(VersionRange => VersionRangeJson);

#[derive(Serialize, Deserialize)]
#[serde(remote = "TableVersions")]
struct TableVersionsJson {
    #[serde(with = "self")]
    local: ClusterVersion,
    #[serde(with = "self")]
    shared: ClusterVersion,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "VersionRange")]
struct VersionRangeJson {
    #[serde(with = "self")]
    oldest: ClusterVersion,
    #[serde(with = "self")]
    newest: ClusterVersion,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ReplicationMode", rename_all = "snake_case")]
enum ModeJson {
    ActiveActive,
    ActivePassive,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Precision", rename_all = "snake_case")]
enum PrecisionJson {
    Microseconds,
    Milliseconds,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ValueType", rename_all = "snake_case")]
enum ValueTypeJson {
    Bytes,
    Float64,
    Int64,
    Bool,
    String,
}

#[derive(Serialize, Deserialize)]
struct ColumnTypesJson {
    #[serde(with = "self")]
    default: ValueType,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    overrides: Vec<OverrideJson>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    added: Vec<(AddedJson, u32)>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    automatic: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    default_family: bool,
}

/// A qualifier and its type.
#[derive(Serialize, Deserialize)]
struct OverrideJson(#[serde(with = "self")] Bytes, #[serde(with = "self")] ValueType);

/// A qualifier and the text of its added type.
#[derive(Serialize, Deserialize)]
struct AddedJson(#[serde(with = "self")] Bytes, String);

impl AddedJson {
    fn new(qualifier: &Bytes, added: &AddedType) -> AddedJson {
        AddedJson(qualifier.clone(), added.to_string())
    }

    fn parse<E: serde::de::Error>(self, changes: u32) -> Result<(Bytes, AddedType), E> {
        Ok((
            self.0,
            AddedType {
                changes,
                ..self.1.parse().map_err(E::custom)?
            },
        ))
    }
}

// In a command, whose kind says who has chosen the type.
adapt!(
    (Bytes, AddedType),
    |column: &(Bytes, AddedType), serializer| AddedJson::new(&column.0, &column.1).serialize(serializer),
    |d| AddedJson::deserialize(d).and_then(|column| column.parse(0))
);

impl Adapter for ColumnTypes {
    fn write<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let overrides = self.overrides.iter().map(|(name, of)| OverrideJson(name.clone(), *of));
        let json = ColumnTypesJson {
            default: self.default,
            overrides: overrides.collect(),
            added: (self.added.iter())
                .map(|(name, added)| (AddedJson::new(name, added), added.changes))
                .collect(),
            automatic: self.is_automatic,
            default_family: self.is_default_family,
        };
        json.serialize(serializer)
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = ColumnTypesJson::deserialize(deserializer)?;
        Ok(ColumnTypes {
            default: json.default,
            overrides: json.overrides.into_iter().map(|column| (column.0, column.1)).collect(),
            added: (json.added.into_iter())
                .map(|(column, changes)| column.parse(changes))
                .collect::<Result<_, _>>()?,
            is_automatic: json.automatic,
            is_default_family: json.default_family,
        })
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Compression", rename_all = "snake_case")]
enum CompressionJson {
    None,
    Lz4,
    Zstd,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Layout", rename_all = "snake_case")]
enum LayoutJson {
    Cells,
    Series { block_micros: i64 },
}

/// Returns true if `value` is its type's default. It is meant for `skip_serializing_if`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
