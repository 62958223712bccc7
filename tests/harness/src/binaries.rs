//! Locates the workspace's binaries, and rebuilds them under cargo if they are missing or stale.
//!
//! Cargo cannot express a test's dependency on another package's binary, so `cargo test -p tidemark-integration` alone
//! would test whichever server was built last. Modification times are compared before cargo is called, because a build
//! of fewer packages selects other features and would recompile binaries that are already current.

use anyhow::{Context, Result, anyhow, ensure};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::SystemTime;

/// Binaries that are built together, at most once per process.
struct Build {
    binaries: &'static [&'static str],
    packages: &'static [&'static str],
    /// Files and directories, relative to the workspace root.
    sources: &'static [&'static str],
    outcome: OnceLock<Result<(), String>>,
}

static BUILDS: [Build; 4] = [
    Build {
        binaries: &["tidemarkd", "tidemark"],
        packages: &["tidemark-node", "tidemark-cli"],
        sources: &["Cargo.toml", "Cargo.lock", "server", "client", "proto", "benches/load"],
        outcome: OnceLock::new(),
    },
    Build {
        binaries: &["tidemark-kafka"],
        packages: &["tidemark-kafka"],
        sources: &["Cargo.toml", "Cargo.lock", "client", "proto"],
        outcome: OnceLock::new(),
    },
    Build {
        binaries: &["tidemark-hbase"],
        packages: &["tidemark-hbase"],
        sources: &["Cargo.toml", "Cargo.lock", "client", "proto"],
        outcome: OnceLock::new(),
    },
    Build {
        binaries: &["tidemark-demo"],
        packages: &["tidemark-demo"],
        sources: &[
            "Cargo.toml",
            "Cargo.lock",
            "server",
            "client",
            "proto",
            "tests/harness",
            "tests/demo",
        ],
        outcome: OnceLock::new(),
    },
];

/// Returns the path of a workspace binary in the running executable's profile directory.
///
/// Under cargo, the first call may block while the binary is rebuilt. `TIDEMARK_TEST_PREBUILT` disables that.
/// `TIDEMARK_TEST_BINARIES` names another directory, for example with optimized binaries.
pub fn binary(name: &str) -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os("TIDEMARK_TEST_BINARIES") {
        return Ok(Path::new(&directory).join(name));
    }
    let executable = std::env::current_exe()?;
    let dir = profile_dir(&executable).context("the running executable has no parent directory")?;
    if let Some(cargo) = std::env::var_os("CARGO")
        && std::env::var_os("TIDEMARK_TEST_PREBUILT").is_none()
        && let Some(build) = BUILDS.iter().find(|build| build.binaries.contains(&name))
    {
        let refresh = || {
            build
                .refresh(Path::new(&cargo), dir)
                .map_err(|error| format!("{error:#}"))
        };
        build
            .outcome
            .get_or_init(refresh)
            .clone()
            .map_err(|error| anyhow!(error))?;
    }
    let path = dir.join(name);
    ensure!(path.is_file(), "{} does not exist; run ./x build", path.display());
    Ok(path)
}

/// Cargo puts a program into the profile directory, and a test into `build/PACKAGE/HASH/out` below that directory.
fn profile_dir(executable: &Path) -> Option<&Path> {
    let parent = executable.parent()?;
    match parent.ancestors().nth(3) {
        Some(build) if parent.ends_with("out") && build.ends_with("build") => build.parent(),
        _ => Some(parent),
    }
}

impl Build {
    /// Builds the binaries into `profile_dir` unless all of them are newer than their sources.
    fn refresh(&self, cargo: &Path, profile_dir: &Path) -> Result<()> {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut changed = SystemTime::UNIX_EPOCH;
        for source in self.sources {
            changed = changed.max(last_change(&workspace.join(source))?);
        }
        let built = |name: &&str| profile_dir.join(name).metadata().and_then(|file| file.modified());
        if self
            .binaries
            .iter()
            .all(|name| built(name).is_ok_and(|time| time > changed))
        {
            return Ok(());
        }
        let profile = profile_dir.file_name().context("the profile directory has no name")?;
        let mut command = Command::new(cargo);
        command
            .args(["build", "--bins", "--profile"])
            .arg(if profile == "debug" { "dev".as_ref() } else { profile })
            .arg("--target-dir")
            .arg(profile_dir.parent().context("the profile directory has no parent")?)
            .args(self.packages.iter().flat_map(|package| ["--package", package]))
            .current_dir(workspace)
            .stdin(Stdio::null());
        // Cargo set these for the running test. Build scripts that watch them would rerun on every alternate build.
        for (name, _) in std::env::vars_os() {
            if name
                .to_str()
                .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
            {
                command.env_remove(name);
            }
        }
        let status = command.status().context("cannot run cargo")?;
        ensure!(status.success(), "cannot build {}: {status}", self.packages.join(", "));
        Ok(())
    }
}

/// The latest modification time of the production sources under `path`.
fn last_change(path: &Path) -> Result<SystemTime> {
    let context = || format!("cannot read {}", path.display());
    let mut latest = SystemTime::UNIX_EPOCH;
    if path.is_dir() {
        for entry in path.read_dir().with_context(context)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_test =
                matches!(&*name, "tests" | "tests.rs" | "benches" | "examples") || name.ends_with("_tests.rs");
            if !is_test && !name.starts_with('.') {
                latest = latest.max(last_change(&entry.path())?);
            }
        }
    } else if path
        .extension()
        .is_some_and(|kind| ["rs", "proto", "toml", "lock"].iter().any(|k| kind == *k))
    {
        latest = path.metadata().with_context(context)?.modified()?;
    }
    Ok(latest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_production_sources_make_a_binary_stale() {
        let dir = tempfile::tempdir().unwrap();
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let files = [
            ("Cargo.toml", 1),
            ("src/a/b.rs", 2),
            ("src/a_tests.rs", 3),
            ("tests/a.rs", 4),
            ("a.md", 5),
        ];
        for (name, seconds) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::File::create(path).unwrap().set_modified(at(seconds)).unwrap();
        }
        assert_eq!(last_change(dir.path()).unwrap(), at(2));
    }
}
