//! Grants belong to one table (INV-104), and no revocation leaves a way around it.

use super::*;
use crate::access::Permission::{Admin, Read, Replicate};
use crate::access::{AccessChange, ImportedGrants, Permission, Privilege};
use tidemark_base::ClusterVersion;

const T: Option<&str> = Some("t");

impl Fixture {
    /// A finalized region whose table `t` has been replicated with west, which it still trusts. The request IDs, and so
    /// the IDs of grants and histories, start at `serial`.
    fn trusting(serial: u128) -> Fixture {
        let mut fixture = Fixture::ready();
        fixture.serial = serial;
        fixture.state.view.version = ClusterVersion::SAFE_DEFAULTS;
        fixture.create_t();
        let table = fixture.state.view.tables.values_mut().next().unwrap();
        table.regions.insert("west".into(), crate::copy::Membership::Left);
        fixture.grant("region:west", Replicate, T);
        fixture
    }

    fn create_t(&mut self) {
        self.run(Create::new("t", &[]).command()).unwrap();
    }

    fn drop_t(&mut self) {
        self.run(drop_table("t")).unwrap();
    }

    fn rename(&mut self, from: &str, to: &str) {
        let table = self.table(from).id;
        self.run(Command::RenameTable { table, name: to.into() }).unwrap();
    }

    fn grant(&mut self, principal: &str, permission: Permission, table: Option<&str>) {
        let change = AccessChange::Grant {
            principal: principal.parse().unwrap(),
            privileges: vec![Privilege::new(permission, table)],
        };
        self.run(Command::ChangeAccess(change)).unwrap();
    }

    /// Every fixture calls the other region west.
    fn pull(&mut self, other: &Fixture) {
        let (peer, policy) = ("west".to_owned(), other.state.view.access.share("west"));
        self.run(Command::ChangeAccess(AccessChange::Import { peer, policy }))
            .unwrap();
    }

    fn may(&self, principal: &str, permission: Permission) -> bool {
        let policy = &self.state.view.access;
        policy.allows(&principal.parse().unwrap(), permission, T)
    }

    /// Those of the test's principals that may read `t`.
    fn readers(&self) -> Vec<&'static str> {
        let mut all = vec![
            "cert:early",
            "cert:everywhere",
            "cert:imported",
            "cert:late",
            "cert:own",
        ];
        all.retain(|principal| self.may(principal, Read));
        all
    }
}

fn drop_table(name: &str) -> Command {
    Command::DropTable { name: name.into() }
}

fn revoke(principal: &str, permission: Permission, table: &str) -> Command {
    Command::ChangeAccess(AccessChange::Revoke {
        principal: principal.parse().unwrap(),
        privileges: vec![Privilege::new(permission, Some(table))],
        imported: ImportedGrants::Keep,
    })
}

const READERS: [&str; 3] = ["cert:everywhere", "cert:imported", "cert:own"];

/// Two regions in which [`READERS`] may read `t`. The first has granted only `cert:own`.
fn pair() -> (Fixture, Fixture) {
    let (mut east, mut west) = (Fixture::trusting(1_000), Fixture::trusting(2_000));
    east.grant("cert:own", Read, T);
    west.grant("cert:imported", Read, T);
    west.grant("cert:everywhere", Read, None);
    east.pull(&west);
    west.pull(&east);
    assert_eq!(east.readers(), READERS);
    (east, west)
}

#[test]
fn the_next_table_of_a_name_inherits_no_grant_and_the_peer_keeps_them() {
    let vacates: [fn(&mut Fixture); 2] = [Fixture::drop_t, |fixture| fixture.rename("t", "old")];
    for vacate in vacates {
        let (mut east, mut west) = pair();
        vacate(&mut east);
        east.grant("cert:early", Read, T);
        east.create_t();
        west.grant("cert:late", Read, T);
        east.pull(&west);
        west.pull(&east);
        assert_eq!(east.readers(), ["cert:early"]);
        assert!(!east.may("region:west", Replicate));
        assert_eq!(
            west.readers(),
            ["cert:everywhere", "cert:imported", "cert:late", "cert:own"]
        );

        // Both regions replace the table, and trust each other with the new one.
        west.drop_t();
        west.create_t();
        east.grant("region:west", Replicate, T);
        west.grant("region:west", Replicate, T);
        east.grant("cert:own", Read, T);
        east.pull(&west);
        west.pull(&east);
        for region in [&east, &west] {
            assert_eq!(region.readers(), ["cert:early", "cert:everywhere", "cert:own"]);
        }
    }
}

#[test]
fn grants_return_with_their_table_unless_they_were_revoked_meanwhile() {
    let (mut east, mut west) = pair();
    east.rename("t", "old");
    east.create_t();
    east.drop_t();
    east.rename("old", "t");
    assert_eq!(east.readers(), READERS);
    assert!(east.may("region:west", Replicate));

    east.rename("t", "old");
    east.run(revoke("cert:own", Read, "t")).unwrap();
    west.run(revoke("cert:imported", Read, "t")).unwrap();
    east.pull(&west);
    west.pull(&east);
    east.rename("old", "t");
    for region in [&east, &west] {
        assert_eq!(region.readers(), ["cert:everywhere"]);
    }
}

#[test]
fn kept_imports_do_not_reach_the_next_table() {
    for is_revoked_first in [true, false] {
        let (mut east, _) = pair();
        let mut commands = [revoke("region:west", Replicate, "t"), drop_table("t")];
        if !is_revoked_first {
            commands.reverse();
        }
        for command in commands {
            east.run(command).unwrap();
        }
        east.create_t();
        assert_eq!(east.readers(), Vec::<&str>::new());
    }
}

#[test]
fn a_peer_is_removed_only_without_its_grants() {
    let (mut east, _) = pair();
    let remove = Command::RemovePeer { name: "west".into() };
    east.rejected(remove.clone(), Reason::InUse);
    east.run(revoke("region:west", Replicate, "t")).unwrap();
    east.run(remove).unwrap();
    assert_eq!(east.readers(), READERS);
}

#[test]
fn nobody_loses_a_table_and_keeps_administering_its_rollup() {
    let (mut east, _) = pair();
    east.run(Create::new("hourly", &[]).command()).unwrap();
    let id = east.table("hourly").id;
    let hour = tidemark_base::aggregate::Interval::Micros(3_600_000_000);
    east.state.view.tables.get_mut(&id).unwrap().rollup = Some(tidemark_base::rollup::Rollup::new("t", "m", hour));
    east.grant("cert:early", Admin, T);
    east.grant("cert:early", Admin, Some("hourly"));
    east.rejected(revoke("cert:early", Admin, "t"), Reason::InUse);
    east.run(revoke("cert:early", Admin, "hourly")).unwrap();
    east.run(revoke("cert:early", Admin, "t")).unwrap();

    // A mere reader of the rollup was chosen by an administrator of the cluster.
    east.grant("cert:own", Read, Some("hourly"));
    east.run(revoke("cert:own", Read, "t")).unwrap();
}

/// Replicas of release 0.3.0 apply the same commands.
#[test]
fn the_former_rules_hold_until_the_region_is_finalized() {
    let (mut east, _) = pair();
    east.state.view.version = ClusterVersion::LAG_WAITS;
    let before = east.state.view.access.clone();
    east.rename("t", "old");
    east.run(Command::RemovePeer { name: "west".into() }).unwrap();
    assert_eq!(east.state.view.access, before);
}
