//! Finds the links that a table's mesh lacks. Writes are never forwarded (R14), so two regions that share a table only
//! through a third never receive each other's writes.

use std::collections::BTreeSet;

/// The missing links that `here` can infer from one peer: `ours` are the table's peers here, and `theirs` are its
/// peers at `peer` other than this region. Returns one warning for each.
pub(crate) fn warnings(table: &str, here: &str, ours: &[&str], peer: &str, theirs: &[String]) -> Vec<String> {
    let ours: BTreeSet<&str> = ours.iter().copied().filter(|name| *name != peer).collect();
    let theirs: BTreeSet<&str> = theirs.iter().map(String::as_str).collect();
    let describe = |one: &str, other: &str| {
        let (one, other) = (one.min(other), one.max(other));
        format!(
            "incomplete mesh: {one} and {other} are not linked, so neither receives the other's writes to {table} \
             (run in region {one}: tidemark replication enable {table} --peer {other})"
        )
    };
    let missing_here = theirs.difference(&ours).map(|third| describe(here, third));
    let missing_there = ours.difference(&theirs).map(|third| describe(peer, third));
    missing_here.chain(missing_there).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_and_the_ends_of_a_chain_name_the_same_link() {
        let at_end = warnings("t", "north", &["west"], "west", &["east".into()]);
        assert_eq!(at_end, warnings("t", "west", &["east", "north"], "east", &[]));
        assert!(at_end.len() == 1 && at_end[0].contains("region east: tidemark replication enable t --peer north"));
    }

    #[test]
    fn a_pair_and_a_full_mesh_are_complete() {
        assert!(warnings("t", "east", &["west"], "west", &[]).is_empty());
        assert!(warnings("t", "east", &["north", "west"], "west", &["north".into()]).is_empty());
    }
}
