//! Serde implementations for the two records whose JSON is flatter than their Rust type: families and tablets.

use crate::families::record::FamilyRecord;
use crate::families::stamp::Stamps;
use crate::serde_adapter;
use crate::serde_adapter::is_default;
use crate::topology::{Operation, Origin, TabletRecord};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidemark_base::schema::{Compression, FamilySettings, Layout};
use tidemark_base::{ColumnTypes, FamilyId, NodeId, RowRange, TableId, TabletId};

#[derive(Serialize, Deserialize)]
struct FamilyJson {
    #[serde(with = "serde_adapter")]
    id: FamilyId,
    name: String,
    generation: u32,
    /// Omitted for an untyped family.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    types: Option<ColumnTypes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ttl_micros: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_versions: Option<u32>,
    #[serde(with = "serde_adapter")]
    compression: Compression,
    /// Omitted for `Layout::Cells`.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    layout: Option<Layout>,
    #[serde(default, skip_serializing_if = "is_default")]
    stamps: Stamps,
}

impl Serialize for FamilyRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let settings = self.settings.clone();
        let json = FamilyJson {
            id: settings.id,
            name: settings.name,
            generation: self.generation,
            types: Some(settings.types).filter(|types| *types != ColumnTypes::default()),
            ttl_micros: settings.ttl_micros,
            max_versions: settings.max_versions,
            compression: settings.compression,
            layout: Some(settings.layout).filter(|layout| *layout != Layout::Cells),
            stamps: self.stamps,
        };
        json.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for FamilyRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = FamilyJson::deserialize(deserializer)?;
        let settings = FamilySettings {
            id: json.id,
            name: json.name,
            ttl_micros: json.ttl_micros,
            max_versions: json.max_versions,
            compression: json.compression,
            layout: json.layout.unwrap_or_default(),
            types: json.types.unwrap_or_default(),
        };
        Ok(FamilyRecord {
            settings,
            generation: json.generation,
            stamps: json.stamps,
        })
    }
}

#[derive(Serialize, Deserialize)]
struct TabletJson {
    #[serde(with = "serde_adapter")]
    id: TabletId,
    #[serde(with = "serde_adapter")]
    table: TableId,
    /// Omitted for a table's first tablet.
    #[serde(default, skip_serializing_if = "Bytes::is_empty", with = "serde_adapter")]
    start: Bytes,
    /// Omitted for a table's last tablet.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_adapter")]
    end: Option<Bytes>,
    #[serde(with = "serde_adapter")]
    replicas: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "is_default")]
    revision: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    origin: Origin,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    operation: Option<Operation>,
}

impl Serialize for TabletRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = TabletJson {
            id: self.id,
            table: self.table,
            start: self.range.start.clone(),
            end: self.range.end.clone(),
            replicas: self.replicas.clone(),
            revision: self.revision,
            origin: self.origin,
            operation: self.operation.clone(),
        };
        json.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for TabletRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = TabletJson::deserialize(deserializer)?;
        let (start, end) = (json.start, json.end);
        Ok(TabletRecord {
            id: json.id,
            table: json.table,
            range: RowRange { start, end },
            replicas: json.replicas,
            revision: json.revision,
            origin: json.origin,
            operation: json.operation,
        })
    }
}
