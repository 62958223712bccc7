//! A small tmpfs for disk-full tests. Mounting it normally requires root.

use anyhow::{Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mounted tmpfs; unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs of `mib` MiB on an existing directory. Returns `None` if the user is not allowed to mount.
    pub fn mount(path: &Path, mib: u32) -> Result<Option<SmallDisk>> {
        let size = format!("size={mib}m,mode=0700");
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tidemark-test"])
            .arg(path)
            .output()?;
        if output.status.success() {
            return Ok(Some(SmallDisk { path: path.to_owned() }));
        }
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let denied = ["permission denied", "must be superuser", "only root", "not permitted"];
        ensure!(
            denied.iter().any(|message| stderr.to_lowercase().contains(message)),
            "mount failed: {stderr}"
        );
        Ok(None)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Free bytes.
    pub fn free(&self) -> Result<u64> {
        let output = Command::new("df")
            .args(["--block-size=1", "--output=avail"])
            .arg(&self.path)
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(text.lines().nth(1).unwrap_or_default().trim().parse()?)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because an exiting process may still have a file open.
        let _ = Command::new("umount").arg("--lazy").arg(&self.path).status();
    }
}
