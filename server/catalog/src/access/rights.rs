//! The index that answers authorization checks: each principal's rights, with imported grants limited to what the
//! regions that they came from hold here (INV-63).

use super::{Grant, Permission, Principal, Privilege, Provenance, Records};
use std::collections::BTreeMap;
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
            _ => bit(Permission::Read) | bit(Permission::Write),
        };
        self.add(privilege.table.as_deref(), mask);
        self.cluster |= MONITOR;
    }

    fn on(&self, table: Option<&str>) -> Mask {
        self.cluster | table.and_then(|table| self.tables.get(table)).copied().unwrap_or(0)
    }

    /// True if a peer with this delegation may see, pass on and revoke the grant.
    pub(super) fn concerns(&self, grant: &Grant) -> bool {
        let table = grant.privilege.table.as_deref();
        !matches!(grant.principal, Principal::Region(_)) && (table.is_none() || self.on(table) & !MONITOR != 0)
    }

    pub(super) fn is_cluster_admin(&self) -> bool {
        self.cluster & bit(Permission::Admin) != 0
    }
}

/// What each peer region may pass on, by name. A region without grants is absent.
pub(super) type Delegations = BTreeMap<String, Arc<Scopes>>;

/// What one principal may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rights {
    scopes: Scopes,
    /// Imported grants on the cluster, by peer. They are not expanded to the peer's tables, because the peer could then
    /// make the index as large as its grants times its tables.
    limited: BTreeMap<String, (Mask, Arc<Scopes>)>,
}

impl Rights {
    /// The rights that one grant gives.
    pub(super) fn of(grant: &Grant, provenance: &Provenance, delegations: &Delegations) -> Rights {
        let mut rights = Rights::default();
        rights.add(grant, provenance, delegations);
        rights
    }

    fn add(&mut self, grant: &Grant, provenance: &Provenance, delegations: &Delegations) {
        let (table, mask) = (grant.privilege.table.as_deref(), implied(&grant.privilege));
        if provenance.is_local() {
            return self.scopes.add(table, mask);
        }
        for (peer, delegated) in provenance.via.iter().filter_map(|peer| delegations.get_key_value(peer)) {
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
        limited.fold(self.scopes.on(table), |all, mask| all | mask)
    }

    pub(super) fn allows(&self, permission: Permission, table: Option<&str>) -> bool {
        self.on(table) & bit(permission) != 0
    }

    /// True if the whole privilege applies.
    pub(super) fn covers(&self, privilege: &Privilege) -> bool {
        self.allows(privilege.permission, privilege.table.as_deref())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.scopes == Scopes::default() && self.tables().all(|table| self.on(Some(table)) == 0)
    }

    fn tables(&self) -> impl Iterator<Item = &str> {
        let limited = self.limited.values().flat_map(|(_, scopes)| scopes.tables.keys());
        self.scopes.tables.keys().chain(limited).map(String::as_str)
    }

    /// The shortest list of privileges that describes these rights.
    pub(super) fn privileges(&self) -> Vec<Privilege> {
        let tables: std::collections::BTreeSet<&str> = self.tables().collect();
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

/// Builds the index.
pub(super) fn index(records: &Records) -> (Delegations, BTreeMap<Principal, Rights>) {
    let mut delegations = Delegations::new();
    for (grant, _) in records.live_grants() {
        if let Principal::Region(peer) = &grant.principal {
            Arc::make_mut(delegations.entry(peer.clone()).or_default()).delegate(&grant.privilege);
        }
    }
    let mut rights: BTreeMap<Principal, Rights> = BTreeMap::new();
    for (grant, provenance) in records.live_grants() {
        let of_principal = rights.entry(grant.principal.clone()).or_default();
        of_principal.add(grant, provenance, &delegations);
    }
    rights.retain(|_, rights| !rights.is_empty());
    (delegations, rights)
}
