//! Tests of the policy in one region, and of its exchange with honest and hostile peers (INV-63).

use super::Permission::{Admin, Monitor, Read, Replicate, Write};
use super::*;
use crate::limits::{ACCESS_ENTRIES_MAX, ACCESS_IMPORT_MAX};
use crate::request_id::RequestId;

/// A region's policy, with a source of unique request IDs.
#[derive(Clone, Debug)]
pub(super) struct Region {
    pub(super) name: &'static str,
    pub(super) policy: AccessPolicy,
    requests: u128,
}

impl Region {
    pub(super) fn new(name: &'static str) -> Region {
        Region {
            name,
            policy: AccessPolicy::default(),
            requests: u128::from(name.as_bytes()[0]) << 64,
        }
    }

    pub(super) fn run(&mut self, change: AccessChange) -> Result<()> {
        self.requests += 1;
        self.policy = self.policy.changed(&change, RequestId(self.requests.to_be_bytes()))?;
        Ok(())
    }

    pub(super) fn grant(&mut self, principal: &str, permission: Permission, table: Option<&str>) -> Result<()> {
        self.run(AccessChange::Grant {
            principal: self.policy.resolve(principal, 0)?,
            privileges: vec![Privilege::new(permission, table)],
        })
    }

    pub(super) fn revoke(&mut self, principal: &str, permission: Permission, table: Option<&str>) -> Result<()> {
        self.revoke_with(principal, Privilege::new(permission, table), ImportedGrants::Refuse)
    }

    fn revoke_with(&mut self, principal: &str, privilege: Privilege, imported: ImportedGrants) -> Result<()> {
        self.run(AccessChange::Revoke {
            principal: self.policy.resolve(principal, 0)?,
            privileges: vec![privilege],
            imported,
        })
    }

    fn create_token(&mut self, token: TokenRecord, table: &str) -> Result<()> {
        let privileges = vec![Privilege::new(Write, Some(table))];
        self.run(AccessChange::CreateToken { token, privileges })
    }

    /// Imports as the puller does: in commands of bounded size, until nothing is missing.
    pub(super) fn import(&mut self, peer: &str, shared: &SharedPolicy) {
        let shared = SharedPolicy::decode(&shared.encode()).unwrap();
        for _ in 0..20 {
            let (policy, peer) = (self.policy.missing(peer, &shared).0, peer.to_owned());
            if policy.is_empty() {
                return;
            }
            assert!(policy.len() <= ACCESS_IMPORT_MAX);
            self.run(AccessChange::Import { peer, policy }).unwrap();
        }
        panic!("the import does not end");
    }

    pub(super) fn pull(&mut self, peer: &Region) {
        self.import(peer.name, &peer.policy.share(self.name));
    }

    fn allows(&self, principal: &str, permission: Permission, table: Option<&str>) -> bool {
        let principal = self.policy.resolve(principal, 0);
        principal.is_ok_and(|principal| self.policy.allows(&principal, permission, table))
    }

    /// Whether the client certificate with the fingerprint of nines is rejected if it has this name.
    fn rejects_certificate(&self, holder: &str) -> bool {
        self.policy.is_certificate_revoked(&[9; 32], true)
            || self.policy.is_all_withdrawn(&[9; 32], &holder.parse().unwrap())
    }

    /// The principal's privileges as text.
    fn holds(&self, principal: &str) -> Vec<String> {
        let privileges = self.policy.privileges(&self.policy.resolve(principal, 0).unwrap());
        privileges.iter().map(Privilege::to_string).collect()
    }
}

const T: Option<&str> = Some("t");
const U: Option<&str> = Some("u");

pub(super) fn token(name: &str, secret: u8, expires_ms: Option<u64>) -> TokenRecord {
    TokenRecord {
        name: name.to_owned(),
        hash: [secret; 32],
        created_ms: 0,
        expires_ms,
    }
}

pub(super) fn forged(principal: &str, permission: Permission, table: Option<&str>, id: u128) -> Grant {
    Grant {
        principal: principal.parse().unwrap(),
        privilege: Privilege::new(permission, table),
        id: RequestId(id.to_be_bytes()),
    }
}

fn own(own: Vec<SharedEntry>) -> SharedPolicy {
    let relayed = Vec::new();
    SharedPolicy { own, relayed }
}

/// A region in which each of `peers` may replicate table `t`.
fn linked(name: &'static str, peers: &[&str]) -> Region {
    let mut region = Region::new(name);
    for peer in peers {
        region.grant(&format!("region:{peer}"), Replicate, T).unwrap();
    }
    region
}

fn pair() -> (Region, Region) {
    (linked("east", &["west"]), linked("west", &["east"]))
}

fn reason(result: Result<()>) -> Reason {
    result.unwrap_err().reason()
}

#[test]
fn a_grant_allows_exactly_its_permission_and_what_that_implies() {
    let allowed = |permission, table| {
        let mut east = Region::new("east");
        east.grant("cert:a", permission, table).unwrap();
        assert!(!east.allows("cert:b", permission, table) && !east.allows("jwt:a", permission, table));
        [None, T, U].map(|scope| {
            let held = [Read, Write, Admin, Monitor].into_iter();
            let held = held.filter(|permission| east.allows("cert:a", *permission, scope));
            held.map(|permission| &permission.name()[..1]).collect::<String>()
        })
    };
    assert_eq!(allowed(Read, T), ["", "r", ""]);
    assert_eq!(allowed(Write, T), ["", "w", ""]);
    assert_eq!(allowed(Admin, T), ["", "rwa", ""]);
    assert_eq!(allowed(Read, None), ["rm"; 3]);
    assert_eq!(allowed(Write, None), ["w"; 3]);
    assert_eq!(allowed(Monitor, None), ["m"; 3]);
    assert_eq!(allowed(Admin, None), ["rwam"; 3]);
}

#[test]
fn changes_are_validated_and_idempotent() {
    let mut east = Region::new("east");
    for (principal, permission, table) in [
        ("cert:a", Replicate, T),
        ("region:west", Read, T),
        ("cert:a", Monitor, T),
        ("cert:", Read, T),
        ("jwt:a\nb", Read, T),
        ("alice", Read, T),
    ] {
        assert_eq!(reason(east.grant(principal, permission, table)), Reason::RequestInvalid);
    }
    assert_eq!(reason(east.revoke("cert:a", Read, T)), Reason::ObjectNotFound);
    east.grant("cert:a", Read, T).unwrap();
    let granted = east.policy.clone();
    east.grant("cert:a", Read, T).unwrap();
    assert_eq!(east.policy, granted);
    for _ in 0..2 {
        east.revoke("cert:a", Read, T).unwrap();
        assert!(!east.policy.has_any_grant(&Principal::Cert("a".into())));
    }
    east.grant("cert:a", Read, T).unwrap();
    assert!(east.allows("cert:a", Read, T));
}

#[test]
fn a_name_means_the_active_token_and_grants_do_not_pass_to_its_successor() {
    let (mut east, mut west) = pair();
    east.create_token(token("svc", 1, None), "t").unwrap();
    assert_eq!(reason(east.create_token(token("svc", 2, None), "u")), Reason::InUse);
    east.run(AccessChange::RevokeToken([1; 32])).unwrap();
    assert_eq!(reason(east.grant("token:svc", Read, T)), Reason::ObjectNotFound);
    east.create_token(token("svc", 2, None), "u").unwrap();
    assert_eq!(east.holds("token:svc"), ["write on table u"]);

    west.create_token(token("svc", 3, None), "t").unwrap();
    east.pull(&west);
    assert_eq!(reason(east.grant("token:svc", Admin, None)), Reason::ObjectNotFound);
    let error = east.policy.find_token("tmk_secret", 0).unwrap_err();
    assert!(!error.to_string().contains("tmk_secret"));
}

#[test]
fn an_imported_grant_is_limited_to_what_its_region_holds() {
    let (mut east, mut west) = pair();
    east.grant("group:ops", Admin, None).unwrap();
    west.pull(&east);
    let limited = [
        "monitor on the cluster",
        "read on table t",
        "write on table t",
        "history on table t",
    ];
    assert_eq!(west.holds("group:ops"), limited);
    let (grant, provenance) = west.policy.grants().next().unwrap();
    assert!(matches!(west.policy.effect(grant, provenance), Effect::Partial(parts) if parts.len() == 4));
    west.grant("region:east", Admin, None).unwrap();
    assert_eq!(west.holds("group:ops"), ["admin on the cluster"]);
}

#[test]
fn a_peer_sees_only_what_concerns_its_tables() {
    let mut east = linked("east", &["west", "north"]);
    east.grant("cert:hidden", Read, U).unwrap();
    east.create_token(token("hidden", 1, None), "u").unwrap();
    east.create_token(token("shown", 2, None), "t").unwrap();
    east.revoke("cert:hidden", Read, U).unwrap();
    let text = String::from_utf8(east.policy.share("west").encode().to_vec()).unwrap();
    assert!(text.contains("shown"));
    assert!(
        ["hidden", "\"u\"", "north"].iter().all(|word| !text.contains(word)),
        "{text}"
    );
    assert!(east.policy.share("south").is_empty());
}

#[test]
fn a_rebuilt_region_gets_its_policy_back_and_a_restored_one_its_revocations() {
    let (mut east, mut west) = pair();
    for name in ["cert:a", "cert:b"] {
        east.grant(name, Write, T).unwrap();
    }
    east.grant("cert:all", Read, None).unwrap();
    east.create_token(token("svc", 1, None), "t").unwrap();
    let mut restored = east.clone();
    east.revoke("cert:b", Write, T).unwrap();
    east.run(AccessChange::RevokeToken([1; 32])).unwrap();
    east.run(AccessChange::RevokeCertificate([9; 32])).unwrap();
    west.pull(&east);
    west.pull(&restored);
    restored.pull(&west);
    let mut rebuilt = linked("east", &["west"]);
    west.pull(&rebuilt);
    rebuilt.pull(&west);
    for region in [west, restored, rebuilt] {
        assert!(region.allows("cert:a", Write, T) && region.allows("cert:all", Read, T));
        assert!(!region.allows("cert:b", Write, T) && !region.allows("token:svc", Write, T));
        assert!(region.policy.token(&TokenId::of_hash(&[1; 32])).is_none());
        assert!(region.rejects_certificate("cert:a"));
    }
}

/// East's clients with access to `t`, which west holds, and to `u`. West has revoked all that it can see of them.
fn revoked_by_west() -> (Region, Region) {
    let (mut east, mut west) = pair();
    east.create_token(token("both", 1, None), "t").unwrap();
    east.grant("token:both", Write, U).unwrap();
    east.grant("token:both", Monitor, None).unwrap();
    east.create_token(token("only", 2, None), "t").unwrap();
    east.grant("cert:root", Admin, None).unwrap();
    east.grant("cert:all", Write, None).unwrap();
    west.pull(&east);
    for hash in [[1; 32], [2; 32]] {
        west.run(AccessChange::RevokeToken(hash)).unwrap();
    }
    west.revoke("cert:root", Admin, None).unwrap();
    west.run(AccessChange::RevokeCertificate([9; 32])).unwrap();
    east.pull(&west);
    (east, west)
}

#[test]
fn a_peer_revokes_access_only_to_its_tables_but_for_good() {
    let (mut east, _) = revoked_by_west();
    let check = |east: &Region| {
        assert_eq!(east.holds("token:both"), ["monitor on the cluster", "write on table u"]);
        assert!(east.policy.token(&TokenId::of_hash(&[2; 32])).is_none());
        assert!(east.allows("cert:root", Admin, None) && east.allows("cert:root", Write, U));
        assert!(!east.allows("cert:root", Write, T) && !east.allows("cert:root", Admin, T));
        assert!(east.policy.is_withdrawn(&[9; 32], Write, T) && !east.policy.is_withdrawn(&[9; 32], Write, U));
        assert!(!east.rejects_certificate("cert:all") && !east.rejects_certificate("cert:root"));
    };
    check(&east);
    east.revoke_with("region:west", Privilege::new(Replicate, T), ImportedGrants::Drop)
        .unwrap();
    check(&east);
    let stored = serde_json::to_string(&east.policy).unwrap();
    assert_eq!(serde_json::from_str::<AccessPolicy>(&stored).unwrap(), east.policy);
    east.create_token(token("only", 3, None), "t").unwrap();
    east.run(AccessChange::RevokeToken([1; 32])).unwrap();
    east.run(AccessChange::RevokeCertificate([9; 32])).unwrap();
    assert!(east.holds("token:both").is_empty() && east.rejects_certificate("cert:root"));
}

#[test]
fn relaying_does_not_widen_a_revocation() {
    let ((mut east, _), mut north) = (revoked_by_west(), Region::new("north"));
    east.grant("region:north", Admin, None).unwrap();
    north.grant("region:east", Admin, None).unwrap();
    north.pull(&east);
    east.pull(&north);
    for region in [east, north] {
        assert!(region.allows("token:both", Write, U) && !region.allows("token:both", Write, T));
        assert!(region.allows("cert:root", Admin, None) && !region.rejects_certificate("cert:all"));
    }
}

#[test]
fn a_token_ends_in_a_whole_mesh_although_its_grants_were_relayed() {
    let mut east = linked("east", &["west", "north"]);
    let (mut west, mut north) = (linked("west", &["east", "north"]), linked("north", &["east", "west"]));
    east.create_token(token("svc", 1, None), "t").unwrap();
    east.grant("token:svc", Monitor, None).unwrap();
    east.grant("token:svc", Read, None).unwrap();
    for is_revoked in [false, true] {
        west.pull(&east);
        north.pull(&east);
        west.pull(&north);
        north.pull(&west);
        for region in [&west, &north] {
            assert_eq!(region.policy.token(&TokenId::of_hash(&[1; 32])).is_none(), is_revoked);
        }
        east.run(AccessChange::RevokeToken([1; 32])).unwrap();
    }
}

#[test]
fn a_peer_cannot_end_a_token_by_its_expiry_or_ahead_of_its_grants() {
    let (mut east, mut north) = (linked("east", &["west"]), Region::new("north"));
    east.grant("region:north", Replicate, U).unwrap();
    north.grant("region:east", Replicate, U).unwrap();
    east.create_token(token("own", 1, None), "u").unwrap();
    north.create_token(token("later", 2, None), "u").unwrap();
    let attempts = vec![
        SharedEntry::Token(token("own", 1, Some(1))),
        SharedEntry::RevokedToken(token("later", 2, None)),
    ];
    east.import("west", &own(attempts));
    east.pull(&north);
    assert_eq!(east.policy.token(&TokenId::of_hash(&[1; 32])).unwrap().expires_ms, None);
    assert!(east.allows("token:own", Write, U) && east.allows("token:later", Write, U));
}

#[test]
fn relaying_does_not_widen_a_grant() {
    let (mut north, mut west) = (linked("north", &["east"]), Region::new("west"));
    north.grant("region:west", Admin, None).unwrap();
    west.grant("region:north", Admin, None).unwrap();
    let revoked = RevokedCertificate {
        fingerprint: [9; 32],
        clients_only: false,
    };
    let entries = vec![
        SharedEntry::Grant(forged("cert:evil", Admin, None, 1)),
        SharedEntry::Grant(forged("cert:a", Write, T, 2)),
        SharedEntry::RevokedCertificate(revoked),
    ];
    north.import("east", &own(entries));
    west.pull(&north);
    assert!(west.holds("cert:evil").is_empty() && west.allows("cert:a", Write, T));
    assert!(north.rejects_certificate("cert:a") && !west.policy.is_certificate_revoked(&[9; 32], true));
    north.run(AccessChange::RevokeCertificate([9; 32])).unwrap();
    west.pull(&north);
    assert!(west.policy.is_certificate_revoked(&[9; 32], false));
}

#[test]
fn a_peer_cannot_rebind_extend_or_revive_a_token() {
    let (mut east, _) = pair();
    let original = token("svc", 1, Some(100));
    east.create_token(original.clone(), "t").unwrap();
    let mut rebound = original.clone();
    rebound.hash[31] = 0;
    let attempts = [rebound, token("other", 1, None), token("svc", 1, Some(200))];
    let attempts = own(attempts.map(SharedEntry::Token).into());
    east.import("west", &attempts);
    assert_eq!(east.policy.token(&original.id()), Some(&original));
    east.run(AccessChange::RevokeToken(original.hash)).unwrap();
    east.import("west", &attempts);
    assert_eq!(east.policy.token(&original.id()), None);
}

#[test]
fn a_flood_from_one_peer_blocks_nothing_else() {
    let (mut east, mut north) = (linked("east", &["west", "north"]), linked("north", &["east", "west"]));
    let junk = |id| SharedEntry::Grant(forged("cert:junk", Read, T, id as u128));
    let flood = own((0..ACCESS_ENTRIES_MAX + 5).map(junk).collect());
    east.import("west", &flood);
    assert_eq!(east.policy.missing("west", &flood), (SharedPolicy::default(), 5));
    east.grant("cert:a", Read, T).unwrap();
    north.pull(&east);
    assert!(north.allows("cert:a", Read, T));
    east.run(AccessChange::RevokeCertificate([9; 32])).unwrap();
    east.revoke("cert:a", Read, T).unwrap();
    east.grant("cert:b", Read, T).unwrap();
    north.pull(&east);
    assert!(!north.allows("cert:a", Read, T) && north.allows("cert:b", Read, T));
    east.revoke("cert:junk", Read, T).unwrap();
    assert!(!east.allows("cert:junk", Read, T));
    east.grant("cert:c", Read, T).unwrap();
}

#[test]
fn revoking_a_region_requires_a_decision_about_its_grants() {
    let (mut east, mut west) = pair();
    east.grant("cert:a", Write, T).unwrap();
    east.grant("cert:all", Admin, None).unwrap();
    west.pull(&east);
    let (before, privilege) = (west.holds("cert:all"), Privilege::new(Replicate, T));
    assert_eq!(reason(west.revoke("region:east", Replicate, T)), Reason::InUse);

    west.revoke_with("region:east", privilege.clone(), ImportedGrants::Keep)
        .unwrap();
    assert!(west.allows("cert:a", Write, T) && !west.allows("region:east", Replicate, T));
    assert_eq!(west.holds("cert:all"), before);
    west.import("east", &own(vec![SharedEntry::Grant(forged("cert:late", Read, T, 1))]));
    assert!(west.holds("cert:late").is_empty());

    west.revoke_with("region:east", privilege, ImportedGrants::Drop)
        .unwrap();
    assert!(west.holds("cert:a").is_empty() && west.holds("cert:all").is_empty());
}

#[test]
fn a_dropped_region_leaves_its_successor_no_grants_and_an_empty_quota() {
    let (mut east, mut west) = pair();
    west.grant("cert:own", Read, T).unwrap();
    east.create_token(token("backdoor", 1, None), "t").unwrap();
    east.run(AccessChange::RevokeCertificate([9; 32])).unwrap();
    west.pull(&east);
    let junk = (0..ACCESS_ENTRIES_MAX as u128).map(|id| SharedEntry::RevokedGrant(forged("cert:junk", Read, T, id)));
    west.import("east", &own(junk.collect()));
    assert!(west.allows("token:backdoor", Write, T));

    west.revoke_with("region:east", Privilege::new(Replicate, T), ImportedGrants::Drop)
        .unwrap();
    west.grant("region:east", Replicate, T).unwrap();
    assert!(!west.allows("token:backdoor", Write, T) && west.policy.tokens().next().is_none());
    assert!(west.allows("cert:own", Read, T) && west.rejects_certificate("cert:own"));
    let new = [1, 2].map(|id| SharedEntry::Grant(forged(&format!("cert:new{id}"), Read, T, id)));
    west.import("east", &own(new.into()));
    assert!(west.allows("cert:new2", Read, T));
}

#[test]
fn the_formats_are_stable() {
    let (mut east, mut west) = pair();
    east.create_token(token("svc", 0, Some(5)), "t").unwrap();
    east.run(AccessChange::RevokeCertificate([0; 32])).unwrap();
    west.pull(&east);
    let expand = |text: &str| {
        let grant = r#"{"principal":"token:ID","privilege":{"permission":"write","table":"t"},"id":"E2"}"#;
        text.replace("GRANT", grant)
            .replace("TOKEN", r#"{"name":"svc","hash":"HASH","created_ms":0,"expires_ms":5}"#)
            .replace("FROM", r#"{"quota":{"peer":"east"},"via":["east"]}"#)
            .replace("E2", "00000000000000650000000000000002")
            .replace("W1", "00000000000000770000000000000001")
            .replace("ID", &"0".repeat(32))
            .replace("HASH", &format!("{}=", "A".repeat(43)))
    };
    let shared = concat!(
        r#"{"v":1,"access":{"own":[{"revoked_certificate":{"fingerprint":"HASH"}},{"grant":GRANT},{"token":TOKEN}],"#,
        r#""relayed":[]}}"#
    );
    assert_eq!(east.policy.share("west").encode(), expand(shared));
    let stored = expand(concat!(
        r#"{"grants":[[GRANT,FROM],[{"principal":"region:east","privilege":{"permission":"replicate","table":"t"},"#,
        r#""id":"W1"},{"quota":"local"}]],"tokens":[[TOKEN,FROM]],"#,
        r#""certificates":[[{"fingerprint":"HASH","clients_only":true},"#,
        r#"{"quota":{"peer":"east"},"via":["east"],"revoked_by":["east"]}]]}"#
    ));
    assert_eq!(serde_json::to_string(&west.policy).unwrap(), stored);
    assert_eq!(serde_json::from_str::<AccessPolicy>(&stored).unwrap(), west.policy);
}
