//! [`VersionGate`]: keeps the cluster version of a node's data directory ahead of its data.
//!
//! **INV-119** A node records a cluster version before it stores any data of it, so that an older release refuses the
//! directory before it opens anything. A version arrives in two ways, and both pass the gate: the catalog applies it,
//! or another node names it in a request. The second covers log entries and snapshots that overtake the catalog.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use tidemark_base::{ClusterVersion, Error, Result};
use tidemark_runtime::{CancellationToken, release};

type Record = Box<dyn Fn(ClusterVersion) -> Result<()> + Send + Sync>;

/// The newest cluster version of which this node may hold data.
pub struct VersionGate {
    version: AtomicU32,
    record: Record,
    refusal: OnceLock<Error>,
    refused: CancellationToken,
}

impl VersionGate {
    /// `record` must durably raise the directory's version, and never lower it.
    pub fn new(version: ClusterVersion, record: Record) -> VersionGate {
        VersionGate {
            version: AtomicU32::new(version.0),
            record,
            refusal: OnceLock::new(),
            refused: CancellationToken::new(),
        }
    }

    /// The recorded version.
    pub fn version(&self) -> ClusterVersion {
        ClusterVersion(self.version.load(Ordering::Acquire))
    }

    /// Prepares the node for data of `version`. Blocks once per upgrade. After a failure, the node must exit.
    pub fn admit(&self, version: ClusterVersion) -> Result<()> {
        if version <= self.version() {
            return Ok(());
        }
        let supported = release::supported().check("the region", version);
        let recorded = supported.and_then(|()| (self.record)(version));
        recorded.inspect_err(|error| self.refuse(error))?;
        self.version.fetch_max(version.0, Ordering::Release);
        Ok(())
    }

    /// Records why this node cannot run at its region's version.
    pub fn refuse(&self, error: &Error) {
        self.refusal.get_or_init(|| error.clone());
        self.refused.cancel();
    }

    /// Resolves with the first such error.
    pub async fn refusal(&self) -> Error {
        self.refused.cancelled().await;
        self.refusal.wait().clone()
    }
}

impl Default for VersionGate {
    /// A gate without a directory.
    fn default() -> VersionGate {
        VersionGate::new(ClusterVersion::FIRST, Box::new(|_| Ok(())))
    }
}
