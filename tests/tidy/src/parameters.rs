//! Checks that no new function takes a tuple pattern as a parameter, as in `fn send((row, time): (Row, i64))`.
//!
//! Such a pattern hides the number of arguments from clippy, and makes every caller build a tuple of unnamed values.
//! Closures are exempt, because iterators hand them tuples.

use crate::source::{Source, is_word};
use crate::{Repository, Violation};

/// The functions that had such a parameter before this check existed. Each line has a path and a function's name.
pub const INHERITED: &str = "tests/tidy/tuple-parameters.txt";

/// Every function with a tuple pattern as a parameter has a line in [`INHERITED`], and every line has its function.
/// The list has exactly `inherited_count` lines, so that a line cannot be added unnoticed.
pub fn tuples(repository: &Repository, inherited_count: usize) -> Vec<Violation> {
    let mut violations = Vec::new();
    let lines = repository.text(INHERITED).unwrap_or_default().lines();
    let mut unmatched: Vec<&str> = lines.filter(|line| !line.starts_with('#')).collect();
    if unmatched.len() != inherited_count {
        let message = format!(
            "the list has {} functions instead of {inherited_count}: never add one, and after you remove one, lower \
             the number in tests/tidy/tests/tidy.rs",
            unmatched.len()
        );
        violations.push(Violation::at(INHERITED, 0, message));
    }
    for (file, source) in repository.sources() {
        for at in source.find("fn") {
            let Some(name) = name_if_it_takes_a_tuple(&source, at) else {
                continue;
            };
            let entry = format!("{} {name}", file.path);
            if let Some(index) = unmatched.iter().position(|listed| *listed == entry) {
                unmatched.remove(index);
            } else {
                let message = format!(
                    "`{name}` has a tuple pattern as a parameter: pass the values separately, or in a struct with \
                     named fields"
                );
                violations.push(Violation::at(&file.path, source.line(at), message));
            }
        }
    }
    for entry in unmatched {
        let message = format!("`{entry}` has no tuple parameter any more: remove its line, or correct it after a move");
        violations.push(Violation::at(INHERITED, 0, message));
    }
    violations
}

/// Returns the name of the function whose `fn` is at the offset `at`, if one of its parameters is a tuple pattern.
fn name_if_it_takes_a_tuple(source: &Source, at: usize) -> Option<&str> {
    let signature = source.code[at + "fn".len()..].trim_start();
    let name_end = signature.find(|c| !is_word(c))?;
    // A function type, such as `fn((u8, u8))`, has no name and no patterns.
    if name_end == 0 {
        return None;
    }
    let mut depth = 0;
    let mut previous = ' ';
    let mut is_in_parameters = false;
    for c in signature[name_end..].chars().filter(|c| !c.is_whitespace()) {
        match c {
            // The end of an arrow closes no bracket.
            '>' if previous == '-' => {}
            // Without the colon, the pattern would be an input of `proptest!`, as in `(a, b) in pairs()`.
            ':' if is_in_parameters && depth == 1 && previous == ')' => return Some(&signature[..name_end]),
            '(' | '[' | '<' | '{' => depth += 1,
            ')' | ']' | '>' | '}' => depth -= 1,
            _ => {}
        }
        if is_in_parameters && depth == 0 {
            break;
        }
        is_in_parameters |= c == '(' && depth == 1;
        previous = c;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(code: &str, inherited: &str, inherited_count: usize) -> Vec<Violation> {
        let fixture = Repository::fixture(&[("a.rs", code), (INHERITED, inherited)]);
        tuples(&fixture, inherited_count)
    }

    #[test]
    fn a_tuple_pattern_is_found_in_any_position() {
        for bad in [
            "fn f((a, b): (u8, u8)) {}",
            "fn f(&self, first: [u8; 4], (a, b): (u8, u8)) {}",
            "fn f(Point { x, y }: Point, &(a, b): &(u8, u8)) {}",
            "async fn f<F: Fn(u8) -> (u8, u8)>(\n    call: F,\n    (a, _): (u8, u8),\n) {}",
        ] {
            assert_eq!(check(bad, "", 0).len(), 1, "{bad}");
        }
    }

    #[test]
    fn tuple_types_and_closures_are_allowed() {
        for good in [
            "fn f(pair: (u8, u8), map: Map<u8, (u8, u8)>) -> (u8, (u8, u8)) { g(1, (2, 3)) }",
            "fn f<A, F: Fn(u8, (u8, u8))>(call: fn((u8, u8)), other: impl Fn((u8, u8)) -> u8) {}",
            "fn f() { all.map(|(a, b)| a + b); }",
            "proptest! { fn f((a, b) in pairs()) {} }",
            "// fn f((a, b): (u8, u8)) {}",
        ] {
            assert_eq!(check(good, "", 0), [], "{good}");
        }
    }

    #[test]
    fn the_list_may_only_shrink() {
        let old = "fn old((a, b): (u8, u8)) {}\n";
        assert_eq!(check(old, "# A comment.\na.rs old\n", 1), []);
        assert_eq!(check(&old.repeat(2), "a.rs old\n", 1).len(), 1, "a namesake");
        assert_eq!(check(&old.repeat(2), "a.rs old\na.rs old\n", 1).len(), 1, "a new line");
        assert_eq!(check("fn old(a: u8) {}", "a.rs old\n", 1).len(), 1, "a stale line");
    }
}
