//! The index that answers authorization checks: each principal's rights, with imported grants limited to what the
//! regions that they came from hold here, and without the tables of the regions that have revoked them (INV-63).

use super::{Grant, Permission, Principal, Privilege, Provenance, Records};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A set of permissions.
type Mask = u8;

const fn bit(permission: Permission) -> Mask {
    1 << permission as u8
}

const MONITOR: Mask = bit(Permission::Monitor);

/// The permissions that a privilege includes.
fn implied(privilege: &Privilege) -> Mask {
    let monitor = if privilege.table.is_none() { MONITOR } else { 0 };
    match privilege.permission {
        Permission::Admin => {
            bit(Permission::Admin)
                | bit(Permission::Read)
                | bit(Permission::Write)
                | bit(Permission::Replicate)
                | bit(Permission::History)
                | monitor
        }
        Permission::Read => bit(Permission::Read) | monitor,
        other => bit(other),
    }
}

/// Permissions by scope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Scopes {
    cluster: Mask,
    tables: BTreeMap<String, Mask>,
    /// In a delegation: the names of the absent tables that the region holds. It may pass nothing on for them.
    absent: BTreeSet<String>,
}

impl Scopes {
    fn add(&mut self, table: Option<&str>, mask: Mask) {
        match table {
            None => self.cluster |= mask,
            Some(table) if mask != 0 => *self.tables.entry(table.to_owned()).or_default() |= mask,
            Some(_) => {}
        }
    }

    /// Adds what a region that holds `privilege` may pass on.
    fn delegate(&mut self, privilege: &Privilege) {
        let mask = match privilege.permission {
            Permission::Admin => implied(privilege),
            _ => bit(Permission::Read) | bit(Permission::Write) | bit(Permission::History),
        };
        self.add(privilege.table.as_deref(), mask);
        self.cluster |= MONITOR;
    }

    fn on(&self, table: Option<&str>) -> Mask {
        self.cluster | table.and_then(|table| self.tables.get(table)).copied().unwrap_or(0)
    }

    /// True if a peer with this delegation may see the grant, and pass on or revoke its part of it.
    pub(super) fn concerns(&self, grant: &Grant) -> bool {
        let table = grant.privilege.table.as_deref();
        !matches!(grant.principal, Principal::Region(_)) && (table.is_none() || self.on(table) & !MONITOR != 0)
    }

    /// True if the grant is for an absent table that a peer with this delegation holds, and may still have.
    pub(super) fn concerns_absent(&self, grant: &Grant, provenance: &Provenance) -> bool {
        let is_held = (grant.privilege.table.as_ref()).is_some_and(|table| self.absent.contains(table));
        is_held && provenance.is_for_absent_table() && !matches!(grant.principal, Principal::Region(_))
    }

    /// What a revocation by a peer with this delegation takes away. Every peer may pass on `monitor`, but one that
    /// holds only tables cannot take it from a grant that was made here.
    fn revocable(&self, table: Option<&str>) -> Mask {
        match (self.on(table) & !MONITOR, table) {
            (0, _) => 0,
            (_, Some(_)) => Mask::MAX,
            (_, None) => self.cluster,
        }
    }

    /// True if a revocation by a peer with this delegation leaves nothing of the privilege.
    pub(super) fn may_revoke(&self, privilege: &Privilege) -> bool {
        implied(privilege) & !self.revocable(privilege.table.as_deref()) == 0
    }

    pub(super) fn is_cluster_admin(&self) -> bool {
        self.cluster & bit(Permission::Admin) != 0
    }
}

/// What each peer region may pass on, by name. A region without grants is absent.
pub(super) type Delegations = BTreeMap<String, Arc<Scopes>>;

/// What peers have taken away from a grant, token or certificate: the delegations that they hold or have held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Withdrawal(Vec<Arc<Scopes>>);

impl Withdrawal {
    /// `None` if no peer has revoked any of the entries.
    pub(super) fn of<'a>(
        entries: impl IntoIterator<Item = &'a Provenance>,
        delegations: &Delegations,
    ) -> Option<Withdrawal> {
        let mut all = Vec::new();
        for provenance in entries
            .into_iter()
            .filter(|provenance| !provenance.revoked_by.is_empty())
        {
            let mut former = Scopes::default();
            provenance
                .revoked_on
                .iter()
                .for_each(|privilege| former.delegate(privilege));
            all.push(Arc::new(former));
            all.extend(
                provenance
                    .revoked_by
                    .iter()
                    .filter_map(|peer| delegations.get(peer).cloned()),
            );
        }
        (!all.is_empty()).then_some(Withdrawal(all))
    }

    fn on(&self, table: Option<&str>) -> Mask {
        self.0.iter().fold(0, |all, scopes| all | scopes.revocable(table))
    }

    pub(super) fn takes(&self, permission: Permission, table: Option<&str>) -> bool {
        self.on(table) & bit(permission) != 0
    }

    /// True if nothing is left of the privilege.
    pub(super) fn covers(&self, privilege: &Privilege) -> bool {
        self.0.iter().any(|scopes| scopes.may_revoke(privilege))
    }
}

/// What one principal may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rights {
    scopes: Scopes,
    /// Imported grants on the cluster, by peer. They are not expanded to the peer's tables, because the peer could then
    /// make the index as large as its grants times its tables.
    limited: BTreeMap<String, (Mask, Arc<Scopes>)>,
    /// The grants that peers have revoked in part.
    reduced: Vec<(Rights, Withdrawal)>,
}

impl Rights {
    /// The rights that one grant gives, before any revocation by a peer.
    pub(super) fn of(grant: &Grant, provenance: &Provenance, delegations: &Delegations) -> Rights {
        let mut rights = Rights::default();
        rights.add(grant, provenance, delegations, |_| true);
        rights
    }

    /// The rights that one grant still gives.
    pub(super) fn remaining(
        grant: &Grant,
        provenance: &Provenance,
        records: &Records,
        delegations: &Delegations,
    ) -> Rights {
        let mut rights = Rights::default();
        rights.add_remaining(grant, provenance, records, delegations);
        rights
    }

    fn add_remaining(&mut self, grant: &Grant, provenance: &Provenance, records: &Records, delegations: &Delegations) {
        let revocable = || records.revocable(grant, provenance);
        let Some(withdrawal) = Withdrawal::of(revocable(), delegations) else {
            return self.add(grant, provenance, delegations, |_| true);
        };
        // Any peer may relay this grant, so two of them would otherwise keep it alive for each other.
        if grant.privilege.permission == Permission::Monitor && !provenance.is_local() {
            return;
        }
        let mut rights = Rights::default();
        // A peer no longer passes on what it has revoked.
        rights.add(grant, provenance, delegations, |peer| {
            revocable().all(|state| !state.revoked_by.contains(peer))
        });
        if !rights.is_within(&withdrawal) {
            self.reduced.push((rights, withdrawal));
        }
    }

    fn add(
        &mut self,
        grant: &Grant,
        provenance: &Provenance,
        delegations: &Delegations,
        counts: impl Fn(&str) -> bool,
    ) {
        if provenance.is_for_absent_table() {
            return;
        }
        let (table, mask) = (grant.privilege.table.as_deref(), implied(&grant.privilege));
        if provenance.is_local() {
            return self.scopes.add(table, mask);
        }
        let sources = || provenance.via.iter().filter(|peer| counts(peer));
        if sources().next().is_none() {
            return;
        }
        for (peer, delegated) in sources().filter_map(|peer| delegations.get_key_value(peer)) {
            self.scopes.add(table, mask & delegated.on(table));
            if table.is_none() {
                self.limited.entry(peer.clone()).or_insert((0, delegated.clone())).0 |= mask;
            }
        }
        let mut kept = Scopes::default();
        provenance.kept.iter().for_each(|privilege| kept.delegate(privilege));
        self.scopes.add(table, mask & kept.on(table));
        for (name, delegated) in kept.tables.iter().filter(|_| table.is_none()) {
            self.scopes.add(Some(name), mask & delegated);
        }
    }

    fn on(&self, table: Option<&str>) -> Mask {
        let limited = self.limited.values().map(|(mask, scopes)| mask & scopes.on(table));
        let reduced = self
            .reduced
            .iter()
            .map(|(rights, taken)| rights.on(table) & !taken.on(table));
        limited
            .chain(reduced)
            .fold(self.scopes.on(table), |all, mask| all | mask)
    }

    pub(super) fn allows(&self, permission: Permission, table: Option<&str>) -> bool {
        self.on(table) & bit(permission) != 0
    }

    /// True if the whole privilege applies.
    pub(super) fn covers(&self, privilege: &Privilege) -> bool {
        self.allows(privilege.permission, privilege.table.as_deref())
    }

    /// True if the privilege is on the cluster, and a peer may have revoked it on some tables.
    pub(super) fn has_exceptions(&self, privilege: &Privilege) -> bool {
        !self.reduced.is_empty() && privilege.table.is_none() && privilege.permission != Permission::Monitor
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_within(&Withdrawal(Vec::new()))
    }

    /// True if the withdrawal leaves nothing. No table has the empty name, so it stands for all that are not named.
    pub(super) fn is_within(&self, withdrawal: &Withdrawal) -> bool {
        let is_taken = |table| self.on(table) & !withdrawal.on(table) == 0;
        is_taken(None) && is_taken(Some("")) && self.tables().all(|table| is_taken(Some(table)))
    }

    fn tables(&self) -> impl Iterator<Item = &str> {
        let parts = self.reduced.iter().map(|(rights, _)| rights).chain([self]);
        let scopes = parts.flat_map(|part| part.limited.values().map(|(_, scopes)| &**scopes).chain([&part.scopes]));
        scopes.flat_map(|scopes| scopes.tables.keys()).map(String::as_str)
    }

    /// The shortest list of privileges that describes these rights.
    pub(super) fn privileges(&self) -> Vec<Privilege> {
        let tables: BTreeSet<&str> = self.tables().collect();
        let mut privileges = Vec::new();
        for table in std::iter::once(None).chain(tables.into_iter().map(Some)) {
            let mut left = self.on(table) & !table.map_or(0, |_| self.on(None));
            for permission in std::iter::once(Permission::Admin).chain(Permission::ALL) {
                if left & bit(permission) != 0 {
                    let privilege = Privilege::new(permission, table);
                    left &= !implied(&privilege);
                    privileges.push(privilege);
                }
            }
        }
        privileges
    }
}

/// Builds the index, and marks the grants and tokens of which the peers' revocations leave nothing.
pub(super) fn index(records: &mut Records) -> (Delegations, BTreeMap<Principal, Rights>) {
    records
        .provenances_mut()
        .for_each(|provenance| provenance.is_void = false);
    let mut delegations = Delegations::new();
    for (grant, provenance) in records.live_grants() {
        let Principal::Region(peer) = &grant.principal else {
            continue;
        };
        let scopes = Arc::make_mut(delegations.entry(peer.clone()).or_default());
        if provenance.is_for_absent_table() {
            scopes.absent.extend(grant.privilege.table.clone());
        } else {
            scopes.delegate(&grant.privilege);
        }
    }
    let mut rights: BTreeMap<Principal, Rights> = BTreeMap::new();
    for (grant, provenance) in records.live_grants() {
        let of_principal = rights.entry(grant.principal.clone()).or_default();
        of_principal.add_remaining(grant, provenance, records, &delegations);
    }
    rights.retain(|_, rights| !rights.is_empty());
    let is_void = |(grant, provenance): (&Grant, &Provenance)| {
        records
            .revocable(grant, provenance)
            .any(|state| !state.revoked_by.is_empty())
            && Rights::remaining(grant, provenance, records, &delegations).is_empty()
    };
    let void: Vec<bool> = records.grants.iter().map(is_void).collect();
    for (provenance, is_void) in records.grants.values_mut().zip(void) {
        provenance.is_void = is_void;
    }
    for (id, (_, provenance)) in &mut records.tokens {
        provenance.is_void = !provenance.revoked_by.is_empty() && !rights.contains_key(&Principal::Token(*id));
    }
    (delegations, rights)
}
