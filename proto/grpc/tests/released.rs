//! Every declaration that a release has had must still exist, unchanged: in the API, between nodes and on disk.
//!
//! `released/VERSION.txt` lists them, and is never regenerated. `UPDATE=1` records that of a new release.

use protox::prost_reflect::DescriptorPool;
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn files(path: &Path) -> Result<Vec<PathBuf>> {
    if path.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let nested: Result<Vec<_>> = path.read_dir()?.map(|entry| files(&entry?.path())).collect();
    Ok(nested?.concat())
}

/// One line for each field, enum value and method.
fn declarations(pool: &DescriptorPool) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for field in pool.all_messages().flat_map(|message| Vec::from_iter(message.fields())) {
        let label = match field.containing_oneof() {
            _ if field.field_descriptor_proto().proto3_optional() => " optional".to_owned(),
            Some(oneof) => format!(" in {}", oneof.name()),
            None if field.is_list() || field.is_map() => " repeated".to_owned(),
            None => String::new(),
        };
        lines.insert(format!(
            "{} = {}: {:?}{label}",
            field.full_name(),
            field.number(),
            field.kind()
        ));
    }
    for declared in pool.all_enums() {
        let name = declared.full_name();
        lines.extend(
            declared
                .values()
                .map(|value| format!("{name}.{} = {}", value.name(), value.number())),
        );
    }
    for method in pool.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let stream = |is_stream| if is_stream { "stream " } else { "" };
        let request = [stream(method.is_client_streaming()), method.input().full_name()].concat();
        let response = [stream(method.is_server_streaming()), method.output().full_name()].concat();
        lines.insert(format!("{}({request}): {response}", method.full_name()));
    }
    lines
}

#[test]
fn no_released_declaration_has_changed() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = files(&root.join("tidemark"))?;
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    let current = declarations(&protox::Compiler::new([root])?.open_files(sources)?.descriptor_pool());
    let dir = root.join("tests/released");
    let own = dir.join(concat!(env!("CARGO_PKG_VERSION"), ".txt"));
    if env!("CARGO_PKG_VERSION_PRE").is_empty() && !own.exists() {
        assert!(
            std::env::var_os("UPDATE").is_some(),
            "this release has no list; run the test with UPDATE=1"
        );
        fs::write(own, String::from_iter(current.iter().flat_map(|line| [line, "\n"])))?;
    }
    for path in files(&dir)? {
        let released = fs::read_to_string(&path)?;
        let lost: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
        assert!(
            lost.is_empty(),
            "changed or removed since {}: {lost:#?}",
            path.display()
        );
    }
    Ok(())
}

/// Users' imports depend on these options, so they are part of the API.
#[test]
fn every_public_file_names_its_package_in_go_java_and_csharp() -> Result<()> {
    for path in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tidemark/v1"))? {
        let text = fs::read_to_string(&path)?;
        for option in [
            r#"option csharp_namespace = "Tidemark.V1";"#,
            r#"option go_package = "tidemark/v1;tidemarkv1";"#,
            "option java_multiple_files = true;",
            r#"option java_package = "tidemark.v1";"#,
        ] {
            assert!(text.contains(option), "{} lacks: {option}", path.display());
        }
    }
    Ok(())
}
