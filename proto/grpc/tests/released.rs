//! Every declaration that a release has had must still exist, unchanged: in the API, between nodes and on disk.
//!
//! `released/VERSION.txt` lists them, and is never regenerated. `UPDATE=1` records that of a new release.

use protox::prost_reflect::{DescriptorPool, Kind};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The fields of requests between nodes that the previous release lacks, and therefore refuses (INV-120). Add a field
/// here only if no node sets the field by itself before its region is finalized (INV-118).
const GUARDED_REQUEST_FIELDS: [&str; 3] = [
    // A rollup asks for arrivals from `ClusterVersion::ARRIVALS` on.
    "tidemark.internal.v1.CallTabletRequest.arrivals",
    // The owner of a table sets the limit from `ClusterVersion::LAG_WAITS` on.
    "tidemark.replication.v1.CatchUpRequest.lag_max_ms",
    // Only a user's verify sets a time range, and that user gets the refusal.
    "tidemark.replication.v1.Scan.timestamps",
];

fn files(path: &Path) -> Result<Vec<PathBuf>> {
    if path.is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let nested: Result<Vec<_>> = path.read_dir()?.map(|entry| files(&entry?.path())).collect();
    Ok(nested?.concat())
}

fn current_descriptors() -> Result<DescriptorPool> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = files(&root.join("tidemark"))?;
    sources.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    Ok(protox::Compiler::new([root])?.open_files(sources)?.descriptor_pool())
}

/// Returns the recorded declarations of the latest release before this version.
fn previous_declarations() -> Result<String> {
    let mut lists = files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released"))?;
    lists.retain(|path| !path.ends_with(concat!(env!("CARGO_PKG_VERSION"), ".txt")));
    let version_of = |path: &&PathBuf| -> Vec<u32> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.split('.').filter_map(|part| part.parse().ok()).collect()
    };
    let latest = lists.iter().max_by_key(version_of).ok_or("no release is recorded")?;
    Ok(fs::read_to_string(latest)?)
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
    let current = declarations(&current_descriptors()?);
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

/// Protobuf usually skips an unknown field, so the author of a new field easily overlooks that our servers refuse it.
#[test]
fn new_fields_of_requests_between_nodes_are_guarded() -> Result<()> {
    let previous = previous_declarations()?;
    let known: BTreeSet<&str> = previous.lines().filter_map(|line| line.split(' ').next()).collect();
    let pool = current_descriptors()?;
    let mut pending = Vec::new();
    for service in pool.services() {
        if service.package_name() != "tidemark.v1" {
            pending.extend(service.methods().map(|method| method.input()));
        }
    }
    let mut visited = BTreeSet::new();
    let mut unguarded = Vec::new();
    while let Some(message) = pending.pop() {
        if !visited.insert(message.full_name().to_owned()) {
            continue;
        }
        for field in message.fields() {
            let name = field.full_name();
            if known.contains(name) {
                if let Kind::Message(nested) = field.kind() {
                    pending.push(nested);
                }
            } else if !GUARDED_REQUEST_FIELDS.contains(&name) {
                unguarded.push(name.to_owned());
            }
        }
    }
    assert!(
        unguarded.is_empty(),
        "the previous release refuses these fields; check the cluster version before you set them: {unguarded:#?}"
    );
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
