//! Keeps the node's [`Generations`] in its data directory (INV-122).
//!
//! ```text
//! GENERATION := [ { number, seen: { node: [process, number] }, is_rolled_back }, CRC-32C of that object ]
//! ```
//! The checksum matters because a wrong number would stop another node. Without the file, a node starts at 0 and has
//! seen nothing, so deleting it on all nodes makes a region accept the directories that it has.

use crate::identity::{DataDir, Excluded};
use anyhow::{Context, Result, anyhow};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{NodeId, Reason};
use tidemark_runtime::fs::replace_file;
use tidemark_runtime::{CancellationToken, SharedClock, next_tick};
use tidemark_services::NodeClients;
use tidemark_services::internode::generation::{Generation, Generations, rolled_back};

/// The file's name in the data directory.
pub(crate) const FILE: &str = "GENERATION";

const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// What an interval in contact with the region adds. A start adds 1, so that an old copy does not catch up by
/// restarting or waiting while it is alone.
const CONTACT_STEP: u64 = 1_000;

#[derive(Default, Serialize, Deserialize)]
struct Saved {
    number: u64,
    seen: BTreeMap<u64, (u64, u64)>,
    is_rolled_back: bool,
}

impl Saved {
    fn checksum(&self) -> u32 {
        crc32c::crc32c(&serde_json::to_vec(self).expect("numbers always serialize"))
    }
}

/// Reads the file. Fails if it is corrupt, or if the region has rejected this directory before.
pub(crate) fn load(data: &DataDir, process: u64) -> Result<Generations> {
    let path = data.join(FILE);
    let saved = match std::fs::read(&path) {
        Ok(bytes) => serde_json::from_slice::<(Saved, u32)>(&bytes)
            .ok()
            .and_then(|(saved, checksum)| (saved.checksum() == checksum).then_some(saved))
            .with_context(|| {
                let (path, advice) = (path.display(), data.rejoin_advice());
                format!("{path} is corrupt. If this is the only node of its region, delete the file. {advice}")
            })?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Saved::default(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    if saved.is_rolled_back {
        let error = rolled_back(NodeId(data.identity().node));
        return Err(Excluded(anyhow!(
            "{}: {}; {}",
            error.reason(),
            error.message(),
            error.next_action()
        ))
        .into());
    }
    let seen = saved.seen.into_iter();
    let seen = seen.map(|(node, (process, number))| (NodeId(node), Generation { process, number }));
    let number = saved.number;
    Ok(Generations::new(Generation { process, number }, seen.collect()))
}

/// Raises the generation before the node pings or serves, so that a copy of the stopped node is old from then on.
pub(crate) async fn raise_at_start(data: &DataDir, peers: &NodeClients) {
    save(&data.join(FILE), peers, 1).await;
}

/// Raises the generation while other nodes are in contact, and saves a last time at `shutdown`.
pub(crate) async fn run(path: PathBuf, peers: Arc<NodeClients>, clock: SharedClock, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            biased;
            _ = peers.fatal_rejection() => break,
            () = shutdown.cancelled() => break,
            () = peers.generations().node_started() => {}
            () = next_tick(&clock, SAVE_INTERVAL) => {}
        }
        if peers.generations().take_contact() {
            save(&path, &peers, CONTACT_STEP).await;
        }
    }
    save(&path, &peers, 0).await;
}

async fn save(path: &Path, peers: &NodeClients, step: u64) {
    let (number, seen) = peers.generations().current();
    let seen = seen.iter().map(|(node, seen)| (node.0, (seen.process, seen.number)));
    let saved = Saved {
        number: number + step,
        seen: seen.collect(),
        is_rolled_back: peers
            .rejection()
            .is_some_and(|error| error.reason() == Reason::NodeRolledBack),
    };
    let bytes = serde_json::to_vec(&(&saved, saved.checksum())).expect("numbers always serialize");
    let path = path.to_owned();
    // A full or failing disk is reported by the components that depend on it.
    if let Ok(Ok(())) = tidemark_runtime::spawn_blocking(move || replace_file(&path, &bytes)).await {
        peers.generations().announce(saved.number);
    }
}
