//! Property tests of the merge: it converges, never undoes a revocation, and never exceeds a peer's grant (INV-63).

use super::tests::{Region, forged, token};
use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

const NAMES: [&str; 3] = ["east", "west", "north"];
const SCOPES: [Option<&str>; 3] = [None, Some("t"), Some("u")];
/// The last one is the token whose hash consists of ones.
const CLIENTS: [&str; 3] = ["cert:a", "group:b", "token:01010101010101010101010101010101"];

fn privilege() -> impl Strategy<Value = (Permission, Option<&'static str>)> {
    (select(&Permission::ALL[..]), select(&SCOPES[..]))
}

/// Anything that a peer could send.
fn shared() -> impl Strategy<Value = SharedPolicy> {
    let entry = || {
        let principal = select(vec![CLIENTS[0], CLIENTS[1], CLIENTS[2], "region:west", "region:south"]);
        let grant =
            (principal, privilege(), 0u128..2).prop_map(|(who, (what, table), id)| forged(who, what, table, id));
        let record = || proptest::option::of(1u64..4).prop_map(|expires_ms| token("svc", 1, expires_ms));
        prop_oneof![
            12 => (grant, 0..4).prop_map(|(grant, die)| match die {
                0 => SharedEntry::RevokedGrant(grant),
                _ => SharedEntry::Grant(grant),
            }),
            3 => record().prop_map(SharedEntry::Token),
            1 => record().prop_map(SharedEntry::RevokedToken),
            1 => any::<bool>().prop_map(|clients_only| {
                SharedEntry::RevokedCertificate(RevokedCertificate { fingerprint: [9; 32], clients_only })
            }),
        ]
    };
    (vec(entry(), 0..8), vec(entry(), 0..4)).prop_map(|(own, relayed)| SharedPolicy { own, relayed })
}

/// Everything that a policy decides.
fn decisions(policy: &AccessPolicy) -> (Vec<Vec<Privilege>>, Option<TokenRecord>, [bool; 2]) {
    let principals = CLIENTS.iter().chain(&["region:west", "region:south"]);
    (
        principals
            .map(|name| policy.privileges(&name.parse().unwrap()))
            .collect(),
        policy.token(&TokenId::of_hash(&[1; 32])).cloned(),
        [true, false].map(|is_client| policy.is_certificate_revoked(&[9; 32], is_client)),
    )
}

fn east_trusting(permission: Permission, table: Option<&str>) -> Region {
    let mut east = Region::new("east");
    east.grant("region:west", permission, table).unwrap();
    east
}

fn delegation() -> impl Strategy<Value = (Permission, Option<&'static str>)> {
    (
        select(vec![Permission::Replicate, Permission::Admin]),
        select(&SCOPES[..]),
    )
}

proptest! {
    #[test]
    fn merging_is_commutative_and_idempotent(
        (permission, table) in delegation(),
        messages in vec((select(&NAMES[1..]), shared()), 1..5),
    ) {
        let mut forward = east_trusting(permission, table);
        forward.grant("region:north", Permission::Replicate, Some("u")).unwrap();
        let mut backward = forward.clone();
        messages.iter().for_each(|(peer, shared)| forward.import(peer, shared));
        messages.iter().rev().for_each(|(peer, shared)| backward.import(peer, shared));
        prop_assert_eq!(decisions(&forward.policy), decisions(&backward.policy));
        let once = forward.policy.clone();
        for (peer, policy) in messages {
            forward.run(AccessChange::Import { peer: peer.to_owned(), policy }).unwrap();
        }
        prop_assert_eq!(forward.policy, once);
    }

    #[test]
    fn a_peer_never_exceeds_its_grant((held, scope) in delegation(), policy in shared()) {
        let mut east = east_trusting(held, scope);
        let west = Principal::Region("west".into());
        let before = east.policy.privileges(&west);
        east.run(AccessChange::Import { peer: "west".into(), policy }).unwrap();
        prop_assert_eq!(east.policy.privileges(&west), before);
        prop_assert!(!east.policy.is_shared_with("south"));
        let is_admin = held == Permission::Admin;
        prop_assert!(!east.policy.is_certificate_revoked(&[9; 32], false) || (is_admin && scope.is_none()));
        for principal in CLIENTS.map(|name| name.parse().unwrap()) {
            for table in SCOPES {
                let may = |permission| east.policy.allows(&principal, permission, table);
                let is_in_scope = scope.is_none() || scope == table;
                prop_assert!(!(may(Permission::Read) || may(Permission::Write)) || is_in_scope);
                prop_assert!(!(may(Permission::Admin) || may(Permission::Replicate)) || (is_in_scope && is_admin));
            }
        }
    }

    #[test]
    fn a_peer_cannot_revoke_a_grant_on_another_table(mut policy in shared()) {
        let mut east = east_trusting(Permission::Admin, Some("t"));
        east.grant("cert:a", Permission::Read, Some("u")).unwrap();
        policy.own.extend(east.policy.grants().map(|(grant, _)| SharedEntry::RevokedGrant(grant.clone())));
        east.run(AccessChange::Import { peer: "west".into(), policy }).unwrap();
        prop_assert!(east.policy.allows(&Principal::Cert("a".into()), Permission::Read, Some("u")));
        prop_assert!(east.policy.is_shared_with("west"));
    }

    /// Three regions grant, revoke and pull in any order, also from old copies of each other.
    #[test]
    fn regions_converge_and_no_revoked_grant_returns(
        steps in vec((0..3usize, 0..4, select(&CLIENTS[..2]), privilege(), any::<prop::sample::Index>()), 0..40),
    ) {
        let mut regions = NAMES.map(Region::new);
        for region in &mut regions {
            let own = region.name;
            for peer in NAMES.iter().filter(|peer| **peer != own) {
                region.grant(&format!("region:{peer}"), Permission::Admin, None).unwrap();
            }
        }
        let live = |region: &Region| BTreeSet::from_iter(region.policy.grants().map(|(grant, _)| grant.clone()));
        let (mut copies, mut made, mut revoked) = (regions.to_vec(), BTreeSet::new(), BTreeSet::new());
        for (at, action, principal, (permission, table), copy) in steps {
            let region = &mut regions[at];
            let before = live(region);
            // Rejected changes are part of the history.
            match action {
                0 => drop(region.grant(principal, permission, table)),
                1 => drop(region.revoke(principal, permission, table)),
                _ => region.pull(copy.get(&copies)),
            }
            let after = live(region);
            made.extend(after.difference(&before).cloned());
            revoked.extend(before.difference(&after).cloned());
            copies.push(region.clone());
        }
        let last = regions.clone();
        for region in &mut regions {
            last.iter().chain(&copies).for_each(|peer| region.pull(peer));
            let mut clients = live(region);
            clients.retain(|grant| !matches!(grant.principal, Principal::Region(_)));
            prop_assert_eq!(clients, &made - &revoked);
        }
        let [east, west, north] = regions.map(|region| decisions(&region.policy).0[..2].to_vec());
        prop_assert!(east == west && west == north);
    }
}
