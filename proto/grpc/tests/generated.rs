//! The checked-in code that clients compile must match the `.proto` files.

use std::path::Path;

const EXPECTED: &str = include_str!(concat!(env!("OUT_DIR"), "/client/tidemark.v1.rs"));

#[test]
fn generated_code_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("generated/tidemark.v1.rs");
    if std::env::var("UPDATE").is_ok_and(|value| value == "1") {
        std::fs::write(&path, EXPECTED).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == EXPECTED);
    assert!(is_current, "{} is out of date; run ./x docs", path.display());
}
