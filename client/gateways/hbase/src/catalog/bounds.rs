//! The regions of a table, and their names.
//!
//! ```text
//! name := table "," start key "," ID "." MD5 of what precedes it "."
//! ```
//! Clients build the name themselves, and it has no room for the end key. The ID is therefore a hash of that key.
//! Tablets never merge, so any gateway finds the end among the table's split keys, also after later splits.

use crate::names::TableName;
use crate::pb;
use bytes::Bytes;
use md5::{Digest, Md5};

/// The name of the only region of `hbase:meta`, and its encoded form. Both are constants of the protocol.
pub(crate) const META_REGION_NAME: &[u8] = b"hbase:meta,,1";
pub(super) const META_ENCODED_NAME: &[u8] = b"1588230740";

/// IDs have 13 digits, like the times that HBase uses. As text they sort between a client's `000…` and `999…`.
const IDS: std::ops::Range<u64> = 1_000_000_000_000..9_000_000_000_000;

/// The key range of a region. An empty key is an open end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    id: u64,
}

/// What a region's name says.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RegionName {
    pub(super) table: TableName,
    pub(super) start: Bytes,
    id: u64,
}

impl Bounds {
    /// The regions of a table with these ascending split keys.
    pub(super) fn of_table(split_keys: &[Vec<u8>]) -> Vec<Bounds> {
        let ends = split_keys.iter().map(|key| Bytes::copy_from_slice(key));
        let mut previous = Bytes::new();
        let bounds = |end: Bytes| Bounds {
            start: std::mem::replace(&mut previous, end.clone()),
            id: IDS.start + xxhash_rust::xxh3::xxh3_64(&end) % (IDS.end - IDS.start),
            end,
        };
        ends.chain([Bytes::new()]).map(bounds).collect()
    }

    /// The region's name, which is also its row key in `hbase:meta`.
    pub(crate) fn name(&self, table: &TableName) -> Bytes {
        let mut name = format!("{table},").into_bytes();
        name.extend_from_slice(&self.start);
        name.extend_from_slice(format!(",{}", self.id).as_bytes());
        let hash = hex::encode(Md5::digest(&name));
        name.extend_from_slice(format!(".{hash}.").as_bytes());
        name.into()
    }

    pub(crate) fn to_pb(&self, table: &TableName) -> pb::RegionInfo {
        pb::RegionInfo {
            region_id: self.id,
            table_name: table.to_pb(),
            start_key: Some(self.start.clone()),
            end_key: Some(self.end.clone()),
            offline: Some(false),
            split: Some(false),
            replica_id: Some(0),
        }
    }
}

impl RegionName {
    /// `None` if no gateway can have given out this name.
    pub(super) fn of(name: &Bytes) -> Option<RegionName> {
        let (first, last) = (memchr::memchr(b',', name)?, memchr::memrchr(b',', name)?);
        let start = name.slice_ref(name.get(first + 1..last)?);
        let (id, _hash) = std::str::from_utf8(&name[last + 1..]).ok()?.split_once('.')?;
        let table = std::str::from_utf8(&name[..first]).ok()?.parse().ok()?;
        let id = id.parse().ok()?;
        Some(RegionName { table, start, id })
    }

    /// The bounds that the region had when it was named, given the table's present regions.
    pub(super) fn resolve(&self, regions: &[Bounds]) -> Option<Bounds> {
        let first = regions.partition_point(|region| !region.end.is_empty() && region.end <= self.start);
        let last = regions[first..].iter().find(|region| region.id == self.id)?;
        Some(Bounds {
            start: self.start.clone(),
            ..last.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(split_keys: &[&str]) -> Vec<Bounds> {
        Bounds::of_table(&split_keys.iter().map(|key| key.as_bytes().to_vec()).collect::<Vec<_>>())
    }

    #[test]
    fn old_names_keep_their_bounds_after_splits() {
        let table: TableName = "ns:t".parse().unwrap();
        let split = regions(&["c", "g,.", "k", "p", "x"]);
        for old in regions(&["g,.", "p"])
            .into_iter()
            .chain(regions(&[]))
            .chain(split.clone())
        {
            let name = RegionName::of(&old.name(&table)).unwrap();
            assert_eq!(name.table, table);
            assert_eq!(name.resolve(&split), Some(old));
        }
    }

    #[test]
    fn an_unknown_end_does_not_resolve() {
        let name = regions(&["m"])[0].name(&"t".parse().unwrap());
        assert_eq!(RegionName::of(&name).unwrap().resolve(&regions(&["n"])), None);
        for name in ["", "t", "t,1.", "t,,", "t,,x.0.", "t,,1_0001.0.", ",,1.0."] {
            assert_eq!(RegionName::of(&Bytes::from(name)), None, "{name}");
        }
    }

    #[test]
    fn a_name_ends_in_the_hash_that_clients_compute() {
        let (start, end) = (Bytes::from("a"), Bytes::new());
        let name = Bounds { start, end, id: 7 }.name(&"t".parse().unwrap());
        assert_eq!(name, "t,a,7.2ea19a3f72496fc5e19ef6c1c1dde25c.");
    }
}
