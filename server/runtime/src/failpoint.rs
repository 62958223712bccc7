//! Failpoints, with which a test holds a real process at a moment that is too short to hit by chance.
//!
//! A failpoint is armed while a file of its name exists in the directory that `FAILPOINT_DIR` names. Release builds
//! have none.

use std::path::PathBuf;
use std::sync::LazyLock;

static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os("FAILPOINT_DIR").map(PathBuf::from));

/// Whether a test has armed the failpoint. Blocks.
pub fn is_armed(name: &str) -> bool {
    cfg!(debug_assertions) && DIRECTORY.as_ref().is_some_and(|dir| dir.join(name).exists())
}
