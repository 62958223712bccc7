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
const EXPIRIES: &[Option<u64>] = &[None, Some(1), Some(2)];

fn privilege() -> impl Strategy<Value = (Permission, Option<&'static str>)> {
    (select(&Permission::ALL[..]), select(&SCOPES[..]))
}

/// Anything that a peer could send, with these expiry times for the token.
fn shared(expiries: &'static [Option<u64>]) -> impl Strategy<Value = SharedPolicy> {
    let entry = move || {
        let principal = select(vec![CLIENTS[0], CLIENTS[1], CLIENTS[2], "region:west", "region:south"]);
        let grant =
            (principal, privilege(), 0u128..2).prop_map(|(who, (what, table), id)| forged(who, what, table, id));
        let record = || select(expiries).prop_map(|expires_ms| token("svc", 1, expires_ms));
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
        // Only a lying peer reports another expiry, and the order then decides whose report counts as a revocation.
        messages in vec((select(&NAMES[1..]), shared(&[Some(1)])), 1..5),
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
    fn a_peer_never_exceeds_its_grant((held, scope) in delegation(), policy in shared(EXPIRIES)) {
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
    fn a_peer_takes_nothing_away_outside_its_table(mut policy in shared(EXPIRIES), scope in select(&SCOPES[..])) {
        let mut east = east_trusting(Permission::Admin, Some("t"));
        let (token, privileges) = (token("svc", 1, None), Vec::new());
        east.run(AccessChange::CreateToken { token: token.clone(), privileges }).unwrap();
        for client in CLIENTS {
            east.grant(client, Permission::Admin, scope).unwrap();
            east.grant(client, Permission::Read, Some("u")).unwrap();
        }
        let before = east.policy.clone();
        policy.own.extend(before.grants().map(|(grant, _)| SharedEntry::RevokedGrant(grant.clone())));
        east.run(AccessChange::Import { peer: "west".into(), policy }).unwrap();
        prop_assert_eq!(east.policy.token(&token.id()), Some(&token));
        for principal in CLIENTS.map(|name| name.parse().unwrap()) {
            for (permission, table) in Permission::ALL.into_iter().flat_map(|what| [(what, None), (what, Some("u"))]) {
                let may = |policy: &AccessPolicy| policy.allows(&principal, permission, table);
                prop_assert!(!may(&before) || may(&east.policy));
                prop_assert!(!east.policy.is_withdrawn(&[9; 32], permission, table));
            }
        }
        prop_assert!(east.policy.is_shared_with("west") && !east.policy.is_certificate_revoked(&[9; 32], true));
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
