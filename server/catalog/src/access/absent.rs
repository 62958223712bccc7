//! The grants of a table that was dropped or renamed, which no other table of that name may inherit (INV-104).
//!
//! A revocation would spread to the peers, and lock services out of the copies that still exist there. So each grant is
//! only marked, in this region, with the table's history ID. It has no effect and is not sent to any peer until that
//! table is back under its name. Its revocation is still exchanged.

use super::{AccessPolicy, Grant, Provenance};

impl AccessPolicy {
    /// The policy after the table with this history ID has lost its name.
    pub(crate) fn with_absent_table(&self, table: &str, history: &str) -> AccessPolicy {
        let mut records = self.records.clone();
        for (grant, provenance) in &mut records.grants {
            match grant.privilege.table.as_deref() {
                Some(name) if name == table && !provenance.revoked => {
                    // A mark that exists is that of an earlier table.
                    provenance.absent_table.get_or_insert_with(|| history.to_owned());
                }
                Some(_) => {}
                // An imported grant on the cluster reaches the table through these privileges.
                None => provenance.kept.retain(|kept| kept.table.as_deref() != Some(table)),
            }
        }
        AccessPolicy::new(records)
    }

    /// The policy in which the grants of the tables that are back apply again; `None` if no table is back.
    /// `history_of` returns the history ID of the table that has a name.
    pub(crate) fn with_returned_tables<'a>(
        &self,
        history_of: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<AccessPolicy> {
        let mut returned: Vec<&Grant> = Vec::new();
        for (grant, provenance) in &self.records.grants {
            if let (Some(table), Some(history)) = (&grant.privilege.table, &provenance.absent_table)
                && !history.is_empty()
                && history_of(table) == Some(history.as_str())
            {
                returned.push(grant);
            }
        }
        if returned.is_empty() {
            return None;
        }
        let mut records = self.records.clone();
        for grant in returned {
            records.grants.get_mut(grant)?.absent_table = None;
        }
        Some(AccessPolicy::new(records))
    }
}

impl Provenance {
    /// True if the grant is for a table that this region no longer has under that name.
    pub(super) fn is_for_absent_table(&self) -> bool {
        self.absent_table.is_some()
    }
}
