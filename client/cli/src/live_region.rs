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

/// How long a region that has responded may take to describe its tables. It allows for an election.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a silent region is waited for if another one meets the need.
const PATIENCE: Duration = Duration::from_secs(3);

/// What a command needs of its region.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need<'a> {
    /// It is the region of this name.
    Region(&'a str),
    /// It has these tables; with no names, all that the other regions replicate with it.
    Tables(&'a [String]),
    /// It has a complete copy of this table.
    Copy(&'a str),
}

/// What a region that has responded says about itself.
#[derive(Debug)]
struct Seen {
    name: String,
    /// `None` if it could not list them.
    tables: Option<Vec<TableInfo>>,
    /// Only for [`Need::Copy`].
    is_incomplete: bool,
}

/// Why another region is preferred, the least serious reason first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Objection {
    Incomplete,
    // A copy that is slow to respond is better than none, which a backup would take for an empty table.
    Unavailable,
    Lacks(String),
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
        let seen = survey(&client, Some(need).filter(|_| is_choice)).await;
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
            (None, Need::Region(name)) => Failure::usage(format!("region {name} is not one of the connection's"))
                .hint(format!("run it with --address and the nodes of {name}")),
            (failure, _) => failure.map_or_else(|| Failure::usage("no region is configured"), |(_, failure)| failure),
        });
    };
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
        Need::Region(name) => region.name == name,
        _ => objection(region, &[], need).is_none(),
    }
}

async fn survey(client: &Client, need: Option<Need<'_>>) -> Seen {
    let admin = client.admin();
    let ask = async {
        let need = need.filter(|need| !matches!(need, Need::Region(_)))?;
        let tables = admin.list_tables().await.ok()?;
        let is_copy = |table: &&TableInfo| matches!(need, Need::Copy(name) if name == table.name);
        let links = match tables.iter().find(is_copy).filter(|table| !table.peers.is_empty()) {
            Some(table) => admin.replication_status(Some(&table.name), false).await.ok()?,
            None => Vec::new(),
        };
        Some((tables, links.iter().any(|link| link.incomplete)))
    };
    let (tables, is_incomplete) = tokio::time::timeout(SURVEY_TIMEOUT, ask).await.ok().flatten().unzip();
    Seen {
        name: client.active_region(),
        tables,
        is_incomplete: is_incomplete.unwrap_or(false),
    }
}

fn choose(seen: &[Seen], need: Need<'_>) -> Option<usize> {
    match need {
        Need::Region(name) => seen.iter().position(|region| region.name == name),
        _ => (0..seen.len()).min_by_key(|at| objection(&seen[*at], seen, need)),
    }
}

fn objection(region: &Seen, all: &[Seen], need: Need<'_>) -> Option<Objection> {
    let named: Vec<&str> = match need {
        Need::Region(_) => return None,
        Need::Tables(names) => names.iter().map(String::as_str).collect(),
        Need::Copy(name) => vec![name],
    };
    let Some(tables) = &region.tables else {
        return Some(Objection::Unavailable);
    };
    let own = |name: &str| tables.iter().find(|table| table.name == name);
    // A redeployed region may have a table of the same name, which has never received the data.
    let mut theirs = all.iter().flat_map(|other| other.tables.iter().flatten());
    let unlinked = theirs.find(|table| {
        let is_wanted = named.is_empty() || named.contains(&table.name.as_str());
        is_wanted && table.peers.contains(&region.name) && own(&table.name).is_none_or(|own| own.ownership.is_none())
    });
    let missing = named.iter().copied().find(|name| own(name).is_none());
    match missing.or(unlinked.map(|table| table.name.as_str())) {
        Some(name) => Some(Objection::Lacks(name.to_owned())),
        None => region.is_incomplete.then_some(Objection::Incomplete),
    }
}

fn describe(region: &Seen, all: &[Seen], need: Need<'_>) -> Option<String> {
    let name = &region.name;
    Some(match objection(region, all, need)? {
        Objection::Incomplete => format!("; the copy in {name} is incomplete"),
        Objection::Unavailable => format!("; {name} does not report its tables"),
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
            restore: None,
            rollup: None,
        }
    }

    fn region(name: &str, tables: Option<Vec<TableInfo>>, is_incomplete: bool) -> Seen {
        Seen {
            name: name.into(),
            tables,
            is_incomplete,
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
        assert_eq!(chosen(linked(), false, "east", Need::Region("west")), Some(1));
        assert_eq!(chosen(linked(), false, "east", Need::Region("north")), None);
    }

    #[test]
    fn an_empty_table_is_not_backed_up_in_place_of_an_incomplete_copy() {
        let east = region("east", Some(vec![table(&[])]), false);
        let west = region("west", Some(vec![table(&["east"])]), true);
        assert_eq!(choose(&[east, west], Need::Copy("t")), Some(1));
    }
}
