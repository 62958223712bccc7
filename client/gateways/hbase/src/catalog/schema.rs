//! Converts between HBase's table descriptors and Tidemark's schemas.
//!
//! `VERSIONS` and `TTL` are settings of the Tidemark family. An attribute that would change what clients read or may
//! write is refused. Any other is stored. Of those, only `TIDEMARK_LAYOUT` and `COMPRESSION` have an effect, on a new
//! family.

use crate::exception::{Exception, Result};
use crate::limits::ATTRIBUTES_BYTES_MAX;
use crate::names::{SYSTEM_NAMESPACE, TableName, family_from_tidemark, family_to_tidemark};
use crate::pb;
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tidemark_base::limits::FAMILIES_MAX;
use tidemark_base::value::excerpt;
use tidemark_client::{Compression, Family, FamilyChange, Layout, TableChange};

/// The greatest `max_future` of a table, a hundred years. HBase accepts any timestamp.
pub(crate) const MAX_FUTURE: Duration = Duration::from_secs(100 * 366 * 86_400);

const VERSIONS: &str = "VERSIONS";
const TTL: &str = "TTL";
/// The value of both that means no limit.
const UNLIMITED: u32 = i32::MAX as u32;
const LAYOUT: &str = "TIDEMARK_LAYOUT";
/// Most HBase tables of a fleet hold readings. They take a third of the space in this layout, or much less.
const DEFAULT_LAYOUT: Layout = Layout::Series { block: None };

/// The attributes that Tidemark lacks, each with the only value that it accepts.
const FIXED_IN_TABLE: &[(&str, &str)] = &[
    ("IS_META", "false"),
    ("READONLY", "false"),
    ("REGION_REPLICATION", "1"),
    ("hbase.server.keyvalue.maxsize", ""),
];
const FIXED_IN_FAMILY: &[(&str, &str)] = &[
    ("ENCRYPTION", ""),
    ("ENCRYPTION_KEY", ""),
    ("KEEP_DELETED_CELLS", "false"),
    ("MIN_VERSIONS", "0"),
    ("NEW_VERSION_BEHAVIOR", "false"),
];

/// What clients send unasked, and assume if it is missing. An ordinary table thus needs no row in the state table.
const DEFAULTS: &[(&str, &str)] = &[
    ("BLOCKCACHE", "true"),
    ("BLOCKSIZE", "65536"),
    ("BLOOMFILTER", "ROW"),
    ("CACHE_BLOOMS_ON_WRITE", "false"),
    ("CACHE_DATA_ON_WRITE", "false"),
    ("CACHE_INDEX_ON_WRITE", "false"),
    ("COMPRESSION", "NONE"),
    ("DATA_BLOCK_ENCODING", "NONE"),
    ("EVICT_BLOCKS_ON_CLOSE", "false"),
    ("INDEX_BLOCK_ENCODING", "NONE"),
    ("IN_MEMORY", "false"),
    ("PREFETCH_BLOCKS_ON_OPEN", "false"),
    ("REPLICATION_SCOPE", "0"),
];

/// A descriptor that Tidemark can hold.
#[derive(Debug)]
pub(super) struct Definition {
    pub(super) name: TableName,
    pub(super) families: Vec<Family>,
    /// What remains of the descriptor. It has no table name, and only the families that have something left.
    pub(super) attributes: pb::TableSchema,
}

impl Definition {
    pub(super) fn of(schema: &pb::TableSchema) -> Result<Definition> {
        examine(schema).map_err(|problems| Exception::invalid(problems.join("; ")))
    }

    /// Fails if it names another layout than one of the `existing` families has.
    pub(super) fn check_layouts(&self, existing: &[Family]) -> Result<()> {
        let is_cells = |layout: Option<Layout>| layout.is_none_or(|layout| layout == Layout::Cells);
        for old in existing {
            let name = family_from_tidemark(&old.name);
            let given = self.attributes.column_families.iter().find(|given| given.name == name);
            let wanted = given.and_then(named_layout);
            if wanted.is_some() && is_cells(wanted) != is_cells(old.layout) {
                let name = excerpt(&name);
                let feature = format!("changing the {LAYOUT} of family {name}; add another family instead");
                return Err(Exception::unsupported(feature));
            }
        }
        Ok(())
    }

    /// What turns the `existing` families into these. `None` if they are the same as far as HBase can tell.
    pub(super) fn change_from(&self, existing: &[Family]) -> Option<TableChange> {
        let mut change = TableChange::default();
        for wanted in &self.families {
            let Some(old) = existing.iter().find(|old| old.name == wanted.name) else {
                change.add_families.push(wanted.clone());
                continue;
            };
            let mut set = FamilyChange::new(&wanted.name);
            set.ttl = (ttl_seconds(old) != ttl_seconds(wanted)).then_some(wanted.ttl);
            set.max_versions = (versions(old) != versions(wanted)).then_some(wanted.max_versions);
            if set.ttl.is_some() || set.max_versions.is_some() {
                change.set_families.push(set);
            }
        }
        let is_dropped = |old: &&Family| self.families.iter().all(|wanted| wanted.name != old.name);
        change.drop_families = existing.iter().filter(is_dropped).map(|old| old.name.clone()).collect();
        (change != TableChange::default()).then_some(change)
    }
}

/// Why Tidemark cannot hold this table. Empty if it can.
pub(crate) fn check_schema(schema: &pb::TableSchema) -> Vec<String> {
    examine(schema).err().unwrap_or_default()
}

/// The layout that a family's descriptor asks for.
pub(crate) fn named_layout(family: &pb::ColumnFamilySchema) -> Option<Layout> {
    match setting(family, LAYOUT)?.as_str() {
        "cells" => Some(Layout::Cells),
        "series" => Some(DEFAULT_LAYOUT),
        _ => None,
    }
}

/// The descriptor of a table with these families and stored attributes.
pub(super) fn descriptor(name: &TableName, families: &[Family], attributes: &pb::TableSchema) -> pb::TableSchema {
    let family = |family: &Family| {
        let name = family_from_tidemark(&family.name);
        let stored = attributes.column_families.iter().find(|stored| stored.name == name);
        let mut schema = stored.cloned().unwrap_or_default();
        schema.name = name;
        let limits = [pair(VERSIONS, versions(family)), pair(TTL, ttl_seconds(family))];
        schema.attributes.extend(limits);
        schema
    };
    let mut column_families: Vec<_> = families.iter().map(family).collect();
    column_families.sort_by(|a, b| a.name.cmp(&b.name));
    pb::TableSchema {
        table_name: Some(name.to_pb()),
        attributes: attributes.attributes.clone(),
        column_families,
        configuration: attributes.configuration.clone(),
    }
}

/// The descriptor of `hbase:meta`.
pub(crate) fn meta_descriptor() -> pb::TableSchema {
    let families = ["info", "table"].map(|name| Family::new(name).max_versions(1));
    pb::TableSchema {
        attributes: vec![pair("IS_META", true)],
        ..descriptor(&TableName::meta(), &families, &pb::TableSchema::default())
    }
}

fn examine(schema: &pb::TableSchema) -> std::result::Result<Definition, Vec<String>> {
    let name = TableName::from_pb(&schema.table_name.clone().unwrap_or_default());
    let name = name.map_err(|error| vec![error.message])?;
    match schema.column_families.len() {
        0 => return Err(vec!["a table needs at least one column family".to_owned()]),
        1..=FAMILIES_MAX => {}
        _ => return Err(vec![unsupported(format!("more than {FAMILIES_MAX} column families"))]),
    }
    if schema.encoded_len() > 2 * ATTRIBUTES_BYTES_MAX {
        return Err(vec![too_many_attributes()]);
    }
    let mut problems = Vec::new();
    if name.namespace == SYSTEM_NAMESPACE {
        problems.push(unsupported(format!(
            "creating or changing tables in the namespace {SYSTEM_NAMESPACE}"
        )));
    }
    // Since 2.0, a table's configuration is the same as its attributes.
    let configuration = schema.configuration.iter().map(|entry| pair(&entry.name, &entry.value));
    let given: Vec<_> = schema.attributes.iter().cloned().chain(configuration).collect();
    let is_coprocessor = |key: &Bytes| key.to_ascii_lowercase().starts_with(b"coprocessor$");
    for coprocessor in given.iter().filter(|attribute| is_coprocessor(&attribute.first)) {
        let shown = String::from_utf8_lossy(&coprocessor.second);
        problems.push(unsupported(format!("coprocessors ({shown:.200})")));
    }
    let mut attributes = pb::TableSchema {
        attributes: remaining(&given, FIXED_IN_TABLE, "", &mut problems),
        ..pb::TableSchema::default()
    };
    let mut families = Vec::new();
    for given in &schema.column_families {
        let (family, rest) = examine_family(given, &mut problems);
        families.push(family);
        if !rest.attributes.is_empty() || !rest.configuration.is_empty() {
            attributes.column_families.push(rest);
        }
    }
    if attributes.encoded_len() > ATTRIBUTES_BYTES_MAX {
        problems.push(too_many_attributes());
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    Ok(Definition {
        name,
        families,
        attributes,
    })
}

/// The Tidemark family, and the attributes that it cannot hold.
fn examine_family(given: &pb::ColumnFamilySchema, problems: &mut Vec<String>) -> (Family, pb::ColumnFamilySchema) {
    let place = format!(" in family {}", excerpt(&given.name));
    let name = family_to_tidemark(&given.name).map_err(|error| problems.push(error.message));
    let mut limit = |key: &str, default: u32| {
        let Some(attribute) = given.attributes.iter().rfind(|attribute| attribute.first == key) else {
            return Some(default).filter(|limit| *limit != UNLIMITED);
        };
        let number = std::str::from_utf8(&attribute.second).ok();
        let number = number.and_then(|text| text.parse().ok());
        if !number.is_some_and(|number| (1..=UNLIMITED).contains(&number)) {
            problems.push(format!("{key}{place} must be a positive number"));
        }
        number.filter(|limit| *limit != UNLIMITED)
    };
    let mut family = Family::new(name.unwrap_or_default())
        .max_versions(limit(VERSIONS, 1))
        .ttl(limit(TTL, UNLIMITED).map(|seconds| Duration::from_secs(seconds.into())))
        .layout(named_layout(given).unwrap_or(DEFAULT_LAYOUT));
    if setting(given, LAYOUT).is_some() && named_layout(given).is_none() {
        problems.push(format!("{LAYOUT}{place} must be series or cells"));
    }
    // LZ4 alone would be larger than any of HBase's codecs after a data block encoding.
    if setting(given, "COMPRESSION").is_some_and(|codec| codec != "none") {
        family.compression = Compression::Zstd;
    }
    let mut attributes = remaining(&given.attributes, FIXED_IN_FAMILY, &place, problems);
    let is_default =
        |attribute: &pb::BytesBytesPair| DEFAULTS.iter().any(|(key, value)| is_set_to(attribute, key, value));
    attributes.retain(|attribute| attribute.first != VERSIONS && attribute.first != TTL && !is_default(attribute));
    let rest = pb::ColumnFamilySchema {
        attributes,
        ..given.clone()
    };
    (family, rest)
}

/// The attributes that are not `fixed`. Reports those that are fixed to another value.
fn remaining(
    attributes: &[pb::BytesBytesPair],
    fixed: &[(&str, &str)],
    place: &str,
    problems: &mut Vec<String>,
) -> Vec<pb::BytesBytesPair> {
    let mut rest = Vec::new();
    for attribute in attributes {
        match fixed.iter().find(|(key, _)| attribute.first == *key) {
            None => rest.push(attribute.clone()),
            Some((key, accepted)) if is_set_to(attribute, key, accepted) => {}
            // The value may be a key.
            Some((key, "")) => problems.push(unsupported(format!("{key}{place}"))),
            Some((key, _)) => problems.push(unsupported(format!("{key}={}{place}", excerpt(&attribute.second)))),
        }
    }
    rest
}

/// Returns the value of a family's setting in lower case, from the attributes or else from the configuration. The
/// shell's `METADATA` sets attributes, and its `CONFIGURATION` sets the configuration.
fn setting(family: &pb::ColumnFamilySchema, key: &str) -> Option<String> {
    let attribute = family.attributes.iter().rfind(|attribute| attribute.first == key);
    let configured = family.configuration.iter().rfind(|entry| entry.name == key);
    let value = (attribute.map(|it| &it.second[..])).or(configured.map(|it| it.value.as_bytes()))?;
    Some(String::from_utf8_lossy(value).to_lowercase())
}

fn is_set_to(attribute: &pb::BytesBytesPair, key: &str, value: &str) -> bool {
    attribute.first == key && attribute.second.eq_ignore_ascii_case(value.as_bytes())
}

fn pair(key: &str, value: impl ToString) -> pb::BytesBytesPair {
    pb::BytesBytesPair {
        first: key.to_owned().into(),
        second: value.to_string().into(),
    }
}

fn versions(family: &Family) -> u32 {
    family.max_versions.unwrap_or(UNLIMITED).min(UNLIMITED)
}

fn ttl_seconds(family: &Family) -> u32 {
    let seconds = family
        .ttl
        .and_then(|ttl| u32::try_from(ttl.as_millis().div_ceil(1_000)).ok());
    seconds.unwrap_or(UNLIMITED).min(UNLIMITED)
}

fn unsupported(feature: String) -> String {
    Exception::unsupported(feature).message
}

fn too_many_attributes() -> String {
    unsupported(format!("more than {ATTRIBUTES_BYTES_MAX} bytes of attributes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema(in_table: &[(&str, &str)], in_family: &[(&str, &str)]) -> pb::TableSchema {
        let pairs = |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| pair(key, value)).collect();
        let family = pb::ColumnFamilySchema {
            name: "0".into(),
            attributes: pairs(in_family),
            configuration: Vec::new(),
        };
        pb::TableSchema {
            table_name: "t".parse().ok().as_ref().map(TableName::to_pb),
            attributes: pairs(in_table),
            column_families: vec![family],
            configuration: Vec::new(),
        }
    }

    #[test]
    fn defaults_need_no_stored_attributes() {
        let given = [DEFAULTS, &[("KEEP_DELETED_CELLS", "FALSE"), (TTL, "2147483647")]].concat();
        let definition = Definition::of(&schema(FIXED_IN_TABLE, &given)).unwrap();
        assert_eq!(
            definition.families,
            [Family::new("hb.0").max_versions(1).layout(DEFAULT_LAYOUT)]
        );
        assert_eq!(definition.attributes, pb::TableSchema::default());
    }

    #[test]
    fn other_attributes_are_returned() {
        let family = [("COMPRESSION", "GZ"), (VERSIONS, "2147483647"), (TTL, "60")];
        let given = schema(&[("owner", "me")], &family);
        let it = Definition::of(&given).unwrap();
        let expected = Family::new("hb.0").ttl(Duration::from_secs(60)).layout(DEFAULT_LAYOUT);
        assert_eq!(it.families, [expected.compression(Compression::Zstd)]);
        assert_eq!(descriptor(&it.name, &it.families, &it.attributes), given);
    }

    #[test]
    fn an_attribute_chooses_the_layout_once() {
        let cells = Definition::of(&schema(&[], &[(LAYOUT, "CELLS")])).unwrap();
        let plain = Definition::of(&schema(&[], &[])).unwrap();
        assert_eq!(cells.families[0].layout, Some(Layout::Cells));
        assert!(cells.check_layouts(&cells.families).is_ok() && plain.check_layouts(&cells.families).is_ok());
        assert!(cells.check_layouts(&plain.families).is_err());
        assert_eq!(check_schema(&schema(&[], &[(LAYOUT, "rows")])).len(), 1);
    }

    #[test]
    fn every_problem_is_reported() {
        let table = [
            ("Coprocessor$1", "|A|1|"),
            ("READONLY", "true"),
            ("REGION_REPLICATION", "0"),
        ];
        let family = [
            ("KEEP_DELETED_CELLS", "TTL"),
            ("MIN_VERSIONS", "1"),
            (VERSIONS, "0"),
            (TTL, "-1"),
        ];
        assert_eq!(check_schema(&schema(&table, &family)).len(), 7);
        let problems = check_schema(&schema(&[], &[("ENCRYPTION_KEY", "secret")]));
        assert_eq!(problems, ["Tidemark does not support ENCRYPTION_KEY in family 0"]);
        assert_eq!(check_schema(&meta_descriptor()).len(), 2);
        assert_eq!(check_schema(&pb::TableSchema::default()).len(), 1);
    }

    #[test]
    fn a_change_leaves_alone_what_hbase_cannot_see() {
        let existing = [Family::new("a").ttl(Duration::from_millis(1_500)), Family::new("b")];
        let same = descriptor(&"t".parse().unwrap(), &existing, &pb::TableSchema::default());
        let mut definition = Definition::of(&same).unwrap();
        assert_eq!(definition.change_from(&existing), None);
        definition.families[0].max_versions = Some(3);
        definition.families[1].name = "c".to_owned();
        let expected = TableChange::default()
            .set_families([FamilyChange::new("a").max_versions(3)])
            .add_families([Family::new("c").layout(DEFAULT_LAYOUT)])
            .drop_families(["b"]);
        assert_eq!(definition.change_from(&existing), Some(expected));
    }
}
