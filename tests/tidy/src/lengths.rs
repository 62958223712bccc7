//! Checks the length of files and functions, and that every Rust file has a module comment.

use crate::{Repository, Violation};

/// Hard limit on the lines of a file. The soft limit is 500.
pub const FILE_LINES_MAX: usize = 1_000;

/// Hard limit on the lines of a function. The soft limit is about 70.
pub const FUNCTION_LINES_MAX: usize = 100;

/// No file has more than `FILE_LINES_MAX` lines.
pub fn files(repository: &Repository) -> Vec<Violation> {
    let code = |path: &str| path.ends_with(".rs") || path.ends_with(".proto");
    let long = repository.files().filter(|file| code(&file.path)).filter_map(|file| {
        let lines = file.text.lines().count();
        let message = format!("{lines} lines, at most {FILE_LINES_MAX}: split the file by responsibility");
        (lines > FILE_LINES_MAX).then(|| Violation::at(&file.path, FILE_LINES_MAX + 1, message))
    });
    long.collect()
}

/// No function has more than `FUNCTION_LINES_MAX` lines.
pub fn functions(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (file, source) in repository.sources() {
        for function in source.functions().iter().filter(|f| f.lines > FUNCTION_LINES_MAX) {
            let (name, lines) = (&function.name, function.lines);
            let message = format!("`{name}` has {lines} lines, at most {FUNCTION_LINES_MAX}: split it");
            violations.push(Violation::at(&file.path, function.line, message));
        }
    }
    violations
}

/// Every Rust file starts with a `//!` module comment.
pub fn module_docs(repository: &Repository) -> Vec<Violation> {
    let rust = repository.files().filter(|file| file.path.ends_with(".rs"));
    let bare = rust.filter(|file| !file.text.starts_with("//! "));
    bare.map(|file| {
        Violation::at(
            &file.path,
            1,
            "start the file with a `//! ` comment that says what it does",
        )
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn function_of(lines: usize) -> String {
        format!("//! Doc.\nfn long() {{\n{}}}\n", "    work();\n".repeat(lines - 2))
    }

    #[test]
    fn a_long_file_is_found() {
        let fits = "// x\n".repeat(FILE_LINES_MAX);
        let over = "// x\n".repeat(FILE_LINES_MAX + 1);
        let fixture = Repository::fixture(&[("a.rs", &fits), ("b.rs", &over), ("c.proto", &over), ("d.csv", &over)]);
        let found = files(&fixture);
        assert_eq!(
            found.iter().map(|b| b.path.as_str()).collect::<Vec<_>>(),
            ["b.rs", "c.proto"]
        );
    }

    #[test]
    fn a_long_function_is_found() {
        let (fits, over) = (function_of(FUNCTION_LINES_MAX), function_of(FUNCTION_LINES_MAX + 1));
        let fixture = Repository::fixture(&[("a.rs", &fits), ("b.rs", &over)]);
        let found = functions(&fixture);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].path.as_str(), found[0].line), ("b.rs", 2));
        assert!(
            found[0].message.contains("`long` has 101 lines"),
            "{}",
            found[0].message
        );
    }

    #[test]
    fn a_file_without_module_docs_is_found() {
        let fixture = Repository::fixture(&[("a.rs", "//! Doc.\n"), ("b.rs", "use std::fmt;\n"), ("c.rs", "")]);
        let found = module_docs(&fixture);
        assert_eq!(
            found.iter().map(|b| b.path.as_str()).collect::<Vec<_>>(),
            ["b.rs", "c.rs"]
        );
    }
}
