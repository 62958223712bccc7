//! Loads the text files of the real repository or of a test fixture.

use crate::source::Source;
use std::fmt;
use std::fs;
use std::path::Path;

/// A text file.
#[derive(Debug)]
pub struct File {
    /// Path from the root of the repository.
    pub path: String,
    /// Its text.
    pub text: String,
}

/// A problem that a check found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Path from the root of the repository.
    pub path: String,
    /// One-based line number, or 0 for the whole file.
    pub line: usize,
    /// What is wrong and what to do instead.
    pub message: String,
}

/// Text files of a repository, sorted by path.
#[derive(Debug)]
pub struct Repository {
    files: Vec<File>,
}

/// Build output, generated code, caches, version control, editor state and the cargo configuration that `./x` writes.
const SKIPPED: &[&str] = &[
    "target",
    "generated",
    "certs",
    "dist",
    ".git",
    ".idea",
    ".vscode",
    ".cargo",
    "__pycache__",
    ".mypy_cache",
    ".pytest_cache",
];

/// Larger files are assumed to be data.
const FILE_BYTES_MAX: u64 = 1 << 20;

impl Repository {
    /// Loads the repository that contains this crate.
    pub fn here() -> Repository {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut files = Vec::new();
        walk(&root, "", &mut files);
        assert!(
            files.iter().any(|file| file.path == "Cargo.toml"),
            "no Cargo.toml in {}",
            root.display()
        );
        Repository::new(files)
    }

    /// Builds a fixture from paths and contents.
    pub fn fixture(files: &[(&str, &str)]) -> Repository {
        let file = |(path, text): &(&str, &str)| File {
            path: (*path).to_owned(),
            text: (*text).to_owned(),
        };
        Repository::new(files.iter().map(file).collect())
    }

    fn new(mut files: Vec<File>) -> Repository {
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Repository { files }
    }

    /// All text files.
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.files.iter()
    }

    /// The text of one file.
    pub fn text(&self, path: &str) -> Option<&str> {
        self.files
            .iter()
            .find(|file| file.path == path)
            .map(|file| file.text.as_str())
    }

    /// All Rust files, read as source.
    pub fn sources(&self) -> impl Iterator<Item = (&File, Source)> {
        self.files
            .iter()
            .filter(|file| file.path.ends_with(".rs"))
            .map(|file| (file, Source::read(file)))
    }
}

impl Violation {
    /// A violation at a line of a file.
    pub fn at(path: &str, line: usize, message: impl Into<String>) -> Violation {
        Violation {
            path: path.to_owned(),
            line,
            message: message.into(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

fn walk(folder: &Path, prefix: &str, files: &mut Vec<File>) {
    // Files can vanish during the walk (an editor's temporary file), so unreadable ones are skipped.
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{prefix}{name}");
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            // `tidemark-dev*` are the data directories of docs/getting-started.md.
            if !SKIPPED.contains(&name.as_str()) && !name.starts_with("tidemark-dev") {
                walk(&entry.path(), &format!("{path}/"), files);
            }
        } else if name.ends_with(".png") {
            // An image has no text to check, but pages link to it.
            let text = String::new();
            files.push(File { path, text });
        } else if kind.is_file()
            // In a git worktree, `.git` is a file that contains a machine path.
            && name != ".git"
            && entry.metadata().is_ok_and(|data| data.len() <= FILE_BYTES_MAX)
            && let Ok(text) = fs::read_to_string(entry.path())
        {
            files.push(File { path, text });
        }
    }
}
