//! `tidemark node`: lists, drains, activates and decommissions the region's nodes.
//!
//! The region carries a drain out by itself. The commands only record and watch it, so they can be repeated.

use crate::confirm::confirm;
use crate::context::Context;
use crate::failure::{ExitStatus, Failure, Result};
use crate::output::{Record, print_report};
use crate::syntax::size::format_size;
use clap::Subcommand;
use std::time::{Duration, Instant};
use tidemark_client::{Admin, NodeList, NodePlacement, NodeState};

/// The interval between two requests for the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two progress lines.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// An unchanged progress line is repeated after this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a wait goes on without a current node list or a tablet's leader, unless `--timeout` is given.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The `node` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the nodes with their states and replicas
    #[command(before_help = "Examples:\n  tidemark node list")]
    List,
    /// Move all replicas off a node, and wait until it is empty
    #[command(before_help = "Examples:\n  tidemark node drain 4\n  tidemark node drain 4 --no-wait")]
    Drain {
        /// The node's ID, such as 4 or n4
        #[arg(value_parser = node_arg)]
        id: u64,
        /// Return once the drain has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Let a node hold replicas again, which cancels its drain or decommissioning
    #[command(before_help = "Examples:\n  tidemark node activate 4")]
    Activate {
        /// The node's ID, such as 4 or n4
        #[arg(value_parser = node_arg)]
        id: u64,
    },
    /// Replace the replicas of a running or dead node, remove it permanently, and wait until that is done
    #[command(before_help = "Examples:\n  tidemark node decommission 2 --yes")]
    Decommission {
        /// The node's ID, such as 2 or n2
        #[arg(value_parser = node_arg)]
        id: u64,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Return once the decommissioning has started
        #[arg(long)]
        no_wait: bool,
    },
}

fn node_arg(text: &str) -> std::result::Result<u64, String> {
    let id = text.strip_prefix('n').unwrap_or(text).parse();
    id.map_err(|_| "expected a node ID such as 4 or n4; see: tidemark node list".to_owned())
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<()> {
    let admin = context.admin().await?;
    // This also tells the client the other nodes' addresses, before the node that it talks to may be removed.
    let list = admin.list_nodes().await?;
    let (id, goal, no_wait) = match command {
        Command::List => return print(&list, context),
        Command::Activate { id } => {
            admin.activate_node(id).await?;
            eprintln!("n{id} is active");
            return Ok(());
        }
        Command::Drain { id, no_wait } => {
            admin.drain_node(id).await?;
            (id, NodeState::Draining, no_wait)
        }
        Command::Decommission { id, yes, no_wait } => {
            if !list.removed.contains(&id) {
                let consequences: Vec<String> = list.node(id).into_iter().flat_map(consequences).collect();
                confirm(&format!("decommissioning n{id}"), &consequences, yes)?;
                admin.decommission_node(id).await?;
            }
            (id, NodeState::Decommissioning, no_wait)
        }
    };
    if no_wait && !list.removed.contains(&id) {
        eprintln!("n{id} is {goal}; to follow it: tidemark node list");
        return Ok(());
    }
    wait(&admin, id, goal, context.timeout_or(OUTAGE_TIMEOUT)).await
}

fn consequences(node: &NodePlacement) -> [String; 2] {
    let (address, zone, liveness) = (&node.address, &node.zone, node.liveness());
    let (replicas, size) = (node.replicas, format_size(node.replica_bytes));
    [
        format!("the node at {address} (zone {zone}, {liveness}) is removed, and can never start with its data again"),
        format!("its {replicas} replicas ({size}) are first copied to other nodes"),
    ]
}

/// How far a drain or decommissioning is.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Done(String),
    Running(String),
    /// A tablet has no leader, so its replica cannot move.
    Stalled(String),
    Cancelled(NodeState),
    /// The list may be from before the command.
    Unknown,
}

fn progress(list: &NodeList, id: u64, goal: NodeState) -> Progress {
    if list.removed.contains(&id) {
        return Progress::Done(format!(
            "n{id} is removed; its process exits, and its data directory can be deleted"
        ));
    }
    let Some(node) = list.node(id).filter(|_| !list.stale) else {
        return Progress::Unknown;
    };
    if node.state() != goal && node.state() != NodeState::Decommissioning {
        return Progress::Cancelled(node.state());
    }
    if node.waiting_for.is_empty() {
        return Progress::Done(format!(
            "n{id} is drained; to use it again: tidemark node activate {id}"
        ));
    }
    let (replicas, size, awaited) = (node.replicas, format_size(node.replica_bytes), &node.waiting_for);
    let line = format!("n{id}: {replicas} replicas ({size}) left; waiting for {awaited}");
    if awaited.starts_with("a leader of") {
        Progress::Stalled(line)
    } else {
        Progress::Running(line)
    }
}

/// Reports the progress until the goal is reached. Only an outage has a time limit, because a drain can take hours.
async fn wait(admin: &Admin, id: u64, goal: NodeState, outage_timeout: Duration) -> Result<()> {
    let mut shown: Option<(String, Instant)> = None;
    let mut current_at = Instant::now();
    loop {
        let outage = match admin.list_nodes().await.map(|list| progress(&list, id, goal)) {
            Ok(Progress::Done(line)) => {
                eprintln!("{line}");
                return Ok(());
            }
            Ok(Progress::Cancelled(state)) => {
                let message = format!("another command has made n{id} {state}");
                return Err(Failure::new(ExitStatus::Rejected, message));
            }
            Ok(Progress::Running(line)) => {
                show(&mut shown, line, goal);
                current_at = Instant::now();
                None
            }
            Ok(Progress::Stalled(line)) => {
                show(&mut shown, line, goal);
                Some("one of its tablets has no leader".to_owned())
            }
            Ok(Progress::Unknown) => Some("the catalog has no leader".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(cause) = outage.filter(|_| current_at.elapsed() >= outage_timeout) {
            let failure = Failure::new(ExitStatus::Unavailable, format!("cannot follow n{id}: {cause}"));
            return Err(failure.hint("the region continues by itself; run tidemark cluster health, then repeat this"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn show(shown: &mut Option<(String, Instant)>, line: String, goal: NodeState) {
    match shown {
        None => eprintln!("{goal}; Ctrl-C leaves it running"),
        Some((last, at)) if at.elapsed() < if *last == line { REPEAT_INTERVAL } else { LINE_INTERVAL } => return,
        Some(_) => {}
    }
    eprintln!("{line}");
    *shown = Some((line, Instant::now()));
}

fn print(list: &NodeList, context: &Context) -> Result<()> {
    if list.stale {
        eprintln!("warning: the catalog has no reachable leader, so this list may be out of date");
    }
    let columns = [
        "node",
        "address",
        "zone",
        "state",
        "liveness",
        "replicas",
        "replica_bytes",
        "incoming",
        "leaders",
        "catalog_voter",
        "waiting_for",
    ];
    print_report(context.format, &columns, list.nodes.iter().map(Record::of))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(state: NodeState, waiting_for: &str, stale: bool) -> NodeList {
        let node = NodePlacement {
            node: 4,
            state: state.into(),
            waiting_for: waiting_for.into(),
            ..NodePlacement::default()
        };
        NodeList {
            nodes: vec![node],
            removed: vec![2],
            stale,
        }
    }

    #[test]
    fn only_a_current_list_or_a_removal_ends_a_wait() {
        use NodeState::{Active, Decommissioning, Draining};
        let drain = |state, waiting_for, stale| progress(&list(state, waiting_for, stale), 4, Draining);
        assert!(matches!(drain(Draining, "", false), Progress::Done(_)));
        assert!(matches!(drain(Draining, "copies", false), Progress::Running(_)));
        assert!(matches!(
            drain(Draining, "a leader of tablet-2", false),
            Progress::Stalled(_)
        ));
        assert_eq!(drain(Active, "", false), Progress::Cancelled(Active));
        assert_eq!(drain(Active, "", true), Progress::Unknown);
        assert_eq!(drain(Draining, "", true), Progress::Unknown);
        let decommission = |id| progress(&list(Draining, "", false), id, Decommissioning);
        assert_eq!(decommission(4), Progress::Cancelled(Draining));
        assert!(matches!(decommission(2), Progress::Done(_)));
    }
}
