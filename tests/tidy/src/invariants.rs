//! Checks that each numbered invariant (`INV-nn`) appears in the documentation, in the code and in a test.

use crate::source::line_at;
use crate::{Repository, Violation};
use std::collections::BTreeMap;

const PAGE: &str = "docs/internals/invariants.md";
const MARK: &str = "INV-";

/// Where an invariant's number appears.
#[derive(Default)]
struct Uses {
    listed: Option<usize>,
    code: Option<(String, usize)>,
    tests: Option<(String, usize)>,
}

/// Every cited invariant is documented, and every documented one is cited in both code and tests.
pub fn invariants(repository: &Repository) -> Vec<Violation> {
    let mut all: BTreeMap<String, Uses> = BTreeMap::new();
    for (at, line) in repository.text(PAGE).unwrap_or("").lines().enumerate() {
        // A definition starts its line (heading, list item or table row); any other mention is a reference.
        let start = line.trim_start_matches(['#', '|', '-', '*', '`', ' ']);
        if start.starts_with(MARK)
            && let Some((_, number)) = numbers(start).next()
        {
            all.entry(number).or_default().listed.get_or_insert(at + 1);
        }
    }
    // This crate's fixtures are not invariants of the product.
    for (file, source) in repository
        .sources()
        .filter(|(file, _)| !file.path.starts_with("tests/tidy/"))
    {
        for (at, number) in numbers(&file.text) {
            let uses = all.entry(number).or_default();
            let place = if source.is_test(at) {
                &mut uses.tests
            } else {
                &mut uses.code
            };
            place.get_or_insert_with(|| (file.path.clone(), line_at(&file.text, at)));
        }
    }
    // The deployment's scripts are part of the product.
    for file in repository.files() {
        if !file.path.starts_with("server/deploy/") || !file.path.ends_with(".sh") {
            continue;
        }
        for (at, number) in numbers(&file.text) {
            let code = &mut all.entry(number).or_default().code;
            code.get_or_insert_with(|| (file.path.clone(), line_at(&file.text, at)));
        }
    }
    // The programs with a workspace of their own are tested from Python.
    for file in repository.files() {
        if !file.path.ends_with(".py") || !file.path.contains("/test_") {
            continue;
        }
        for (at, number) in numbers(&file.text) {
            let tests = &mut all.entry(number).or_default().tests;
            tests.get_or_insert_with(|| (file.path.clone(), line_at(&file.text, at)));
        }
    }
    all.iter().flat_map(|(number, uses)| check(number, uses)).collect()
}

fn check(number: &str, uses: &Uses) -> Vec<Violation> {
    let Some(line) = uses.listed else {
        let place = uses.code.as_ref().or(uses.tests.as_ref());
        let (path, line) = place.map_or((PAGE, 0), |(path, line)| (path.as_str(), *line));
        return vec![Violation::at(
            path,
            line,
            format!("{number} is not in {PAGE}: add its sentence there"),
        )];
    };
    let mut violations = Vec::new();
    if uses.code.is_none() {
        let message = format!("{number} is not cited in the code: cite it where it could break, with an assertion");
        violations.push(Violation::at(PAGE, line, message));
    }
    if uses.tests.is_none() {
        let message = format!("{number} is cited in no test: cite it in the test that checks it");
        violations.push(Violation::at(PAGE, line, message));
    }
    violations
}

/// The numbers in a text, with their offsets.
fn numbers(text: &str) -> impl Iterator<Item = (usize, String)> + '_ {
    text.match_indices(MARK).filter_map(|(at, _)| {
        let digits: String = text[at + MARK.len()..]
            .chars()
            .take_while(char::is_ascii_digit)
            .collect();
        (!digits.is_empty()).then(|| (at, format!("{MARK}{digits}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CODE: &str = "//! Doc.\nfn f() {} // INV-01\n#[cfg(test)]\nmod tests {\n // INV-01\n}\n";

    fn messages_for(page: &str, code: &str) -> Vec<String> {
        let fixture = Repository::fixture(&[(PAGE, page), ("server/x/src/a.rs", code)]);
        invariants(&fixture).iter().map(|b| b.to_string()).collect()
    }

    #[test]
    fn a_number_in_all_three_places_passes() {
        for page in [
            "## INV-01 One\n",
            "| INV-01 | One |\n",
            "- **INV-01** One, see INV-99.\n",
        ] {
            assert_eq!(messages_for(page, CODE), Vec::<String>::new(), "{page}");
        }
    }

    #[test]
    fn a_number_that_is_missing_somewhere_is_found() {
        assert!(messages_for("", CODE)[0].starts_with("server/x/src/a.rs:2: INV-01 is not in"));
        assert!(
            messages_for("see INV-01\n", CODE)[0].contains("is not in"),
            "a reference is not a definition"
        );
        let untested = messages_for("# Page\n## INV-01\n", "//! Doc.\n// INV-01\n");
        assert_eq!(untested.len(), 1);
        assert!(
            untested[0].starts_with("docs/internals/invariants.md:2: INV-01 is cited in no test"),
            "{untested:?}"
        );
        assert_eq!(
            messages_for("## INV-02\n## INV-01\n", CODE).len(),
            2,
            "INV-02 is neither in code nor in tests"
        );
    }
}
