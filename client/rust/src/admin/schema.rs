//! The definitions of tables and families, and changes to them.

use std::time::Duration;
use tidemark_base::column_types::AddedType;
use tidemark_base::{ColumnTypes, Precision, ValueType};

/// The on-disk compression of a column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Compression {
    /// LZ4: fast. The default.
    #[default]
    Lz4,
    /// No compression.
    None,
    /// Zstandard: smaller than LZ4, but slower.
    Zstd,
}

impl Compression {
    /// `lz4`, `none` or `zstd`.
    pub fn name(self) -> &'static str {
        match self {
            Compression::Lz4 => "lz4",
            Compression::None => "none",
            Compression::Zstd => "zstd",
        }
    }
}

/// The storage layout of a column family. It affects performance and size, never query results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Layout {
    /// One record per cell.
    Cells,
    /// Columnar blocks, one per row and time interval. Intended for time series.
    Series {
        /// The time interval that a block covers, from 10 ms to 31 days. `None` means one hour.
        block: Option<Duration>,
    },
}

/// The settings of a column family.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Family {
    /// The family name.
    pub name: String,
    /// Time to live, measured from a cell's timestamp and truncated to milliseconds. `None` means no expiry.
    pub ttl: Option<Duration>,
    /// How many versions of each column to keep. `None` keeps all.
    pub max_versions: Option<u32>,
    /// The on-disk compression.
    pub compression: Compression,
    /// The storage layout, fixed at creation. With `None` the server chooses: [`Layout::Series`] if the default type is
    /// `float64` or `int64` and `max_versions` is not 1, and otherwise [`Layout::Cells`].
    pub layout: Option<Layout>,
    /// The types of the columns. The default means untyped.
    pub types: ColumnTypes,
}

impl Family {
    /// A family with default settings: no TTL and no version limit.
    pub fn new(name: impl Into<String>) -> Family {
        Family {
            name: name.into(),
            ..Family::default()
        }
    }

    /// A family with default settings whose columns all have this type.
    pub fn typed(name: impl Into<String>, value_type: ValueType) -> Family {
        Family {
            types: ColumnTypes::all(value_type),
            ..Family::new(name)
        }
    }

    /// Sets [`ttl`](field@Self::ttl).
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Family {
        self.ttl = ttl.into();
        self
    }

    /// Sets [`max_versions`](field@Self::max_versions).
    pub fn max_versions(mut self, max_versions: impl Into<Option<u32>>) -> Family {
        self.max_versions = max_versions.into();
        self
    }

    /// Sets [`compression`](field@Self::compression).
    pub fn compression(mut self, compression: Compression) -> Family {
        self.compression = compression;
        self
    }

    /// Sets [`layout`](field@Self::layout).
    pub fn layout(mut self, layout: impl Into<Option<Layout>>) -> Family {
        self.layout = layout.into();
        self
    }

    /// Sets [`types`](field@Self::types).
    pub fn types(mut self, types: ColumnTypes) -> Family {
        self.types = types;
        self
    }
}

/// The definition of a table, for [`Admin::create_table`](crate::Admin::create_table).
///
/// ```
/// use std::time::Duration;
/// use tidemark_client::{Family, TableSpec, ValueType};
/// let metrics = Family::typed("m", ValueType::Float64).ttl(Duration::from_secs(30 * 86_400));
/// let metadata = Family::new("meta").max_versions(1);
/// let spec = TableSpec::new("telemetry", [metrics, metadata]).split_at(["m"]).if_not_exists(true);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct TableSpec {
    /// The table name.
    pub name: String,
    /// The column families; at least one.
    pub families: Vec<Family>,
    /// Split points: the start keys of the second and later tablets, in ascending order.
    pub split_at: Vec<Vec<u8>>,
    /// How far a cell's timestamp may be ahead of the server's clock. `None` means ten minutes.
    pub max_future: Option<Duration>,
    /// The precision of the timestamps that the server assigns. `None` means microseconds.
    pub precision: Option<Precision>,
    /// The history window, from 1 second to 30 days. `Some(None)` means that the table has none. With `None`, a table
    /// with a series family gets 24 hours, unless it is a rollup or a benchmark.
    pub history: Option<Option<Duration>>,
    /// How long the change log keeps a change, from 1 second to 7 days. By default there is no log.
    pub changes: Option<Option<Duration>>,
    /// See [`TableInfo::is_local`](crate::TableInfo::is_local). An existing table keeps its mark.
    pub is_local: bool,
    /// See [`TableInfo::is_benchmark`](crate::TableInfo::is_benchmark). An existing table keeps its mark.
    pub is_benchmark: bool,
    /// Succeed if the table already exists with the same families, and with the settings that are not `None`.
    pub if_not_exists: bool,
    /// A restore will load the table; see [`TableInfo::restore`](crate::TableInfo::restore).
    pub is_restore: bool,
    /// Makes the table this rollup. If the servers refuse the definition, they create no table.
    pub rollup: Option<tidemark_base::rollup::Rollup>,
}

impl TableSpec {
    /// The history window that a table with a series family gets by default: 24 hours.
    pub const HISTORY_DEFAULT: Duration = Duration::from_millis(tidemark_proto::HISTORY_MS_DEFAULT);

    /// A table with a single tablet and default settings.
    pub fn new(name: impl Into<String>, families: impl IntoIterator<Item = Family>) -> TableSpec {
        TableSpec {
            name: name.into(),
            families: families.into_iter().collect(),
            ..TableSpec::default()
        }
    }

    /// Sets [`split_at`](field@Self::split_at).
    pub fn split_at(mut self, split_at: impl IntoIterator<Item = impl AsRef<[u8]>>) -> TableSpec {
        self.split_at = split_at.into_iter().map(|key| key.as_ref().to_vec()).collect();
        self
    }

    /// Sets [`max_future`](field@Self::max_future).
    pub fn max_future(mut self, max_future: impl Into<Option<Duration>>) -> TableSpec {
        self.max_future = max_future.into();
        self
    }

    /// Sets [`precision`](field@Self::precision).
    pub fn precision(mut self, precision: impl Into<Option<Precision>>) -> TableSpec {
        self.precision = precision.into();
        self
    }

    /// Sets [`history`](field@Self::history). `None` gives the table no window.
    pub fn history(mut self, history: impl Into<Option<Duration>>) -> TableSpec {
        self.history = Some(history.into());
        self
    }

    /// Sets [`changes`](field@Self::changes). `None` gives the table no change log.
    pub fn changes(mut self, changes: impl Into<Option<Duration>>) -> TableSpec {
        self.changes = Some(changes.into());
        self
    }

    /// Sets [`is_local`](field@Self::is_local).
    pub fn local(mut self, is_local: bool) -> TableSpec {
        self.is_local = is_local;
        self
    }

    /// Sets [`is_benchmark`](field@Self::is_benchmark).
    pub fn benchmark(mut self, is_benchmark: bool) -> TableSpec {
        self.is_benchmark = is_benchmark;
        self
    }

    /// Sets [`if_not_exists`](field@Self::if_not_exists).
    pub fn if_not_exists(mut self, if_not_exists: bool) -> TableSpec {
        self.if_not_exists = if_not_exists;
        self
    }
}

/// A change of some of a family's settings. `None` keeps a setting. Its own type and its layout cannot change.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct FamilyChange {
    /// The family name.
    pub name: String,
    /// The new time to live; `Some(None)` removes it. A lower one permanently hides older cells.
    pub ttl: Option<Option<Duration>>,
    /// The new version limit; `Some(None)` removes it. A lower one permanently deletes older versions.
    pub max_versions: Option<Option<u32>>,
    /// The new on-disk compression.
    pub compression: Option<Compression>,
    /// Qualifiers and their new types. Stored values are kept, and read as the new type where that is possible.
    pub column_types: Vec<(Vec<u8>, AddedType)>,
    /// Qualifiers whose automatic types are removed, to make room for others. Their stored values stay.
    pub forget_types: Vec<Vec<u8>>,
    /// Whether a new column gets the type of its first value.
    pub auto_types: Option<bool>,
    /// Whether columns that name no family belong to this one.
    pub is_default: Option<bool>,
}

impl FamilyChange {
    /// A change that names no setting yet.
    pub fn new(name: impl Into<String>) -> FamilyChange {
        FamilyChange {
            name: name.into(),
            ..FamilyChange::default()
        }
    }

    /// Changes [`ttl`](field@Self::ttl). `None` removes the limit.
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> FamilyChange {
        self.ttl = Some(ttl.into());
        self
    }

    /// Changes [`max_versions`](field@Self::max_versions). `None` removes the limit.
    pub fn max_versions(mut self, max_versions: impl Into<Option<u32>>) -> FamilyChange {
        self.max_versions = Some(max_versions.into());
        self
    }

    /// Sets [`compression`](field@Self::compression).
    pub fn compression(mut self, compression: impl Into<Option<Compression>>) -> FamilyChange {
        self.compression = compression.into();
        self
    }

    /// Sets [`column_types`](field@Self::column_types).
    pub fn column_types(
        mut self,
        column_types: impl IntoIterator<Item = (Vec<u8>, impl Into<AddedType>)>,
    ) -> FamilyChange {
        self.column_types = column_types.into_iter().map(|(name, it)| (name, it.into())).collect();
        self
    }

    /// Sets [`auto_types`](field@Self::auto_types).
    pub fn auto_types(mut self, auto_types: impl Into<Option<bool>>) -> FamilyChange {
        self.auto_types = auto_types.into();
        self
    }

    /// Sets [`is_default`](field@Self::is_default).
    pub fn default_family(mut self, is_default: impl Into<Option<bool>>) -> FamilyChange {
        self.is_default = is_default.into();
        self
    }
}

/// A schema change, for [`Admin::alter_table`](crate::Admin::alter_table). It also reaches the regions that the table
/// is replicated with.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct TableChange {
    /// Families to add.
    pub add_families: Vec<Family>,
    /// Changes of existing families.
    pub set_families: Vec<FamilyChange>,
    /// Names of families to drop, with all their cells.
    pub drop_families: Vec<String>,
    /// A new limit on how far a cell's timestamp may be ahead of the server's clock.
    pub max_future: Option<Duration>,
    /// A new precision of the timestamps that the server assigns. Stored cells keep theirs.
    pub precision: Option<Precision>,
    /// A new [`TableInfo::max_rpo`](crate::TableInfo::max_rpo), from 1 second to 30 days. `Some(None)` removes it.
    pub max_rpo: Option<Option<Duration>>,
    /// A new [`TableInfo::rpo_throttle`](crate::TableInfo::rpo_throttle). The table must have or get a `max_rpo`.
    pub rpo_throttle: Option<bool>,
    /// How long to keep deleted and overwritten cells, from 1 second to 30 days. `Some(None)` gives up the history.
    pub history: Option<Option<Duration>>,
    /// How long the change log keeps a change, from 1 second to 7 days. `Some(None)` ends the log.
    pub changes: Option<Option<Duration>>,
    /// A new [`TableInfo::is_local`](crate::TableInfo::is_local). A replicated table cannot be marked.
    pub is_local: Option<bool>,
    /// The table's restore has loaded everything from this timestamp on.
    pub loaded_from: Option<crate::Timestamp>,
    /// Ends the table's restore, whatever it has loaded.
    pub end_restore: bool,
    /// The [ID](crate::TableInfo::id) of the table that `loaded_from` and `end_restore` are meant for.
    pub restored_table_id: u64,
    /// See [`Admin::define_rollup`](crate::Admin::define_rollup).
    pub rollup: Option<Option<crate::Rollup>>,
}

impl TableChange {
    /// Sets [`add_families`](field@Self::add_families).
    pub fn add_families(mut self, add_families: impl IntoIterator<Item = Family>) -> TableChange {
        self.add_families = add_families.into_iter().collect();
        self
    }

    /// Sets [`set_families`](field@Self::set_families).
    pub fn set_families(mut self, set_families: impl IntoIterator<Item = FamilyChange>) -> TableChange {
        self.set_families = set_families.into_iter().collect();
        self
    }

    /// Sets [`drop_families`](field@Self::drop_families).
    pub fn drop_families(mut self, drop_families: impl IntoIterator<Item = impl Into<String>>) -> TableChange {
        self.drop_families = drop_families.into_iter().map(Into::into).collect();
        self
    }

    /// Sets [`max_future`](field@Self::max_future).
    pub fn max_future(mut self, max_future: impl Into<Option<Duration>>) -> TableChange {
        self.max_future = max_future.into();
        self
    }

    /// Sets [`precision`](field@Self::precision).
    pub fn precision(mut self, precision: impl Into<Option<Precision>>) -> TableChange {
        self.precision = precision.into();
        self
    }

    /// Changes [`max_rpo`](field@Self::max_rpo). `None` removes the limit.
    pub fn max_rpo(mut self, max_rpo: impl Into<Option<Duration>>) -> TableChange {
        self.max_rpo = Some(max_rpo.into());
        self
    }

    /// Changes [`history`](field@Self::history). `None` gives it up.
    pub fn history(mut self, history: impl Into<Option<Duration>>) -> TableChange {
        self.history = Some(history.into());
        self
    }

    /// Changes [`changes`](field@Self::changes). `None` ends the log.
    pub fn changes(mut self, changes: impl Into<Option<Duration>>) -> TableChange {
        self.changes = Some(changes.into());
        self
    }

    /// Changes [`is_local`](field@Self::is_local).
    pub fn local(mut self, is_local: bool) -> TableChange {
        self.is_local = Some(is_local);
        self
    }

    /// Sets [`rpo_throttle`](field@Self::rpo_throttle).
    pub fn rpo_throttle(mut self, rpo_throttle: impl Into<Option<bool>>) -> TableChange {
        self.rpo_throttle = rpo_throttle.into();
        self
    }
}
