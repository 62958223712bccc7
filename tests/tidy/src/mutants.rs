//! Checks that every mutant has a site in production code and that release builds cannot contain mutants.
//!
//! Without the first check, rewriting a function could silently remove its mutant. The compiler ensures that each
//! mutant has a detecting test, in `tests/mutants`.

use crate::{Repository, Violation};

const PAGE: &str = "server/runtime/src/mutants.rs";
const FEATURE: &str = "mutants";

/// Every `Mutant` variant appears in a `mutant!` call in server code outside `runtime`.
pub fn sites(repository: &Repository) -> Vec<Violation> {
    let Some(page) = repository.text(PAGE) else {
        return vec![Violation::at(PAGE, 0, "the list of mutants is missing")];
    };
    let mutants = variants(page);
    if mutants.is_empty() {
        return vec![Violation::at(PAGE, 0, "there is no `pub enum Mutant` with variants")];
    }
    let mut missing = mutants;
    let product = repository.sources().filter(|(file, _)| {
        file.path.starts_with("server/") && !file.path.starts_with("server/runtime/") && file.path.contains("/src/")
    });
    for (_, source) in product {
        let outside_tests = |at: &usize| !source.is_test(*at);
        missing.retain(|(_, name)| !source.find(&format!("mutant!({name}")).any(|at| outside_tests(&at)));
    }
    let message = |name: &str| format!("`{name}` has no site: add `mutant!({name} => ...)` where the bug would be");
    let violation = |(line, mutant): (usize, String)| Violation::at(PAGE, line, message(&mutant));
    missing.into_iter().map(violation).collect()
}

/// No manifest enables the feature, builds without debug assertions reject it, and the release profile has no debug
/// assertions.
pub fn excluded_from_release(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    let page = repository.text(PAGE).unwrap_or_default();
    let rejection = page.find("#[cfg(not(debug_assertions))]").map(|at| &page[at..]);
    if !rejection.is_some_and(|rest| rest.lines().nth(1).is_some_and(|line| line.contains("compile_error!"))) {
        let message = "`#[cfg(not(debug_assertions))] compile_error!(…)` must reject the feature in release builds";
        violations.push(Violation::at(PAGE, 0, message));
    }
    for file in repository.files().filter(|file| file.path.ends_with("Cargo.toml")) {
        let Ok(manifest) = file.text.parse::<toml::Table>() else {
            continue;
        };
        let profile = |name: &str| manifest.get("profile")?.get(name)?.get("debug-assertions")?.as_bool();
        if profile("release") == Some(true) {
            violations.push(Violation::at(
                &file.path,
                0,
                "the release profile must not enable debug assertions",
            ));
        }
        for (at, line) in file.text.lines().enumerate().filter(|(_, line)| names_feature(line)) {
            let declared = line.starts_with("mutants = [") || line.trim_start().starts_with('#');
            if !declared {
                let message = format!("`{FEATURE}` may be enabled only on the command line");
                violations.push(Violation::at(&file.path, at + 1, message));
            }
        }
    }
    violations
}

fn names_feature(line: &str) -> bool {
    let line = line.replace("\"tests/mutants\"", "");
    line.contains(&format!("\"{FEATURE}\"")) || line.contains(&format!("/{FEATURE}\""))
}

/// The variants of `pub enum Mutant`, with their lines.
fn variants(page: &str) -> Vec<(usize, String)> {
    let inside = page
        .lines()
        .enumerate()
        .skip_while(|(_, line)| !line.starts_with("pub enum Mutant"));
    let body = inside.skip(1).take_while(|(_, line)| !line.starts_with('}'));
    body.filter_map(|(at, line)| {
        let name: String = line.trim().chars().take_while(char::is_ascii_alphanumeric).collect();
        name.starts_with(|c: char| c.is_ascii_uppercase())
            .then_some((at + 1, name))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "//! Doc.\n/// Doc.\npub enum Mutant {\n    /// One.\n    One = 1,\n    /// Two.\n    \
        TwoOfThem,\n}\n#[cfg(not(debug_assertions))]\ncompile_error!(\"no\");\n";
    const BOTH: &str = "//! Doc.\nfn f() { if mutant!(One) || mutant!(TwoOfThem) {} }\n";

    fn messages_for(violations: Vec<Violation>) -> Vec<String> {
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_mutant_without_a_site_is_found() {
        let fixture = |code: &str| sites(&Repository::fixture(&[(PAGE, LIST), ("server/x/src/a.rs", code)]));
        assert_eq!(fixture(BOTH), Vec::new());
        let one = "//! Doc.\n// mutant!(TwoOfThem)\nfn f() { if mutant!(One) {} }\n";
        let messages = messages_for(fixture(one));
        assert_eq!(messages.len(), 1, "{messages:?}");
        assert!(
            messages[0].contains(&format!("{PAGE}:7: `TwoOfThem` has no site")),
            "{messages:?}"
        );
        let only_tests = "//! Doc.\n#[cfg(test)]\nmod tests { fn f() { mutant!(One); mutant!(TwoOfThem); } }\n";
        assert_eq!(fixture(only_tests).len(), 2);
        let elsewhere = [
            (PAGE, LIST),
            ("server/runtime/src/a.rs", BOTH),
            ("tests/x/src/a.rs", BOTH),
        ];
        assert_eq!(sites(&Repository::fixture(&elsewhere)).len(), 2);
        assert_eq!(sites(&Repository::fixture(&[])).len(), 1);
    }

    #[test]
    fn a_release_build_cannot_contain_mutants() {
        let with = |manifest: &str, list: &str| {
            excluded_from_release(&Repository::fixture(&[(PAGE, list), ("server/x/Cargo.toml", manifest)]))
        };
        let fine = "[features]\n# For tests: mutants.\nmutants = [\"runtime/mutants\"]\n";
        assert_eq!(with(fine, LIST), Vec::new());
        for bad in [
            "[features]\ndefault = [\"mutants\"]\n",
            "[dependencies]\nruntime = { workspace = true, features = [\"mutants\"] }\n",
            "[profile.release]\ndebug-assertions = true\n",
        ] {
            assert_eq!(with(bad, LIST).len(), 1, "{bad}");
        }
        let unguarded = LIST.replace("compile_error!", "println!");
        assert_eq!(with(fine, &unguarded).len(), 1);
    }
}
