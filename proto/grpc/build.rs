//! Compiles the .proto files with protox, so that building does not require protoc.
//!
//! Only the feature `server` needs this; a client uses `generated/tidemark.v1.rs`. The files are read through the
//! symbolic link `tidemark`, which makes them part of the package.

#[cfg(feature = "server")]
use std::{env, error::Error, fs, path::PathBuf};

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
    let generator = tonic_prost_build::configure().bytes(".");
    generator.clone().compile_fds(compiler.file_descriptor_set())?;

    // What tests/generated.rs compares with the checked-in code.
    let mut public = compiler.file_descriptor_set();
    public.file.retain(|file| file.package() == "tidemark.v1");
    let client = out.join("client");
    fs::create_dir_all(&client)?;
    generator.build_server(false).out_dir(client).compile_fds(public)?;
    Ok(())
}
