//! Checks that no function takes a tuple pattern as a parameter, as in `fn send((row, time): (Row, i64))`.
//!
//! Such a pattern hides the number of arguments from clippy, and makes every caller build a tuple of unnamed values.
//! Closures are exempt, because iterators hand them tuples.

use crate::source::{Source, is_word};
use crate::{Repository, Violation};

/// Reports every function with a tuple pattern as a parameter.
pub fn tuples(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (file, source) in repository.sources() {
        for at in source.find("fn") {
            if let Some(name) = name_if_it_takes_a_tuple(&source, at) {
                let message = format!(
                    "`{name}` has a tuple pattern as a parameter: pass the values separately, or in a struct with \
                     named fields"
                );
                violations.push(Violation::at(&file.path, source.line(at), message));
            }
        }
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

    fn check(code: &str) -> Vec<Violation> {
        tuples(&Repository::fixture(&[("a.rs", code)]))
    }

    #[test]
    fn a_tuple_pattern_is_found_in_any_position() {
        for bad in [
            "fn f((a, b): (u8, u8)) {}",
            "fn f(&self, first: [u8; 4], (a, b): (u8, u8)) {}",
            "fn f(Point { x, y }: Point, &(a, b): &(u8, u8)) {}",
            "async fn f<F: Fn(u8) -> (u8, u8)>(\n    call: F,\n    (a, _): (u8, u8),\n) {}",
        ] {
            assert_eq!(check(bad).len(), 1, "{bad}");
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
            assert_eq!(check(good), [], "{good}");
        }
    }
}
