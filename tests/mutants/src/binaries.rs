//! Builds the workspace with the `mutants` feature and locates the test binaries.
//!
//! This is the same build that `./x test` uses. A narrower build would resolve different features and recompile every
//! workspace crate.

use crate::evidence::{Evidence, Runner};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Must match `TEST_BUILD` in `./x`.
const BUILD: [&str; 8] = [
    "build",
    "--locked",
    "--workspace",
    "--bins",
    "--tests",
    "--features",
    "mutants",
    "--message-format=json-render-diagnostics",
];
/// The simulation binary.
const SIMULATION: &str = "tidemark-simulate";
/// The nemesis binary, which starts the `tidemarkd` in its own directory.
const NEMESIS: &str = "tidemark-nemesis";

/// A built program and the directory in which cargo would start it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// The file.
    pub path: PathBuf,
    /// Its package's directory.
    pub dir: PathBuf,
}

/// The built programs. Tests are keyed by package and target, with `None` for a library's unit tests.
#[derive(Clone, Debug, Default)]
pub struct Binaries {
    tests: BTreeMap<(String, Option<String>), Program>,
    simulation: Option<Program>,
    nemesis: Option<Program>,
}

impl Binaries {
    /// Runs the build; cargo's progress goes to standard error.
    pub fn build(root: &Path, all: &[Evidence]) -> Result<Binaries> {
        let mut binaries = Binaries::default();
        binaries.read(&cargo(root)?);
        for evidence in all {
            if binaries.program(&evidence.runner).is_none() {
                bail!("cargo built nothing for {}", evidence.runner.name());
            }
        }
        Ok(binaries)
    }

    /// The program that runs that evidence.
    pub fn program(&self, runner: &Runner) -> Option<&Program> {
        match runner {
            Runner::Test { package, target, .. } => {
                let key = ((*package).to_owned(), target.map(str::to_owned));
                self.tests.get(&key)
            }
            Runner::Scenario { .. } => self.simulation.as_ref(),
            Runner::Servers { .. } => self.nemesis.as_ref(),
        }
    }

    /// Parses cargo's JSON messages, one per line.
    fn read(&mut self, messages: &str) {
        for message in messages.lines() {
            let Ok(message) = serde_json::from_str::<Message>(message) else {
                continue;
            };
            let (Some(package), Some(path)) = (message.package(), message.executable) else {
                continue;
            };
            let dir = message.manifest_path.parent().unwrap_or(Path::new(".")).to_owned();
            let program = Program { path, dir };
            match message.target.kind.first().map(String::as_str) {
                Some("lib") if message.profile.test => {
                    self.tests.insert((package, None), program);
                }
                Some("test") => {
                    self.tests.insert((package, Some(message.target.name)), program);
                }
                Some("bin") if !message.profile.test && message.target.name == SIMULATION => {
                    self.simulation = Some(program);
                }
                Some("bin") if !message.profile.test && message.target.name == NEMESIS => {
                    self.nemesis = Some(program);
                }
                _ => {}
            }
        }
    }
}

/// Runs cargo and returns its messages.
fn cargo(root: &Path) -> Result<String> {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    eprintln!("==> cargo {}", BUILD.join(" "));
    let output = Command::new(program)
        .args(BUILD)
        .current_dir(root)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .context("cargo cannot be started")?;
    if !output.status.success() {
        bail!("the build with mutants failed");
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The fields of cargo's `compiler-artifact` message that are used.
#[derive(Debug, serde::Deserialize)]
struct Message {
    package_id: String,
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
    executable: Option<PathBuf>,
}

#[derive(Debug, serde::Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Debug, serde::Deserialize)]
struct Profile {
    test: bool,
}

impl Message {
    /// `path+file:///…/server/engine#tidemark-engine@0.0.0`
    fn package(&self) -> Option<String> {
        let (_, name) = self.package_id.rsplit_once('#')?;
        Some(name.split('@').next().unwrap_or(name).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn artifact(package: &str, kind: &str, name: &str, test: bool) -> String {
        format!(
            "{{\"reason\":\"compiler-artifact\",\"package_id\":\"path+file:///r/{package}#tidemark-{package}@0.0.0\",\
             \"manifest_path\":\"/r/{package}/Cargo.toml\",\"target\":{{\"kind\":[\"{kind}\"],\"name\":\"{name}\"}},\
             \"profile\":{{\"test\":{test}}},\"executable\":\"/t/{package}-{name}\"}}"
        )
    }

    #[test]
    fn programs_are_found_in_cargos_messages() {
        let mut binaries = Binaries::default();
        let messages = [
            artifact("engine", "lib", "tidemark_engine", true),
            artifact("engine", "test", "conformance", true),
            artifact("simulation", "bin", "tidemark-simulate", false),
            "{\"reason\":\"build-finished\",\"success\":true}".to_owned(),
            artifact("nemesis", "bin", "tidemark-nemesis", false).replace("\"/t/nemesis-tidemark-nemesis\"", "null"),
        ];
        binaries.read(&messages.join("\n"));
        let test = |target| Runner::Test {
            package: "tidemark-engine",
            target,
            name: "x",
        };
        let file = binaries.program(&test(Some("conformance"))).unwrap();
        assert_eq!(
            (file.path.to_str(), file.dir.to_str()),
            (Some("/t/engine-conformance"), Some("/r/engine"))
        );
        assert!(binaries.program(&test(None)).is_some() && binaries.program(&test(Some("other"))).is_none());
        assert!(
            binaries
                .program(&Runner::Scenario {
                    name: "x",
                    first: 1,
                    count: 1
                })
                .is_some()
        );
        let servers = Runner::Servers {
            profile: "kill",
            seed: 1,
            length: crate::evidence::Length::Steps(2),
        };
        assert!(binaries.program(&servers).is_none());
    }
}
