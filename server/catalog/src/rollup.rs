//! A table's rollup setting: its stored form, what it demands of the tables, and which region computes it (ADR 96).

use crate::families::record::FamilyRecord;
use crate::record::TableRecord;
use crate::serde_adapter::{self, Adapter};
use crate::view::CatalogView;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidemark_base::aggregate::Interval;
use tidemark_base::duration::format_duration;
use tidemark_base::rollup::{Grouping, Rollup, STATUS_FAMILY};
use tidemark_base::{Error, ErrorKind, FamilyId, FamilySettings, Reason, ReplicationMode, Result, ValueType};

/// How long before its first reading expires a bucket is no longer computed. It exceeds the skew of trusted clocks.
pub const EXPIRY_MARGIN_MICROS: i64 = 2_000_000;

/// The tables of a rollup that this region computes.
#[derive(Clone, Copy)]
pub struct RollupTables<'a> {
    /// The table that is read.
    pub source: &'a TableRecord,
    /// The family that is read.
    pub source_family: &'a FamilyRecord,
    /// The family that is written.
    pub family: &'a FamilySettings,
}

impl CatalogView {
    /// Checks a definition for a table that is yet to be created with these families.
    pub fn check_new_rollup(&self, name: &str, specs: &[crate::FamilySpec], rollup: Rollup) -> Result<()> {
        // The checks read only the table's ID, name and families.
        let mut table = self.table_or_error(&rollup.source)?.clone();
        table.id = tidemark_base::TableId(u64::MAX);
        table.name = name.to_owned();
        let mut families = crate::TableFamilies::of(&table);
        families.live.clear();
        for spec in specs {
            crate::operation::family::add(&mut families, name, spec)?;
        }
        families.store(&mut table);
        self.define_rollup(&table, rollup).map(drop)
    }

    /// Completes and checks a definition that an operator gives to `table`.
    pub(crate) fn define_rollup(&self, table: &TableRecord, mut rollup: Rollup) -> Result<Rollup> {
        let source = self.table_or_error(&rollup.source)?;
        let family = &family_of(source, &rollup.family)?.settings;
        rollup.source_id = Some((source.history.clone(), family.id));
        if rollup.window_micros == 0 {
            rollup.window_micros = rollup.default_window_micros(family.ttl_micros);
        }
        rollup.columns.sort();
        rollup.columns.dedup();
        rollup.check()?;
        let needed = ttl_min_micros(&rollup).saturating_add(rollup.window_micros);
        if let Some(ttl) = family.ttl_micros.filter(|ttl| *ttl <= needed) {
            let ttl = format_duration(ttl);
            let message = format!("readings expire after {ttl}, before a bucket and its window are over");
            return Err(Error::invalid(Reason::SchemaInvalid, message).action("choose a shorter --every or --window"));
        }
        self.rollup_tables(table, &rollup)?;
        Ok(rollup)
    }

    /// The tables of `table`'s rollup, if this region computes it. Fails if it should, and cannot.
    ///
    /// One region computes it: the only one that can write it, or else the owner of the source. So a failover of the
    /// source alone moves an active-active rollup.
    pub fn rollup_here<'a>(&'a self, table: &'a TableRecord) -> Result<Option<RollupTables<'a>>> {
        let Some(rollup) = &table.rollup else { return Ok(None) };
        let source = self.source_of(rollup).map(|(source, _)| source);
        let is_here = match (table.owner(), source.map(TableRecord::owner)) {
            (None, _) => true,
            (Some(ours), _) if ours.mode == ReplicationMode::ActivePassive => ours.owner == self.region,
            (Some(_), Some(None)) => true,
            (Some(_), Some(Some(source))) if source.owner == self.region => true,
            (Some(_), Some(Some(source))) if table.links.contains_key(&source.owner_name) => false,
            (Some(ours), _) => ours.owner == self.region,
        };
        if !is_here {
            return Ok(None);
        }
        let tables = self.rollup_tables(table, rollup)?;
        check_single_writer(table, tables.source)?;
        Ok(Some(tables))
    }

    /// The source and its family, unless either has been replaced.
    fn source_of(&self, rollup: &Rollup) -> Option<(&TableRecord, &FamilyRecord)> {
        let source = self.table(&rollup.source)?;
        let family = source.family(&rollup.family)?;
        let id = (source.history.clone(), family.settings.id);
        (rollup.source_id == Some(id)).then_some((source, family))
    }

    fn rollup_tables<'a>(&'a self, table: &'a TableRecord, rollup: &Rollup) -> Result<RollupTables<'a>> {
        let (name, source_name) = (&table.name, &rollup.source);
        let refuse = |message, action| Err(blocked(table, message, action));
        let Some((source, source_family)) = self.source_of(rollup) else {
            return refuse(
                format!("the source of rollup {name}, {source_name}, is missing or has been replaced"),
                format!(
                    "once it has all its readings, run with its current name: tidemark rollup create {name} {rollup}; \
                     or end the updates: tidemark rollup stop {name}"
                ),
            );
        };
        if source_family.settings.max_versions.is_some() {
            let family = &rollup.family;
            return refuse(
                format!("family {family} of {source_name} has a version limit, so it loses readings at unknown times"),
                format!(
                    "use a TTL instead: tidemark table alter {source_name} --set-family {family}:max-versions=none"
                ),
            );
        }
        if let Grouping::Column { family, .. } = &rollup.grouping {
            family_of(source, family)?;
        }
        let holding = |family: &str, value_type| {
            let settings = &table.family(family)?.settings;
            settings.types.used().all(|used| used == value_type).then_some(settings)
        };
        let family = holding(&rollup.family, ValueType::Float64).filter(|family| family.max_versions.is_none());
        let (Some(family), Some(_), true) = (family, holding(STATUS_FAMILY, ValueType::String), source.id != table.id)
        else {
            let families = format!("{}:type=float64 and {STATUS_FAMILY}:type=string", rollup.family);
            return refuse(
                format!("a rollup is a table of its own, with the families {families}"),
                "create it under a new name: tidemark rollup create --help".to_owned(),
            );
        };
        for (owner, settings) in [(source_name, &source_family.settings), (name, family)] {
            if settings.ttl_micros.is_some_and(|ttl| ttl <= ttl_min_micros(rollup)) {
                return refuse(
                    format!("the TTL of {owner} ends before a bucket of rollup {name} can be computed"),
                    format!(
                        "choose a longer one: tidemark table alter {owner} --set-family {}:ttl=DURATION",
                        rollup.family
                    ),
                );
            }
        }
        Ok(RollupTables {
            source,
            source_family,
            family,
        })
    }
}

/// The age of a bucket's first reading when the bucket is first computed, with a margin.
fn ttl_min_micros(rollup: &Rollup) -> i64 {
    rollup.bucket_micros() + rollup.delay_micros() + EXPIRY_MARGIN_MICROS
}

/// Regions whose copies of the source have parted could each take themselves for its owner, and would then overwrite
/// each other's buckets.
fn check_single_writer(table: &TableRecord, source: &TableRecord) -> Result<()> {
    let shared = table.owner().filter(|ours| ours.mode == ReplicationMode::ActiveActive);
    let has_parted = |peer: &&String| source.regions.contains_key(*peer) && !source.links.contains_key(*peer);
    let (Some(ours), Some(peer)) = (shared, table.links.keys().find(has_parted)) else {
        return Ok(());
    };
    let (name, source, owner) = (&table.name, &source.name, &ours.owner_name);
    Err(blocked(
        table,
        format!("rollup {name} is still replicated with {peer}, and its source {source} no longer is"),
        format!(
            "run: tidemark replication disable {name} --peer {peer}; or link {source} again; or, to compute it from \
             the copy in {owner}: tidemark dr mode {name} active-passive"
        ),
    ))
}

fn blocked(table: &TableRecord, message: String, action: String) -> Error {
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::TableMismatch, message);
    error.object(format!("table {}", table.name)).action(action)
}

fn family_of<'a>(table: &'a TableRecord, family: &str) -> Result<&'a FamilyRecord> {
    table.family(family).ok_or_else(|| {
        let message = format!("table {} has no family {family:.64}", table.name);
        Error::new(ErrorKind::NotFound, Reason::FamilyNotFound, message)
            .action(format!("list its families: tidemark table describe {}", table.name))
    })
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Interval", rename_all = "snake_case")]
enum StoredInterval {
    Micros(i64),
    Days(u32),
    Weeks(u32),
    Months(u32),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Grouping", rename_all = "snake_case")]
enum StoredGrouping {
    Fleet,
    Prefix {
        length: u32,
        separator: Option<u8>,
    },
    Column {
        family: String,
        #[serde(with = "serde_adapter")]
        qualifier: Bytes,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Rollup")]
struct StoredRollup {
    source: String,
    family: String,
    #[serde(with = "serde_adapter")]
    columns: Vec<Bytes>,
    #[serde(with = "StoredInterval")]
    interval: Interval,
    timezone: String,
    #[serde(with = "StoredGrouping")]
    grouping: Grouping,
    window_micros: i64,
    #[serde(with = "serde_adapter")]
    source_id: Option<(String, FamilyId)>,
}

impl Adapter for Rollup {
    fn write<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        StoredRollup::serialize(self, serializer)
    }
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        StoredRollup::deserialize(deserializer)
    }
}

impl Adapter for (String, FamilyId) {
    fn write<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        (&self.0, self.1.0).serialize(serializer)
    }
    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let (history, family) = Deserialize::deserialize(deserializer)?;
        Ok((history, FamilyId(family)))
    }
}

/// A change of a table's rollup setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollupChange {
    /// `None` makes it an ordinary table.
    #[serde(with = "serde_adapter")]
    pub definition: Option<Rollup>,
}
