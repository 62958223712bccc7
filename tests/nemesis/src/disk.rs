//! Per-node file systems that can simulate a power loss or a full disk.
//!
//! ```text
//! durable    XFS on a loop device. After a shutdown without flush and a remount, it holds only synced data.
//! small      a small tmpfs that a ballast file can fill
//! ```

use crate::host::{attempt, run};
use anyhow::{Context, Result, bail, ensure};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

/// XFS needs at least 300 MiB. The image is sparse.
const IMAGE_MIB: u64 = 400;
/// The smallest allocation: one file system block.
const LEAST_BLOCK_BYTES: u64 = 4 << 10;
/// A synced canary file, which must survive a power loss.
const KEPT: &str = "canary-synced";
/// An unsynced canary file. If it survives, the power loss had no effect.
const LOST: &str = "canary-unsynced";
/// The file that fills the disk.
const BALLAST: &str = "ballast";

/// A mounted file system of one node. Dropping it unmounts.
#[derive(Debug)]
pub struct Disk {
    mount_point: PathBuf,
    image: Option<PathBuf>,
}

/// The state of the canary files after a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The unsynced canary is gone.
    pub unsynced_gone: bool,
    /// The synced canary survived.
    pub synced_kept: bool,
}

impl Disk {
    /// Creates an XFS image in `dir` and mounts it at `dir/disk`.
    pub fn durable(dir: &Path) -> Result<Disk> {
        let mount_point = dir.join("disk");
        let image = dir.join("disk.image");
        fs::create_dir_all(&mount_point)?;
        File::create(&image)?.set_len(IMAGE_MIB << 20)?;
        run("mkfs.xfs", &["-q", "-f", &image.display().to_string()])?;
        let disk = Disk {
            mount_point,
            image: Some(image),
        };
        disk.mount()?;
        Ok(disk)
    }

    /// Mounts a tmpfs of `mib` MiB at `dir/disk`.
    pub fn small(dir: &Path, mib: u32) -> Result<Disk> {
        let mount_point = dir.join("disk");
        fs::create_dir_all(&mount_point)?;
        let size = format!("size={mib}m,mode=0700");
        run(
            "mount",
            &[
                "-t",
                "tmpfs",
                "-o",
                &size,
                "tidemark-nemesis",
                &mount_point.display().to_string(),
            ],
        )?;
        Ok(Disk {
            mount_point,
            image: None,
        })
    }

    /// The mount point.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    fn mount(&self) -> Result<()> {
        let image = self.image.as_ref().context("only an image can be mounted again")?;
        run(
            "mount",
            &[
                "-o",
                "loop",
                &image.display().to_string(),
                &self.mount_point.display().to_string(),
            ],
        )?;
        Ok(())
    }

    /// Writes one canary to the disk and another to the page cache only.
    pub fn set_canaries(&self) -> Result<()> {
        let mut kept = File::create(self.mount_point.join(KEPT))?;
        kept.write_all(b"synced")?;
        kept.sync_all()?;
        File::open(&self.mount_point)?.sync_all()?;
        fs::write(self.mount_point.join(LOST), b"not synced")?;
        Ok(())
    }

    /// Shuts the file system down and discards unsynced data. Open files return errors from now on.
    pub fn lose_power(&self) -> Result<()> {
        ensure!(self.image.is_some(), "a tmpfs cannot simulate a power loss");
        run(
            "xfs_io",
            &["-x", "-c", "shutdown", &self.mount_point.display().to_string()],
        )?;
        ensure!(
            fs::read_dir(&self.mount_point).is_err(),
            "{} can still be read after its shutdown",
            self.mount_point.display()
        );
        Ok(())
    }

    /// Remounts the file system, which replays its journal. No process may have files open.
    pub fn regain_power(&self) -> Result<Recovered> {
        run("umount", &[&self.mount_point.display().to_string()])?;
        self.mount()?;
        ensure!(
            fs::read_dir(&self.mount_point).is_ok(),
            "{} is still shut down, so another mount namespace holds it; do not start containers during a run",
            self.mount_point.display()
        );
        let recovered = Recovered {
            unsynced_gone: fs::read(self.mount_point.join(LOST)).map_or(true, |bytes| bytes != b"not synced"),
            synced_kept: fs::read(self.mount_point.join(KEPT)).is_ok_and(|bytes| bytes == b"synced"),
        };
        Ok(recovered)
    }

    /// Allocates all free space with `fallocate`, which is nearly instant. Returns the number of bytes allocated.
    pub fn fill(&self) -> Result<u64> {
        use rustix::fs::{FallocateFlags, fallocate};
        let ballast = File::create(self.mount_point.join(BALLAST))?;
        let (mut taken, mut block) = (0, 64 << 20);
        while block >= LEAST_BLOCK_BYTES {
            match fallocate(&ballast, FallocateFlags::empty(), taken, block) {
                Ok(()) => taken += block,
                Err(rustix::io::Errno::NOSPC) => block /= 2,
                Err(error) => bail!("cannot fill {}: {error}", self.mount_point.display()),
            }
        }
        Ok(taken)
    }

    /// Frees the space that [`Disk::fill`] allocated.
    pub fn free_ballast(&self) -> Result<()> {
        fs::remove_file(self.mount_point.join(BALLAST)).context("there is no ballast")
    }

    /// Free space in bytes.
    pub fn free_bytes(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.mount_point)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazy, because an exiting process may still hold a file. The loop device is released when the last one closes.
        attempt("umount", &["--lazy", &self.mount_point.display().to_string()]);
    }
}
