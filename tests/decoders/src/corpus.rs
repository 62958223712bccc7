//! Checks that encoder output is in the committed corpus, and adds it with `UPDATE=1`.
//!
//! Most encoders are private, so each crate's `decoders_tests.rs` includes this file by path. A dependency would create
//! a cycle. The file may therefore use only the standard library.

use std::path::{Path, PathBuf};

/// A target, the example's name, and the encoded bytes.
pub type Example = (&'static str, &'static str, Vec<u8>);

/// The corpus directory, located from whichever crate includes this file.
fn corpus() -> PathBuf {
    let folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders
        .map(|folder| folder.join("tests/decoders/corpus"))
        .find(|corpus| corpus.is_dir())
        .expect("every crate is in the repository")
}

/// Asserts that each example is stored byte for byte as `good-NAME`. `UPDATE=1` writes new examples but never
/// overwrites one, because old encodings must remain decodable.
///
/// # Panics
/// If an example is missing or differs from the encoder's current output.
pub fn holds(examples: &[Example]) {
    for (target, name, bytes) in examples {
        let path = corpus().join(target).join(format!("good-{name}"));
        let shown = path.display();
        match std::fs::read(&path) {
            Ok(held) if held == *bytes => {}
            Ok(_) => {
                panic!("{shown} differs from the current encoding: keep it, and rename the example in the test")
            }
            Err(_) if std::env::var_os("UPDATE").is_some() => {
                let written =
                    std::fs::create_dir_all(corpus().join(target)).and_then(|()| std::fs::write(&path, bytes));
                written.unwrap_or_else(|error| panic!("{shown}: {error}"));
            }
            Err(error) => panic!("{shown}: {error}; run this test with UPDATE=1 and commit what it writes"),
        }
    }
}
