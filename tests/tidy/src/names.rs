//! Checks for vague names, and versioned names such as `feed_v2`.

use crate::source::{Source, is_word};
use crate::{Repository, Violation};

/// Names that do not describe a responsibility.
const VAGUE_NAMES: &[&str] = &[
    "util", "utils", "common", "commons", "helper", "helpers", "misc", "manager", "managers", "stuff",
];

/// Type name suffixes that do not describe a responsibility.
const TYPE_ENDS: &[&str] = &["Manager", "Helper", "Helpers", "Util", "Utils"];

/// Keywords that declare a name.
const ITEMS: &[&str] = &["struct", "enum", "trait", "type", "mod", "fn", "const", "static"];

/// File and folder names are neither vague nor versioned.
pub fn paths(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in repository.files() {
        for part in file.path.split('/') {
            let stem = part.split('.').next().unwrap_or(part);
            if let Some(message) = check(stem) {
                violations.push(Violation::at(&file.path, 0, message));
            }
        }
    }
    violations
}

/// Item names are neither vague nor versioned.
pub fn items(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (file, source) in repository.sources() {
        for (at, name) in named(&source) {
            let ends = TYPE_ENDS.iter().find(|end| name.ends_with(**end));
            let message = match ends {
                Some(end) => Some(format!("`{name}`: {end} is vague; name what it decides or owns")),
                None => check(&name),
            };
            violations.extend(message.map(|message| Violation::at(&file.path, source.line(at), message)));
        }
    }
    violations
}

fn check(name: &str) -> Option<String> {
    let lower = name.to_ascii_lowercase();
    if let Some(vague) = lower.split(['_', '-']).find(|part| VAGUE_NAMES.contains(part)) {
        return Some(format!("`{name}`: {vague} is vague; name the responsibility"));
    }
    let number = lower.rsplit(['_', '-']).next().and_then(|last| last.strip_prefix('v'));
    let generation = lower != number.map_or(String::new(), |n| format!("v{n}"))
        && number.is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
    let second = lower
        .strip_suffix('2')
        .is_some_and(|rest| rest.len() > 4 && rest.bytes().all(|b| b.is_ascii_lowercase()));
    let camel = name.ends_with("V2");
    (generation || second || camel).then(|| format!("`{name}`: do not keep two versions; replace the old one"))
}

fn named(source: &Source) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for keyword in ITEMS {
        for at in source.find(keyword) {
            let rest = source.code[at + keyword.len()..].trim_start();
            let name: String = rest.chars().take_while(|c| is_word(*c)).collect();
            if !name.is_empty() {
                found.push((at, name));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vague_and_versioned_names_are_found_in_paths() {
        let bad = [
            "server/x/src/utils.rs",
            "tests/common/mod.rs",
            "a/row_helper.rs",
            "a/feed_v2.rs",
            "a/server2.rs",
        ];
        for path in bad {
            assert_eq!(paths(&Repository::fixture(&[(path, "")])).len(), 1, "{path}");
        }
        let good = ["proto/tidemark/v1/data.proto", "a/crc32.rs", "x", ".ci/run", "a/h2.rs"];
        for path in good {
            assert_eq!(paths(&Repository::fixture(&[(path, "")])), [], "{path}");
        }
    }

    #[test]
    fn vague_and_versioned_names_are_found_in_items() {
        for bad in [
            "struct TabletManager;",
            "fn apply_v2() {}",
            "mod util {}",
            "enum FeedV2 {}",
            "fn row_helper() {}",
        ] {
            assert_eq!(items(&Repository::fixture(&[("a.rs", bad)])).len(), 1, "{bad}");
        }
        for good in [
            "struct Tablet;",
            "fn version() {}",
            "// struct TabletManager",
            "fn xxh3() {}",
            "const V1: u8 = 1;",
        ] {
            assert_eq!(items(&Repository::fixture(&[("a.rs", good)])), [], "{good}");
        }
    }
}
