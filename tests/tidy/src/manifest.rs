//! Checks that the root manifest states why each external dependency is needed, and that members inherit their
//! dependencies from it.

use crate::{Repository, Violation};

const ROOT: &str = "Cargo.toml";
/// The crates that a user of the Rust client compiles.
const PUBLISHED: [&str; 4] = ["client/rust", "proto/base", "proto/grpc", "proto/tls"];

/// Each external dependency in the root manifest has a comment directly above it.
pub fn reasons(repository: &Repository) -> Vec<Violation> {
    let Some(text) = repository.text(ROOT) else {
        return vec![Violation::at(ROOT, 0, "there is no root manifest")];
    };
    let mut violations = Vec::new();
    let (mut inside, mut commented) = (false, false);
    for (at, line) in text.lines().enumerate() {
        if line.starts_with('[') {
            inside = line.trim() == "[workspace.dependencies]";
        } else if inside && starts_entry(line) && !line.starts_with("tidemark-") && !commented {
            let name = line.split(['=', ' ', '.']).next().unwrap_or(line);
            let message = format!("`{name}`: put a comment directly above it that says why we depend on it");
            violations.push(Violation::at(ROOT, at + 1, message));
        }
        commented = line.starts_with("# ");
    }
    violations
}

/// Members write `name.workspace = true` or `{ workspace = true, … }`, never a version of their own. A separate
/// workspace cannot.
pub fn versions(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    let manifests = repository.files().filter(|file| file.path.ends_with("/Cargo.toml"));
    for file in manifests.filter(|file| !file.text.contains("\n[workspace]\n")) {
        let mut inside = false;
        for (at, line) in file.text.lines().enumerate() {
            if line.starts_with('[') {
                inside = line.trim_end().ends_with("dependencies]");
            } else if inside && starts_entry(line) && !line.contains("workspace = true") {
                let message = "take the dependency from the root manifest: `name.workspace = true`";
                violations.push(Violation::at(&file.path, at + 1, message));
            }
        }
    }
    violations
}

/// No dependency of the Rust client has an exact version. Cargo allows one version of a compatible range in a program,
/// so a pin would keep every service that uses the client from taking a patch release.
pub fn client_ranges(repository: &Repository) -> Vec<Violation> {
    let root = repository.text(ROOT).unwrap_or_default();
    let mut violations = Vec::new();
    for directory in PUBLISHED {
        let text = repository.text(&format!("{directory}/Cargo.toml")).unwrap_or_default();
        let manifest: toml::Table = text.parse().unwrap_or_default();
        let Some(dependencies) = manifest.get("dependencies").and_then(toml::Value::as_table) else {
            continue;
        };
        for (at, line) in root.lines().enumerate() {
            let name = line.split(' ').next().unwrap_or(line);
            if dependencies.contains_key(name) && line.contains("\"=") {
                let message = format!("{directory} depends on `{name}`: ask for a range, and let Cargo.lock pin it");
                violations.push(Violation::at(ROOT, at + 1, message));
            }
        }
    }
    violations
}

/// Whether the line starts a key-value entry, rather than being a comment, a blank or a continuation.
fn starts_entry(line: &str) -> bool {
    line.starts_with(|c: char| c.is_ascii_alphanumeric()) && line.contains('=')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependency_without_a_reason_is_found() {
        let text = "[package]\nname = \"x\"\n[workspace.dependencies]\ntidemark-a = { path = \"a\" }\n\
            # Why.\nb = \"1\"\nc = \"1\"\n# Why.\n\nd = \"1\"\n[profile.dev]\ndebug = true\n";
        let found = reasons(&Repository::fixture(&[(ROOT, text)]));
        assert_eq!(found.iter().map(|b| b.line).collect::<Vec<_>>(), [7, 10]);
        assert!(found[0].message.starts_with("`c`"), "{}", found[0].message);
        assert_eq!(reasons(&Repository::fixture(&[])).len(), 1);
    }

    #[test]
    fn a_pinned_dependency_of_the_client_is_found() {
        let root = "a = \"=1.0.0\"\nb = { version = \"=1.0.0\" }\nc = \"1.0.0\"\nd = \"=1.0.0\"\n";
        let client = "[dependencies]\na.workspace = true\nb.workspace = true\nc.workspace = true\n";
        let found = client_ranges(&Repository::fixture(&[
            (ROOT, root),
            ("client/rust/Cargo.toml", client),
        ]));
        assert_eq!(found.iter().map(|b| b.line).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn a_member_with_a_version_of_its_own_is_found() {
        let text = "[package]\nname = \"x\"\n[dependencies]\na.workspace = true\nb = { workspace = true }\n\
            c = \"1\"\n[dev-dependencies]\nd = { path = \"../d\" }\n";
        let found = versions(&Repository::fixture(&[("x/Cargo.toml", text)]));
        assert_eq!(found.iter().map(|b| b.line).collect::<Vec<_>>(), [6, 8]);
    }
}
