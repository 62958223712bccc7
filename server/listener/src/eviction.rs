//! Decides which connections to close at the cap and when memory is short (INV-66). The functions are pure.

use crate::limits::ANONYMOUS_MAX;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// A connection is slow if it transfers less than this fraction of the memory that it pins between two sweeps.
const SLOW_DIVISOR: u64 = 16;

/// What a connection has shown so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The connection has not authenticated or, without TLS, has not sent a request.
    Anonymous,
    /// A client without an open request.
    Idle,
    /// A client with an open request.
    Busy,
    /// A node of this region or of a peer.
    Member,
    /// The connection has been asked to close.
    Closing,
}

/// An open connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) id: u64,
    pub(crate) address: Option<IpAddr>,
    pub(crate) standing: Standing,
}

/// How to make room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// Close this connection at once.
    Abort(u64),
    /// Let this connection finish its requests.
    Drain(u64),
}

/// The next step that makes room for one more connection, or `None` if there is room. `open` is ordered by age.
///
/// A new connection is never refused, because it may be a probe or a node. An eighth of the cap is kept for connections
/// to identify themselves in. Beyond that they displace only each other, so a flood cannot displace all clients.
pub(crate) fn make_room(open: &[Candidate], cap: usize) -> Option<Eviction> {
    let of = |standing| open.iter().filter(move |candidate| candidate.standing == standing);
    let (anonymous, closing) = (of(Standing::Anonymous).count(), of(Standing::Closing).count());
    let share = (cap / 8).max(1);
    if closing > share && open.len() >= cap + share {
        return of(Standing::Closing).next().map(|oldest| Eviction::Abort(oldest.id));
    }
    if open.len() - closing < cap && anonymous < ANONYMOUS_MAX {
        return None;
    }
    let abort_anonymous = || first_of_largest_source(of(Standing::Anonymous)).map(Eviction::Abort);
    if anonymous >= share.min(ANONYMOUS_MAX) {
        return abort_anonymous();
    }
    // Even a peer must not take every connection.
    let member = if of(Standing::Member).count() > cap / 2 {
        first_of_largest_source(of(Standing::Member).rev())
    } else {
        None
    };
    let drained = member
        .or_else(|| first_of_largest_source(of(Standing::Idle)))
        .or_else(|| first_of_largest_source(of(Standing::Busy).rev()));
    drained.map(Eviction::Drain).or_else(abort_anonymous)
}

/// The first candidate from a source that has the most of them.
fn first_of_largest_source<'a>(mut candidates: impl Iterator<Item = &'a Candidate> + Clone) -> Option<u64> {
    let mut counts = BTreeMap::new();
    for candidate in candidates.clone() {
        *counts.entry(source(candidate)).or_insert(0_usize) += 1;
    }
    let most = *counts.values().max()?;
    let first = candidates.find(|candidate| counts[&source(candidate)] == most);
    first.map(|candidate| candidate.id)
}

/// One IPv6 host usually has a whole /64.
fn source(candidate: &Candidate) -> Option<IpAddr> {
    candidate.address.map(|address| match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    })
}

/// A connection's use of memory between two sweeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) id: u64,
    /// The memory that it pinned at both sweeps.
    pub(crate) pinned: usize,
    pub(crate) transferred: u64,
}

/// The slow connections to close, largest first, so that the others together pin at most `allowance` bytes.
pub(crate) fn slow_connections(mut usages: Vec<Usage>, allowance: usize) -> Vec<u64> {
    usages.retain(|usage| usage.transferred < usage.pinned as u64 / SLOW_DIVISOR);
    usages.sort_by_key(|usage| usage.pinned);
    let mut pinned = 0;
    let beyond = usages.iter().filter(|usage| {
        pinned += usage.pinned;
        pinned > allowance
    });
    let mut ids: Vec<u64> = beyond.map(|usage| usage.id).collect();
    ids.reverse();
    ids
}

#[cfg(test)]
mod tests {
    use super::Eviction::{Abort, Drain};
    use super::Standing::{Anonymous, Busy, Closing, Idle, Member};
    use super::*;

    /// Groups of connections, each with its number, standing and address. IDs count from 0.
    fn open(groups: &[(usize, Standing, &str)]) -> Vec<Candidate> {
        let all = groups.iter().flat_map(|group| std::iter::repeat_n(group, group.0));
        let candidate = |(id, (_, standing, address)): (u64, &(usize, Standing, &str))| Candidate {
            id,
            address: address.parse().ok(),
            standing: *standing,
        };
        (0..).zip(all).map(candidate).collect()
    }

    const A: &str = "10.0.0.1";
    const B: &str = "10.0.0.2";

    /// INV-66.
    #[test]
    fn the_least_valuable_connection_makes_room() {
        for (groups, expected) in [
            (&[(15, Anonymous, A)][..], None),
            (&[(15, Busy, A), (2, Closing, A)], None),
            (&[(8, Idle, A), (1, Anonymous, A), (7, Anonymous, B)], Some(Abort(9))),
            (
                &[(8, Member, A), (6, Busy, A), (1, Idle, A), (1, Anonymous, B)],
                Some(Drain(14)),
            ),
            (&[(8, Member, A), (6, Busy, A), (2, Busy, B)], Some(Drain(13))),
            (&[(2, Member, A), (13, Member, B), (1, Idle, A)], Some(Drain(14))),
            (&[(4, Busy, A), (9, Closing, A)], None),
            (&[(15, Busy, A), (3, Closing, A)], Some(Abort(15))),
        ] {
            assert_eq!(make_room(&open(groups), 16), expected, "{groups:?}");
        }
    }

    #[test]
    fn anonymous_connections_have_their_own_cap() {
        assert_eq!(make_room(&open(&[(ANONYMOUS_MAX - 1, Anonymous, A)]), 100_000), None);
        let flood = open(&[(1, Idle, A), (ANONYMOUS_MAX, Anonymous, A)]);
        assert_eq!(make_room(&flood, 100_000), Some(Abort(1)));
    }

    #[test]
    fn an_ipv6_network_is_one_source() {
        let groups = [(1, Anonymous, A), (1, Anonymous, "fd00::1"), (1, Anonymous, "fd00::2")];
        assert_eq!(make_room(&open(&groups), 3), Some(Abort(1)));
    }

    #[test]
    fn only_the_largest_slow_connections_are_closed() {
        let usage = |(id, pinned, transferred)| Usage {
            id,
            pinned,
            transferred,
        };
        let usages = [(1, 900, 900), (2, 100, 0), (3, 800, 10), (4, 300, 0), (5, 400, 0)].map(usage);
        assert_eq!(slow_connections(usages.to_vec(), 400), [3, 5]);
    }
}
