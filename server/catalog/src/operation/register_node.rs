//! The `RegisterNode` command, which records a node's address, zone and incarnation at every start, and `JoinNode`,
//! which first chooses its ID. Both are idempotent.

use crate::command::Command;
use crate::command::CommandOutput;
use crate::limits::{ADDRESS_BYTES_MAX, INCARNATION_BYTES_MAX, NODES_MAX, VERSION_BYTES_MAX};
use crate::record::NodeRecord;
use crate::state::{CatalogState, Outcome};
use crate::view::CatalogView;
use tidemark_base::names::check_name;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, Result};

/// Applies either command, which was issued at `issued_ms`.
pub(crate) fn run(state: &mut CatalogState, command: &Command, issued_ms: u64) -> Result<Outcome> {
    let (Command::RegisterNode {
        id,
        address,
        zone,
        version,
        supported,
        incarnation,
        ..
    }
    | Command::JoinNode {
        id,
        address,
        zone,
        version,
        supported,
        incarnation,
    }) = command.clone()
    else {
        return Err(Error::internal("the command does not register a node"));
    };
    let record = |registered_ms| NodeRecord {
        id,
        address,
        confirmed_address: None,
        zone,
        version,
        supported,
        registered_ms,
        incarnation,
        state: Default::default(),
        liveness: Default::default(),
        replicas_max: None,
    };
    match command {
        Command::RegisterNode { now_ms, .. } => apply(state, record(*now_ms)),
        _ => join(state, record(issued_ms)),
    }
}

/// Registers a new node. INV-57: it never gets the ID of another node, not even of a seed that has only voted so far.
pub(crate) fn join(state: &mut CatalogState, mut record: NodeRecord) -> Result<Outcome> {
    let view = &state.view;
    let is_same = |old: &&NodeRecord| old.incarnation == record.incarnation && !old.incarnation.is_empty();
    if let Some(old) = view.nodes.values().find(is_same) {
        record.id = old.id;
    } else {
        let used = || view.nodes.keys().chain(&view.removed).chain(&state.seeds);
        if record.id.0 == 0 {
            record.id = NodeId(used().max().map_or(0, |last| last.0).saturating_add(1));
        }
        let id = record.id;
        if used().any(|used| *used == id) {
            let reason = if view.removed.contains(&id) {
                Reason::NodeRemoved
            } else {
                Reason::NodeIdInUse
            };
            let message = format!("the ID of {id} has been used in this region, and IDs are never reused");
            return Err(Error::new(ErrorKind::FailedPrecondition, reason, message)
                .object(id.to_string())
                .action("remove node.id from the settings, so that an ID is assigned"));
        }
    }
    let output = CommandOutput::Node(record.id);
    let changed = apply(state, record)?.changed;
    Ok(Outcome { changed, output })
}

/// Adds or replaces the record. An unchanged registration keeps its original time.
pub(crate) fn apply(state: &mut CatalogState, mut record: NodeRecord) -> Result<Outcome> {
    if record.id.0 == 0 {
        return Err(Error::invalid(Reason::RequestInvalid, "node ID 0 is reserved").object("node 0"));
    }
    check_name("zone", &record.zone)?;
    check_address(&record.address)?;
    if record.version.len() > VERSION_BYTES_MAX {
        return Err(Error::invalid(
            Reason::RequestInvalid,
            format!("a version has at most {VERSION_BYTES_MAX} bytes"),
        ));
    }
    if record.incarnation.len() > INCARNATION_BYTES_MAX {
        let message = format!("an incarnation has at most {INCARNATION_BYTES_MAX} bytes");
        return Err(Error::invalid(Reason::RequestInvalid, message));
    }
    state.view.check_not_removed(record.id)?;
    record.supported.check("the region", state.view.version)?;
    record.confirmed_address = confirmed_address(&state.view, &record);
    let nodes = &mut state.view.nodes;
    if let Some(old) = nodes.get(&record.id) {
        old.check_incarnation(&record.incarnation)?;
        (record.state, record.replicas_max) = (old.state, old.replicas_max);
        let unchanged = NodeRecord {
            registered_ms: old.registered_ms,
            ..record.clone()
        };
        if *old == unchanged {
            return Ok(Outcome::unchanged(CommandOutput::Done));
        }
    } else if nodes.len() >= NODES_MAX {
        let message = format!("a region can have at most {NODES_MAX} nodes");
        return Err(Error::new(ErrorKind::FailedPrecondition, Reason::LimitReached, message));
    }
    nodes.insert(record.id, record);
    Ok(Outcome::changed(CommandOutput::Done))
}

/// INV-45: a node cannot confirm its own move, and a new node in a copy must not confirm the others. Without peers
/// there is nothing to protect.
fn confirmed_address(view: &CatalogView, record: &NodeRecord) -> Option<String> {
    match view.nodes.get(&record.id) {
        _ if view.peers.is_empty() => Some(record.address.clone()),
        Some(old) => old.confirmed_address.clone(),
        None if view.nodes.values().any(NodeRecord::is_moved) => None,
        None => Some(record.address.clone()),
    }
}

/// Checks the form `host:port`; `[::1]:7400` for IPv6.
pub fn check_address(address: &str) -> Result<()> {
    let good = address.len() <= ADDRESS_BYTES_MAX
        && address.rsplit_once(':').is_some_and(|(host, port)| {
            let bracketed = host.starts_with('[') && host.ends_with(']') && host.len() > 2;
            let bare = !host.is_empty() && !host.contains([':', '[', ']']);
            let clean = host
                .bytes()
                .all(|b| b.is_ascii_graphic() && !matches!(b, b'/' | b'@' | b'"' | b'\\'));
            (bracketed || bare) && clean && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
    if good {
        return Ok(());
    }
    let shown: String = address.chars().take(80).collect();
    Err(
        Error::invalid(Reason::RequestInvalid, format!("{shown:?} is not an address"))
            .action("use host:port, for example 10.0.0.5:7400 or [::1]:7400"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        for good in ["localhost:7400", "10.0.0.1:1", "[::1]:65535", "a-b.example.org:80"] {
            assert!(check_address(good).is_ok(), "{good}");
        }
        let long = format!("{}:1", "a".repeat(ADDRESS_BYTES_MAX));
        for bad in [
            "",
            "a",
            ":1",
            "a:",
            "a:0",
            "a:65536",
            "::1:5",
            "http://a:1",
            "a b:1",
            "[]:1",
            &long,
        ] {
            assert!(check_address(bad).is_err(), "{bad}");
        }
    }
}
