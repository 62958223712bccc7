//! Ownership of the data directory: a lock admits one process, and an identity file binds it to one node permanently.
//!
//! ```text
//! identity.json := { format, cluster_version, cluster, region, region_id, node, zone, catalog_id, incarnation,
//!                    log_begun }
//! ```
//! `incarnation` is a random id created with the directory. Other nodes reject a node that returns with its old id but
//! another incarnation. `log_begun` is set durably before any node can rely on the Raft log. From then on a directory
//! without a log is rejected, because an empty log would revoke the node's votes and acknowledgements.
//!
//! A joining node writes the file with node 0 before it asks for an ID, so that it asks with the same incarnation after
//! a crash.
//!
//! An empty file `REMOVED` records that the region has removed the node (INV-95). It needs no space for data, which
//! the disk of such a node may lack.

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidemark_base::Reason;
use tidemark_base::shell::quote;
use tidemark_base::version::newer_data;
use tidemark_base::{ClusterVersion, Error, ErrorKind};
use tidemark_catalog::REJOIN_ACTION;
use tidemark_catalog::VersionGate;
use tidemark_consensus::LogDisk;
use tidemark_runtime::fs::{replace_file, temporary_path};
use tidemark_runtime::{mutant, release};

pub(crate) const IDENTITY_FILE: &str = "identity.json";
const REMOVED_FILE: &str = "REMOVED";

/// The format of the data directories that this release reads and writes.
pub const FORMAT: u32 = 2;

/// The content of `identity.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The directory's format version: [`FORMAT`].
    pub format: u32,
    /// The newest cluster version of which the directory may hold data (INV-119).
    #[serde(default = "first_version")]
    pub cluster_version: u32,
    /// Cluster name.
    pub cluster: String,
    /// Region name.
    pub region: String,
    /// Region ID.
    pub region_id: u16,
    /// Node ID; 0 until the node has joined.
    pub node: u64,
    /// The zone at the last start.
    pub zone: String,
    /// The catalog that the node has joined; `None` for a seed.
    pub catalog_id: Option<String>,
    /// A random id of this directory: 32 hex digits.
    pub incarnation: String,
    /// Whether the Raft log has been created.
    pub log_begun: bool,
}

fn first_version() -> u32 {
    ClusterVersion::FIRST.0
}

impl Identity {
    /// Checks the versions before the other fields, which another release may have changed.
    fn decode(path: &Path, bytes: &[u8]) -> Result<Identity> {
        #[derive(Deserialize)]
        struct Versions {
            format: u32,
            #[serde(default = "first_version")]
            cluster_version: u32,
        }
        let path = path.display();
        let corrupt = |error| anyhow!("{path} is corrupt ({error}); {REJOIN_ACTION}");
        let Versions {
            format,
            cluster_version,
        } = serde_json::from_slice(bytes).map_err(corrupt)?;
        if format != FORMAT {
            let message = format!("{path} has format {format}, and this release reads format {FORMAT}");
            bail!(newer_data(message).action("start the release that wrote it"));
        }
        release::supported().check(&path, ClusterVersion(cluster_version))?;
        serde_json::from_slice(bytes).map_err(|error| match error.to_string() {
            why if why.starts_with("unknown field") => newer_data(format!("{path} has an {why}")).into(),
            _ => corrupt(error),
        })
    }

    /// Reads the identity of a directory that may be in use. `None` if it has none that can be read.
    pub(crate) fn peek(root: &Path) -> Option<Identity> {
        serde_json::from_slice(&fs::read(root.join(IDENTITY_FILE)).ok()?).ok()
    }
}

/// A locked data directory. The lock is released when the process ends, even by a crash.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    identity: Mutex<Identity>,
    _lock: File,
}

impl DataDir {
    /// Creates or opens the directory, locks it, and checks that it still has its log. A new directory adopts
    /// `identity`; an existing one keeps its own.
    pub fn open(root: &Path, identity: &Identity, log: &dyn LogDisk) -> Result<DataDir> {
        fs::create_dir_all(root).with_context(|| format!("cannot create the data directory {}", root.display()))?;
        let lock_path = root.join("LOCK");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .with_context(|| format!("cannot open {}", lock_path.display()))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            bail!(
                "the data directory {} is in use by another process; stop that tidemarkd, or give this one a directory \
                 of its own (--data-dir)",
                root.display()
            );
        }
        let dir = DataDir {
            root: root.to_owned(),
            identity: Mutex::new(identity.clone()),
            _lock: lock,
        };
        dir.load_identity(identity)?;
        tidemark_catalog::check_format(&dir.join("catalog"))?;
        dir.check_not_removed()?;
        dir.check_log(log)?;
        Ok(dir)
    }

    /// The content of the identity file.
    pub fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Changes the identity file durably.
    pub fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<()> {
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed);
        if changed != *identity {
            self.write_identity(&changed)?;
            *identity = changed;
        }
        Ok(())
    }

    /// The gate through which the directory's cluster version rises.
    pub(crate) fn version_gate(self: &Arc<Self>) -> VersionGate {
        // A task that outlives the node must not keep the directory locked.
        let dir = Arc::downgrade(self);
        let record = move |version: ClusterVersion| {
            mutant!(DirectoryNotRaised => return Ok(()));
            let raise = |identity: &mut Identity| identity.cluster_version = identity.cluster_version.max(version.0);
            let raised = dir
                .upgrade()
                .context("the node has stopped")
                .and_then(|dir| dir.update(raise));
            raised.map_err(|error| {
                let message = format!("cannot record {version}: {error}");
                Error::new(ErrorKind::Unavailable, Reason::ReplicaFailed, message)
                    .action("check the disk and its free space, and start the node again")
            })
        };
        VersionGate::new(ClusterVersion(self.identity().cluster_version), Box::new(record))
    }

    /// Durably sets `log_begun`. From then on the directory does not open without its log.
    pub fn mark_log_begun(&self) -> Result<()> {
        self.update(|identity| identity.log_begun = true)
    }

    /// Durably records that the region has removed this node. The directory then never opens again.
    pub(crate) fn mark_removed(&self) -> Result<()> {
        let path = self.join(REMOVED_FILE);
        replace_file(&path, &[]).map_err(|error| anyhow!("cannot write {}: {error}", path.display()))
    }

    /// The steps that replace this node if its directory is unusable.
    pub fn rejoin_advice(&self) -> String {
        let root = quote(&self.root.to_string_lossy());
        let identity = self.identity();
        format!(
            "To rejoin as a new node, which copies its replicas from the others:\n  \
             1. mv {root} {root}.damaged   (keep it until tidemark cluster health reports no problem)\n  \
             2. remove node.id from the settings, and start with: --zone {} --join ADDRESS_OF_A_RUNNING_NODE\n  \
             3. tidemark node decommission {} --yes",
            identity.zone, identity.node
        )
    }

    /// The path of an entry in the directory.
    pub fn join(&self, part: &str) -> PathBuf {
        self.root.join(part)
    }

    fn load_identity(&self, identity: &Identity) -> Result<()> {
        let path = self.join(IDENTITY_FILE);
        let found = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return self.initialize(identity),
            Err(e) => return Err(e).with_context(|| format!("cannot read {}", path.display())),
        };
        *self.identity.lock() = Identity::decode(&path, &found)?;
        Ok(())
    }

    /// INV-95: removed nodes that cannot reach their region would otherwise form a quorum among themselves.
    fn check_not_removed(&self) -> Result<()> {
        let path = self.join(REMOVED_FILE);
        if !path
            .try_exists()
            .with_context(|| format!("cannot read {}", path.display()))?
        {
            return Ok(());
        }
        let Identity { node, region, .. } = self.identity();
        let reason = Reason::NodeRemoved;
        Err(Excluded(anyhow!(
            "{reason}: n{node} was removed from region {region}; {REJOIN_ACTION}"
        ))
        .into())
    }

    fn check_log(&self, disk: &dyn LogDisk) -> Result<()> {
        if !self.identity.lock().log_begun {
            return Ok(());
        }
        let log = self.join("log");
        let segments = match disk.list(&log) {
            Ok(files) => files
                .iter()
                .filter(|path| path.extension().is_some_and(|ending| ending == "seg"))
                .count(),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => 0,
            Err(e) => return Err(e).with_context(|| format!("cannot read {}", log.display())),
        };
        if segments == 0 {
            bail!(
                "the Raft log of this node is gone: {} has no segment. Put it back if it is intact. {}",
                log.display(),
                self.rejoin_advice()
            );
        }
        Ok(())
    }

    fn initialize(&self, identity: &Identity) -> Result<()> {
        let temporary = temporary_path(Path::new(IDENTITY_FILE));
        let foreign = fs::read_dir(&self.root)?
            .filter_map(|e| e.ok())
            .any(|e| e.file_name() != "LOCK" && e.file_name() != "lost+found" && e.file_name() != temporary);
        if foreign {
            bail!(
                "the directory {} is not empty and has no identity.json: it is not a Tidemark data directory; use an \
                 empty one (--data-dir)",
                self.root.display()
            );
        }
        self.write_identity(identity)
    }

    fn write_identity(&self, identity: &Identity) -> Result<()> {
        let path = self.join(IDENTITY_FILE);
        let written = replace_file(&path, &serde_json::to_vec_pretty(identity)?);
        written.map_err(|error| anyhow!("cannot write {}: {error}", path.display()))
    }
}

/// The error of a node that can never run with its data directory again: it was removed, its ID belongs to another
/// directory, or the directory is an old copy.
#[derive(Debug)]
pub struct Excluded(pub(crate) anyhow::Error);

impl Excluded {
    /// The exit status, which tells a supervisor that a restart is useless.
    pub const EXIT_STATUS: u8 = 3;
}

impl std::fmt::Display for Excluded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:#}", self.0)
    }
}

impl std::error::Error for Excluded {}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_consensus::SystemDisk;

    fn identity(node: u64) -> Identity {
        Identity {
            format: FORMAT,
            cluster_version: first_version(),
            cluster: "c".into(),
            region: "east".into(),
            region_id: 1,
            node,
            incarnation: "first".into(),
            ..Identity::default()
        }
    }

    #[test]
    fn the_incarnation_is_stored_with_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let later = Identity {
            incarnation: "later".into(),
            ..identity(1)
        };
        let open = |identity: &Identity| {
            DataDir::open(root.path(), identity, &SystemDisk)
                .unwrap()
                .identity()
                .incarnation
        };
        assert_eq!((open(&identity(1)), open(&later)), ("first".into(), "first".into()));
        // A crash while the first identity file was being written.
        let path = root.path().join(IDENTITY_FILE);
        fs::rename(&path, temporary_path(&path)).unwrap();
        assert_eq!(open(&later), "later");
    }

    #[test]
    fn a_directory_of_another_format_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let earlier = Identity {
            format: FORMAT - 1,
            ..identity(1)
        };
        DataDir::open(root.path(), &earlier, &SystemDisk).unwrap();
        let message = DataDir::open(root.path(), &identity(1), &SystemDisk).unwrap_err();
        assert!(message.to_string().contains("start the release that wrote it"));
        assert_eq!(Identity::peek(root.path()), Some(earlier));
    }

    #[test]
    fn a_directory_without_its_log_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let log = root.path().join("log");
        let segment = log.join("log-0000000000000001.seg");
        DataDir::open(root.path(), &identity(1), &SystemDisk).unwrap();
        let open = || DataDir::open(root.path(), &identity(1), &SystemDisk);
        // A missing log is fine until `log_begun` is set.
        let dir = open().unwrap();
        fs::create_dir(&log).unwrap();
        fs::write(&segment, "x").unwrap();
        dir.mark_log_begun().unwrap();
        dir.mark_log_begun().unwrap();
        drop(dir);
        assert_eq!(open().unwrap().identity().incarnation, "first");
        for lose in [
            |segment: &Path| fs::remove_file(segment),
            |segment: &Path| fs::remove_dir(segment.parent().unwrap()),
        ] {
            lose(&segment).unwrap();
            let message = open().unwrap_err().to_string();
            assert!(
                message.contains("log of this node is gone") && message.contains(&log.display().to_string()),
                "{message}"
            );
        }
    }

    #[test]
    fn one_process_at_a_time() {
        let root = tempfile::tempdir().unwrap();
        let held = DataDir::open(root.path(), &identity(1), &SystemDisk).unwrap();
        // flock locks belong to the open file, so a second open in this process fails like one in another process.
        assert!(
            DataDir::open(root.path(), &identity(1), &SystemDisk)
                .unwrap_err()
                .to_string()
                .contains("in use")
        );
        drop(held);
        DataDir::open(root.path(), &identity(1), &SystemDisk).unwrap();
    }

    #[test]
    fn a_foreign_directory_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("precious.txt"), "x").unwrap();
        assert!(
            DataDir::open(root.path(), &identity(1), &SystemDisk)
                .unwrap_err()
                .to_string()
                .contains("not a Tidemark")
        );
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("identity.json"), "{").unwrap();
        assert!(
            DataDir::open(root.path(), &identity(1), &SystemDisk)
                .unwrap_err()
                .to_string()
                .contains("corrupt")
        );
    }
}
