//! INV-21: replicas that have applied the same entries have the same state. They purge at different times, so
//! this also fails if a replica imports old entries before the sweep that it owes (INV-48).
//!
//! Tablets are compared by applied index: visible cells with their commit timestamps, and state records. Catalogs are
//! compared by revision: the whole view, which excludes the responses cached for retried requests.

use super::{GroupKey, Invariant, Replica};
use crate::retention::days_ago;
use anyhow::{Result, anyhow, ensure};
use std::collections::BTreeMap;
use tidemark_base::{CommitTs, RowRange, TimestampRange};
use tidemark_tablet::Tablet;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

#[derive(Default)]
pub(super) struct StateHash {
    /// For each group and index or revision, the hash and the first node that reported it.
    seen: BTreeMap<(GroupKey, u64), (u64, String)>,
}

/// Maximum number of state records hashed; a simulated tablet has a few dozen.
const RECORDS_MAX: usize = 100_000;

impl Invariant for StateHash {
    fn name(&self) -> &'static str {
        "equal state at equal position"
    }

    fn every(&self) -> u64 {
        50
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        let mut compared = 0;
        for replica in replicas {
            let (at, hash) = match (replica.readable_tablet(), replica.applied, &replica.catalog) {
                (Some(tablet), Some(applied), _) => (applied.index, hash(tablet)?),
                (_, _, Some(view)) => (view.revision, xxh3_64(format!("{view:?}").as_bytes())),
                _ => continue,
            };
            compared += self.compare(replica.group_key(), at, hash, &replica.site.name)?;
        }
        Ok(compared)
    }
}

impl StateHash {
    /// Returns 1 if another replica has reported this position.
    fn compare(&mut self, group_key: GroupKey, at: u64, hash: u64, who: &str) -> Result<u64> {
        let first = || (hash, who.to_owned());
        let (known, by) = self.seen.entry((group_key, at)).or_insert_with(first);
        ensure!(
            *known == hash,
            "{} of region {}: {who} and {by} have applied the same entries, up to {at}, and differ",
            group_key.1,
            group_key.0
        );
        Ok(u64::from(by.as_str() != who))
    }
}

fn hash(tablet: &Tablet) -> Result<u64> {
    let engine = tablet.engine()?;
    // Replicas purge expired cells at different times, but what a TTL hides is the same throughout a run.
    let digest = engine
        .digest(
            &RowRange::all(),
            TimestampRange::ALL,
            CommitTs::MAX,
            days_ago(0),
            &|| true,
        )
        .map_err(|e| anyhow!("{e}"))?;
    let mut hash = Xxh3::new();
    hash.update(&digest.content_hash.to_le_bytes());
    hash.update(&digest.commit_ts_hash.to_le_bytes());
    let records = engine.state_scan(b"", b"", RECORDS_MAX).map_err(|e| anyhow!("{e}"))?;
    for (key, value) in records {
        hash.update(&(key.len() as u64).to_le_bytes());
        hash.update(&key);
        hash.update(&(value.len() as u64).to_le_bytes());
        hash.update(&value);
    }
    Ok(hash.digest())
}

#[cfg(test)]
mod tests {
    use super::super::fake::replicas;
    use super::*;
    use std::sync::Arc;
    use tidemark_base::{GroupId, RegionId};
    use tidemark_catalog::CatalogView;

    #[test]
    fn replicas_are_compared_where_they_have_applied_the_same() {
        let mut invariant = StateHash::default();
        let (here, there) = ((0, GroupId(2)), (1, GroupId(2)));
        for (group_key, at, hash, who, compared) in [
            (here, 5, 11, "e1", 0),
            (here, 5, 11, "e1", 0),
            (here, 5, 11, "e2", 1),
            (here, 6, 12, "e2", 0),
            (there, 5, 13, "w1", 0),
        ] {
            assert_eq!(invariant.compare(group_key, at, hash, who).unwrap(), compared);
        }
        let error = invariant.compare(here, 5, 12, "e3").unwrap_err().to_string();
        assert!(
            error.contains("e3 and e1 have applied the same entries, up to 5, and differ"),
            "{error}"
        );
        // A replica that restarts and replays its log must reach the same state too.
        assert!(invariant.compare(here, 6, 11, "e2").is_err());
    }

    #[test]
    fn catalogs_of_one_revision_are_equal() {
        let mut replicas = replicas();
        for replica in &mut replicas {
            replica.catalog = Some(Arc::new(CatalogView::empty("east", RegionId(1))));
        }
        assert_eq!(StateHash::default().check(&replicas).unwrap(), 2);
        let mut other = CatalogView::empty("east", RegionId(1));
        other.cluster_id = Some("another".to_owned());
        replicas[2].catalog = Some(Arc::new(other.clone()));
        let error = StateHash::default().check(&replicas).unwrap_err().to_string();
        assert!(error.contains("e3 and e1 have applied the same entries"), "{error}");
        other.revision += 1;
        replicas[2].catalog = Some(Arc::new(other));
        assert_eq!(StateHash::default().check(&replicas).unwrap(), 1);
    }
}
