//! Checks the dependencies between workspace crates, and which crates may use each large library.
//!
//! The allowed edges come from the table under "## Layers" in docs/internals/architecture.md:
//!
//! ```text
//! | Crate | Path | May use | Tests may also use | May not know |
//! |---|---|---|---|---|
//! | `engine` | `server/engine` | `base`, `runtime` | | Raft, peers, "now" |
//! ```

use crate::{Repository, Violation};
use std::collections::BTreeMap;

/// The page with the table.
pub const PAGE: &str = "docs/internals/architecture.md";

const HEADING: &str = "## Layers";
const TOP_LEVEL: [&str; 6] = ["server", "client", "proto", "docs", "tests", "benches"];
const PREFIX: &str = "tidemark-";

/// A library that only the named crates may depend on, which keeps it replaceable.
struct Confinement {
    /// The library's name, which is also the prefix of its companion crates (`tonic-health`).
    library: &'static str,
    crates: &'static [&'static str],
}

const CONFINEMENTS: &[Confinement] = &[
    Confinement {
        library: "rocksdb",
        // `compare` benchmarks raw RocksDB.
        crates: &["engine", "compare"],
    },
    Confinement {
        library: "openraft",
        crates: &["consensus"],
    },
    Confinement {
        library: "tonic",
        // `compare` uses it to call etcd.
        crates: &["proto", "services", "admin", "flight", "client", "compare"],
    },
    Confinement {
        library: "arrow",
        // `integration` builds the most expensive Flight requests.
        crates: &["arrow", "flight", "parquet", "sql", "integration"],
    },
    Confinement {
        library: "parquet",
        crates: &["parquet"],
    },
    Confinement {
        library: "rdkafka",
        crates: &["kafka", "interop"],
    },
    Confinement {
        library: "axum",
        crates: &["ops"],
    },
];

/// One row of the table.
#[derive(Debug, Default)]
struct Row {
    line: usize,
    path: String,
    uses: Vec<String>,
    tests_use: Vec<String>,
}

/// Every crate has a row in the table, and every dependency between workspace crates is listed in it.
pub fn edges(repository: &Repository) -> Vec<Violation> {
    let rows = match table(repository) {
        Ok(rows) => rows,
        Err(violation) => return vec![violation],
    };
    let mut violations = Vec::new();
    let mut met = Vec::new();
    for manifest in manifests(repository, &mut violations) {
        let short = manifest.short();
        let Some(row) = rows.get(short) else {
            let message = format!(
                "`{short}` has no row in the table under \"{HEADING}\" of {PAGE}: add it, with what it may not know"
            );
            violations.push(Violation::at(&manifest.path, 0, message));
            continue;
        };
        met.push(short.to_owned());
        if format!("{}/Cargo.toml", row.path) != manifest.path {
            let message = format!(
                "`{short}` is in {}, the table says `{}`: correct the table",
                manifest.path, row.path
            );
            violations.push(Violation::at(PAGE, row.line, message));
        }
        for (dependency, kind) in &manifest.uses {
            let Some(used) = dependency.strip_prefix(PREFIX) else {
                continue;
            };
            // A dev-dependency on the crate itself only enables a feature for its tests.
            let allowed = used == short
                || row.uses.iter().any(|u| u == used)
                || (*kind == Kind::Tests && row.tests_use.iter().any(|u| u == used));
            if !allowed {
                let message = format!(
                    "`{short}` may not use `{used}`: move the code to the layer that may, pass it in through a trait, \
                     or (with an ADR) change the table in {PAGE}"
                );
                violations.push(Violation::at(&manifest.path, manifest.line_of(dependency), message));
            }
        }
    }
    for (short, row) in rows.iter().filter(|(short, _)| !met.contains(short)) {
        violations.push(Violation::at(
            PAGE,
            row.line,
            format!("there is no crate `{PREFIX}{short}`: remove its row"),
        ));
    }
    violations
}

/// Every file is in the root or in one of six directories, and nothing under `client` or `proto` depends on `server`:
/// not in its tests, and not through another crate.
pub fn directories(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in repository.files() {
        if let Some((top, _)) = file.path.split_once('/')
            && !top.starts_with('.')
            && !TOP_LEVEL.contains(&top)
        {
            violations.push(Violation::at(
                &file.path,
                0,
                format!("move it into one of {TOP_LEVEL:?}"),
            ));
        }
    }
    let all = manifests(repository, &mut violations);
    let is_client_side = |m: &&Manifest<'_>| m.path.starts_with("client/") || m.path.starts_with("proto/");
    for manifest in all.iter().filter(is_client_side) {
        for (dependency, _) in manifest.uses.iter().filter(|(name, _)| reaches_server(&all, name)) {
            let message = format!("`{dependency}` brings in server code: move what both sides need to proto/");
            violations.push(Violation::at(&manifest.path, manifest.line_of(dependency), message));
        }
    }
    violations
}

/// The recursion ends because cargo rejects cycles, except through the dependencies of tests.
fn reaches_server(all: &[Manifest<'_>], name: &str) -> bool {
    all.iter()
        .find(|manifest| manifest.name == name)
        .is_some_and(|manifest| {
            let mut used = manifest.uses.iter().filter(|(_, kind)| *kind == Kind::Product);
            manifest.path.starts_with("server/") || used.any(|(name, _)| reaches_server(all, name))
        })
}

/// Only the designated crates depend on a large library, even in tests.
pub fn libraries(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for manifest in manifests(repository, &mut violations) {
        for (dependency, _) in &manifest.uses {
            let belongs = |a: &&Confinement| {
                dependency
                    .strip_prefix(a.library)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
            };
            let Some(confinement) = CONFINEMENTS.iter().find(belongs) else {
                continue;
            };
            if !confinement.crates.contains(&manifest.short()) {
                let message = format!(
                    "`{dependency}` is confined to {:?}: use or extend the API of those crates",
                    confinement.crates
                );
                violations.push(Violation::at(&manifest.path, manifest.line_of(dependency), message));
            }
        }
    }
    violations
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Product,
    Tests,
}

struct Manifest<'a> {
    path: String,
    text: &'a str,
    name: String,
    uses: Vec<(String, Kind)>,
}

impl Manifest<'_> {
    fn short(&self) -> &str {
        self.name.strip_prefix(PREFIX).unwrap_or(&self.name)
    }

    fn line_of(&self, dependency: &str) -> usize {
        self.text
            .lines()
            .position(|line| line.contains(dependency))
            .map_or(0, |n| n + 1)
    }
}

/// Parses all package manifests. One that cannot be parsed is a violation.
fn manifests<'a>(repository: &'a Repository, violations: &mut Vec<Violation>) -> Vec<Manifest<'a>> {
    let mut found = Vec::new();
    for file in repository.files().filter(|file| file.path.ends_with("/Cargo.toml")) {
        let table: toml::Table = match file.text.parse() {
            Ok(table) => table,
            Err(error) => {
                violations.push(Violation::at(&file.path, 0, format!("not a manifest: {error}")));
                continue;
            }
        };
        let name = table
            .get("package")
            .and_then(|package| package.get("name"))
            .and_then(|name| name.as_str());
        let Some(name) = name else { continue };
        let mut uses = Vec::new();
        collect(&table, &mut uses);
        if let Some(targets) = table.get("target").and_then(|target| target.as_table()) {
            targets
                .values()
                .filter_map(|target| target.as_table())
                .for_each(|target| collect(target, &mut uses));
        }
        found.push(Manifest {
            path: file.path.clone(),
            text: &file.text,
            name: name.to_owned(),
            uses,
        });
    }
    found
}

fn collect(table: &toml::Table, uses: &mut Vec<(String, Kind)>) {
    let kinds = [
        ("dependencies", Kind::Product),
        ("build-dependencies", Kind::Product),
        ("dev-dependencies", Kind::Tests),
    ];
    for (section, kind) in kinds {
        let Some(dependencies) = table.get(section).and_then(|section| section.as_table()) else {
            continue;
        };
        for (key, value) in dependencies {
            // A renamed dependency counts under its package name.
            let name = value.get("package").and_then(|package| package.as_str()).unwrap_or(key);
            uses.push((name.to_owned(), kind));
        }
    }
}

fn table(repository: &Repository) -> Result<BTreeMap<String, Row>, Violation> {
    let missing = || Violation::at(PAGE, 0, format!("there must be a table of crates under \"{HEADING}\""));
    let text = repository.text(PAGE).ok_or_else(missing)?;
    let start = text
        .lines()
        .position(|line| line.trim() == HEADING)
        .ok_or_else(missing)?;
    let section = text
        .lines()
        .enumerate()
        .skip(start + 1)
        .take_while(|(_, line)| !line.starts_with("## "));
    let mut rows = BTreeMap::new();
    for (at, line) in section.filter(|(_, line)| line.starts_with("| `")) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, name, path, uses, tests_use, ..] = columns[..] else {
            return Err(Violation::at(
                PAGE,
                at + 1,
                "a row needs: crate, path, may use, tests may also use, may not know",
            ));
        };
        let row = Row {
            line: at + 1,
            path: quoted(path).concat(),
            uses: quoted(uses),
            tests_use: quoted(tests_use),
        };
        rows.insert(quoted(name).concat(), row);
    }
    if rows.is_empty() { Err(missing()) } else { Ok(rows) }
}

/// The text between backticks.
fn quoted(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "# A\n\n## Layers\n\n| Crate | Path | May use | Tests may also use | May not know |\n\
        |---|---|---|---|---|\n| `base` | `proto/base` | | | |\n| `engine` | `server/engine` | `base` | `harness` | |\n\
        | `harness` | `tests/harness` | `base` | | |\n\n## More\n| `no` | `no` | | | |\n";
    const BASE: &str = "[package]\nname = \"tidemark-base\"\n";
    const HARNESS: &str = "[package]\nname = \"tidemark-harness\"\n[dependencies]\ntidemark-base = {}\n";

    fn messages_for(engine: &str) -> Vec<String> {
        let engine = format!("[package]\nname = \"tidemark-engine\"\n{engine}");
        let fixture = Repository::fixture(&[
            (PAGE, TABLE),
            ("proto/base/Cargo.toml", BASE),
            ("server/engine/Cargo.toml", &engine),
            ("tests/harness/Cargo.toml", HARNESS),
        ]);
        edges(&fixture)
            .iter()
            .chain(&libraries(&fixture))
            .map(|b| b.to_string())
            .collect()
    }

    #[test]
    fn a_client_that_reaches_the_server_and_a_seventh_directory_are_found() {
        let cli = "[package]\nname = \"tidemark-cli\"\n[dev-dependencies]\ntidemark-harness = {}\n";
        let found = |base: &str| {
            let files = [
                (base, BASE),
                ("tests/harness/Cargo.toml", HARNESS),
                ("client/cli/Cargo.toml", cli),
            ];
            directories(&Repository::fixture(&files))
        };
        assert!(found("proto/base/Cargo.toml").is_empty());
        assert!(
            found("server/base/Cargo.toml")[0]
                .message
                .contains("brings in server code")
        );
        assert!(found("base/Cargo.toml")[0].message.contains("move it into"));
    }

    #[test]
    fn allowed_edges_pass() {
        let fine = "[dependencies]\ntidemark-base.workspace = true\nrocksdb = \"1\"\n[dev-dependencies]\ntidemark-harness = {}\n";
        assert_eq!(messages_for(fine), Vec::<String>::new());
    }

    #[test]
    fn an_edge_that_is_not_in_the_table_is_found_however_it_is_written() {
        for bad in [
            "[dependencies]\ntidemark-harness.workspace = true\n",
            "[build-dependencies]\ntidemark-harness = { path = \"../harness\" }\n",
            "[dependencies]\ninnocent = { package = \"tidemark-harness\", path = \"../harness\" }\n",
            "[target.'cfg(unix)'.dependencies]\ntidemark-harness = {}\n",
            "[dependencies.tidemark-harness]\npath = \"../harness\"\n",
        ] {
            let messages = messages_for(bad);
            assert_eq!(messages.len(), 1, "{bad}: {messages:?}");
            assert!(
                messages[0].contains("`engine` may not use `harness`"),
                "{}",
                messages[0]
            );
        }
        let tests_too = "[dev-dependencies]\ntidemark-node = {}\n";
        assert!(messages_for(tests_too)[0].contains("may not use `node`"));
    }

    #[test]
    fn a_library_outside_its_crates_is_found() {
        for bad in [
            "openraft = \"1\"\n",
            "tonic-health = \"1\"\n",
            "db = { package = \"axum\", version = \"1\" }\n",
        ] {
            let messages = messages_for(&format!("[dependencies]\n{bad}"));
            assert_eq!(messages.len(), 1, "{bad}: {messages:?}");
            assert!(messages[0].contains("is confined to"), "{}", messages[0]);
        }
        assert_eq!(
            messages_for("[dependencies]\nrocksdbish = \"1\"\n"),
            Vec::<String>::new()
        );
    }

    #[test]
    fn table_and_crates_must_be_the_same_set() {
        let fixture = Repository::fixture(&[
            (PAGE, TABLE),
            ("proto/base/Cargo.toml", BASE),
            ("x/Cargo.toml", HARNESS),
        ]);
        let messages: Vec<String> = edges(&fixture).iter().map(|b| b.to_string()).collect();
        assert_eq!(messages.len(), 2, "{messages:?}");
        assert!(messages[0].contains("`harness` is in x/Cargo.toml"), "{}", messages[0]);
        assert!(messages[1].contains("no crate `tidemark-engine`"), "{}", messages[1]);
        let rowless = Repository::fixture(&[(PAGE, TABLE), ("y/Cargo.toml", "[package]\nname = \"tidemark-y\"\n")]);
        assert!(edges(&rowless)[0].message.contains("`y` has no row"));
        assert_eq!(edges(&Repository::fixture(&[])).len(), 1);
        assert_eq!(edges(&Repository::fixture(&[(PAGE, "# A\n")])).len(), 1);
    }
}
