//! Checks comments and Markdown: line width, relative links, and that cited rule numbers are documented.

use crate::source::is_word;
use crate::{File, Repository, Violation};

/// Maximum width of a line in characters. rustfmt enforces it for code, but not for comments.
pub const COLUMNS_MAX: usize = 120;

const RULES_PAGE: &str = "docs/internals/rules.md";

/// Comment lines and Markdown prose fit in `COLUMNS_MAX`. Markdown tables and code blocks cannot wrap and are exempt.
pub fn width(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in repository.files() {
        let lines: Vec<(usize, &str)> = match file.path.rsplit('.').next() {
            Some("md") => outside_code_blocks(file)
                .filter(|(_, line)| !line.starts_with('|'))
                .collect(),
            Some("rs" | "proto") => numbered(file)
                .filter(|(_, line)| line.contains("// ") || line.contains("//! "))
                .collect(),
            Some("toml") => numbered(file).filter(|(_, line)| line.starts_with('#')).collect(),
            _ => continue,
        };
        for (number, _) in lines.iter().filter(|(_, line)| line.chars().count() > COLUMNS_MAX) {
            violations.push(Violation::at(
                &file.path,
                *number,
                format!("wrap at {COLUMNS_MAX} columns"),
            ));
        }
    }
    violations
}

/// Every relative Markdown link points to an existing file or folder, and to an existing heading if it has an anchor.
pub fn links(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for file in repository.files().filter(|file| file.path.ends_with(".md")) {
        for (number, line) in outside_code_blocks(file) {
            let targets = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            for target in targets.filter(|target| !target.contains("://") && !resolves(repository, file, target)) {
                violations.push(Violation::at(&file.path, number, format!("broken link to {target}")));
            }
        }
    }
    violations
}

/// Every rule (`R` and a number) and obligation (`O` and a number) that a comment cites is on the rules page.
pub fn rules(repository: &Repository) -> Vec<Violation> {
    let documented: Vec<&str> = rule_numbers(repository.text(RULES_PAGE).unwrap_or_default()).collect();
    let mut violations = Vec::new();
    // This crate's fixtures cite rules that do not exist.
    let is_checked = |file: &&File| file.path.ends_with(".rs") && !file.path.starts_with("tests/tidy/");
    for file in repository.files().filter(is_checked) {
        for (number, line) in numbered(file) {
            let comment = line.split_once("//").unwrap_or_default().1;
            for rule in rule_numbers(comment).filter(|rule| !documented.contains(rule)) {
                violations.push(Violation::at(
                    &file.path,
                    number,
                    format!("{rule} is not in {RULES_PAGE}"),
                ));
            }
        }
    }
    violations
}

fn rule_numbers(text: &str) -> impl Iterator<Item = &str> {
    let is_rule = |word: &&str| {
        word.strip_prefix(['R', 'O'])
            .is_some_and(|digits| digits.parse::<u8>().is_ok())
    };
    text.split(|c| !is_word(c)).filter(is_rule)
}

fn resolves(repository: &Repository, from: &File, target: &str) -> bool {
    let (relative, anchor) = target.split_once('#').unwrap_or((target, ""));
    let mut parts: Vec<&str> = from.path.split('/').collect();
    if !relative.is_empty() {
        parts.pop();
    }
    for part in relative.split('/').filter(|part| !["", "."].contains(part)) {
        if part != ".." {
            parts.push(part);
        } else if parts.pop().is_none() {
            return false;
        }
    }
    let path = parts.join("/");
    match repository.files().find(|file| file.path == path) {
        Some(file) => anchor.is_empty() || outside_code_blocks(file).any(|(_, line)| is_heading(line, anchor)),
        None => repository
            .files()
            .any(|file| file.path.starts_with(&format!("{path}/"))),
    }
}

/// Whether the line is a heading with that anchor, derived the way GitHub does.
fn is_heading(line: &str, anchor: &str) -> bool {
    let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    line.starts_with('#') && title.chars().filter(|c| is_word(*c) || *c == '-').eq(anchor.chars())
}

fn numbered(file: &File) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(file.text.lines())
}

fn outside_code_blocks(file: &File) -> impl Iterator<Item = (usize, &str)> {
    let mut inside = false;
    numbered(file).filter(move |(_, line)| {
        inside ^= line.trim_start().starts_with("```");
        !inside
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(violations: &[Violation]) -> Vec<String> {
        violations.iter().map(|v| format!("{}:{}", v.path, v.line)).collect()
    }

    #[test]
    fn wide_prose_is_found_but_not_wide_tables_or_code_blocks() {
        let fits = "é".repeat(COLUMNS_MAX);
        let page = format!("{fits}\n{fits}x\n|{fits}|\n```\n{fits}x\n```\n");
        let fixture = Repository::fixture(&[("a.md", &page), ("a.rs", &format!("\"{fits}\"\n// {fits}\n"))]);
        assert_eq!(places(&width(&fixture)), ["a.md:2", "a.rs:2"]);
    }

    #[test]
    fn broken_links_and_anchors_are_found() {
        let page = "# Top\n[a](../b.md#the-title) [a](#top) [a](../docs/) [a](https://example.com)\n\
            [a](b.md)\n[a](../b.md#title)\n[a](../../b.md)\n";
        let fixture = Repository::fixture(&[("docs/a.md", page), ("b.md", "## The `title`\n")]);
        assert_eq!(places(&links(&fixture)), ["docs/a.md:3", "docs/a.md:4", "docs/a.md:5"]);
    }

    #[test]
    fn an_undocumented_rule_is_found() {
        let code = "// See R1 and O2.\nlet R7 = 1; // RO3\n// See R12.\n";
        let fixture = Repository::fixture(&[(RULES_PAGE, "### R1 One\n| O2 | Two |\n"), ("a.rs", code)]);
        assert_eq!(places(&rules(&fixture)), ["a.rs:3"]);
    }
}
