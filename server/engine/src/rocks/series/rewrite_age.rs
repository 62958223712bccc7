//! Chooses the age at which RocksDB rewrites a file of sealed blocks.
//!
//! Those rewrites remove the deleted cells that were too few for GC to compact their files. RocksDB's default age is
//! 30 days, which would rewrite a whole table with a TTL of 30 days a few hours before its files expire. The age
//! therefore divides the life of a file evenly, so that the last rewrite is due only after the file has been dropped.
//!
//! ```text
//! TTL in days        up to 62   90   365              none
//! rewritten on day   never      46   33, 67 ... 333   32, 64 ...
//! ```

use super::options::AGE_SECONDS_MIN;
use super::store::SeriesStore;
use crate::series::record_key::partition_micros;
use tidemark_base::{FamilySettings, TableSchema};

const DAY_SECONDS: u64 = 86_400;

/// How long a sealed file of the family exists, with a day to spare; `None` if it does not expire.
fn life_seconds(family: &FamilySettings) -> Option<u64> {
    let micros = family
        .ttl_micros?
        .saturating_add(partition_micros(family.layout.block_micros()?));
    Some(micros.unsigned_abs() / 1_000_000 + DAY_SECONDS)
}

/// At least [`AGE_SECONDS_MIN`], and less than twice that. The family with the longest TTL decides.
fn age_seconds(schema: &TableSchema) -> u64 {
    let longest = schema.families.iter().filter_map(life_seconds).max();
    let life = longest.unwrap_or(0).max(AGE_SECONDS_MIN);
    life / (life / AGE_SECONDS_MIN)
}

impl SeriesStore {
    /// Adapts the age to the schema. RocksDB then writes a file, so this must not run during apply.
    pub(super) fn fit_rewrite_age(&self) {
        let Some(schema) = self.db.schema.load_full() else {
            return;
        };
        let wanted = age_seconds(&schema);
        let mut current = self.rewrite_age_seconds.lock();
        if current.unwrap_or(AGE_SECONDS_MIN) == wanted {
            return;
        }
        let text = wanted.to_string();
        let options = [("ttl", &text[..]), ("periodic_compaction_seconds", &text[..])];
        match self.db.set_options_cf(self.db.blocks_cf(false), &options) {
            Ok(()) => *current = Some(wanted),
            // Expiry must go on, because it is what frees a full disk.
            Err(error) => tracing::warn!(dir = %self.db.dir.display(), %error, "cannot set the age for compactions"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Engine, Maintenance};
    use crate::rocks::{RocksEngine, RocksSettings, RocksShared};
    use std::path::Path;
    use std::sync::Arc;
    use tidemark_base::RegionId;
    use tidemark_base::schema::Layout;
    use tidemark_runtime::ManualClock;

    fn schema(ttl_days: u64) -> TableSchema {
        let mut schema = TableSchema::new(RegionId(1));
        schema.families = vec![FamilySettings {
            layout: Layout::Series {
                block_micros: 3_600_000_000,
            },
            ttl_micros: Some((ttl_days * DAY_SECONDS * 1_000_000) as i64),
            ..FamilySettings::new("m", 0)
        }];
        schema
    }

    /// The two ages of the sealed blocks in RocksDB's newest OPTIONS file.
    fn ages_in_force(dir: &Path) -> Vec<u64> {
        let names = dir.read_dir().unwrap().map(|file| file.unwrap().file_name());
        let newest = names
            .filter(|name| name.to_string_lossy().starts_with("OPTIONS-"))
            .max();
        let text = std::fs::read_to_string(dir.join(newest.unwrap())).unwrap();
        let (_, section) = text.split_once("[CFOptions \"series.blocks\"]").unwrap();
        let value = |name| {
            section
                .lines()
                .find_map(|line| line.trim().strip_prefix(name)?.parse().ok())
        };
        Vec::from_iter(["ttl=", "periodic_compaction_seconds="].into_iter().filter_map(value))
    }

    #[test]
    fn no_file_is_rewritten_in_the_four_weeks_before_it_expires() {
        for ttl_days in 1..=3_650 {
            let age = age_seconds(&schema(ttl_days));
            let dropped = ttl_days * DAY_SECONDS + 4 * 3_600;
            assert!(dropped < age || dropped % age > 28 * DAY_SECONDS, "{ttl_days} days");
            assert!(age < 2 * AGE_SECONDS_MIN, "{ttl_days} days");
        }
    }

    #[test]
    fn rocksdb_uses_the_age_that_suits_the_schema() {
        let dir = tempfile::tempdir().unwrap();
        let shared = RocksShared::new(RocksSettings::default()).unwrap();
        let engine = RocksEngine::open(dir.path(), &shared, ManualClock::new(0).shared()).unwrap();
        for ttl_days in [30, 90, 7] {
            engine.set_schema(Arc::new(schema(ttl_days)));
            assert_eq!(
                engine.next_expiry_micros(),
                None,
                "the tablet would not call drop_expired"
            );
            engine.drop_expired(0).unwrap();
            assert_eq!(ages_in_force(dir.path()), [age_seconds(&schema(ttl_days)); 2]);
        }
    }
}
