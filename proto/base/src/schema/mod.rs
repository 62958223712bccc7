//! Table schemas as tablets store them. A schema reaches a tablet through its own Raft log, so apply is deterministic.
//!
//! ```text
//! schema := 'S' 0x06 | revision u64 | region u16 | epoch u32 | max_future i64
//!           | peers varint, n x (region u16, link u64)
//!           | families varint, n x family | dropped varint, n x u32, ascending
//!           | sync u8 (0 none, 1 member, 2 coordinator) | [round u64]
//!           | owned u8 (0, 1) | [writer] | throttle_rpo_ms varint
//! family := id u32 | name slice | flags u8 (1 ttl, 2 max_versions, 4 series, 8 types, 16 added, 32 automatic types,
//!           64 default family) | [ttl i64] | [max_versions u32] | [time block i64] | compression u8
//!           | [types] | [added]
//! types  := default type u8 | overrides varint, n x (qualifier slice, type u8)
//! added  := columns varint, n x (qualifier slice, type u8, changes u32)
//! ```
//!
//! Worked example (the golden test): revision 1 in region 1, no peers, family `m` at generation 1, generation 0
//! dropped.
//! ```text
//! 53 06 | 01 00 00 00 00 00 00 00 | 01 00 | 00 00 00 00 | 00 60 d7 1d 14 00 00 00 | 00
//! | 01 | 10 67 cb ae | 01 6d | 00 | 01
//! | 01 | 59 a6 d0 f9 | 00 | 00 | 00
//! ```

mod copy_state;
mod family;
mod writer;

pub use copy_state::{CopyState, CopyUse};
pub use family::{Compression, FamilySettings, Layout, format_duration};
pub use writer::{ReplicationMode, WriteKind, Writer, epoch_number, next_epoch};

use crate::codec::{Malformed, Reader, put_slice, put_varint};
use crate::column_types::AddedType;
use crate::ids::{FamilyId, RegionId};
use crate::limits;
use crate::value::{ColumnTypes, ValueType};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::num::NonZeroU64;

/// A table's schema as its tablets hold it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableSchema {
    /// Increases with each change. A tablet ignores older revisions.
    pub revision: u64,
    /// The local region, recorded in the commit timestamps that the tablet's leader assigns.
    pub region: RegionId,
    /// The epoch of new commit timestamps: the latest one in which the table was active-passive, or 0 (R20).
    pub epoch: u32,
    /// How far a client's timestamp may be ahead of the leader's clock (R8), in microseconds.
    pub max_future_micros: i64,
    /// The regions that the table is replicated with. Apply writes the feed iff this is not empty (R13).
    pub peers: Vec<RegionId>,
    /// The link ID of each peer: the revision that added the link. A peer that is removed and added again gets a new
    /// ID, so even a tablet that missed both changes cannot confuse the two links. A missing entry means link 0.
    pub links: BTreeMap<RegionId, u64>,
    /// Live families.
    pub families: Vec<FamilySettings>,
    /// The IDs of dropped families, ascending. A dropped ID never becomes live again, so incoming row entries for it
    /// are acknowledged and discarded (R17), and stored ones may be purged. An ID that is neither live nor dropped is
    /// *unknown*: a later revision may create it, so its row entries wait in quarantine.
    ///
    /// The list only grows, up to [`limits::DROPPED_FAMILIES_MAX`] entries (48 KiB encoded).
    pub dropped: Vec<FamilyId>,
    /// The sync round in progress. Tablets purge nothing but expired cells and dropped families during it (R18).
    pub sync: Option<SyncRound>,
    /// The table's owner. Without one, this region takes every write.
    pub writer: Option<Writer>,
    /// Writes are throttled while a peer lacks one that is older than this many milliseconds.
    pub throttle_rpo_ms: Option<NonZeroU64>,
}

/// A round in which all regions of a table copy their row entries to each other (ADR 28).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncRound {
    /// The same in all regions. A later round has a greater ID.
    pub id: u64,
    /// True in the region that started a resync. Its writes are kept even if a peer's purged delete may cover them.
    pub coordinator: bool,
}

impl TableSchema {
    /// A schema without families.
    pub fn new(region: RegionId) -> TableSchema {
        TableSchema {
            revision: 1,
            region,
            epoch: 0,
            max_future_micros: limits::MAX_FUTURE_MICROS_DEFAULT,
            peers: Vec::new(),
            links: BTreeMap::new(),
            families: Vec::new(),
            dropped: Vec::new(),
            sync: None,
            writer: None,
            throttle_rpo_ms: None,
        }
    }

    /// True if this region may take client writes of this kind (R20).
    pub fn allows(&self, kind: WriteKind) -> bool {
        self.writer
            .as_ref()
            .is_none_or(|writer| writer.allows(self.region, kind))
    }

    /// The ID of the link with `peer`, or `None` if the table is not replicated with it.
    pub fn link(&self, peer: RegionId) -> Option<u64> {
        let linked = self.peers.contains(&peer);
        linked.then(|| self.links.get(&peer).copied().unwrap_or(0))
    }

    /// True if this schema has a link that `before` lacks: a peer was added, or removed and added again.
    pub fn has_new_link(&self, before: &TableSchema) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|peer| self.link(*peer) != before.link(*peer))
    }

    /// The family with that id.
    pub fn family(&self, id: FamilyId) -> Option<&FamilySettings> {
        self.families.iter().find(|f| f.id == id)
    }

    /// True if the family was dropped; see [`TableSchema::dropped`].
    pub fn is_dropped(&self, id: FamilyId) -> bool {
        self.dropped.binary_search(&id).is_ok()
    }

    /// True if the family is neither live nor dropped. A later revision may create it.
    pub fn is_unknown(&self, id: FamilyId) -> bool {
        self.family(id).is_none() && !self.is_dropped(id)
    }

    /// The family of that name.
    pub fn family_named(&self, name: &str) -> Option<&FamilySettings> {
        self.families.iter().find(|f| f.name == name)
    }

    /// Encodes the schema in the format given in the module documentation.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![b'S', 6];
        out.extend_from_slice(&self.revision.to_le_bytes());
        out.extend_from_slice(&self.region.0.to_le_bytes());
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.max_future_micros.to_le_bytes());
        put_varint(&mut out, self.peers.len() as u64);
        for peer in &self.peers {
            out.extend_from_slice(&peer.0.to_le_bytes());
            out.extend_from_slice(&self.link(*peer).unwrap_or(0).to_le_bytes());
        }
        put_varint(&mut out, self.families.len() as u64);
        for family in &self.families {
            encode_family(&mut out, family);
        }
        debug_assert!(
            self.dropped.is_sorted(),
            "dropped families must be sorted for binary search"
        );
        put_varint(&mut out, self.dropped.len() as u64);
        for id in &self.dropped {
            out.extend_from_slice(&id.0.to_le_bytes());
        }
        out.push(self.sync.map_or(0, |round| 1 + u8::from(round.coordinator)));
        out.extend(self.sync.iter().flat_map(|round| round.id.to_le_bytes()));
        out.push(u8::from(self.writer.is_some()));
        if let Some(writer) = &self.writer {
            writer.put(&mut out);
        }
        put_varint(&mut out, self.throttle_rpo_ms.map_or(0, NonZeroU64::get));
        out
    }

    /// The inverse of [`TableSchema::encode`].
    pub fn decode(bytes: &[u8]) -> Result<TableSchema, Malformed> {
        let mut r = Reader::new(bytes);
        if r.take(2)? != [b'S', 6] {
            return Err(Malformed("not a schema of format 6"));
        }
        let mut schema = TableSchema {
            revision: r.u64()?,
            region: RegionId(r.u16()?),
            epoch: r.u32()?,
            max_future_micros: r.i64()?,
            peers: Vec::new(),
            links: BTreeMap::new(),
            families: Vec::new(),
            dropped: Vec::new(),
            sync: None,
            writer: None,
            throttle_rpo_ms: None,
        };
        for _ in 0..r.length(usize::from(u16::MAX), "too many peers")? {
            let peer = RegionId(r.u16()?);
            schema.peers.push(peer);
            match r.u64()? {
                0 => {}
                link => _ = schema.links.insert(peer, link),
            }
        }
        for _ in 0..r.length(limits::FAMILIES_MAX, "too many families")? {
            schema.families.push(decode_family(&mut r)?);
        }
        decode_dropped(&mut r, &mut schema)?;
        schema.sync = match r.u8()? {
            0 => None,
            role @ (1 | 2) => Some(SyncRound {
                id: r.u64()?,
                coordinator: role == 2,
            }),
            _ => return Err(Malformed("the sync flag must be 0, 1 or 2")),
        };
        schema.writer = match r.u8()? {
            0 => None,
            1 => Some(Writer::read(&mut r)?),
            _ => return Err(Malformed("the owned flag must be 0 or 1")),
        };
        schema.throttle_rpo_ms = NonZeroU64::new(r.varint()?);
        if !r.is_empty() {
            return Err(Malformed("bytes after the schema"));
        }
        Ok(schema)
    }
}

fn encode_family(out: &mut Vec<u8>, family: &FamilySettings) {
    out.extend_from_slice(&family.id.0.to_le_bytes());
    put_slice(out, family.name.as_bytes());
    let block = family.layout.block_micros();
    let is_typed = family.types.is_typed();
    let present = [
        family.ttl_micros.is_some(),
        family.max_versions.is_some(),
        block.is_some(),
        is_typed,
        !family.types.added.is_empty(),
        family.types.is_automatic,
        family.types.is_default_family,
    ];
    out.push(
        present
            .iter()
            .rev()
            .fold(0, |flags, present| flags << 1 | u8::from(*present)),
    );
    if let Some(ttl) = family.ttl_micros {
        out.extend_from_slice(&ttl.to_le_bytes());
    }
    if let Some(max) = family.max_versions {
        out.extend_from_slice(&max.to_le_bytes());
    }
    if let Some(block) = block {
        out.extend_from_slice(&block.to_le_bytes());
    }
    out.push(match family.compression {
        Compression::None => 0,
        Compression::Lz4 => 1,
        Compression::Zstd => 2,
    });
    if is_typed {
        encode_types(out, &family.types);
    }
    if !family.types.added.is_empty() {
        put_varint(out, family.types.added.len() as u64);
        for (qualifier, added) in &family.types.added {
            put_slice(out, qualifier);
            out.push(added.value_type as u8);
            out.extend_from_slice(&added.changes.to_le_bytes());
        }
    }
}

fn encode_types(out: &mut Vec<u8>, types: &ColumnTypes) {
    out.push(types.default as u8);
    put_varint(out, types.overrides.len() as u64);
    for (qualifier, value_type) in &types.overrides {
        put_slice(out, qualifier);
        out.push(*value_type as u8);
    }
}

fn value_type(r: &mut Reader<'_>) -> Result<ValueType, Malformed> {
    ValueType::from_repr(r.u8()?).ok_or(Malformed("unknown value type"))
}

fn decode_added(r: &mut Reader<'_>, types: &mut ColumnTypes) -> Result<(), Malformed> {
    for _ in 0..r.length(limits::ADDED_TYPES_BYTES_MAX, "too many column types")? {
        let qualifier = Bytes::copy_from_slice(r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?);
        let (value_type, changes) = (value_type(r)?, r.u32()?);
        types.added.insert(qualifier, AddedType { value_type, changes });
    }
    Ok(())
}

fn decode_types(r: &mut Reader<'_>) -> Result<ColumnTypes, Malformed> {
    let mut types = ColumnTypes::all(value_type(r)?);
    for _ in 0..r.length(limits::TYPE_OVERRIDES_MAX, "too many column types")? {
        let qualifier = Bytes::copy_from_slice(r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?);
        types.overrides.insert(qualifier, value_type(r)?);
    }
    Ok(types)
}

fn decode_dropped(r: &mut Reader<'_>, schema: &mut TableSchema) -> Result<(), Malformed> {
    for _ in 0..r.length(limits::DROPPED_FAMILIES_MAX, "too many dropped families")? {
        let id = FamilyId(r.u32()?);
        if schema.dropped.last().is_some_and(|last| *last >= id) {
            return Err(Malformed("dropped families are not in ascending order"));
        }
        if schema.family(id).is_some() {
            return Err(Malformed("a family is both live and dropped"));
        }
        schema.dropped.push(id);
    }
    Ok(())
}

fn decode_family(r: &mut Reader<'_>) -> Result<FamilySettings, Malformed> {
    let id = FamilyId(r.u32()?);
    let name = std::str::from_utf8(r.slice(limits::NAME_BYTES_MAX, "family name too long")?)
        .map_err(|_| Malformed("family name is not UTF-8"))?
        .to_owned();
    let flags = r.u8()?;
    if flags > 127 {
        return Err(Malformed("unknown family flags"));
    }
    let ttl_micros = if flags & 1 != 0 { Some(r.i64()?) } else { None };
    let max_versions = if flags & 2 != 0 { Some(r.u32()?) } else { None };
    let layout = if flags & 4 != 0 {
        Layout::Series { block_micros: r.i64()? }
    } else {
        Layout::Cells
    };
    if layout.block_micros().is_some_and(|block| block < 1) {
        return Err(Malformed("the time block length is not positive"));
    }
    let compression = match r.u8()? {
        0 => Compression::None,
        1 => Compression::Lz4,
        2 => Compression::Zstd,
        _ => return Err(Malformed("unknown compression")),
    };
    let mut types = (flags & 8 != 0)
        .then(|| decode_types(r))
        .transpose()?
        .unwrap_or_default();
    (flags & 16 != 0).then(|| decode_added(r, &mut types)).transpose()?;
    (types.is_automatic, types.is_default_family) = (flags & 32 != 0, flags & 64 != 0);
    Ok(FamilySettings {
        id,
        name,
        ttl_micros,
        max_versions,
        compression,
        layout,
        types,
    })
}

#[cfg(test)]
mod tests;
