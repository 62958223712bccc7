//! Limits a delete to the readings that the table still had (INV-168).
//!
//! Retiring a device deletes its row. The table then has 30 days of that row, and the archive may have years. An undo
//! restores only those 30 days. So the archive stores each delete with a lower bound for each family:
//!
//! ```text
//! the stream    delete d7                          committed on 1 May
//! the archive   delete d7, family m, since 1 April     m has a TTL of 30 days
//!               delete d7, family meta                 meta has no TTL
//! ```

use crate::record::{Record, SNAPSHOT_END, ValueRef, delete_record, signed};
use std::sync::Arc;
use tidemark_client::{Change, Family, Hlc, TableInfo};

/// A delete, or a part of one, as the archive stores it.
#[derive(Clone)]
pub struct Delete {
    pub change: Change,
    /// `None` stands for the families that `change` names.
    family: Option<Arc<str>>,
    reach: Reach,
}

/// The puts that a delete may hide, beyond the delete's own conditions.
#[derive(Clone, Copy, Default, PartialEq)]
struct Reach {
    since: Option<i64>,
    until: Option<i64>,
    /// If set, the delete may hide only the puts whose hlc is greater than this value.
    after_hlc: Option<Hlc>,
}

impl Delete {
    /// The delete without any limit.
    pub fn whole(change: Change) -> Delete {
        Delete {
            change,
            family: None,
            reach: Reach::default(),
        }
    }

    /// The parts of `change` that cover what `table` still had. The description must be newer than the change.
    pub fn parts(change: Change, table: &TableInfo) -> Vec<Delete> {
        let Some(record) = delete_record(&change).filter(|record| record.operation != SNAPSHOT_END) else {
            return vec![Delete::whole(change)];
        };
        let is_named = |family: &&Family| record.family.is_none_or(|name| name == family.name);
        let families = Vec::from_iter(table.families.iter().filter(is_named));
        let reaches = Vec::from_iter(families.iter().map(|family| reaches(&change, family, table)));
        // A family that has been dropped since has no TTL to go by.
        let Some(first) = reaches.first() else {
            return vec![Delete::whole(change)];
        };
        let is_uniform = reaches.iter().all(|other| other == first);
        let mut parts = Vec::new();
        for (family, reaches) in families.iter().zip(&reaches) {
            for reach in reaches {
                parts.push(Delete {
                    change: change.clone(),
                    family: (!is_uniform).then(|| family.name.as_str().into()),
                    reach: *reach,
                });
            }
            if is_uniform {
                break;
            }
        }
        parts
    }

    /// The family whose TTL may have been lowered since `change`. The table had more readings at the time of the delete
    /// than [`Delete::parts`] covers, and the former TTL is unknown.
    pub fn family_with_lower_ttl<'a>(change: &Change, table: &'a TableInfo) -> Option<&'a str> {
        let record = delete_record(change)?;
        let commit_micros = (change.commit.hlc.ms() as i64).saturating_mul(1_000);
        for changed in &table.ttl_changes {
            let family = table.families.iter().find(|family| family.name == changed.family);
            let Some(ttl) = family.and_then(|family| family.ttl) else {
                continue;
            };
            let is_named = record.family.is_none_or(|name| name == changed.family);
            let was_raised = changed.expired_until > changed.changed_at - ttl;
            if is_named && commit_micros < changed.changed_at.as_micros() && !was_raised {
                return Some(&changed.family);
            }
        }
        None
    }

    /// Copies the keys, because a slice would keep the stream's whole message in memory.
    pub fn detach(&mut self) {
        if let Some(copy) = delete_record(&self.change).and_then(Record::to_change) {
            self.change = copy;
        }
    }

    /// `None` if the delete covers no timestamp within its reach.
    pub fn record(&self) -> Option<Record<'_>> {
        let mut record = delete_record(&self.change)?;
        record.family = self.family.as_deref().or(record.family);
        record.since = record.since.max(self.reach.since);
        record.until = record.until.into_iter().chain(self.reach.until).min();
        if let Some(hlc) = self.reach.after_hlc {
            record.value = ValueRef::Int64(signed(hlc.0));
        }
        let is_empty = record
            .since
            .zip(record.until)
            .is_some_and(|(since, until)| since >= until);
        (!is_empty).then_some(record)
    }
}

fn reaches(change: &Change, family: &Family, table: &TableInfo) -> Vec<Reach> {
    let commit_micros = (change.commit.hlc.ms() as i64).saturating_mul(1_000);
    let ttl_micros = family.ttl.map(|ttl| i64::try_from(ttl.as_micros()).unwrap_or(i64::MAX));
    let within_ttl = Reach {
        since: ttl_micros.map(|ttl| commit_micros - ttl).filter(|since| *since > 0),
        ..Reach::default()
    };
    let raised = table.ttl_changes.iter().find(|raised| raised.family == family.name);
    let Some(raised) = raised.filter(|raised| Some(raised.expired_until.as_micros()) > within_ttl.since) else {
        return vec![within_ttl];
    };
    // The older readings had expired under a shorter TTL. The table has only those that were imported since.
    let expired_until = Some(raised.expired_until.as_micros());
    let imported = Reach {
        until: expired_until,
        after_hlc: Some(Hlc::from_ms(raised.changed_at.as_millis().max(0) as u64)),
        ..within_ttl
    };
    let never_expired = Reach {
        since: expired_until,
        ..Reach::default()
    };
    vec![imported, never_expired]
}
