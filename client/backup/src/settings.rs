//! The settings of a table that a manifest has had since release 0.4.0, and how a restore applies them.
//!
//! The serde names define the format.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tidemark_base::rollup::STATUS_FAMILY;
use tidemark_base::{ClusterVersion, FamilyId};
use tidemark_client::{Family, Grouping, Interval, Layout, Rollup, TableChange, TableInfo, TableSpec};

/// A `max_future` from which on a table takes any timestamp. The gateway for HBase creates such tables.
const ANY_FUTURE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Everything that `table create` and `table alter` can set, apart from what the manifest has always had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredSettings {
    history_ms: Option<u64>,
    changes_ms: Option<u64>,
    max_rpo_ms: Option<u64>,
    rpo_throttle: bool,
    is_local: bool,
    rollup: Option<StoredRollup>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredRollup {
    source: String,
    source_history: String,
    family: String,
    family_id: u32,
    columns: Vec<Qualifier>,
    #[serde(with = "StoredInterval")]
    interval: Interval,
    timezone: String,
    #[serde(with = "StoredGrouping")]
    grouping: Grouping,
    window_micros: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Qualifier(#[serde(with = "hex_bytes")] Bytes);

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
        #[serde(with = "hex_bytes")]
        qualifier: Bytes,
    },
}

impl StoredSettings {
    /// INV-118: `None` until the region is finalized, because the CLI of release 0.3.0 refuses a manifest with them.
    pub(crate) fn of(info: &TableInfo) -> Option<StoredSettings> {
        if info.cluster_version < ClusterVersion::SAFE_DEFAULTS {
            return None;
        }
        // A failover suspends the throttling until the failback, which a restored table never has.
        let failback = info.ownership.as_ref().and_then(|owner| owner.failback.as_ref());
        let is_suspended = failback.is_some_and(|failback| failback.throttle.is_some());
        Some(StoredSettings {
            history_ms: info.history_window.map(millis),
            changes_ms: info.changes_window.map(millis),
            max_rpo_ms: info.max_rpo.map(millis),
            rpo_throttle: info.rpo_throttle || is_suspended,
            is_local: info.is_local,
            rollup: info.rollup.clone().map(StoredRollup::new),
        })
    }

    /// The settings for a backup that has recorded none: those of a new table with these families in `region`.
    pub(crate) fn assumed(families: &[Family], max_future: Duration, region: ClusterVersion) -> StoredSettings {
        let has_series = families
            .iter()
            .any(|it| matches!(it.layout, Some(Layout::Series { .. })));
        let is_rollup = families.iter().any(|family| family.name == STATUS_FAMILY);
        let has_window = has_series && !is_rollup && max_future < ANY_FUTURE && region >= ClusterVersion::SAFE_DEFAULTS;
        StoredSettings {
            history_ms: has_window.then_some(millis(TableSpec::HISTORY_DEFAULT)),
            ..StoredSettings::default()
        }
    }

    /// The change that gives a new table in `region` these settings, except for the rollup.
    pub(crate) fn change(&self, region: ClusterVersion) -> TableChange {
        let mut change = TableChange::default();
        if let Some(ms) = self.history_ms {
            change = change.history(Duration::from_millis(ms));
        }
        if let Some(ms) = self.changes_ms {
            change = change.changes(Duration::from_millis(ms));
        }
        if let Some(ms) = self.max_rpo_ms {
            change = change
                .max_rpo(Duration::from_millis(ms))
                .rpo_throttle(self.rpo_throttle);
        }
        // A region that cannot store the mark does not ask for it either.
        if self.is_local && region >= ClusterVersion::SAFE_DEFAULTS {
            change = change.local(true);
        }
        change
    }

    /// The definition, if the table was a rollup.
    pub(crate) fn rollup(&self) -> Option<Rollup> {
        let stored = self.rollup.clone()?;
        Some(Rollup {
            source: stored.source,
            family: stored.family,
            columns: stored.columns.into_iter().map(|qualifier| qualifier.0).collect(),
            interval: stored.interval,
            timezone: stored.timezone,
            grouping: stored.grouping,
            window_micros: stored.window_micros,
            source_id: Some((stored.source_history, FamilyId(stored.family_id))),
        })
    }
}

impl StoredRollup {
    fn new(rollup: Rollup) -> StoredRollup {
        // No table has an empty history, so a rollup with an unknown source would be restored as blocked.
        let (source_history, family_id) = rollup.source_id.unwrap_or((String::new(), FamilyId(0)));
        StoredRollup {
            source: rollup.source,
            source_history,
            family: rollup.family,
            family_id: family_id.0,
            columns: rollup.columns.into_iter().map(Qualifier).collect(),
            interval: rollup.interval,
            timezone: rollup.timezone,
            grouping: rollup.grouping,
            window_micros: rollup.window_micros,
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

mod hex_bytes {
    use bytes::Bytes;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let bytes = hex::decode(String::deserialize(deserializer)?);
        bytes.map(Bytes::from).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(
        r#"{"history_ms":86400000,"changes_ms":null,"max_rpo_ms":30000,"rpo_throttle":true,"is_local":true,"#,
        r#""rollup":{"source":"telemetry","source_history":"0f","family":"m","family_id":7,"columns":["6b77"],"#,
        r#""interval":{"days":1},"timezone":"Europe/Oslo","grouping":{"column":{"family":"meta","#,
        r#""qualifier":"73697465"}},"window_micros":1000000}}"#
    );

    #[test]
    fn the_stored_form_is_stable() {
        let stored: StoredSettings = serde_json::from_str(GOLDEN).unwrap();
        assert_eq!(serde_json::to_string(&stored).unwrap(), GOLDEN);
        let rollup = stored.rollup().unwrap();
        assert_eq!(rollup.columns, ["kw"]);
        assert_eq!(Some(StoredRollup::new(rollup)), stored.rollup);
        let expected = TableChange::default()
            .history(TableSpec::HISTORY_DEFAULT)
            .max_rpo(Duration::from_secs(30))
            .rpo_throttle(true);
        assert_eq!(stored.change(ClusterVersion(3)), expected);
        assert_eq!(stored.change(ClusterVersion::SAFE_DEFAULTS), expected.local(true));
    }

    #[test]
    fn an_old_backup_gets_the_window_of_a_new_table() {
        let series = Family::new("m").layout(Layout::Series { block: None });
        let day = Duration::from_secs(86_400);
        let finalized = ClusterVersion::SAFE_DEFAULTS;
        for (families, max_future, region, expected) in [
            (vec![series.clone()], day, finalized, Some(86_400_000)),
            (vec![series.clone()], day, ClusterVersion(3), None),
            (vec![series.clone()], ANY_FUTURE, finalized, None),
            (vec![series.clone(), Family::new(STATUS_FAMILY)], day, finalized, None),
            (vec![Family::new("m").layout(Layout::Cells)], day, finalized, None),
        ] {
            let assumed = StoredSettings::assumed(&families, max_future, region);
            assert_eq!(assumed.history_ms, expected, "{families:?} {max_future:?} {region}");
        }
    }
}
