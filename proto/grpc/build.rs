//! Compiles the .proto files with protox, so that building does not require protoc.
//!
//! Only the feature `server` needs this; a client uses `generated/tidemark.v1.rs`. The files are read through the
//! symbolic link `tidemark`, which makes them part of the package.

#[cfg(feature = "server")]
use {
    protox::prost_reflect::{DescriptorPool, Kind},
    std::{collections::BTreeSet, env, error::Error, fs, path::PathBuf},
    tonic_prost_build::Builder,
};

#[cfg(not(feature = "server"))]
fn main() {
    println!("cargo:rerun-if-changed=build.rs");
}

#[cfg(feature = "server")]
fn main() -> Result<(), Box<dyn Error>> {
    let files = [
        "tidemark/v1/types.proto",
        "tidemark/v1/data.proto",
        "tidemark/v1/admin.proto",
        "tidemark/v1/access.proto",
        "tidemark/v1/dr.proto",
        "tidemark/v1/backup.proto",
        "tidemark/v1/changes.proto",
        "tidemark/v1/review.proto",
        "tidemark/v1/erase.proto",
        "tidemark/v1/status.proto",
        "tidemark/v1/verify.proto",
        "tidemark/internal/v1/internode.proto",
        "tidemark/region/v1/region.proto",
        "tidemark/replication/v1/peer_call.proto",
        "tidemark/replication/v1/report.proto",
        "tidemark/replication/v1/tablet_call.proto",
        "tidemark/replication/v1/verify.proto",
    ];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let mut compiler = protox::Compiler::new(["."])?;
    compiler
        .include_source_info(true)
        .include_imports(true)
        .open_files(files)?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let generator = derive_json(tonic_prost_build::configure().bytes("."), &compiler.descriptor_pool())?;
    generator.clone().compile_fds(compiler.file_descriptor_set())?;

    // What tests/generated.rs compares with the checked-in code.
    let mut public = compiler.file_descriptor_set();
    public.file.retain(|file| file.package() == "tidemark.v1");
    let client = out.join("client");
    fs::create_dir_all(&client)?;
    generator.build_server(false).out_dir(client).compile_fds(public)?;
    Ok(())
}

/// Derives `serde::Serialize` for the status reports and for every type that they contain.
///
/// An enum is written as the name of its value. Bytes are left out, because each display escapes them in its own way.
#[cfg(feature = "server")]
fn derive_json(mut generator: Builder, pool: &DescriptorPool) -> Result<Builder, Box<dyn Error>> {
    const REPORTS: [&str; 6] = [
        "ReplicationStatusResponse",
        "DrStatusResponse",
        "ClusterStatusResponse",
        "ClusterHealthResponse",
        "ListNodesResponse",
        "ListRequestsResponse",
    ];
    const UPPERCASE_ENUMS: [&str; 2] = ["StreamState", "SyncPhase"];
    let attribute = |text: &str| format!("#[cfg_attr(feature = \"serde\", {text})]");

    let (mut pending, mut seen) = (Vec::new(), BTreeSet::new());
    for name in REPORTS {
        pending.push(pool.get_message_by_name(&format!("tidemark.v1.{name}")).ok_or(name)?);
    }
    while let Some(message) = pending.pop() {
        let path = format!(".{}", message.full_name());
        if !seen.insert(path.clone()) {
            continue;
        }
        generator = generator.message_attribute(path, attribute("derive(serde::Serialize)"));
        for field in message.fields() {
            let path = format!(".{}", field.full_name());
            match field.kind() {
                Kind::Message(inner) => pending.push(inner),
                Kind::Bytes => generator = generator.field_attribute(path, attribute("serde(skip)")),
                Kind::Enum(inner) => {
                    let (name, enum_path) = (inner.name(), format!(".{}", inner.full_name()));
                    let by_name = format!("serde(serialize_with = \"crate::status::by_name::<{name}, _>\")");
                    generator = generator.field_attribute(path, attribute(&by_name));
                    if seen.insert(enum_path.clone()) {
                        let case = if UPPERCASE_ENUMS.contains(&name) {
                            "UPPERCASE"
                        } else {
                            "kebab-case"
                        };
                        let derive = format!("derive(serde::Serialize), serde(rename_all = \"{case}\")");
                        generator = generator.enum_attribute(enum_path, attribute(&derive));
                    }
                }
                _ => {}
            }
        }
    }
    Ok(generator)
}
