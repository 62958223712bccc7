//! Compiles the .proto files with protox, so that building does not require protoc.

use std::{env, error::Error, fs, path::PathBuf};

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
        println!("cargo:rerun-if-changed=../{file}");
    }
    let descriptors = protox::compile(files, [".."])?;
    let out = PathBuf::from(env::var("OUT_DIR")?).join("descriptors.bin");
    fs::write(&out, prost_encode(&descriptors))?;
    tonic_prost_build::configure().bytes(".").compile_fds(descriptors)?;
    Ok(())
}

fn prost_encode(descriptors: &impl prost::Message) -> Vec<u8> {
    descriptors.encode_to_vec()
}
