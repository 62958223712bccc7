//! Chooses one of the configured regions for a command that must work while the first is lost.
//!
//! The command then stays in that region, so that all it reports and changes concerns the one that was named on stderr.

use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::stderr::say;
use futures::future::join_all;
use std::time::Duration;
use tidemark_client::{Client, RegionEndpoints, TableInfo};
use tokio::sync::watch;

/// How long a region that has responded may take to describe its tables. It allows for an election, or for
/// three requests over slow links.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a silent region is waited for if another one meets the need.
const PATIENCE: Duration = Duration::from_secs(3);

/// What a command needs of its region.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need<'a> {
    /// The region can create or change this table. A region that has the table and knows the table's owner comes first.
    Schema(&'a str),
    /// The region has this name, and knows the owners of these tables. If `tables` is empty, the region knows the
    /// owners of all tables.
    Region { name: &'a str, tables: &'a [String] },
    /// The region has these tables and knows their owners. An empty list stands for all tables that the other regions
    /// replicate with the region.
    Tables(&'a [String]),
    /// The region has a complete and current copy of this table.
    Copy(&'a str),
}

/// What a region that has responded says about itself.
#[derive(Debug)]
struct Seen {
    name: String,
    /// `None` if it could not list them.
    tables: Option<Vec<TableInfo>>,
    /// Whether the region's copy of the table is incomplete. This is determined only for [`Need::Copy`].
    is_incomplete: bool,
    /// Whether the region's copy of the table is stale. This is determined only for [`Need::Copy`].
    is_stale: bool,
}

/// Why another region is preferred, the least serious reason first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Objection {
    Stale,
    /// Another region knows a later owner of this table.
    Outdated {
        table: String,
        owner: String,
    },
    Incomplete,
    // A copy that is slow to respond is better than none, which a backup would take for an empty table.
    Unavailable,
    Lacks(String),
    /// The region does not report its tables, as with `Unavailable`, and the command needs the catalog's quorum.
    CannotCommit,
}

/// Connects to the first region that meets the need, or else to the one that comes closest.
pub(crate) async fn connect(context: &Context, timeout: Duration, need: Need<'_>) -> Result<Client> {
    let regions = context.regions()?;
    let is_choice = regions.len() > 1;
    let is_met = watch::Sender::new(false);
    let visit = async |region: &RegionEndpoints| {
        let client = tokio::select! {
            biased;
            client = context.client_of_region(timeout, region.clone()) => client?,
            failure = passed_over(is_met.subscribe()) => return Err(failure),
        };
        let seen = survey(&client, is_choice.then_some(need)).await;
        if meets(&seen, need) {
            is_met.send_replace(true);
        }
        Ok::<_, Failure>((client, seen))
    };
    let (mut clients, mut seen, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (region, visited) in regions.iter().zip(join_all(regions.iter().map(visit)).await) {
        match visited {
            Ok((client, region)) => {
                clients.push(client);
                seen.push(region);
            }
            Err(failure) => failures.push((region.addresses.join(","), failure)),
        }
    }
    let Some(chosen) = choose(&seen, need) else {
        return Err(match (failures.into_iter().next(), need) {
            (None, Need::Region { name, .. }) => {
                Failure::usage(format!("region {name} is not one of the connection's"))
                    .hint(format!("run it with --address and the nodes of {name}"))
            }
            (failure, _) => failure.map_or_else(|| Failure::usage("no region is configured"), |(_, failure)| failure),
        });
    };
    if let (Need::Region { name, .. }, Some(Objection::Outdated { table, owner })) =
        (need, objection(&seen[chosen], &seen, need))
    {
        let message = format!("{owner} has taken over table {table}, and {name} has not learned that yet");
        let hint = format!("restore the link; then: tidemark dr switchover {table} --to {name}");
        return Err(Failure::new(ExitStatus::Rejected, message).hint(hint));
    }
    if is_choice {
        let silent = failures
            .iter()
            .map(|(at, failure)| format!("; the region at {at} is unavailable: {failure}"));
        let passed = seen[..chosen].iter().filter_map(|region| describe(region, &seen, need));
        let reasons: String = silent.chain(passed).collect();
        say(format_args!("using region {}{reasons}", seen[chosen].name));
    }
    Ok(clients.swap_remove(chosen))
}

/// Resolves when a region that is still silent is no longer waited for.
async fn passed_over(mut is_met: watch::Receiver<bool>) -> Failure {
    tokio::time::sleep(PATIENCE).await;
    // The sender outlives this future, so this cannot fail.
    let _ = is_met.wait_for(|is_met| *is_met).await;
    Failure::new(ExitStatus::Unavailable, "it has not responded")
}

/// Whether the region would do, as far as it can tell itself.
fn meets(region: &Seen, need: Need<'_>) -> bool {
    match need {
        Need::Region { name, .. } => region.name == name,
        Need::Schema(_) => region.tables.is_some(),
        _ => objection(region, &[], need).is_none(),
    }
}

/// With no `need`, there is no choice to make, and the region is not asked.
async fn survey(client: &Client, need: Option<Need<'_>>) -> Seen {
    let admin = client.admin();
    let unanswered = || Seen {
        name: client.active_region(),
        tables: None,
        is_incomplete: false,
        is_stale: false,
    };
    let ask = async {
        let need = need?;
        let mut seen = unanswered();
        let tables = admin.list_tables().await.ok()?;
        let is_copy = |table: &&TableInfo| matches!(need, Need::Copy(name) if name == table.name);
        if let Some(table) = tables.iter().find(is_copy).filter(|table| !table.peers.is_empty()) {
            let links = admin.replication_status(Some(&table.name), false).await.ok()?;
            seen.is_incomplete = links.iter().any(|link| link.incomplete);
            seen.is_stale = client.table(&table.name).is_stale().await.ok()?;
        }
        seen.tables = Some(tables);
        Some(seen)
    };
    let answered = tokio::time::timeout(SURVEY_TIMEOUT, ask).await;
    answered.ok().flatten().unwrap_or_else(unanswered)
}

fn choose(seen: &[Seen], need: Need<'_>) -> Option<usize> {
    match need {
        Need::Region { name, .. } => seen.iter().position(|region| region.name == name),
        _ => (0..seen.len()).min_by_key(|at| objection(&seen[*at], seen, need)),
    }
}

fn objection(region: &Seen, all: &[Seen], need: Need<'_>) -> Option<Objection> {
    let named: Vec<&str> = match need {
        Need::Schema(_) if region.tables.is_none() => return Some(Objection::CannotCommit),
        Need::Region { tables: names, .. } | Need::Tables(names) => names.iter().map(String::as_str).collect(),
        Need::Copy(name) | Need::Schema(name) => vec![name],
    };
    let Some(tables) = &region.tables else {
        return Some(Objection::Unavailable);
    };
    let own = |name: &str| tables.iter().find(|table| table.name == name);
    // A redeployed region may have a table of the same name, which has never received the data.
    let is_wanted = |table: &&TableInfo| named.is_empty() || named.contains(&table.name.as_str());
    let of_all = all.iter().flat_map(|other| other.tables.iter().flatten());
    let shared = of_all
        .filter(is_wanted)
        .filter(|table| table.peers.contains(&region.name));
    let unlinked = shared
        .clone()
        .find(|table| own(&table.name).is_none_or(|own| own.ownership.is_none()));
    let missing = named.iter().copied().find(|name| own(name).is_none());
    let lacks = missing.or(unlinked.map(|table| table.name.as_str()));
    let outdated = shared.clone().find_map(|theirs| outdated(own(&theirs.name)?, theirs));
    if matches!(need, Need::Region { .. }) {
        return outdated;
    }
    let objections = [
        lacks.map(|name| Objection::Lacks(name.to_owned())),
        region.is_incomplete.then_some(Objection::Incomplete),
        outdated,
        region.is_stale.then_some(Objection::Stale),
    ];
    objections.into_iter().flatten().max()
}

/// Compares the owners that two regions know for one table.
fn outdated(own: &TableInfo, theirs: &TableInfo) -> Option<Objection> {
    let ours = own.ownership.as_ref()?;
    let later = theirs.ownership.as_ref().filter(|other| other.epoch > ours.epoch)?;
    (later.owner != ours.owner).then(|| Objection::Outdated {
        table: own.name.clone(),
        owner: later.owner.clone(),
    })
}

fn describe(region: &Seen, all: &[Seen], need: Need<'_>) -> Option<String> {
    let name = &region.name;
    Some(match objection(region, all, need)? {
        Objection::Stale => format!("; {name} has not caught up"),
        Objection::Outdated { table, owner } => format!("; {name} has not learned that {owner} owns {table}"),
        Objection::Incomplete => format!("; the copy in {name} is incomplete"),
        Objection::Unavailable | Objection::CannotCommit => format!("; {name} does not report its tables"),
        Objection::Lacks(table) => format!("; {name} has no copy of {table}"),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use tidemark_client::{Ownership, ReplicationMode};

    /// The table `t`, which west owns if it has peers.
    pub(crate) fn table(peers: &[&str]) -> TableInfo {
        TableInfo {
            history: Default::default(),
            state: Default::default(),
            name: "t".into(),
            id: 1,
            families: Vec::new(),
            max_future: Duration::ZERO,
            precision: Default::default(),
            max_rpo: None,
            rpo_throttle: false,
            tablets: 1,
            split_at: Vec::new(),
            revision: 1,
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
            ownership: (!peers.is_empty()).then(|| Ownership {
                mode: ReplicationMode::ActivePassive,
                owner: "west".into(),
                epoch: 2,
                switching_to: None,
                failback: None,
            }),
            history_window: None,
            changes_window: None,
            is_local: false,
            is_benchmark: false,
            created_at: None,
            cluster_version: Default::default(),
            ttl_changes: Vec::new(),
            rollups: Vec::new(),
            restore: None,
            rollup: None,
        }
    }

    fn region(name: &str, tables: Option<Vec<TableInfo>>, is_incomplete: bool) -> Seen {
        Seen {
            name: name.into(),
            tables,
            is_incomplete,
            is_stale: false,
        }
    }

    #[test]
    fn the_first_region_is_used_unless_the_second_is_better() {
        let chosen = |east, is_incomplete, west_peer, need| {
            let west = region("west", Some(vec![table(&[west_peer])]), false);
            choose(&[region("east", east, is_incomplete), west], need)
        };
        let (linked, unlinked) = (|| Some(vec![table(&["west"])]), || Some(vec![table(&[])]));
        for need in [Need::Copy("t"), Need::Tables(&[])] {
            assert_eq!(chosen(linked(), false, "east", need), Some(0));
            assert_eq!(chosen(None, false, "east", need), Some(1), "no quorum");
            assert_eq!(chosen(Some(Vec::new()), false, "east", need), Some(1), "wiped");
            assert_eq!(chosen(unlinked(), false, "east", need), Some(1), "redeployed");
            assert_eq!(chosen(unlinked(), false, "north", need), Some(0), "another table");
        }
        assert_eq!(chosen(linked(), true, "east", Need::Copy("t")), Some(1));
        let named = |name| Need::Region { name, tables: &[] };
        assert_eq!(chosen(linked(), false, "east", named("west")), Some(1));
        assert_eq!(chosen(linked(), false, "east", named("north")), None);
        assert_eq!(chosen(linked(), false, "east", Need::Schema("new")), Some(0));
        assert_eq!(chosen(None, false, "east", Need::Schema("new")), Some(1));
        assert_eq!(chosen(Some(Vec::new()), false, "east", Need::Schema("t")), Some(1));
    }

    #[test]
    fn a_deposed_owner_is_passed_over() {
        let mut deposed = table(&["west"]);
        let ownership = deposed.ownership.as_mut().unwrap();
        ownership.owner = "east".into();
        ownership.epoch = 1;
        let seen = [
            region("east", Some(vec![deposed]), false),
            region("west", Some(vec![table(&["east"])]), false),
        ];
        assert_eq!(choose(&seen, Need::Tables(&[])), Some(1));
        assert_eq!(choose(&seen, Need::Schema("t")), Some(1));
        let promoting_east = Need::Region {
            name: "east",
            tables: &[],
        };
        let refusal = objection(&seen[0], &seen, promoting_east);
        assert!(matches!(refusal, Some(Objection::Outdated { .. })));
    }

    #[test]
    fn an_empty_table_is_not_backed_up_in_place_of_an_incomplete_copy() {
        let east = region("east", Some(vec![table(&[])]), false);
        let west = region("west", Some(vec![table(&["east"])]), true);
        assert_eq!(choose(&[east, west], Need::Copy("t")), Some(1));
    }
}
