//! Identifier newtypes, so that a node ID cannot be passed where a group ID is expected.
//!
//! IDs are assigned once and never reused. Zero is never assigned; it means "none" in formats without optional fields.

use crate::codec::put_slice;
use crate::value::ColumnTypes;
use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// A table server process within one region's cluster.
    NodeId(u64),
    "n"
);
id!(
    /// A Raft group within one region's cluster. A tablet's group ID equals its tablet ID; see also
    /// [`GroupId::CATALOG`].
    GroupId(u64),
    "g"
);
id!(
    /// A tablet (one key range of one table) within one region's cluster.
    TabletId(u64),
    "tablet-"
);
id!(
    /// A table within one region's cluster. Its counterpart in a peer region has a different ID and is matched by name.
    TableId(u64),
    "table-"
);
id!(
    /// A geographic region. The ID is part of every commit timestamp, so it is small and never reused.
    RegionId(u16),
    "r"
);
id!(
    /// A column family. The ID is derived from the name and generation ([`FamilyId::derive`]). Two regions that create
    /// the same family therefore agree on its ID without coordination, and a dropped and recreated family gets a new
    /// one.
    FamilyId(u32),
    "f"
);

impl GroupId {
    /// The catalog's Raft group. Tablet IDs, and so tablet group IDs, start at 2.
    pub const CATALOG: GroupId = GroupId(1);
}

impl RegionId {
    /// The origin of the entries that a repair writes. No region has this ID, so they never tie with a write (R5).
    pub const REPAIR: RegionId = RegionId(u16::MAX);
}

impl TabletId {
    /// The Raft group that replicates this tablet.
    pub fn group(self) -> GroupId {
        GroupId(self.0)
    }
}

impl FamilyId {
    /// The ID of the `generation`-th family with this name in a table: 0 for the first, plus one after each drop.
    ///
    /// It is 32 bits of XXH3 over `name 0x00 generation_le`. The top bit is always set, because storage keys use 0 for
    /// row-level entries. The catalog rejects a name whose ID collides within its table; among 64 families the
    /// probability is about one in a million.
    pub fn derive(name: &str, generation: u32) -> FamilyId {
        FamilyId::derive_typed(name, generation, &ColumnTypes::default())
    }

    /// Derives the ID like [`FamilyId::derive`]. Unless the family is untyped, `type u8 | (qualifier slice, type u8)*`
    /// is appended to the hashed bytes. The appended types are the initial types.
    ///
    /// INV-33: cells carry only the ID, so a peer or client that assumes other types sees an unknown family and cannot
    /// misread them.
    pub fn derive_typed(name: &str, generation: u32, types: &ColumnTypes) -> FamilyId {
        let mut bytes = Vec::with_capacity(name.len() + 5);
        bytes.extend_from_slice(name.as_bytes());
        bytes.push(0);
        bytes.extend_from_slice(&generation.to_le_bytes());
        if types.is_typed() {
            bytes.push(types.default as u8);
            for (qualifier, value_type) in &types.overrides {
                put_slice(&mut bytes, qualifier);
                bytes.push(*value_type as u8);
            }
        }
        FamilyId(xxhash_rust::xxh3::xxh3_64(&bytes) as u32 | 0x8000_0000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recreated_family_gets_a_new_id() {
        assert_ne!(FamilyId::derive("m", 0), FamilyId::derive("m", 1));
        assert_eq!(FamilyId::derive("m", 0), FamilyId::derive("m", 0));
    }
}
