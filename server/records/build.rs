//! Compiles proto/tidemark/storage with protox, so that building does not require protoc.

use std::{error::Error, fs};

const ROOT: &str = "../../proto";
const DIRECTORY: &str = "../../proto/tidemark/storage/v1";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={DIRECTORY}");
    let mut files = Vec::new();
    for entry in fs::read_dir(DIRECTORY)? {
        files.push(entry?.path());
    }
    files.sort();
    // Replicas compare their state byte for byte, so maps must be encoded in order.
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        .compile_fds(protox::compile(files, [ROOT])?)?;
    Ok(())
}
