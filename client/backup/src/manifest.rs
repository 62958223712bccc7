//! The metadata files of a backup. They are JSON, and docs/internals/formats/backup.md describes them.
//!
//! The serde names define the format.

use crate::error::{BackupError, Result};
use crate::id::BackupId;
use crate::index::Index;
use crate::settings::StoredSettings;
use crate::store::{Store, checksum};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::{ColumnTypes, RowRange, TimestampRange, ValueType};
use tidemark_client::{AddedType, BackupMark, Compression, Family, Layout};

pub(crate) const MANIFEST: &str = "manifest";
const FORMAT: u32 = 3;

/// The table that a backup was taken from. Only backups of one history and region form a chain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    /// The cluster's name.
    pub cluster: String,
    /// The region's name.
    pub region: String,
    /// The table's name at the time.
    pub table: String,
    /// The table's history ID. Its regions share it, and a rename keeps it.
    pub history: String,
}

/// Describes a finished backup. It is written after all other files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The backup's ID.
    pub id: BackupId,
    /// The table.
    pub source: Source,
    /// One more than the greatest that the location had for the history when the backup started.
    pub sequence: u64,
    /// The `sequence` of the first backup since which the region has provably lost none of the writes that were
    /// backed up. A rollback starts a new line.
    pub line: u64,
    /// The earlier backups that a restore needs, oldest first. Empty for a full backup.
    pub chain: Vec<BackupId>,
    /// Why the region's copy of the table was incomplete, if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<String>,
    /// The time as of which the table was read, if one was given. Such a backup is a line of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of_micros: Option<i64>,
    /// When the backup ended, in milliseconds since the Unix epoch.
    pub finished_ms: i64,
    /// The cells in this backup's own files.
    pub cells: u64,
    /// The size of those files.
    pub bytes: u64,
    /// The number of those files.
    pub files: u64,
    pub(crate) max_future_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) millisecond_precision: bool,
    /// `None` if the backup was taken before the region had cluster version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<StoredSettings>,
    /// The table's families, sorted by name.
    pub(crate) families: Vec<StoredFamily>,
    /// The tablets at the start, in order.
    pub(crate) parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    #[serde(with = "hex_range")]
    pub(crate) rows: RowRange,
    /// An [`Index`].
    pub(crate) index: FileRef,
    /// How many cells the tablet had in the rows, if the backup has counted all of them.
    pub(crate) table_cells: Option<u64>,
    /// The spans that partition the part's rows. There is more than one span if the tablet split during the backup, or
    /// if a page got no mark.
    pub(crate) spans: Vec<Span>,
}

/// Where the next backup of some rows continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    #[serde(with = "hex_range")]
    pub(crate) rows: RowRange,
    pub(crate) mark: Option<[u64; 3]>,
}

impl Span {
    /// The first of `rows` that have one mark, and that mark. `None` if no span has the start of `rows`.
    pub(crate) fn find<'a>(
        spans: impl IntoIterator<Item = &'a Span>,
        rows: &RowRange,
    ) -> Option<(RowRange, Option<BackupMark>)> {
        let span = spans.into_iter().find(|span| span.rows.contains(&rows.start))?;
        Some((rows.intersect(&span.rows), span.mark.map(BackupMark)))
    }
}

/// A whole file, or a page of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileRef {
    pub(crate) name: String,
    /// The page's offset in the object, or `None` for a whole file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) offset: Option<u64>,
    pub(crate) bytes: u64,
    pub(crate) checksum: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredFamily {
    /// Identifies the family in pages. A family that is dropped and created again gets a new one.
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) max_versions: Option<u32>,
    compression: String,
    /// The length of a block, if the family has the series layout.
    pub(crate) block_ms: Option<u64>,
    value_type: String,
    /// The types of the columns, keyed by the qualifier in hexadecimal.
    column_types: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    added_types: BTreeMap<String, String>,
    /// The qualifiers in `added_types` whose types no operator has chosen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inferred_types: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    auto_types: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_default: bool,
}

const COMPRESSIONS: [(Compression, &str); 3] = [
    (Compression::Lz4, "lz4"),
    (Compression::None, "none"),
    (Compression::Zstd, "zstd"),
];

impl StoredFamily {
    pub(crate) fn new(id: u32, family: &Family) -> StoredFamily {
        let compression = COMPRESSIONS.iter().find(|(known, _)| *known == family.compression);
        let overrides = family.types.overrides.iter();
        StoredFamily {
            id,
            name: family.name.clone(),
            ttl_ms: family.ttl.map(|ttl| ttl.as_millis() as u64),
            max_versions: family.max_versions,
            compression: compression.map_or("lz4", |(_, name)| *name).to_owned(),
            block_ms: match family.layout {
                Some(Layout::Series { block }) => Some(block.map_or(3_600_000, |block| block.as_millis() as u64)),
                _ => None,
            },
            value_type: family.types.default.to_string(),
            column_types: overrides
                .map(|(name, kind)| (hex::encode(name), kind.to_string()))
                .collect(),
            added_types: (family.types.added.iter())
                .map(|(name, added)| (hex::encode(name), added.to_string()))
                .collect(),
            inferred_types: (family.types.added.iter())
                .filter(|(_, added)| added.changes == 0)
                .map(|(name, _)| hex::encode(name))
                .collect(),
            auto_types: family.types.is_automatic,
            is_default: family.types.is_default_family,
        }
    }

    /// `None` if this release does not know one of the settings.
    pub(crate) fn settings(&self) -> Option<Family> {
        let mut types = ColumnTypes::all(self.value_type.parse::<ValueType>().ok()?);
        for (qualifier, kind) in &self.column_types {
            types
                .overrides
                .insert(hex::decode(qualifier).ok()?.into(), kind.parse().ok()?);
        }
        for (qualifier, kind) in &self.added_types {
            let mut added: AddedType = kind.parse().ok()?;
            added.changes = u32::from(!self.inferred_types.contains(qualifier));
            types.added.insert(hex::decode(qualifier).ok()?.into(), added);
        }
        (types.is_automatic, types.is_default_family) = (self.auto_types, self.is_default);
        let block = self.block_ms.map(Duration::from_millis);
        Some(
            Family::new(&self.name)
                .ttl(self.ttl_ms.map(Duration::from_millis))
                .max_versions(self.max_versions)
                .compression(COMPRESSIONS.iter().find(|(_, name)| *name == self.compression)?.0)
                .layout(block.map_or(Layout::Cells, |_| Layout::Series { block }))
                .types(types),
        )
    }

    /// The timestamps that have not expired at this time (R10).
    pub(crate) fn live_at(&self, now_micros: i64) -> TimestampRange {
        let first = |ttl_ms: u64| i64::try_from(i128::from(now_micros) - i128::from(ttl_ms) * 1_000 + 1).ok();
        TimestampRange {
            from: self.ttl_ms.and_then(first).unwrap_or(i64::MIN),
            to: i64::MAX,
        }
    }
}

/// A manifest that is in the store, so its backup is finished.
pub(crate) struct StoredManifest<'a>(&'a Manifest);

impl<'a> StoredManifest<'a> {
    pub(crate) async fn put(store: &Store, manifest: &'a Manifest) -> Result<StoredManifest<'a>> {
        store.put(&manifest.id, MANIFEST, encode_checked(manifest)?).await?;
        Ok(StoredManifest(manifest))
    }

    pub(crate) fn manifest(&self) -> &'a Manifest {
        self.0
    }
}

impl Manifest {
    /// How many cells the table had. `None` if the backup has skipped unchanged cells without counting them.
    pub fn table_cells(&self) -> Option<u64> {
        let mut counts = self.parts.iter().map(|part| part.table_cells);
        counts.try_fold(0, |sum: u64, cells| sum.checked_add(cells?))
    }

    /// Equal for backups of which the later one supersedes the earlier: the history, the region and the line.
    pub fn lineage(&self) -> (&str, &str, u64) {
        (&self.source.history, &self.source.region, self.line)
    }

    /// The manifest of a backup, or `None` if it has none.
    pub(crate) async fn load(store: &Store, id: &BackupId) -> Result<Option<Manifest>> {
        let Some((bytes, _)) = store.get(id, MANIFEST).await? else {
            return Ok(None);
        };
        let manifest: Manifest = open(&bytes).map_err(|why| why.of_file(store, id, MANIFEST))?;
        if manifest.families.iter().any(|family| family.settings().is_none()) {
            return Err(Unreadable::Unsupported.of_file(store, id, MANIFEST));
        }
        if manifest.id != *id {
            return Err(store.damaged(id, MANIFEST, format!("belongs to backup {}", manifest.id)));
        }
        if !RowRange::all().is_covered_by(manifest.parts.iter().map(|part| &part.rows)) {
            return Err(store.damaged(id, MANIFEST, "does not cover all rows of the table"));
        }
        Ok(Some(manifest))
    }

    /// This backup and those that it builds on, newest first.
    pub(crate) async fn load_chain(&self, store: &Store) -> Result<Vec<Manifest>> {
        let mut chain = vec![self.clone()];
        for id in self.chain.iter().rev() {
            let manifest = Manifest::load(store, id).await?;
            chain.push(manifest.ok_or_else(|| store.damaged(id, MANIFEST, "is missing"))?);
        }
        Ok(chain)
    }

    /// Reads the index of one of this backup's parts.
    pub(crate) async fn index(&self, store: &Store, part: &Part) -> Result<Index> {
        let bytes = store.read(&self.id, &part.index).await?;
        let index: Index = open(&bytes).map_err(|why| why.of_file(store, &self.id, &part.index.name))?;
        if part.rows.is_covered_by(index.newest().iter().map(|piece| &piece.rows)) {
            Ok(index)
        } else {
            Err(store.damaged(&self.id, &part.index.name, "does not cover all rows of its tablet"))
        }
    }

    /// Checks from a listing that this backup's own files exist, have their sizes, and are not known to be damaged.
    pub(crate) async fn check_files(&self, store: &Store, sizes: &BTreeMap<String, u64>) -> Result<()> {
        let is_data = |name: &str| name.ends_with(".pages") || name.ends_with(".index");
        let data = sizes.iter().filter(|(name, _)| is_data(name));
        if data.fold((0, 0), |(files, bytes), (_, size)| (files + 1, bytes + size)) != (self.files, self.bytes) {
            for part in &self.parts {
                for (name, bytes) in &self.index(store, part).await?.objects {
                    store.check_size(&self.id, name, *bytes, sizes.get(name).copied())?;
                }
            }
        }
        store.check_noted(&self.id, sizes.keys()).await
    }

    /// The first of `rows` that have one mark, and that mark, from which their next backup continues.
    pub(crate) fn mark(&self, rows: &RowRange) -> (RowRange, Option<BackupMark>) {
        let spans = self.parts.iter().flat_map(|part| &part.spans);
        Span::find(spans, rows).unwrap_or_else(|| (rows.clone(), None))
    }
}

/// Encodes a metadata file: a header line with the format and a checksum, then JSON.
pub(crate) fn encode_checked(value: &impl Serialize) -> Result<Vec<u8>> {
    let json = serde_json::to_vec(value);
    let json = json.map_err(|error| BackupError::rejected(error.to_string(), "report this as a bug"))?;
    Ok(frame_checked(&json))
}

pub(crate) fn frame_checked(json: &[u8]) -> Vec<u8> {
    [
        format!("tidemark-backup {FORMAT} {}\n", checksum(json)).as_bytes(),
        json,
    ]
    .concat()
}

/// Why a file cannot be opened.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    /// The text completes a sentence about the file.
    Damaged(String),
    /// The file's checksum is valid, but its format or one of its fields is unknown.
    Unsupported,
}

impl Unreadable {
    pub(crate) fn of_file(self, store: &Store, id: &BackupId, name: &str) -> BackupError {
        match self {
            Unreadable::Damaged(problem) => store.damaged(id, name, problem),
            Unreadable::Unsupported => BackupError::Unsupported {
                file: format!("{}/{id}/{name}", store.url()),
            },
        }
    }
}

/// The inverse of [`encode_checked`].
pub(crate) fn open<T: DeserializeOwned>(bytes: &[u8]) -> std::result::Result<T, Unreadable> {
    let split = std::str::from_utf8(bytes).ok().and_then(|text| text.split_once('\n'));
    let (header, json) = split.unwrap_or_default();
    let format = match header.split(' ').collect::<Vec<_>>()[..] {
        ["tidemark-backup", format, sum] if sum == checksum(json.as_bytes()) => format.parse::<u32>().ok(),
        _ => None,
    };
    let format = format.ok_or_else(|| Unreadable::Damaged("does not match its checksum".to_owned()))?;
    // A restore that skipped a field could build another table than the one that was backed up.
    let mut is_known = format == FORMAT;
    let value = serde_ignored::deserialize(&mut serde_json::Deserializer::from_str(json), |_| is_known = false);
    match value {
        _ if !is_known => Err(Unreadable::Unsupported),
        Err(error) if error.to_string().starts_with("unknown variant") => Err(Unreadable::Unsupported),
        value => value.map_err(|error| Unreadable::Damaged(format!("is malformed: {error}"))),
    }
}

/// A row range as `[start, end]` in hexadecimal, with `null` for no end.
pub(crate) mod hex_range {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use tidemark_base::RowRange;

    pub(crate) fn serialize<S: Serializer>(range: &RowRange, serializer: S) -> Result<S::Ok, S::Error> {
        (hex::encode(&range.start), range.end.as_deref().map(hex::encode)).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<RowRange, D::Error> {
        let (start, end) = <(String, Option<String>)>::deserialize(deserializer)?;
        let key = |text: String| match hex::decode(text) {
            Ok(key) => Ok(bytes::Bytes::from(key)),
            Err(_) => Err(D::Error::custom("a row key is not hexadecimal")),
        };
        Ok(RowRange {
            start: key(start)?,
            end: end.map(key).transpose()?,
        })
    }
}
